//! What a route declares. The router enforces it, and the OpenAPI document describes it.
use schemars::{Schema, SchemaGenerator};
use ursa_model::{
    Kind, KindScope,
    kind::{ALL, access_role::AccessVerb},
};

use crate::base::{QueryParameter, parameters};

/// Who may call a route. Administrators always may. A text completes the message "cannot access …".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequiredPermission {
    /// Everybody, without a user token, even if anonymous reads are disabled.
    Public,
    /// Everybody who may read.
    #[default]
    Reader,
    Admin(&'static str),
    /// A user with at least one role.
    AnyRole(&'static str),
    /// A user whose role grants this access.
    Granted(AccessVerb, &'static str),
    /// A user with this access, or `VIEW_CONFIG_DUMP`, to the Dataplane in the path.
    OnProxy(AccessVerb),
    /// A user with this access to the MeshServices of the name in the path.
    OnService(AccessVerb),
    /// A user who may read the resources in the path.
    ReadKind(Kind),
    /// A user who may write the resource in the path. The handler may get a store view that no quorum has confirmed, so it must commit
    /// with `decide_and_commit`.
    WriteKind(Kind),
}

/// The schema of a JSON body.
#[derive(Clone)]
pub enum BodySchema {
    Type(fn(&mut SchemaGenerator) -> Schema),
    /// The name of a schema that is made from the table of kinds.
    Named(String),
}

/// The declaration of a route. [`crate::routes!`] sets these fields by name.
#[derive(Clone, Default)]
pub struct ApiOperation {
    pub method: http::Method,
    pub path: String,
    pub summary: String,
    pub tag: &'static str,
    /// The operation id. By default, it is made from the method and the path.
    pub id: Option<String>,
    pub right: RequiredPermission,
    /// A sentence about further rights, which depend on the request's content and which the handler checks.
    pub condition: &'static str,
    /// Whether other errors come before a denial. The handler must then call `RequestContext::authorize`, or its response is replaced by an error.
    pub authorizes_late: bool,
    /// The query parameters besides `stale`, which every route has.
    pub query: Vec<QueryParameter>,
    /// Whether an unknown parameter is ignored, as Kuma's clients expect. It is still refused if it resembles one of any lenient route.
    pub lenient: bool,
    /// The request body. By default, it is the handler's `TypedBody`.
    pub request: Option<BodySchema>,
    /// An example of the request body, in JSON.
    pub example: &'static str,
    /// The response body. By default, it is the handler's `HandlerResult`.
    pub response: Option<BodySchema>,
    /// The media types of responses that are plain text, streams or raw dumps.
    pub media: Vec<&'static str>,
    /// The status codes of the response. The default is 200.
    pub status: Vec<u16>,
    pub global_only: bool,
    /// Whether the route describes this Raft node. It never waits for a leader, because operators need it when there is none.
    pub without_leader: bool,
    pub deprecated: bool,
    /// Whether the OpenAPI document omits the route, because it is only for older clients or only explains a refusal.
    pub hidden: bool,
}

impl ApiOperation {
    pub(crate) fn parameters(&self) -> impl Iterator<Item = &QueryParameter> {
        self.query.iter().chain([&parameters::STALE])
    }
}

/// The kinds that the API serves.
pub(crate) fn served_kinds() -> impl Iterator<Item = Kind> {
    ALL.iter().copied().filter(|kind| !kind.descriptor().internal)
}

/// Returns each kind with the path of its list, and whether that path is only an alias.
pub(crate) fn collections() -> impl Iterator<Item = (Kind, String, bool)> {
    served_kinds().flat_map(|kind| {
        let about = kind.descriptor();
        let mesh = if about.scope == KindScope::Mesh { "/meshes/{mesh}" } else { "" };
        let segments = std::iter::once(about.path).chain(about.path_alias);
        segments.map(move |segment| (kind, format!("{mesh}/{segment}"), segment != about.path))
    })
}
