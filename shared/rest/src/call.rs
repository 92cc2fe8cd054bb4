//! One request as the handlers see it: the caller, the store view that serves the request, and the path parameters.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use axum::{
    extract::{FromRequestParts, MatchedPath, RawPathParams},
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, request::Parts};
use serde::Serialize;
use serde_json::Value;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::error;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::access_role::{Access, Action},
};
use ursa_runtime::serve::ShutdownSignal;
use ursa_state::{Catalog, RequestId, Revision};

use crate::{
    Api, audit,
    auth::Caller,
    envelope::Envelope,
    error::Error,
    follow::Permission,
    kubernetes, parameters,
    query::{self, Query},
    roles::Roles,
    shared::Shared,
};
use ursa_backend::Freshness;

/// The response header with the store revision: the one that a read saw, or that a write created.
pub const REVISION_HEADER: &str = "ursa-revision";
/// The response header with the store's history id, which identifies one sequence of revisions. Two revision numbers can be compared only
/// if their history ids are equal.
pub const HISTORY_HEADER: &str = "ursa-history";
/// The header with a write's request id, which is 32 hexadecimal digits that the client chooses. A retry with the same id, method, path and body gets the
/// result of the first request. The response to every write includes the id.
pub const REQUEST_ID_HEADER: &str = "ursa-request-id";
/// An alternative to the request id header. Its value is any text of 1 to 255 visible characters, from which the request id is derived. Source: IETF
/// draft-ietf-httpapi-idempotency-key-header.
pub const IDEMPOTENCY_HEADER: &str = "idempotency-key";
/// The request header for stale reads. With `true`, this Raft node responds from its local copy of the store, without asking the leader.
/// The query parameter `stale` has the same effect.
pub const STALE_HEADER: &str = "ursa-stale";

/// Maximum length of an idempotency key. The value is the largest length found in the IETF draft's examples and in the APIs of large
/// services.
const MAX_IDEMPOTENCY_KEY: usize = 255;

/// The authenticated caller of a request, and the store view that serves the request. The `gate` middleware stores this value in the
/// request's extensions.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) catalog: Catalog,
    /// The Raft leader's term, if `catalog` is a provisional view, that is, one that no quorum has confirmed. Such a view may be used only
    /// for a write that is committed in this term.
    pub(crate) term: Option<u64>,
    pub(crate) caller: Caller,
    pub(crate) https: bool,
}

/// An axum extractor for a request whose store view may be provisional, which means that no Raft quorum has confirmed the view. Use it only
/// in write handlers. If the write is not committed in the view's Raft term, the handler must plan the write again.
pub(crate) struct ProvisionalCall(pub(crate) Call);

/// One request as the handlers see it.
pub(crate) struct Call {
    pub(crate) shared: Arc<Shared>,
    pub(crate) catalog: Catalog,
    /// The Raft term of a store view that no quorum has confirmed, see [`Context::term`]. It is set only if the call was extracted as
    /// [`ProvisionalCall`].
    pub(crate) term: Option<u64>,
    pub(crate) caller: Caller,
    pub(crate) query: Query,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// Pattern of the route, such as `/meshes/{mesh}/dataplanes`.
    pub(crate) route: String,
    pub(crate) ending: ShutdownSignal,
    https: bool,
    params: BTreeMap<String, String>,
    /// The caller's roles, read from `catalog` on first use.
    roles: OnceLock<Roles>,
}

impl FromRequestParts<Arc<Shared>> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, shared: &Arc<Shared>) -> Result<Self, Error> {
        let ProvisionalCall(mut call) = ProvisionalCall::from_request_parts(parts, shared).await?;
        call.refresh().await?;
        Ok(call)
    }
}

