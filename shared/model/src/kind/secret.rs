//! Secret (in a mesh) and GlobalSecret: base64 data under a name.

use std::{collections::BTreeSet, fmt};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Deserializer, Serialize};

use super::ResourceSpec;
use crate::{labels::Labels, validate::FieldViolations};

/// Label of a secret: the zones that get it, separated by commas. Without the label, or with `*`, every zone gets it.
pub const ZONES: &str = "ursa.io/zones";
/// Label of a key that signs proxy tokens: [`GLOBAL_ONLY`], [`IMPORTED`] or [`SHARED`]. See [`is_withheld`].
pub const PRIVATE_KEY: &str = "ursa.io/private-key";
/// The value of [`PRIVATE_KEY`] for a key whose private half no zone has seen.
pub const GLOBAL_ONLY: &str = "global-only";
/// The value of [`PRIVATE_KEY`] for a key that a user has stored. Zones get its public half, but may know the private half from elsewhere.
pub const IMPORTED: &str = "imported";
/// The value of [`PRIVATE_KEY`] for a key with which every zone can sign tokens that all zones accept.
pub const SHARED: &str = "shared-with-all-zones";
/// Label of a zone's own signing key: the number and fingerprint of the global control plane's key whose removal ends it.
pub const ENDS_WITH_KEY: &str = "ursa.io/ends-with-key";

/// Returns the only zones that get a secret with these labels, or `None` if every zone gets it.
pub fn zones(labels: &Labels) -> Option<BTreeSet<&str>> {
    let list = labels.get(ZONES).filter(|list| *list != "*")?;
    Some(list.split(',').map(str::trim).collect())
}

/// Whether all zones get only the public half of a signing key with these labels. An unknown value withholds the private half. A key from
/// 0.5 or earlier lacks the label [`PRIVATE_KEY`]: only Kuma's zones can get its private half.
pub fn is_withheld(labels: &Labels) -> bool {
    labels.get(PRIVATE_KEY).is_some_and(|value| value != SHARED)
}

/// Largest secret, in bytes of its base64 text.
const MAX_DATA: usize = 1024 * 1024;

/// Secret data, such as a key or a certificate. A Secret belongs to a mesh, and a GlobalSecret to the control plane.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The secret's value, in standard base64.
    #[serde(default, deserialize_with = "read_data", skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
}

fn read_data<'de, D: Deserializer<'de>>(d: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(d)?.map(plain))
}

/// Converts base64 to the form that peers accept: standard alphabet, with padding and without line breaks. The input may come from the `base64` command,
/// Kubernetes or protobuf's JSON form. Invalid base64 is returned unchanged.
fn plain(data: String) -> String {
    let is_plain = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'+' | b'/' | b'=');
    if (data.len().is_multiple_of(4) && data.bytes().all(is_plain)) || is_pem(&data) {
        return data;
    }
    let standard = |c: char| match c {
        '-' => '+',
        '_' => '/',
        c => c,
    };
    let mut text: String = data.chars().filter(|c| !c.is_whitespace()).map(standard).collect();
    while !text.len().is_multiple_of(4) {
        text.push('=');
    }
    if STANDARD.decode(&text).is_ok() { text } else { data }
}

/// Whether the data is a raw PEM key or certificate, which means that the user did not encode it in base64.
fn is_pem(data: &str) -> bool {
    data.contains("-----BEGIN ")
}

impl Secret {
    pub fn of(data: &[u8]) -> Self {
        Self {
            data: Some(STANDARD.encode(data)),
        }
    }

    /// Returns the decoded data, or `None` if it is absent or is not valid base64.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        STANDARD.decode(self.data.as_deref()?).ok()
    }

    /// Returns the decoded data as UTF-8 text. Use it for PEM keys and certificates.
    pub fn text(&self) -> Option<String> {
        String::from_utf8(self.bytes()?).ok()
    }

    /// Whether the data is marked as a public key in PEM.
    pub fn is_public_key(&self) -> bool {
        self.text().is_some_and(|text| text.contains("PUBLIC KEY-----"))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(***)")
    }
}

impl ResourceSpec for Secret {
    fn validate(&self, out: &mut FieldViolations) {
        match &self.data {
            None => out.add("data", "cannot be empty"),
            Some(d) if d.is_empty() => out.add("data", "cannot be empty"),
            Some(d) if d.len() > MAX_DATA => out.add("data", "must not be larger than 1 MiB"),
            Some(d) if is_pem(d) => out.add("data", "must be base64: `base64 FILE` prints a file in it"),
            Some(d) if STANDARD.decode(d).is_err() => out.add("data", "must be base64"),
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn data(text: &str) -> Result<Value, String> {
        let read = (Kind::Secret.descriptor().canonical)(json!({"data": text}));
        read.map(|mut spec| spec["data"].take()).map_err(|found| found.to_string())
    }

    #[test]
    fn base64_variants_are_normalized() {
        for (text, plain) in [
            ("AAEC/f7/", "AAEC/f7/"),
            ("AAEC\n/f7/\n", "AAEC/f7/"),
            ("AAEC\r\n  /f7/\r\n", "AAEC/f7/"),
            (" AAEC /f7/", "AAEC/f7/"),
            ("AAEC_f7_", "AAEC/f7/"),
            ("-_8", "+/8="),
            ("AA==\n", "AA=="),
        ] {
            assert_eq!(data(text), Ok(json!(plain)), "{text:?}");
        }
    }

    #[test]
    fn invalid_base64_is_rejected() {
        for text in ["***", "A", "AAA=A", "AA=A", "ä", "a b!"] {
            assert_eq!(data(text), Err("data: must be base64".to_owned()), "{text:?}");
        }
        let pem = "-----BEGIN CERTIFICATE-----\nAAEC\n-----END CERTIFICATE-----\n";
        assert!(data(pem).unwrap_err().contains("base64 FILE"));
        assert_eq!(data(" \n"), Err("data: cannot be empty".to_owned()));
    }
}
