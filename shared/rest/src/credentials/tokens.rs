//! Issues and renews tokens for proxies, zones and users, with the newest signing key in the store.
//!
//! Source: Kuma, `pkg/tokens/builtin/server/webservice.go` and `pkg/plugins/authn/api-server/tokens/ws/server`. Unlike in Kuma, the caller's permission is
//! checked first, and a body that is not JSON gets an error that says so.

use std::{collections::BTreeMap, time::Duration};

use axum::response::IntoResponse;
use futures::future::OptionFuture;
use serde::Deserialize;
use time::OffsetDateTime;
use tokio::task::spawn_blocking;
use tracing::error;
use ursa_api::tokens::NodeAddresses;
use ursa_backend::{
    bootstrap, fleet, keys,
    proxy_signing::{self, NamedSigningKey},
};
use ursa_model::{FieldViolations, Kind, ResourceKey, duration::GoDuration, kind::access_role::AccessVerb, name};
use ursa_pki::token::{
    self, DataplaneClaims, IssuedToken, TokenClaims, TokenIssueError, TokenSecretFamily, UnverifiedClaims, UserClaims, ValidatedToken,
    ZoneClaims, stored::NoSigningKey,
};
use ursa_runtime::error::ErrorChain;

use crate::access::{ApiUser, audit};
use crate::base::{Error, HandlerResult, RawHandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext, TypedBody};

const INVALID: &str = "Invalid request";
const ISSUE: &str = "Could not issue a token";
/// Default lifetime of dataplane and zone tokens: ten years.
pub(super) const DEFAULT_LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Lifetime of an enrolled machine's token. The machine renews it automatically.
pub(super) const MACHINE_LIFE: Duration = Duration::from_secs(365 * 24 * 3600);

pub(super) fn routes() -> Vec<ApiRoute> {
    let mut routes = routes! { [tag: "Access", lenient: true, media: ["text/plain"]]
        /// Issue a token for a proxy
        POST "/tokens/dataplane" => dataplane, AnyRole("generate dataplane token"),
            condition: "The role needs GENERATE_DATAPLANE_TOKEN for the mesh and the tags.",
            example: r#"{"mesh": "default", "name": "web-1", "workload": "web", "tags": {}, "validFor": "720h"}"#;
        /// Issue a token for a zone control plane
        POST "/tokens/zone" => zone, Granted(AccessVerb::GenerateZoneToken, "generate zone token"),
            example: r#"{"zone": "east", "scope": ["cp"], "validFor": "720h"}"#;
        /// Issue a token for a user of this API
        POST "/tokens/user" => user, Granted(AccessVerb::GenerateUserToken, "generate user token"),
            condition: "Only an administrator may issue the token of an administrator.",
            example: r#"{"name": "jane", "groups": ["shop"], "validFor": "24h"}"#;
        /// Exchange a valid zone or proxy token for a new one
        POST "/tokens/renew" => renew, Public, example: r#"{"token": "eyJ…"}"#;
    };
    routes.extend(routes! { [tag: "Nodes"]
        /// The nodes of this control plane, for the holder of a valid zone or proxy token
        POST "/tokens/nodes" => nodes, Public, example: r#"{"token": "eyJ…"}"#;
    });
    routes
}

/// The claims and the lifetime of a proxy's token.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
struct DataplaneTokenRequest {
    name: String,
    /// The proxy's mesh. It must be given.
    mesh: String,
    tags: BTreeMap<String, Vec<String>>,
    r#type: String,
    workload: String,
    /// The token's lifetime, such as `720h`. The default is ten years.
    valid_for: String,
}

async fn dataplane(call: RequestContext, body: TypedBody<DataplaneTokenRequest>) -> RawHandlerResult {
    let request = body.fields(&call).await?;
    let claims = DataplaneClaims {
        name: request.name,
        mesh: request.mesh,
        tags: request.tags,
        proxy_type: request.r#type,
        workload: request.workload,
        machine: None,
    };
    call.require_token(&claims, "generate dataplane token")?;
    let mut found = FieldViolations::default();
    if claims.mesh.is_empty() {
        found.add("mesh", "cannot be empty");
    } else if let Err(why) = name::check_stored_name(&claims.mesh) {
        found.add("mesh", why.to_string());
    }
    if !matches!(claims.proxy_type.as_str(), "" | "dataplane") {
        let kind = &claims.proxy_type;
        found.add("type", format!("{kind} is not a valid proxy type: {}", without_type(kind)));
    }
    let life = life(&request.valid_for, Some(DEFAULT_LIFE), &mut found);
    refuse(found)?;
    let family = TokenSecretFamily::dataplane(&claims.mesh);
    let mesh = claims.mesh.clone();
    let subject = format!("{}/{}", claims.mesh, claims.name);
    issue(&call, family, mesh, claims, life, subject.into()).await
}