impl FromRequestParts<Arc<Shared>> for ProvisionalCall {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, shared: &Arc<Shared>) -> Result<Self, Error> {
        let Some(context) = parts.extensions.get::<Context>().cloned() else {
            error!("a route was reached without passing the gate");
            return Err(Error::internal("Internal error"));
        };
        let params = RawPathParams::from_request_parts(parts, shared)
            .await
            .map_err(|_| Error::bad_request("the path is not UTF-8"))?;
        let params = params.iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        let route = parts
            .extensions
            .get::<MatchedPath>()
            .map(|p| p.as_str().to_owned())
            .unwrap_or_default();
        let query = Query::parse(&parts.uri)?;
        parameters::check(&route, &query)?;
        Ok(Self(Call {
            shared: shared.clone(),
            catalog: context.catalog,
            term: context.term,
            caller: context.caller,
            query,
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            headers: parts.headers.clone(),
            route,
            ending: parts.extensions.get().cloned().unwrap_or_default(),
            https: context.https,
            params,
            roles: OnceLock::new(),
        }))
    }
}

impl Call {
    pub(crate) fn api(&self) -> &Api {
        &self.shared.api
    }

    /// If the request's store view is provisional (not confirmed by a Raft quorum), replaces it with a linearizable view and authenticates
    /// the caller again.
    pub(crate) async fn refresh(&mut self) -> Result<(), Error> {
        if self.term.is_none() {
            return Ok(());
        }
        let newest = self.api().backend.catalog(Freshness::Linearizable).await;
        self.catalog = newest.map_err(|unavailable| Error::unavailable(&unavailable))?;
        self.term = None;
        self.roles = OnceLock::new();
        match self.shared.authenticate(&self.catalog, &self.headers, OffsetDateTime::now_utc()) {
            Ok((user, jti)) => {
                self.caller.user = user;
                self.caller.jti = jti;
                Ok(())
            }
            Err(reason) => {
                let reason = self.shared.why_refused(&self.headers, &reason);
                audit::token_refused(self.caller.peer, &self.method, self.uri.path(), &reason);
                Err(Error::unauthenticated())
            }
        }
    }

