//! One request as the handlers see it: the caller, the store view that serves the request, and the path parameters.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::extract::{FromRequestParts, RawPathParams};
use http::{HeaderMap, HeaderValue, Method, Uri, header, request::Parts};
use serde_json::Value;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::error;
use ursa_api::lists::ListPage;
use ursa_backend::ReadFreshness;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        StorageTier,
        access_role::{AccessVerb, RequestedAction},
    },
};
use ursa_pki::token;
use ursa_questions::{question::DiagnosticReply, survey::ZoneReplies};
use ursa_runtime::serve::ShutdownSignal;
use ursa_state::{CommitCondition, RequestId, ResourceCatalog, Revision};

use super::operation::{ApiOperation, RequiredPermission};
use super::shared::Shared;
use crate::ApiContext;
use crate::access::{ApiCaller, Roles, audit};
use crate::base::{Error, QueryString};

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
    pub(crate) catalog: ResourceCatalog,
    /// Set if `catalog` is a provisional view, that is, one that no quorum has confirmed. Such a view may be used only for a write that is
    /// committed on this basis.
    pub(crate) basis: Option<CommitCondition>,
    pub(crate) caller: ApiCaller,
    pub(crate) https: bool,
}

/// One request as the handlers see it.
pub struct RequestContext {
    pub(crate) shared: Arc<Shared>,
    pub(crate) catalog: ResourceCatalog,
    /// Set for a store view that no quorum has confirmed, see [`Context::basis`]. Only [`RequiredPermission::WriteKind`] allows one.
    pub(crate) basis: Option<CommitCondition>,
    pub caller: ApiCaller,
    pub query: QueryString,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// Pattern of the route, such as `/meshes/{mesh}/dataplanes`.
    pub(crate) route: String,
    right: RequiredPermission,
    /// Whether the caller was found to have the route's right.
    pub(crate) authorized: Arc<AtomicBool>,
    pub ending: ShutdownSignal,
    https: bool,
    params: BTreeMap<String, String>,
    /// The caller's roles, read from `catalog` on first use.
    roles: OnceLock<Roles>,
}

impl RequestContext {
    pub(crate) async fn new(shared: Arc<Shared>, operation: &ApiOperation, mut parts: Parts) -> Result<Self, Error> {
        let Some(context) = parts.extensions.remove::<Context>() else {
            error!("a request bypassed the authentication middleware");
            return Err(Error::internal("Internal error"));
        };
        let params = RawPathParams::from_request_parts(&mut parts, &())
            .await
            .map_err(|_| Error::bad_request("the path is not UTF-8"))?;
        let params = params.iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        Ok(Self {
            shared,
            catalog: context.catalog,
            basis: context.basis,
            caller: context.caller,
            query: QueryString::parse(&parts.uri)?,
            method: parts.method,
            uri: parts.uri,
            headers: parts.headers,
            route: operation.path.clone(),
            right: operation.right,
            authorized: Arc::default(),
            ending: parts.extensions.remove().unwrap_or_default(),
            https: context.https,
            params,
            roles: OnceLock::new(),
        })
    }

    pub(crate) fn api(&self) -> &ApiContext {
        &self.shared.api
    }

    /// If the request's store view is provisional (not confirmed by a Raft quorum), replaces it with a linearizable view and authenticates
    /// the caller again.
    pub(crate) async fn refresh(&mut self) -> Result<(), Error> {
        if self.basis.is_none() {
            return Ok(());
        }
        let newest = self.api().backend.catalog(ReadFreshness::Linearizable).await;
        let newest = newest.map_err(|unavailable| Error::unavailable(&unavailable))?;
        self.switch_to(newest, None).map_err(|reason| {
            let reason = self.shared.why_refused(&self.headers, &reason);
            audit::token_refused(self.caller.peer, &self.method, self.uri.path(), &reason);
            Error::unauthenticated()
        })
    }

    /// Replaces an outdated provisional view with this node's newer one. Returns `false` if that view does not accept the caller.
    pub(crate) async fn catch_up(&mut self, basis: CommitCondition) -> bool {
        let newer = self.api().backend.catalog(ReadFreshness::Stale).await;
        newer.is_ok_and(|newer| self.switch_to(newer, Some(basis)).is_ok())
    }