/// Returns the advice for a token request with an unsupported proxy type. Kuma had types for zone proxies until 2.14; since 3.0 every proxy is a Dataplane.
/// Source: Kuma, `pkg/tokens/builtin/server/webservice.go`, `DataplaneProxyType` in `api/mesh/v1alpha1/dataplane_helpers.go`.
fn without_type(proxy_type: &str) -> &'static str {
    match proxy_type {
        "ingress" | "egress" => {
            "a zone proxy is a Dataplane with listeners, so leave the type out; the token of a zone ingress needs the tag kuma.io/listener-zoneingress=enabled"
        }
        _ => "leave it out",
    }
}

/// The claims and the lifetime of a zone's token.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
struct ZoneTokenRequest {
    /// The zone's name. It must be given.
    zone: String,
    scope: Vec<String>,
    /// The token's lifetime, such as `720h`. The default is ten years.
    valid_for: String,
}

async fn zone(call: RequestContext, body: TypedBody<ZoneTokenRequest>) -> RawHandlerResult {
    let ZoneTokenRequest { zone, scope, valid_for } = body.fields(&call).await?;
    let claims = ZoneClaims { zone, scope };
    let mut found = FieldViolations::default();
    if claims.zone.is_empty() {
        found.add("zone", "cannot be empty");
    } else if !name::is_dns1035_label(&claims.zone) {
        found.add("zone", name::InvalidNameError::NotLabel.to_string());
    }
    if claims.scope.iter().any(|s| !matches!(s.as_str(), "cp" | "ingress" | "egress")) {
        found.add("scope", "must be any of: cp, ingress, egress");
    }
    let life = life(&valid_for, Some(DEFAULT_LIFE), &mut found);
    refuse(found)?;
    let subject = claims.zone.clone().into();
    issue(&call, TokenSecretFamily::zone(), String::new(), claims, life, subject).await
}

/// The claims and the lifetime of a user's token.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
struct UserTokenRequest {
    /// The user's name. It must be given.
    name: String,
    groups: Vec<String>,
    /// The token's lifetime, such as `24h`. It must be given.
    valid_for: String,
}

async fn user(call: RequestContext, body: TypedBody<UserTokenRequest>) -> RawHandlerResult {
    let UserTokenRequest { name, groups, valid_for } = body.fields(&call).await?;
    let claims = UserClaims { name, groups };
    let user = ApiUser {
        name: claims.name.clone(),
        groups: claims.groups.clone(),
    };
    if call.api().access.is_admin(&user) {
        call.require_admin("generate the token of an administrator")?;
    }
    let mut found = FieldViolations::default();
    if claims.name.is_empty() {
        found.add("name", "cannot be empty");
    }
    let life = life(&valid_for, None, &mut found);
    refuse(found)?;
    let subject = claims.name.clone().into();
    issue(&call, TokenSecretFamily::user(), String::new(), claims, life, subject).await
}

/// A valid token of a zone or a proxy.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default)]
struct RenewalRequest {
    token: String,
}

/// A zone or a proxy that has shown a valid token.
enum Holder {
    Zone(ValidatedToken<ZoneClaims>),
    Proxy(ValidatedToken<DataplaneClaims>),
}

/// Checks the token in a request's body. Returns its holder and its lifetime.
async fn holder(call: &RequestContext, body: TypedBody<RenewalRequest>) -> Result<(Holder, Duration), Error> {
    let shown = body.fields(call).await?.token;
    let (shown, now) = (shown.trim(), OffsetDateTime::now_utc());
    let claimed = UnverifiedClaims::of(shown).ok_or_else(|| Error::invalid_field(INVALID, "token", "is not a zone or proxy token"))?;
    let holder = if claimed.kind == token::TokenHolderKind::Zone {
        let known = keys::known(&call.catalog, &TokenSecretFamily::zone(), "");
        token::validate(shown, &known.keys, &known.revoked, now).map(Holder::Zone)
    } else {
        let known = keys::known(&call.catalog, &TokenSecretFamily::dataplane(&claimed.mesh), &claimed.mesh);
        token::validate::<DataplaneClaims>(shown, &known.keys, &known.revoked, now).and_then(|valid| match &valid.claims.machine {
            Some(machine) if !fleet::is_enrolled_machine(&call.catalog.durable, machine) => Err(token::Error::Revoked { jti: valid.jti }),
            _ => Ok(Holder::Proxy(valid)),
        })
    };
    let holder = holder.map_err(|reason| {
        audit::token_refused(call.caller.peer, &call.method, call.uri.path(), &reason);
        Error::unauthenticated()
    })?;
    Ok((holder, claimed.life))
}

