//! Describes a token for lists and warnings, without verifying it.
use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use time::OffsetDateTime;

use super::{DataplaneClaims, LowercaseClaims, MAX_TOKEN_BYTES, TokenClaims, TokenHolderKind, UserClaims, ZoneClaims, key_id};

/// The unverified facts of a token. They are no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenSummary {
    /// The claim `jti`.
    pub id: String,
    pub kind: TokenHolderKind,
    /// The name of the user or zone. For a proxy, its name or else its workload; empty if the token is for any proxy.
    pub holder: String,
    /// The workload that a proxy's token names, or an empty text.
    pub workload: String,
    /// The mesh of a proxy's token.
    pub mesh: String,
    /// The groups of a user's token.
    pub groups: Vec<String>,
    /// The labels that a proxy's token requires, with the allowed values.
    pub tags: BTreeMap<String, Vec<String>>,
    pub key_id: String,
    pub issued_at: Option<OffsetDateTime>,
    pub expires_at: OffsetDateTime,
}

impl TokenSummary {
    /// Reads a token of a user, a zone or a proxy. Returns `None` for any other text.
    pub fn of(token: &str) -> Option<Self> {
        let payload = token.split('.').nth(1).filter(|_| token.len() <= MAX_TOKEN_BYTES)?;
        let claims = LowercaseClaims::new(serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?).ok()?;
        let (mut tags, mut workload) = (BTreeMap::new(), String::new());
        let (kind, holder, mesh, groups) = if let Ok(zone) = ZoneClaims::from_claims(&claims) {
            (TokenHolderKind::Zone, zone.zone, String::new(), Vec::new())
        } else if let Ok(proxy) = DataplaneClaims::from_claims(&claims) {
            (tags, workload) = (proxy.tags, proxy.workload);
            let holder = if proxy.name.is_empty() { workload.clone() } else { proxy.name };
            (TokenHolderKind::Dataplane, holder, proxy.mesh, Vec::new())
        } else {
            let user = UserClaims::from_claims(&claims).ok()?;
            (TokenHolderKind::User, user.name, String::new(), user.groups)
        };
        Some(Self {
            id: claims.value("jti").ok()?,
            kind,
            holder,
            workload,
            mesh,
            groups,
            tags,
            key_id: key_id(token).ok()?,
            issued_at: claims.time("iat").ok()?,
            expires_at: claims.time("exp").ok()??,
        })
    }
}
