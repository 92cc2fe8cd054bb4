//! The spec of HTTPRoute, GRPCRoute and TLSRoute, which share their structure. Source: Gateway API, `apis/v1/{httproute,grpcroute,tlsroute}_types.go`.
//!
//! A field of type `Value` is not parsed here. It has the same schema as in a MeshHTTPRoute, so it is copied into the generated
//! MeshHTTPRoute and validated there.

use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::{Map, Value};
use ursa_model::duration::GoDuration;

use super::{List, Part, Reference};

/// The `parentRefs` of a route's spec. They are parsed before the rest of the spec, because they show whether the route belongs to this
/// controller at all.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteParents {
    pub(crate) parent_refs: List<Reference>,
}

/// The spec of a route, without its parents.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RouteSpec {
    pub(crate) hostnames: List<String>,
    pub(crate) rules: List<Rule>,
}

/// One of a route's `spec.rules`. Its matches and actions are parsed separately. If only the actions are invalid, the rule still matches
/// requests, and those requests get an error.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Rule {
    pub(crate) matches: List<Match>,
    #[serde(flatten)]
    pub(crate) actions: Part<Actions>,
}

/// A set of conditions. A request matches if it meets all of them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Match {
    pub(crate) path: Part<PathMatch>,
    pub(crate) method: Option<Method>,
    pub(crate) headers: List<ValueMatch>,
    pub(crate) query_params: List<ValueMatch>,
    /// Unknown conditions, from a newer Gateway API. They must not be ignored, because that would let more requests through.
    #[serde(flatten)]
    pub(crate) unknown: Map<String, Value>,
}

/// A condition on the path.
#[derive(Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PathMatch {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) value: String,
}

impl Default for PathMatch {
    fn default() -> Self {
        Self {
            kind: "PathPrefix".into(),
            value: "/".into(),
        }
    }
}

/// A condition on the method: a word in an HTTPRoute, an object in a GRPCRoute.
#[derive(Clone, Deserialize, Serialize)]
#[serde(untagged)]
pub(crate) enum Method {
    Grpc(GrpcMethod),
    Http(Value),
}

/// A condition on the service and method of a gRPC call. A missing part matches all.
#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GrpcMethod {
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    pub(crate) service: Option<String>,
    pub(crate) method: Option<String>,
}

/// A condition on a header or a query parameter.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ValueMatch {
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    pub(crate) name: String,
    pub(crate) value: String,
}

/// The fields of a rule that say what happens to a request.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Actions {
    pub(crate) filters: Vec<Filter>,
    pub(crate) backend_refs: Vec<BackendRef>,
    pub(crate) timeouts: Option<Timeouts>,
    pub(crate) retry: Option<IgnoredAny>,
    pub(crate) session_persistence: Option<IgnoredAny>,
}

/// A backend of a rule, with its share of the requests.
#[derive(Deserialize)]
pub(crate) struct BackendRef {
    #[serde(flatten)]
    pub(crate) target: Reference,
    pub(crate) weight: Option<u32>,
    #[serde(default)]
    pub(crate) filters: Vec<Filter>,
}

/// The timeouts of a rule. Zero means no limit.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Timeouts {
    pub(crate) request: Option<GoDuration>,
    pub(crate) backend_request: Option<GoDuration>,
}

/// A filter of a rule. `kind` says which of the other fields is set.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Filter {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) request_header_modifier: Option<HeaderModifier>,
    pub(crate) response_header_modifier: Option<HeaderModifier>,
    pub(crate) request_redirect: Option<Redirect>,
    pub(crate) request_mirror: Option<Mirror>,
    pub(crate) url_rewrite: Value,
    pub(crate) cors: Value,
    pub(crate) external_auth: Option<ExternalAuth>,
    pub(crate) extension_ref: Option<Reference>,
}

/// A filter that asks a backend whether a request may pass.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ExternalAuth {
    pub(crate) protocol: String,
    pub(crate) backend_ref: Reference,
    #[serde(default)]
    pub(crate) grpc: AuthOptions,
    #[serde(default)]
    pub(crate) http: AuthOptions,
    #[serde(default)]
    pub(crate) forward_body: ForwardBody,
}

/// The settings of [`ExternalAuth`] for one protocol.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct AuthOptions {
    pub(crate) path: String,
    pub(crate) allowed_headers: Vec<String>,
    pub(crate) allowed_response_headers: Vec<String>,
}

/// The largest body that [`ExternalAuth`] sends along. Zero means that it sends none.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ForwardBody {
    pub(crate) max_size: u32,
}

/// Changes to the headers of a request or response.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HeaderModifier {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) set: Vec<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) add: Vec<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) remove: Vec<String>,
}

/// A header that a filter sets or adds.
#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Header {
    pub(crate) name: String,
    pub(crate) value: String,
}

/// A filter that answers with a redirect.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Redirect {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheme: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u32>,
    /// The other fields of the redirect: host name, path and status code.
    #[serde(flatten)]
    pub(crate) rest: Map<String, Value>,
}

/// A filter that copies requests to another backend: all of them, a percentage, or a fraction.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Mirror {
    pub(crate) backend_ref: Reference,
    pub(crate) percent: Option<u32>,
    pub(crate) fraction: Option<Fraction>,
}

/// A share of the requests. The default denominator is 100.
#[derive(Deserialize)]
pub(crate) struct Fraction {
    pub(crate) numerator: u32,
    pub(crate) denominator: Option<u32>,
}