    /// Takes a permit for a request that waits until zones have received a change. `None` if too many requests are waiting already.
    pub(crate) fn waiter_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.shared.waiters.clone().try_acquire_owned().ok()
    }

    /// Takes a permit to stream the event log. `None` if too many clients are streaming it already.
    pub(crate) fn follower_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.shared.followers.clone().try_acquire_owned().ok()
    }

    /// A permit to read history; `None` when too many requests do so already.
    pub(crate) fn history_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permit(&self.shared.history_readers)
    }

    /// A permit to watch a list; `None` when too many clients do so already.
    pub(crate) fn watcher_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permit(&self.shared.watchers)
    }

    /// Takes a permit from one of two semaphores: `admins` if the caller is an administrator, otherwise `anybody`.
    fn permit(&self, [anybody, admins]: &[Arc<Semaphore>; 2]) -> Option<OwnedSemaphorePermit> {
        let is_admin = self.api().access.is_admin(&self.caller.user);
        let places = if is_admin { admins } else { anybody };
        places.clone().try_acquire_owned().ok()
    }

    /// Returns a path parameter, or an empty string if the route has no parameter of that name.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.params.get(name).map_or("", String::as_str)
    }

    /// Returns the mesh in the path, and fails with 404 if it does not exist. Returns an empty string if the path has no mesh.
    pub(crate) fn mesh(&self) -> Result<&str, Error> {
        let mesh = self.param("mesh");
        if mesh.is_empty() {
            return Ok(mesh);
        }
        let exists = ResourceKey::mesh_itself(mesh).is_ok_and(|key| self.catalog.get(&key).is_some());
        if exists {
            Ok(mesh)
        } else {
            Err(Error::not_found("Failed to retrieve Mesh"))
        }
    }

    /// Requires the caller to be an administrator. `what` completes the message "cannot access …".
    pub(crate) fn require_admin(&self, what: impl std::fmt::Display) -> Result<(), Error> {
        if self.api().access.is_admin(&self.caller.user) {
            return Ok(());
        }
        audit::denied(&self.caller, &self.method, self.uri.path(), &what, &self.api().events);
        Err(Error::denied(&self.caller.user, what))
    }

    /// Requires the caller to be an administrator, or to have a role that allows one of the actions.
    pub(crate) fn require(&self, actions: &[Action<'_>], what: impl std::fmt::Display) -> Result<(), Error> {
        let roles = self.roles();
        if actions.iter().any(|action| roles.allow(action)) {
            return Ok(());
        }
        self.require_admin(what)
    }

    /// The caller's roles. Empty for an administrator, who needs none.
    pub(crate) fn roles(&self) -> &Roles {
        self.roles.get_or_init(|| match self.api().access.is_admin(&self.caller.user) {
            true => Roles::default(),
            false => Roles::of(&self.catalog, &self.caller.user),
        })
    }

    /// Requires the caller to be an administrator, or to have at least one role.
    pub(crate) fn require_role(&self, what: impl std::fmt::Display) -> Result<(), Error> {
        if self.roles().0.is_empty() {
            self.require_admin(what)
        } else {
            Ok(())
        }
    }

    /// Returns the caller's credentials for a streaming response, so that they can be checked again while the stream is open. `kind` is the
    /// resource kind that the stream reads, if any.
    pub(crate) fn permission(&self, kind: Option<Kind>) -> Permission {
        let token = self.headers.get(header::AUTHORIZATION).cloned();
        Permission {
            shared: self.shared.clone(),
            role: self.catalog.role,
            headers: token.into_iter().map(|token| (header::AUTHORIZATION, token)).collect(),
            secret: kind.filter(|kind| kind.descriptor().admin_only),
            mesh: self.param("mesh").to_owned(),
        }
    }

    /// Requires read access to a kind. Only admin-only kinds are restricted.
    pub(crate) fn require_read(&self, kind: Kind) -> Result<(), Error> {
        match kind.descriptor().admin_only {
            true => self.require(&[self.on_path(Access::Read, kind)], of_kind(kind)),
            false => Ok(()),
        }
    }

    /// Whether the caller may read a resource.
    pub(crate) fn may_read(&self, key: &ResourceKey) -> bool {
        !key.kind().descriptor().admin_only
            || self.api().access.is_admin(&self.caller.user)
            || self.roles().allow(&Action::on(Access::Read, key, &[]))
    }

    /// Rejects a write before its body is examined, if the caller has no permission at all to write this resource.
    pub(crate) fn require_write(&self, kind: Kind) -> Result<(), Error> {
        let writes = match self.method {
            Method::DELETE => &[Access::Delete][..],
            _ => &[Access::Create, Access::Update],
        };
        let actions: Vec<Action<'_>> = writes.iter().map(|access| self.on_path(*access, kind)).collect();
        self.require(&actions, of_kind(kind))
    }

    /// Requires permission for this change. `spec` is the new spec, or `None` for a deletion.
    pub(crate) fn require_change(&self, key: &ResourceKey, spec: Option<&Value>) -> Result<(), Error> {
        let existing = self.catalog.get(key);
        let access = match (&existing, spec) {
            (_, None) => Access::Delete,
            (None, Some(_)) => Access::Create,
            (Some(_), Some(_)) => Access::Update,
        };
        let specs: Vec<&Value> = existing.map(|existing| &*existing.spec).into_iter().chain(spec).collect();
        self.require(&[Action::on(access, key, &specs)], of_kind(key.kind()))
    }

    /// Builds the action for a role check: `access` to the resources of `kind` that the request's path selects by mesh and name.
    pub(crate) fn on_path(&self, access: Access, kind: Kind) -> Action<'_> {
        Action::Resource {
            access,
            kind,
            mesh: self.param("mesh"),
            name: self.param("name"),
            specs: &[],
        }
    }

    /// Returns the link to another page of a list: this request's URL with a new `offset`. The URL is absolute if the request names its
    /// host. Forwarded headers are ignored.
    pub(crate) fn next_link(&self, offset: usize) -> String {
        self.link_with(&[("offset", &offset.to_string())])
    }

    /// Returns this request's URL with new values for some query parameters. See [`Call::next_link`].
    pub(crate) fn link_with(&self, others: &[(&str, &str)]) -> String {
        let host = self
            .headers
            .get(header::HOST)
            .and_then(|h| h.to_str().ok())
            .or_else(|| self.uri.authority().map(|a| a.as_str()));
        let rest = format!("{}?{}", self.uri.path(), self.query.with(others));
        match host {
            Some(host) => format!("{}://{host}{rest}", if self.https { "https" } else { "http" }),
            None => rest,
        }
    }

    /// The request id that the client chose.
    pub(crate) fn request_id(&self) -> Result<Option<RequestId>, Error> {
        let value = match (self.headers.get(REQUEST_ID_HEADER), self.headers.get(IDEMPOTENCY_HEADER)) {
            (None, None) => return Ok(None),
            (None, Some(key)) => return id_of(key).map(Some),
            (Some(_), Some(_)) => {
                return Err(Error::bad_request(format_args!(
                    "a request has {REQUEST_ID_HEADER} or {IDEMPOTENCY_HEADER}, not both"
                )));
            }
            (Some(value), None) => value,
        };
        match value
            .to_str()
            .ok()
            .and_then(|v| v.parse::<RequestId>().ok())
            .filter(|id| *id != RequestId::default())
        {
            Some(id) => Ok(Some(id)),
            None => Err(Error::bad_request(format_args!(
                "{REQUEST_ID_HEADER} must be 32 hexadecimal digits, not all zero"
            ))),
        }
    }
}

