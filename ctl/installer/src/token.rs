//! The token with which an administrator enrols one machine: `ursa1.` followed by base64url JSON. It contains the control plane's addresses and CA.
//! Anyone who has it can use it once, so it is read from a file, standard input or a variable, never from the command line.
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::stop::{InstallError, Result};

const PREFIX: &str = "ursa1.";
/// Maximum size of a token. A usual one has a few KiB, mostly for the CA.
const MAX_BYTES: u64 = 256 * 1024;
/// The environment variable that can hold the token, for unattended setups such as cloud-init.
pub(crate) const VARIABLE: &str = "URSA_ENROLMENT_TOKEN";

/// The role that the token gives to the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Zone,
    Workload,
    /// An additional node of a zone control plane.
    Node,
    /// An additional node of a global control plane.
    #[serde(rename = "global-node")]
    GlobalNode,
}

/// The decoded content of an enrolment token.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Token {
    pub kind: Kind,
    pub id: String,
    pub secret: String,
    /// The name of the zone or workload.
    pub name: String,
    /// The workload's mesh. Only workload tokens have it.
    #[serde(default)]
    pub mesh: Option<String>,
    /// URLs of the control plane.
    pub addresses: Vec<String>,
    /// The CA that signed the control plane's certificate, as PEM.
    pub ca: String,
    /// When the token expires, in RFC 3339.
    pub expires: String,
    /// The credentials for joining a control plane. Only node tokens have them.
    #[serde(default)]
    pub share: Option<NodeCredentials>,
}

impl Token {
    /// Reads the token from the file, the environment or a prompt. Returns `None` if none is given and there is no terminal.
    pub(crate) fn given(file: Option<&Path>) -> Result<Option<Self>> {
        let text = match (file, std::env::var_os(VARIABLE).filter(|text| !text.is_empty())) {
            (Some(file), _) if file == Path::new("-") => from_input()?,
            (Some(file), _) => ursa_runtime::text::read(file, MAX_BYTES)
                .map_err(|error| InstallError::usage(format!("cannot read the token file {}: {error}", file.display())))?,
            (None, Some(text)) => text.to_string_lossy().into_owned(),
            (None, None) if std::io::stdin().is_terminal() => {
                eprint!("Token of an administrator (ursactl zone enroll, ursactl vm invite): ");
                let mut line = String::new();
                let read = std::io::stdin().read_line(&mut line);
                read.map_err(|error| InstallError::usage(format!("cannot read the token: {error}")))?;
                line
            }
            (None, None) => return Ok(None),
        };
        Self::parse(&text)
            .map(Some)
            .map_err(|why| InstallError::usage(format!("this is not a valid enrolment token: {why}")))
    }

    /// Parses a token. Lines that begin with `#` are comments.
    pub(crate) fn parse(text: &str) -> std::result::Result<Self, String> {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let text: String = lines.collect();
        if text.is_empty() {
            return Err("it is empty: check the command that wrote it".to_owned());
        }
        let encoded = text
            .strip_prefix(PREFIX)
            .ok_or_else(|| format!("it does not begin with {PREFIX}"))?;
        let json = decode(encoded).ok_or("it is damaged, or a part of it is missing")?;
        let token: Self = serde_json::from_slice(&json).map_err(|error| format!("it is damaged, or of a newer version: {error}"))?;
        if token.addresses.is_empty() || !token.ca.contains("BEGIN CERTIFICATE") {
            return Err("it names no control plane, or no CA to verify it with".to_owned());
        }
        Ok(token)
    }

    pub(crate) fn has_expired(&self) -> bool {
        OffsetDateTime::parse(&self.expires, &Rfc3339).is_ok_and(|end| end < OffsetDateTime::now_utc())
    }
}

fn from_input() -> Result<String> {
    ursa_runtime::text::read_from(std::io::stdin(), MAX_BYTES)
        .map_err(|error| InstallError::usage(format!("cannot read the token from standard input: {error}")))
}

