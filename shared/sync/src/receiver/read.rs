//! Decodes the resources in a peer's response, and refuses those that are invalid.

use ursa_model::{Kind, wire};
use ursa_proto::discovery::DeltaDiscoveryResponse;

use super::{
    KdsReceiver, KdsReceiverAction, KdsReceiverReport, StreamCloseReason,
    pending::{COST, Pending, Upsert},
};
use crate::restored;

/// Maximum total size of one resource's labels, in bytes.
pub(super) const MAX_LABEL_BYTES: usize = 64 * 1024;

impl KdsReceiver {
    /// Decodes and checks one response.
    pub(super) fn read(
        &self,
        kind: Kind,
        first: bool,
        response: DeltaDiscoveryResponse,
        out: &mut Vec<KdsReceiverAction>,
    ) -> Result<Pending, StreamCloseReason> {
        let protocol = |name: &str, err: &dyn std::fmt::Display| {
            StreamCloseReason::Protocol(format!("{kind} {:?}: {err}", name.chars().take(128).collect::<String>()))
        };
        let mut pending = Pending::of_response(kind, first, response.nonce);
        let mut rewritten = 0;
        for name in response.removed_resources {
            pending.bytes += COST + name.len();
            // Ignore an invalid name, because no resource can be stored under it.
            if let Ok(key) = wire::parse_kds_name(kind, &name).and_then(|key| self.config.site.received_key(key)) {
                pending.remove(key);
            }
            pending.names(name);
        }
        for resource in response.resources {
            let any = resource.resource.ok_or_else(|| protocol(&resource.name, &"no resource in it"))?;
            pending.bytes += COST + resource.name.len() + any.value.len();
            // Parses the resource's key from its name in the response. This is the fallback for a rejected resource whose body has no
            // usable key. Without a key, the resource would count as missing from the peer's set, and its stored copy would be deleted.
            let named = || {
                wire::parse_kds_name(kind, &resource.name)
                    .and_then(|key| self.config.site.received_key(key))
                    .ok()
            };
            match wire::decode(kind, &any.type_url, &any.value) {
                Ok(incoming) => {
                    let wire_name = wire::kds_name(incoming.key.mesh(), incoming.key.name());
                    let labels: usize = incoming.labels.iter().map(|(k, v)| k.len() + v.len()).sum();
                    let received = self.config.site.receive(incoming);
                    match received {
                        Ok(None) => {}
                        Ok(Some((incoming, renamed))) if labels <= MAX_LABEL_BYTES => {
                            rewritten += usize::from(renamed);
                            pending.names(wire_name.clone());
                            pending.upsert(Upsert {
                                incoming,
                                wire_name,
                                answer: 0,
                                backup: restored::backup_in(&resource.version),
                            });
                        }
                        Ok(Some((incoming, _))) => {
                            pending.refuse(Some(incoming.key), wire_name, format!("labels: more than {MAX_LABEL_BYTES} bytes"));
                        }
                        Err(err) => pending.refuse(named(), wire_name, err.to_string()),
                    }
                }
                Err(wire::Error::Invalid { key, source }) => {
                    let wire_name = wire::kds_name(key.mesh(), key.name());
                    let key = self.config.site.received_key(key).ok().or_else(named);
                    pending.refuse(key, wire_name, source.to_string());
                }
                Err(err @ (wire::Error::Key(_) | wire::Error::Labels)) => {
                    pending.refuse(named(), resource.name.chars().take(512).collect(), err.to_string());
                }
                Err(err @ (wire::Error::Decode(_) | wire::Error::Missing(_) | wire::Error::TypeUrl { .. } | wire::Error::Json(_))) => {
                    return Err(protocol(&resource.name, &err));
                }
            }
        }
        if rewritten > 0 {
            out.push(KdsReceiverAction::Report(KdsReceiverReport::Rewritten(rewritten)));
        }
        Ok(pending)
    }
}