    /// Serves the request from another store view, and authenticates the caller on it.
    fn switch_to(&mut self, catalog: ResourceCatalog, basis: Option<CommitCondition>) -> Result<(), token::Error> {
        (self.catalog, self.basis, self.roles) = (catalog, basis, OnceLock::new());
        (self.caller.user, self.caller.jti) = self.shared.authenticate(&self.catalog, &self.headers, OffsetDateTime::now_utc())?;
        Ok(())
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
        let places = if self.is_admin() { admins } else { anybody };
        places.clone().try_acquire_owned().ok()
    }

    /// Returns a path parameter, or an empty string if the route has no parameter of that name.
    pub fn param(&self, name: &str) -> &str {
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

    pub(crate) fn is_admin(&self) -> bool {
        self.api().access.is_admin(&self.caller.user)
    }

    /// Requires the right that the route declares. The router calls this, unless the route has `authorizes_late`.
    pub fn authorize(&self) -> Result<(), Error> {
        match self.right {
            RequiredPermission::Public | RequiredPermission::Reader => {}
            RequiredPermission::Admin(what) => self.require_admin(what)?,
            RequiredPermission::AnyRole(what) => self.require_role(what)?,
            RequiredPermission::Granted(access, what) => self.require(&[RequestedAction::Other(access)], what)?,
            RequiredPermission::OnProxy(access) => self.require_on_proxy(access)?,
            RequiredPermission::OnService(AccessVerb::Update) => self.require(
                &[RequestedAction::on_alarms(self.param("mesh"), self.param("name"))],
                "the alarms of this service, which need the access UPDATE to its MeshService",
            )?,
            RequiredPermission::OnService(access) => self.require(
                &[self.on_path(access, Kind::MeshService)],
                "the single calls of this service, which need the access TAP",
            )?,
            RequiredPermission::ReadKind(kind) => self.require_read(kind)?,
            RequiredPermission::WriteKind(kind) => self.require_write(kind)?,
        }
        self.authorized.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Requires this access, or `VIEW_CONFIG_DUMP`, to the Dataplane in the path.
    pub(crate) fn require_on_proxy(&self, access: AccessVerb) -> Result<(), Error> {
        let allowed = [AccessVerb::ViewConfigDump, access].map(|access| self.on_path(access, Kind::Dataplane));
        self.require(&allowed, "envoy proxy info")
    }

    /// Requires the caller to be an administrator. `what` completes the message "cannot access …".
    pub(crate) fn require_admin(&self, what: impl std::fmt::Display) -> Result<(), Error> {
        if self.is_admin() {
            return Ok(());
        }
        // A denial on a provisional view is not final: the request is checked again on the newest view.
        if self.basis.is_none() {
            audit::denied(&self.caller, &self.method, self.uri.path(), &what, &self.api().events);
        }
        Err(Error::denied(&self.caller.user, what))
    }

    /// Requires the caller to be an administrator, or to have a role that allows one of the actions.
    pub fn require(&self, actions: &[RequestedAction<'_>], what: impl std::fmt::Display) -> Result<(), Error> {
        let roles = self.roles();
        if actions.iter().any(|action| roles.allow(action)) {
            return Ok(());
        }
        self.require_admin(what)
    }

    /// The caller's roles. Empty for an administrator, who needs none.
    pub(crate) fn roles(&self) -> &Roles {
        self.roles.get_or_init(|| match self.is_admin() {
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

    /// Requires read access to a kind. Only admin-only kinds are restricted.
    pub(crate) fn require_read(&self, kind: Kind) -> Result<(), Error> {
        match kind.descriptor().admin_only {
            true => self.require(&[self.on_path(AccessVerb::Read, kind)], of_kind(kind)),
            false => Ok(()),
        }
    }

    /// Whether the caller may read a resource.
    pub(crate) fn may_read(&self, key: &ResourceKey) -> bool {
        !key.kind().descriptor().admin_only || self.is_admin() || self.roles().allow(&RequestedAction::on(AccessVerb::Read, key, &[]))
    }

    /// Rejects a write before its body is examined, if the caller has no permission at all to write this resource.
    fn require_write(&self, kind: Kind) -> Result<(), Error> {
        let writes = match self.method {
            Method::DELETE => &[AccessVerb::Delete][..],
            _ => &[AccessVerb::Create, AccessVerb::Update],
        };
        let actions: Vec<RequestedAction<'_>> = writes.iter().map(|access| self.on_path(*access, kind)).collect();
        self.require(&actions, of_kind(kind))
    }

    /// Requires permission for this change. `spec` is the new spec, or `None` for a deletion.
    pub(crate) fn require_change(&self, key: &ResourceKey, spec: Option<&Value>) -> Result<(), Error> {
        let existing = self.catalog.get(key);
        let access = match (&existing, spec) {
            (_, None) => AccessVerb::Delete,
            (None, Some(_)) => AccessVerb::Create,
            (Some(_), Some(_)) => AccessVerb::Update,
        };
        if self.is_admin() {
            return Ok(());
        }
        let stored = existing.map(|existing| existing.spec.value());
        let specs: Vec<&Value> = stored.as_deref().into_iter().chain(spec).collect();
        self.require(&[RequestedAction::on(access, key, &specs)], of_kind(key.kind()))
    }

    /// Builds the action for a role check: `access` to the resources of `kind` that the request's path selects by mesh and name.
    pub(crate) fn on_path(&self, access: AccessVerb, kind: Kind) -> RequestedAction<'_> {
        RequestedAction::Resource {
            access,
            kind,
            mesh: self.param("mesh"),
            name: self.param("name"),
            specs: &[],
        }
    }

    /// Rejects the request if the kind has no history. Such kinds are kept in memory (the `Observed` tier) and are not in the Raft log.
    pub(crate) fn require_kept(&self, kind: Kind, field: &str) -> Result<(), Error> {
        match self.catalog.role.tier(kind) {
            StorageTier::Durable => Ok(()),
            StorageTier::Observed => {
                let reason = format!("a {kind} is observed here, not stored: it has no history");
                Err(Error::invalid_field("Could not read the history", field, reason))
            }
        }
    }

    /// Asks the zones a question. A control plane that cannot ask gets no answers.
    pub(crate) async fn survey<T: DiagnosticReply + Default>(&self, question: T::To) -> ZoneReplies<T> {
        match self.api().backend.respondent() {
            Some(zones) => ZoneReplies::ask(&*zones, question).await,
            None => ZoneReplies::default(),
        }
    }

    /// Builds one page from the full list `all`. The page starts at the request's `offset` and has at most `size` items.
    pub(crate) fn page<T>(&self, size: usize, all: Vec<T>) -> Result<ListPage<T>, Error> {
        let (offset, total) = (self.query.offset()?, all.len());
        let end = offset.saturating_add(size);
        let items = all.into_iter().skip(offset).take(size).collect();
        let next = (end < total).then(|| self.link_with(&[("offset", &end.to_string())]));
        Ok(ListPage { total, items, next })
    }

    /// Returns this request's URL with new values for some query parameters. The URL is absolute if the request names its host.
    /// Forwarded headers are ignored.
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

    /// Audits a write that the handler has proposed by itself.
    pub fn audit_write(&self, subject: &str, outcome: Result<Revision, &Error>) {
        let id = self.request_id().ok().flatten().map(|id| id.to_string()).unwrap_or_default();
        match outcome {
            Ok(revision) => audit::written(&self.caller, &self.method, subject, revision, http::StatusCode::OK, &id),
            Err(error) => audit::write_failed(&self.caller, &self.method, subject, error, &id),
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

impl ApiContext {
    /// Returns the resource with its computed status, if the backend computes one.
    pub(crate) fn with_status<'a>(&self, resource: &'a Resource) -> Cow<'a, Resource> {
        match self.backend.status(resource) {
            Some(status) => Cow::Owned(Resource {
                status: Some(status.into()),
                ..resource.clone()
            }),
            None => Cow::Borrowed(resource),
        }
    }
}

/// Sets the revision and history headers of a response.
pub(crate) fn set_revision(headers: &mut HeaderMap, catalog: &ResourceCatalog, revision: Revision) {
    headers.insert(REVISION_HEADER, HeaderValue::from(revision));
    if let Ok(history) = HeaderValue::from_str(&catalog.durable.history_id().to_string()) {
        headers.insert(HISTORY_HEADER, history);
    }
}