/// Encodes JSON content as an enrolment token.
pub(crate) fn encode(content: &Value) -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(content.to_string()))
}

/// Decodes the claims of a JWT without verifying it. Returns null for invalid input.
pub(crate) fn claims(jwt: &str) -> Value {
    let payload = jwt.trim().split('.').nth(1).and_then(decode);
    payload.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}

/// Decodes base64url, with or without padding.
fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// The part of a token that a machine needs to join a control plane as a node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeCredentials {
    pub id: u64,
    pub address: IpAddr,
    /// `host:port` of each node, including the new one.
    pub members: BTreeMap<u64, String>,
    /// The single-use token for joining the group.
    pub join: String,
    pub certificate: String,
    pub key: String,
    /// The private key of the control plane's CA. The new node needs it to invite more nodes.
    pub ca_key: String,
    /// An administrator's token of the control plane.
    pub admin: String,
    #[serde(flatten)]
    pub of_zone: ZoneCredentials,
}

/// The addresses and credentials that a new node of a zone needs. All are empty for a node of a global control plane.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ZoneCredentials {
    /// The token of this machine's ingress.
    pub ingress: String,
    pub global: Vec<String>,
    /// URLs of the control plane that enrolled the zone.
    pub entrance: Vec<String>,
    pub global_ca: String,
    pub global_token: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `{"kind":"zone","id":"i","secret":"s","name":"east","addresses":["https://a:5682"],"ca":"-----BEGIN CERTIFICATE-----","expires":"2020-01-01T00:00:00Z"}`
    const ZONE: &str = "ursa1.eyJraW5kIjoiem9uZSIsImlkIjoiaSIsInNlY3JldCI6InMiLCJuYW1lIjoiZWFzdCIsImFkZHJlc3NlcyI6WyJodHRwczovL2E6NTY4MiJdLCJjYSI6Ii0tLS0tQkVHSU4gQ0VSVElGSUNBVEUtLS0tLSIsImV4cGlyZXMiOiIyMDIwLTAxLTAxVDAwOjAwOjAwWiJ9";

    #[test]
    fn token_parses_despite_comments_and_line_breaks() {
        let token = Token::parse(&format!("# for the new machine\r\n  {ZONE}\r\n")).unwrap();
        assert_eq!((token.kind, token.name.as_str(), token.mesh.as_deref()), (Kind::Zone, "east", None));
        assert!(token.has_expired());
        let content = serde_json::json!({"kind": "node", "id": "i", "secret": "", "name": "east", "addresses": ["https://a:5682"],
            "ca": "-----BEGIN CERTIFICATE-----", "expires": "2020-01-01T00:00:00Z"});
        assert_eq!(Token::parse(&encode(&content)).unwrap().kind, Kind::Node);
        // A terminal or a mail program may have wrapped the token over several lines.
        let (begin, end) = ZONE.split_at(100);
        assert_eq!(Token::parse(&format!("{begin}\n{end}")), Ok(token));
    }

    #[test]
    fn malformed_token_is_rejected() {
        for wrong in ["", "eyJhbGciOiJ9", "ursa1.", "ursa1.%", &ZONE[..120], "ursa1.e30"] {
            assert!(Token::parse(wrong).is_err(), "{wrong}");
        }
        assert!(Token::parse("\n").unwrap_err().starts_with("it is empty"));
    }

    #[test]
    fn base64url_is_decoded() {
        for (text, bytes) in [
            ("", &b""[..]),
            ("Zg", b"f"),
            ("Zg==", b"f"),
            ("Zm9v", b"foo"),
            ("-_8", &[0xfb, 0xff]),
        ] {
            assert_eq!(decode(text).as_deref(), Some(bytes), "{text}");
        }
        assert_eq!(decode("a+b/"), None);
        assert_eq!(claims("x.eyJleHAiOjd9.y")["exp"], 7);
        assert_eq!(claims("x"), Value::Null);
    }
}
