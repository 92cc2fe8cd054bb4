//! One encoded resource, ready to be sent to every proxy that has it.

use std::{fmt, ops::Deref, sync::Arc};

use bytes::Bytes;
use prost::Message;
use ursa_proto::{
    Any,
    discovery::{DeltaDiscoveryResponse, Resource},
};

use super::{XdsName, XdsType};
use crate::names::CLOSED;

/// One encoded xDS resource with its name and version. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct XdsResource(Arc<EncodedXdsContent>);

impl Deref for XdsResource {
    type Target = EncodedXdsContent;

    fn deref(&self) -> &EncodedXdsContent {
        &self.0
    }
}

/// The content of an [`XdsResource`].
#[derive(PartialEq, Eq)]
pub struct EncodedXdsContent {
    pub name: XdsName,
    /// Hash of Ursa's own description of the resource (not of the encoded protobuf), as 16 hexadecimal digits. The version of a
    /// guard goes on with its [`crate::admission::AdmittedCallers`].
    pub version: Arc<str>,
    /// The encoded protobuf message inside the `Any`. It is a slice of `as_sent`.
    pub bytes: Bytes,
    as_sent: Bytes,
}

impl XdsResource {
    /// Whether another clone of this resource exists.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns the fallback for this resource whose `message` refuses requests in place of the guards.
    pub fn closed(&self, kind: XdsType, message: Vec<u8>) -> Self {
        Self::new(kind, &self.name, format!("{}{CLOSED}", self.version).into(), message)
    }

    /// Whether this resource is a fallback from [`Self::closed`].
    pub fn is_closed(&self) -> bool {
        self.version.ends_with(CLOSED)
    }

    pub fn new(kind: XdsType, name: &str, version: Arc<str>, message: Vec<u8>) -> Self {
        let named = Resource {
            name: name.into(),
            ..Resource::default()
        };
        let (length, name_length) = (message.len(), named.encoded_len());
        let response = DeltaDiscoveryResponse {
            resources: vec![Resource {
                version: version.to_string(),
                resource: Some(Any {
                    type_url: kind.type_url().into(),
                    value: message.into(),
                }),
                ..named
            }],
            ..DeltaDiscoveryResponse::default()
        };
        let as_sent = Bytes::from(response.encode_to_vec());
        // Find where the resource's inner message ends in `as_sent`. Protobuf encodes fields in the order of their numbers, so only the
        // name field follows that message.
        let end = as_sent.len() - name_length;
        Self(Arc::new(EncodedXdsContent {
            name: name.into(),
            version,
            bytes: as_sent.slice(end - length..end),
            as_sent,
        }))
    }

    /// Returns an encoded response that contains only this resource. Such responses can be
    /// concatenated, because protobuf reads them as one message with all their resources.
    /// <https://protobuf.dev/programming-guides/encoding/#last-one-wins>
    pub fn as_sent(&self) -> &[u8] {
        &self.as_sent
    }

    /// Yields every string in the encoded message, at any depth, that begins like a Kuma resource identifier (KRI). This includes the names
    /// of the clusters that a listener or route refers to. The end of each string is found from its protobuf length prefix, which here has
    /// one or two bytes: <https://protobuf.dev/programming-guides/encoding/#length-types>
    pub fn kris(&self) -> impl Iterator<Item = &str> {
        let bytes = &self.bytes[..];
        let begins = (2..bytes.len()).filter(|at| bytes[*at..].starts_with(b"kri_"));
        begins.filter_map(|at| {
            let length = match (usize::from(bytes[at - 2]), usize::from(bytes[at - 1])) {
                // Decode the protobuf length prefix of the KRI. A KRI has 4 to 511 bytes, so a one-byte prefix is at least 4. If the byte
                // just before the KRI is below 4, it is therefore the second byte of a two-byte prefix.
                (low @ 128.., high @ ..4) => low - 128 + high * 128,
                (_, length) => length,
            };
            std::str::from_utf8(bytes.get(at..at + length)?).ok()
        })
    }
}

impl fmt::Debug for XdsResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for EncodedXdsContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Do not print the bytes: they may hold a private key.
        write!(f, "XdsResource({}, {} bytes)", self.version, self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kris_are_found_in_nested_fields() {
        let (short, long) = ("kri_msvc_default_west__backend_http", format!("kri_{}", "x".repeat(200)));
        let named = |name: &str| Resource {
            name: name.into(),
            version: "Bravo".into(),
            ..Resource::default()
        };
        let message = DeltaDiscoveryResponse {
            resources: vec![named(short), named("self_inbound"), named(&long)],
            ..DeltaDiscoveryResponse::default()
        };
        let resource = XdsResource::new(XdsType::Listener, "kri_name", "1".into(), message.encode_to_vec());
        assert_eq!(resource.kris().collect::<Vec<_>>(), [short, &long]);
    }

    #[test]
    fn encoded_resource_contains_the_message_bytes() {
        for message in [vec![], vec![7], vec![7; 200], vec![7; 20_000]] {
            let resource = XdsResource::new(XdsType::Cluster, "näme", "1".into(), message.clone());
            assert_eq!(resource.bytes, message);
            let sent = DeltaDiscoveryResponse::decode(resource.as_sent()).unwrap();
            let [
                Resource {
                    name,
                    version,
                    resource: Some(any),
                    ..
                },
            ] = sent.resources.as_slice()
            else {
                panic!("{sent:?}")
            };
            assert_eq!((name.as_str(), version.as_str(), &any.value), ("näme", "1", &resource.bytes));
            assert_eq!(any.type_url, XdsType::Cluster.type_url());
        }
    }
}
