//! The tokens of users, zones and proxies: `GET /tokens`, `POST /tokens/revoke` and `POST /tokens/rotate-key`.
use std::fmt;

use serde::{Deserialize, Serialize};
use ursa_questions::question::{self, DiagnosticQuery, DiagnosticReply};
use ursa_questions::survey::ProxySample;
use ursa_state::records::{InternalRecordKind, StoredRecord};
use ursa_traffic::picture::MissingZone;

/// The tokens that a zone and its connected proxies use.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ZoneTokenUsage(pub Vec<TokenInfo>);

impl DiagnosticReply for ZoneTokenUsage {
    type To = question::TokenUsageQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Tokens;
}

/// The kind of a token's holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TokenKind {
    #[default]
    User,
    Zone,
    Dataplane,
}

impl fmt::Display for TokenKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::User => "user",
            Self::Zone => "zone",
            Self::Dataplane => "dataplane",
        })
    }
}

/// Whether a token is accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum TokenState {
    #[default]
    Valid,
    Expired,
    Revoked,
    KeyRemoved,
}

/// The facts of a token, without the token itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TokenInfo {
    /// The token's claim `jti`. A renewed token keeps it.
    pub id: String,
    pub kind: TokenKind,
    /// The name of the user or zone. For a proxy, its name or else its workload; empty if the token is for any proxy of the mesh.
    pub holder: String,
    /// The workload that a proxy's token names. Empty if it names none, or if a release before 0.8 has recorded it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// The zones that a proxy's token names. Empty if it names none, or if a release before 0.6 has recorded it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// The number of the key that has signed the token.
    pub key_id: String,
    /// When the token was issued, in seconds since 1970. It is 0 if that is not known.
    pub issued_at: i64,
    /// When the token expires, in seconds since 1970.
    pub expires_at: i64,
    /// The user who has asked for the token, if this control plane has issued it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issued_by: String,
    pub state: TokenState,
    /// The connected proxies, or the zone, that use the token.
    pub used_by: ProxySample,
}

impl StoredRecord for TokenInfo {
    const KIND: InternalRecordKind = InternalRecordKind::Token;
}

impl TokenInfo {
    /// Names the holder in words, such as `user jane`.
    pub fn title(&self) -> String {
        match (self.kind, self.holder.as_str()) {
            (TokenKind::Dataplane, "") => format!("any proxy of mesh {}", self.mesh),
            (TokenKind::Dataplane, holder) => format!("proxy {holder} of mesh {}", self.mesh),
            (kind, holder) => format!("{kind} {holder}"),
        }
    }
}

/// The response of `GET /tokens`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct TokenList {
    /// The tokens that this control plane has issued, and those that are in use.
    pub items: Vec<TokenInfo>,
    /// The zones whose tokens in use are not known.
    pub missing: Vec<MissingZone>,
    /// The public keys with which this control plane verifies the tokens of users and zones, as PEM.
    #[serde(rename = "publicKeys", skip_serializing_if = "Vec::is_empty")]
    pub public_keys: Vec<String>,
}

/// The request of `POST /tokens/revoke`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Revocation")]
pub struct RevocationRequest {
    /// The token's id. It must be given.
    pub id: String,
    /// The token's kind. It must be given if `GET /tokens` does not list the token.
    pub kind: Option<TokenKind>,
    /// With the kind `dataplane`: the token's mesh. It must be given if the token is not listed, and there are several meshes.
    pub mesh: String,
    /// Whether the caller may revoke the token of this request.
    pub force: bool,
    /// For a user's token: also revoke the tokens that this user has issued since then, and those that their holders have issued.
    #[serde(rename = "withIssued", skip_serializing_if = "std::ops::Not::not")]
    pub with_issued: bool,
}

/// A step in the rotation of the keys that sign tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum KeyRotationStep {
    /// Add a key, which signs new tokens. Old tokens stay valid.
    #[default]
    Begin,
    /// Remove all keys but the newest.
    Finish,
    /// Add a key, and remove all others.
    RevokeOld,
}

/// The part that zones get of the key that signs the proxy tokens of a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "KeySharing")]
pub enum SigningKeySharing {
    /// Zones get the public half. Each zone signs with its own key, which no other zone accepts.
    PerZone,
    /// Zones get the private key, as Kuma's zones need. Each zone can then get the identities of all others.
    ShareWithZones,
}

/// The request of `POST /tokens/rotate-key`.
#[derive(Clone, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyRotation {
    pub kind: TokenKind,
    /// With the kind `dataplane`: the mesh.
    #[serde(default)]
    pub mesh: String,
    #[serde(default)]
    pub step: KeyRotationStep,
    /// With the step `begin`: the old keys have leaked, so no token is renewed until they are removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaked: bool,
    /// With the kind `dataplane`: what zones get of the new key. The default is what they get of the key before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing: Option<SigningKeySharing>,
    /// Whether the step `finish` may end tokens that are in use, and whether `perZone` may leave older zones without a key.
    #[serde(default)]
    pub force: bool,
}

/// The response of a revocation or of a key rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct TokenChange {
    /// A message for the user that describes the revocation or rotation.
    pub done: String,
    /// A new token for the caller, if the rotation has ended the caller's token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub warnings: Vec<String>,
    /// The index of the warning that matters only if another control plane has issued the revoked token.
    #[serde(rename = "issuerWarning", skip_serializing_if = "Option::is_none")]
    pub issuer_warning: Option<usize>,
}

/// The response of `POST /tokens/nodes`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct NodeAddresses {
    /// The `host:port` at which the nodes reach each other, by node id. A single node has none.
    pub nodes: std::collections::BTreeMap<u64, String>,
}