/// Refuses a renewal while a leaked key is accepted. Otherwise a forged token could be exchanged for one that outlives the key.
fn require_no_leak(call: &RequestContext, family: &TokenSecretFamily, mesh: &str) -> Result<(), Error> {
    match keys::known(&call.catalog, family, mesh).has_leaked_key() {
        true => Err(Error::conflict(format_args!(
            "a signing key has leaked, so no token is renewed until its rotation is finished: get a new token with `ursactl token {}`",
            family.kind()
        ))),
        false => Ok(()),
    }
}

/// `POST /tokens/renew`: exchanges a valid zone or proxy token for a new one with the same claims and lifetime. No other token is needed.
/// The id stays too, so one revocation ends all renewals, also at a control plane that has never seen them.
async fn renew(call: RequestContext, body: TypedBody<RenewalRequest>) -> RawHandlerResult {
    match holder(&call, body).await? {
        (Holder::Zone(ValidatedToken { claims, jti, .. }), life) => {
            require_no_leak(&call, &TokenSecretFamily::zone(), "")?;
            let subject = Subject {
                name: format!("{}, renewed", claims.zone),
                id: Some(jti),
            };
            issue(&call, TokenSecretFamily::zone(), String::new(), claims, life, subject).await
        }
        (Holder::Proxy(ValidatedToken { claims, jti, .. }), life) => {
            require_no_leak(&call, &TokenSecretFamily::dataplane(&claims.mesh), &claims.mesh)?;
            let subject = Subject {
                name: format!("{}/{}, renewed", claims.mesh, claims.name),
                id: Some(jti),
            };
            issue(
                &call,
                TokenSecretFamily::dataplane(&claims.mesh),
                claims.mesh.clone(),
                claims,
                life,
                subject,
            )
            .await
        }
    }
}

/// `POST /tokens/nodes`: tells a zone or a proxy the nodes of this control plane. It works even if `GET /cluster` needs a user's token.
async fn nodes(call: RequestContext, body: TypedBody<RenewalRequest>) -> HandlerResult<NodeAddresses> {
    holder(&call, body).await?;
    let state = OptionFuture::from(call.api().plane.as_ref().map(|state| state())).await;
    let members = state
        .and_then(|state| state.cluster)
        .into_iter()
        .flat_map(|cluster| cluster.members);
    let nodes = members
        .map(|member| (member.id, member.address))
        .filter(|(_, address)| !address.is_empty());
    ok(&NodeAddresses { nodes: nodes.collect() })
}

pub(super) fn refuse(found: FieldViolations) -> Result<(), Error> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(Error::invalid(INVALID, found))
    }
}

/// Parses a token's lifetime. An empty text gives `default`; without a default the text is required.
pub(super) fn life(text: &str, default: Option<Duration>, found: &mut FieldViolations) -> Duration {
    if text.is_empty() {
        return default.unwrap_or_else(|| {
            found.add("validFor", "cannot be empty");
            Duration::ZERO
        });
    }
    match text.parse::<GoDuration>() {
        Ok(GoDuration(life)) if life >= Duration::from_secs(1) => life,
        Ok(GoDuration(Duration::ZERO)) => {
            found.add("validFor", "cannot be empty or nil");
            Duration::ZERO
        }
        Ok(_) => {
            found.add("validFor", "must be at least a second");
            Duration::ZERO
        }
        Err(why) => {
            found.add("validFor", format!("is invalid: {why}"));
            Duration::ZERO
        }
    }
}

/// The holder of a new token.
pub(super) struct Subject {
    /// The holder's name in the audit log.
    pub(super) name: String,
    /// The id of the token or invitation from which the new token descends. Without it, the token gets a new id.
    pub(super) id: Option<String>,
}

impl From<String> for Subject {
    fn from(name: String) -> Self {
        Self { name, id: None }
    }
}

/// Why signing failed.
enum Failure {
    Key(NoSigningKey),
    Issue(TokenIssueError),
}

async fn issue<C: TokenClaims + Send + 'static>(
    call: &RequestContext,
    family: TokenSecretFamily,
    mesh: String,
    claims: C,
    life: Duration,
    subject: Subject,
) -> RawHandlerResult {
    let token = sign(call, family, mesh, claims, life, subject).await?.token;
    Ok(([(http::header::CONTENT_TYPE, "text/plain")], token).into_response())
}

