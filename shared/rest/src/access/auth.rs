//! Authentication and authorisation of API requests.
//!
//! Input: the Authorization header and the secrets in a [`ResourceCatalog`]. Output: a [`ApiCaller`], or the reason why the token is not accepted. The address
//! of the caller decides nothing, not even loopback. A request without a token is anonymous; one with an invalid token gets 401.
//!
//! Source: Kuma, `pkg/plugins/authn/api-server/tokens` and `pkg/core/resources/access`. Stricter than Kuma: there is no localhost administrator, and
//! every write as well as `/config` needs an administrator.

use std::{collections::BTreeSet, fmt, net::SocketAddr, sync::Arc};

use http::{HeaderMap, header};
use time::OffsetDateTime;
use tracing::warn;
use ursa_backend::{ADMIN, keys};
use ursa_pki::token::{self, SecretsVersion, TokenSecretFamily, TokenVerifier, UserClaims, VerifierCache};
use ursa_state::ResourceCatalog;

/// Prefix of the user and group names that only this control plane may assign.
pub(crate) const OWN: &str = "mesh-system:";
pub(crate) const AUTHENTICATED: &str = "mesh-system:authenticated";
const ANONYMOUS: &str = "mesh-system:anonymous";
const UNAUTHENTICATED: &str = "mesh-system:unauthenticated";
/// Prefix of the token in the Authorization header. It is case-sensitive, as in Kuma.
const BEARER: &str = "Bearer ";

/// A user of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiUser {
    pub name: String,
    pub groups: Vec<String>,
}

impl ApiUser {
    /// Whether the request had no token.
    pub fn is_anonymous(&self) -> bool {
        self.name == ANONYMOUS
    }

    pub(crate) fn anonymous() -> Self {
        Self {
            name: ANONYMOUS.into(),
            groups: vec![UNAUTHENTICATED.into()],
        }
    }
}

impl fmt::Display for ApiUser {
    /// Formats the user as `name/group,group`, as in Kuma's error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.name, self.groups.join(","))
    }
}

/// The user and the address that a request came from.
#[derive(Clone, Debug)]
pub struct ApiCaller {
    pub user: ApiUser,
    /// Id of the token, if there was one.
    pub jti: Option<String>,
    /// Remote address of the connection; `None` if the server does not provide it.
    pub peer: Option<SocketAddr>,
}

/// Who is an administrator, and who may read.
#[derive(Clone, Debug)]
pub struct AccessConfig {
    pub admin_users: BTreeSet<String>,
    pub admin_groups: BTreeSet<String>,
    /// Whether requests without a token may read. Even then, some reads need a token, such as those of secrets and of `/config`.
    pub anonymous_reads: bool,
}

impl Default for AccessConfig {
    fn default() -> Self {
        Self {
            admin_users: [ADMIN.to_owned()].into(),
            admin_groups: [ADMIN.to_owned()].into(),
            anonymous_reads: false,
        }
    }
}

impl AccessConfig {
    pub fn is_admin(&self, user: &ApiUser) -> bool {
        self.admin_users.contains(&user.name) || user.groups.iter().any(|g| self.admin_groups.contains(g))
    }
}

/// Checks user tokens with the keys in the store.
#[derive(Debug, Default)]
pub(crate) struct Authenticator(VerifierCache<UserClaims>);

/// The token of a request.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    value.strip_prefix(BEARER)
}

impl Authenticator {
    /// Returns the request's user and the id of the token. A request without a Bearer token gets the anonymous user.
    pub(crate) fn authenticate(
        &self,
        catalog: &ResourceCatalog,
        headers: &HeaderMap,
        now: OffsetDateTime,
    ) -> Result<(ApiUser, Option<String>), token::Error> {
        let Some(token) = bearer(headers) else {
            return Ok((ApiUser::anonymous(), None));
        };
        let keys = self.keys(catalog);
        let valid = keys.validate(token, now)?;
        let mut user = ApiUser {
            name: valid.claims.name,
            groups: valid.claims.groups,
        };
        user.groups.push(AUTHENTICATED.into());
        Ok((user, Some(valid.jti)))
    }

    fn keys(&self, catalog: &ResourceCatalog) -> Arc<TokenVerifier<UserClaims>> {
        let family = TokenSecretFamily::user();
        let secrets = keys::of_family(catalog, &family, "");
        let version = SecretsVersion {
            history: catalog.durable.history_id().0,
            revisions: secrets.iter().map(|secret| secret.mod_revision).collect(),
        };
        self.0.of("", version, || {
            let known = family.read(keys::named(&secrets));
            for (secret, error) in &known.unreadable {
                warn!(secret, %error, "user tokens signed with this key are refused: it cannot be read");
            }
            known
        })
    }
}