/// The request id that an idempotency key stands for.
fn id_of(key: &HeaderValue) -> Result<RequestId, Error> {
    let key = key.as_bytes();
    if key.is_empty() || key.len() > MAX_IDEMPOTENCY_KEY || !key.iter().all(|b| (b' '..=b'~').contains(b)) {
        return Err(Error::bad_request(format_args!(
            "{IDEMPOTENCY_HEADER} must be 1 to {MAX_IDEMPOTENCY_KEY} visible characters"
        )));
    }
    let mut hash = Sha256::new();
    hash.update(IDEMPOTENCY_HEADER);
    hash.update(key);
    let digest: [u8; 32] = hash.finalize().into();
    Ok(RequestId(
        digest.iter().take(16).fold(0_u128, |n, byte| (n << 8) | u128::from(*byte)),
    ))
}

/// Names a kind for the message "cannot access …", in Kuma's wording.
fn of_kind(kind: Kind) -> String {
    format!("the resource of type \"{kind}\"")
}

/// Builds a JSON response.
pub(crate) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => (
            status,
            [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))],
            bytes,
        )
            .into_response(),
        Err(error) => {
            error!(%error, "an answer cannot be written as JSON");
            Error::internal("Internal error").into_response()
        }
    }
}

impl Api {
    /// Returns the resource with its computed status, if the backend computes one.
    pub(crate) fn with_status<'a>(&self, resource: &'a Resource) -> Cow<'a, Resource> {
        match self.backend.status(resource) {
            Some(status) => Cow::Owned(Resource {
                status: Some(status),
                ..resource.clone()
            }),
            None => Cow::Borrowed(resource),
        }
    }
}

/// Responds with one resource, in the format that the request asks for.
pub(crate) fn shown(call: &Call, resource: &Resource) -> Result<Response, Error> {
    let mut response = match query::format(&call.query)? {
        query::Format::Universal => json(StatusCode::OK, &Envelope(resource)),
        query::Format::Kubernetes => {
            let namespace = Some(call.query.first("namespace")).filter(|n| !n.is_empty());
            let object = kubernetes::object(resource, namespace.unwrap_or(kubernetes::SYSTEM_NAMESPACE));
            json(StatusCode::OK, &object)
        }
    };
    if let Ok(tag) = HeaderValue::from_str(&tag(resource)) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    Ok(response)
}

/// The `ETag` of a resource: the revision that changed it last.
pub(crate) fn tag(resource: &Resource) -> String {
    format!("\"{}\"", resource.mod_revision)
}

/// Sets the revision and history headers of a response.
pub(crate) fn set_revision(headers: &mut HeaderMap, catalog: &Catalog, revision: Revision) {
    headers.insert(REVISION_HEADER, HeaderValue::from(revision));
    if let Ok(history) = HeaderValue::from_str(&catalog.durable.history_id().to_string()) {
        headers.insert(HISTORY_HEADER, history);
    }
}