/// Issues a token, signed with the newest signing key for tokens of this `family`.
pub(super) async fn sign<C: TokenClaims + Send + 'static>(
    call: &RequestContext,
    family: TokenSecretFamily,
    mesh: String,
    claims: C,
    life: Duration,
    subject: Subject,
) -> Result<IssuedToken, Error> {
    let Subject { name: subject, id } = subject;
    let secrets = signing_keys(call, &family, &mesh).await?;
    let prefix = family.prefix().to_owned();
    // Signing takes a millisecond of CPU time, so it runs on a blocking thread.
    let signed = spawn_blocking(move || {
        let named = secrets.iter().map(|(name, content)| (name.as_str(), content));
        let (key_id, key) = family.signing_key(named).map_err(Failure::Key)?;
        token::issue_with_id(&key, &key_id, &claims, life, OffsetDateTime::now_utc(), id).map_err(Failure::Issue)
    });
    match signed.await {
        Ok(Ok(issued)) => {
            super::records::record(call, &issued.token).await?;
            audit::token_issued(
                &call.caller,
                &C::KIND,
                &subject,
                &issued.jti,
                issued.expires_at,
                call.catalog.durable.revision(),
                &call.api().events,
            );
            Ok(issued)
        }
        Ok(Err(Failure::Key(why))) => Err(no_key(call, C::KIND, &why, &mesh)),
        Ok(Err(Failure::Issue(why @ (TokenIssueError::TooLong | TokenIssueError::Validity(_))))) => {
            let field = if matches!(why, TokenIssueError::TooLong) { "" } else { "validFor" };
            Err(Error::invalid_field(INVALID, field, why.to_string()))
        }
        Ok(Err(Failure::Issue(why))) => {
            error!(prefix, error = %ErrorChain(&why), "cannot sign a token");
            Err(Error::internal(ISSUE))
        }
        Err(why) => {
            error!(prefix, error = %ErrorChain(&why), "the thread that signs a token failed");
            Err(Error::internal(ISSUE))
        }
    }
}

/// Returns the keys with which this control plane may sign tokens of this `family`.
async fn signing_keys(call: &RequestContext, family: &TokenSecretFamily, mesh: &str) -> Result<Vec<NamedSigningKey>, Error> {
    if family.kind() != token::TokenHolderKind::Dataplane {
        let secrets = keys::of_family(&call.catalog, family, mesh);
        return Ok(secrets
            .iter()
            .map(|secret| (secret.name().to_owned(), keys::content(secret)))
            .collect());
    }
    let api = call.api();
    let signer = Box::pin(proxy_signing::signer(&*api.backend, &api.site, &call.catalog.durable, mesh)).await;
    signer.map(Vec::from_iter).map_err(|why| match why {
        bootstrap::Error::Read(why) => Error::unavailable(&why),
        bootstrap::Error::Write(why) => crate::writing::propose_error(&why, ursa_state::RequestId(uuid::Uuid::new_v4().as_u128())),
        why => {
            error!(mesh, error = %ErrorChain(&why), "cannot create a key for proxy tokens");
            Error::internal(ISSUE)
        }
    })
}

/// Builds the error for a missing or invalid signing key. It tells the operator how to fix the stored secrets.
fn no_key(call: &RequestContext, tokens: token::TokenHolderKind, why: &NoSigningKey, mesh: &str) -> Error {
    let (kind, place) = if mesh.is_empty() {
        (Kind::GlobalSecret, String::new())
    } else {
        (Kind::Secret, format!(" in mesh {mesh:?}"))
    };
    match why {
        NoSigningKey::Missing { name } => Error::signing_key(format!(
            "there is no signing key: {kind} of name {name:?}{place} is not found; {}",
            without_key(call, tokens, mesh)
        )),
        NoSigningKey::Unusable { name, source } => Error::broken_signing_key(format!(
            "{kind} {name:?}{place} cannot be used ({source}): replace it, or delete it to sign with the key before it"
        )),
    }
}

/// Explains what to do if a signing key is missing. The private key for zone tokens never leaves the global control plane; a federated zone
/// has only the public key. Source: Kuma, `EnsureZoneTokenSigningKeyExists` in `pkg/defaults/components.go`,
/// `MapZoneTokenSigningKeyGlobalToPublicKey` in `pkg/kds/context/context.go`.
fn without_key(call: &RequestContext, tokens: token::TokenHolderKind, mesh: &str) -> &'static str {
    let of_the_global = call.api().site.is_federated();
    match tokens {
        token::TokenHolderKind::Zone if of_the_global => "zone tokens are issued by the global control plane: ask there",
        token::TokenHolderKind::Dataplane if ResourceKey::mesh_itself(mesh).is_ok_and(|key| call.catalog.get(&key).is_none()) => {
            "there is no such mesh"
        }
        token::TokenHolderKind::Dataplane if of_the_global => {
            "it comes from the global control plane, which makes it with the mesh and can issue the token too"
        }
        _ => "store a key that `kumactl generate signing-key` makes under this name",
    }
}
