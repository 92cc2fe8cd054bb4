//! The claims of the three kinds of tokens. A token of one kind is never read as another.
//!
//! Claim names are read case-insensitively. They are written with a capital first letter, because Kuma's Go structs have no JSON tags.
//! Source: Kuma, `pkg/tokens/builtin/{issuer,zone}/token.go` and `pkg/plugins/authn/api-server/tokens/issuer/token.go`.
use std::collections::BTreeMap;

use serde::Serialize;

use super::{Error, LowercaseClaims, TokenHolderKind};

/// Claims of one kind of token.
pub trait TokenClaims: Serialize + Sized {
    /// The kind of token that has these claims.
    const KIND: TokenHolderKind;

    /// Reads the claims of a token whose signature was checked.
    ///
    /// # Errors
    /// [`Error::WrongKind`], or [`Error::Malformed`].
    fn from_claims(claims: &LowercaseClaims) -> Result<Self, Error>;

    /// Returns the token's id if it is derived from these claims. If this returns `None`, the token gets a random id.
    fn id(&self) -> Option<String> {
        None
    }
}

/// Prefix of the token id, for a dataplane token that is issued to a specific machine.
const MACHINE_ID: &str = "machine.";

/// Claims of a dataplane token. They restrict which proxies may use it; an empty field restricts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DataplaneClaims {
    /// Name of the Dataplane.
    pub name: String,
    /// Mesh of the Dataplane.
    pub mesh: String,
    /// Labels that the Dataplane must have, with the values allowed for each.
    pub tags: BTreeMap<String, Vec<String>>,
    /// Type of proxy: empty or `dataplane`; `ingress` and `egress` in Kuma 2.14.
    #[serde(rename = "Type")]
    pub proxy_type: String,
    /// Required value of the Dataplane's label `kuma.io/workload`.
    pub workload: String,
    /// The machine that the token was issued to, if the token is for one machine of a group (a "fleet"). The token's id is derived from
    /// this value, so a renewed token keeps its id.
    #[serde(skip)]
    pub machine: Option<String>,
}

/// Claims of a zone token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ZoneClaims {
    /// Name of the zone.
    pub zone: String,
    /// The allowed uses of the token: `cp`, `ingress` or `egress`.
    pub scope: Vec<String>,
}

/// Claims of a user token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UserClaims {
    /// Name of the user, e.g. `mesh-system:admin`.
    pub name: String,
    /// Groups of the user.
    pub groups: Vec<String>,
}

impl TokenClaims for DataplaneClaims {
    const KIND: TokenHolderKind = TokenHolderKind::Dataplane;

    fn from_claims(claims: &LowercaseClaims) -> Result<Self, Error> {
        if ["zone", "scope", "groups"].iter().any(|other| claims.has(other)) {
            return Err(Error::WrongKind { expected: Self::KIND });
        }
        Ok(Self {
            name: claims.value("name")?,
            mesh: claims.value("mesh")?,
            tags: claims.value("tags")?,
            proxy_type: claims.value("type")?,
            workload: claims.value("workload")?,
            machine: claims.text("jti")?.and_then(|id| id.strip_prefix(MACHINE_ID)).map(str::to_owned),
        })
    }

    fn id(&self) -> Option<String> {
        self.machine.as_ref().map(|machine| format!("{MACHINE_ID}{machine}"))
    }
}

impl TokenClaims for ZoneClaims {
    const KIND: TokenHolderKind = TokenHolderKind::Zone;

    fn from_claims(claims: &LowercaseClaims) -> Result<Self, Error> {
        let zone: String = claims.value("zone")?;
        if zone.is_empty() || ["name", "mesh", "groups", "workload"].iter().any(|other| claims.has(other)) {
            return Err(Error::WrongKind { expected: Self::KIND });
        }
        Ok(Self {
            zone,
            scope: claims.value("scope")?,
        })
    }
}

impl TokenClaims for UserClaims {
    const KIND: TokenHolderKind = TokenHolderKind::User;

    fn from_claims(claims: &LowercaseClaims) -> Result<Self, Error> {
        let name: String = claims.value("name")?;
        if name.is_empty()
            || ["zone", "scope", "mesh", "tags", "type", "workload"]
                .iter()
                .any(|other| claims.has(other))
        {
            return Err(Error::WrongKind { expected: Self::KIND });
        }
        Ok(Self {
            name,
            groups: claims.value("groups")?,
        })
    }
}
