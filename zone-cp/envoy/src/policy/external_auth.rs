//! Builds the filters that ask an external authorization service whether a request is allowed.
//! Source: Envoy, `extensions/filters/http/ext_authz/v3/ext_authz.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::{
                common::mutation_rules::v3::HeaderMutationRules,
                core::v3::{ApiVersion, GrpcService, HeaderValue, HttpUri, http_uri::HttpUpstreamType},
            },
            extensions::filters::http::ext_authz::v3::{
                AuthorizationRequest, AuthorizationResponse, BufferSettings, ExtAuthz, HttpService, ext_authz::Services,
            },
            r#type::{
                matcher::v3::ListStringMatcher,
                v3::{HttpStatus, StatusCode},
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::kind::external_auth::{ALL_HEADERS, AuthProtocol, ExternalAuth};
use ursa_zone_xds::message;

use crate::encode::grpc;
use crate::{
    encode::{boolean, duration, regex, text},
    plan::{FilterExtension, TextMatch},
};

pub(crate) const FILTER: &str = "envoy.filters.http.ext_authz";
/// Headers that describe one connection or one body. They are not sent to the authorization service.
const OF_CONNECTION: [&str; 5] = ["connection", "upgrade", "transfer-encoding", "expect", "te"];
/// Headers of the authorization response that are never copied into the request, even if the policy lists `*`. They describe that response
/// itself.
const OF_ANSWER: &str = "content-.*|transfer-encoding|connection|date|server|host|set-cookie|x-envoy-.*";
/// The headers in which HTTP authorization services, such as oauth2-proxy and Authelia, expect the
/// original request. The proxy sets them, so that a caller cannot claim another path.
const ORIGINAL_REQUEST: [(&str, &str); 6] = [
    ("x-forwarded-method", "%REQ(:method)%"),
    ("x-forwarded-host", "%REQ(:authority)%"),
    ("x-forwarded-uri", "%REQ(:path)%"),
    ("x-original-url", "%REQ(:scheme)%://%REQ(:authority)%%REQ(:path)%"),
    ("x-original-method", "%REQ(:method)%"),
    ("x-original-uri", "%REQ(:path)%"),
];
/// The header `content-type` as an HTTP authorization service gets it: the caller's value, unless that is gRPC's. Envoy reports its own
/// errors to a gRPC request with status 200, which the check would read as consent, so an unreachable service would allow the request.
/// Source: Envoy, `Http::Utility::prepareLocalReply`.
const CONTENT_TYPE: (&str, &str) = (
    "content-type",
    "%CEL(!('content-type' in request.headers) ? '' : request.headers['content-type'].startsWith('application/grpc') ? 'application/octet-stream' : request.headers['content-type'])%",
);
/// Other headers from which an HTTP authorization service may take the path. They are sent only if `requestHeaders` lists them.
const CLAIMED_PATH: [&str; 2] = ["x-forwarded-prefix", "x-rewrite-url"];
/// Headers with the client's address. A gateway does not pass the client's values of these headers to the authorization service. The values
/// could be forged, because the gateway corrects them only after the authorization filter has run.
const CLIENT_ADDRESS: [&str; 3] = ["x-forwarded-for", "x-real-ip", "forwarded"];

/// A check that a proxy sends to an authorization service for each request.
#[derive(Debug, Serialize)]
pub(crate) struct Check {
    pub(crate) conf: ExternalAuth,
    /// The service's cluster.
    pub(crate) cluster: String,
    pub(crate) at_gateway: bool,
}

/// Returns a filter that answers every request with 503. It asks `cluster`, which must have no hosts.
pub(crate) fn refusal(cluster: String) -> FilterExtension {
    FilterExtension::new(FILTER, cluster, |cluster| {
        pack_any(message!(ExtAuthz {
            services: Some(Services::GrpcService(grpc(cluster))),
            ..closed_on_failure()
        }))
    })
}

/// Returns the settings that all checks share. A check that fails gives 503, because Envoy's default of 403 would look like a denial.
fn closed_on_failure() -> ExtAuthz {
    message!(ExtAuthz {
        transport_api_version: ApiVersion::V3.into(),
        status_on_error: Some(message!(HttpStatus {
            code: StatusCode::ServiceUnavailable.into(),
        })),
        charge_cluster_response_stats: Some(boolean(false)),
    })
}

impl Check {
    /// Returns the Envoy HTTP filter that performs this check. Remove the [`ExternalAuth::written_headers`] before it runs.
    pub(crate) fn filter(self) -> FilterExtension {
        FilterExtension::new(FILTER, self, Self::encode)
    }

    fn encode(&self) -> Any {
        let conf = &self.conf;
        let is_http = conf.protocol == AuthProtocol::Http;
        let withheld = OF_CONNECTION
            .iter()
            .chain([&CONTENT_TYPE.0])
            .chain(CLAIMED_PATH.iter().filter(|name| !conf.is_requested(name)))
            .filter(|_| is_http)
            .chain(CLIENT_ADDRESS.iter().filter(|_| self.at_gateway));
        let copies_all = is_http && conf.response_headers.iter().any(|name| name == ALL_HEADERS);
        pack_any(message!(ExtAuthz {
            services: Some(match conf.protocol {
                AuthProtocol::Http => Services::HttpService(self.http_service()),
                AuthProtocol::Grpc => Services::GrpcService(message!(GrpcService {
                    timeout: Some(duration(conf.timeout())),
                    ..grpc(&self.cluster)
                })),
            }),
            failure_mode_allow: conf.fail_open,
            allowed_headers: headers(&conf.request_headers).or_else(|| headers([ALL_HEADERS]).filter(|_| is_http)),
            disallowed_headers: headers(withheld),
            with_request_body: conf
                .max_body_bytes
                .map(|max_request_bytes| message!(BufferSettings { max_request_bytes })),
            validate_mutations: true,
            decoder_header_mutation_rules: copies_all.then(|| message!(HeaderMutationRules {
                disallow_expression: Some(regex(OF_ANSWER)),
            })),
            ..closed_on_failure()
        }))
    }

    fn http_service(&self) -> HttpService {
        let client = CLIENT_ADDRESS
            .into_iter()
            .take(2)
            .map(|name| (name, "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"));
        let added = ORIGINAL_REQUEST.into_iter().chain(client.filter(|_| self.at_gateway));
        let names = &self.conf.request_headers;
        let reads_type = names.is_empty() || self.conf.is_requested(ALL_HEADERS) || self.conf.is_requested(CONTENT_TYPE.0);
        let added = added.chain(reads_type.then_some(CONTENT_TYPE));
        let added = added.map(|(key, value)| {
            message!(HeaderValue {
                key: key.into(),
                value: value.into(),
            })
        });
        message!(HttpService {
            server_uri: Some(message!(HttpUri {
                uri: format!("http://{}", self.cluster),
                http_upstream_type: Some(HttpUpstreamType::Cluster(self.cluster.clone())),
                timeout: Some(duration(self.conf.timeout())),
            })),
            // Remove a trailing slash, because the appended request path begins with one.
            path_prefix: self.conf.path_prefix.trim_end_matches('/').to_owned(),
            authorization_request: Some(message!(AuthorizationRequest {
                headers_to_add: added.collect(),
            })),
            authorization_response: Some(message!(AuthorizationResponse {
                allowed_upstream_headers: headers(&self.conf.response_headers),
                // A service may renew its session cookie in a response that allows the request.
                allowed_client_headers_on_success: headers(["set-cookie"]),
            })),
        })
    }
}

/// Builds a matcher for these header names. Returns `None` if there are no names.
fn headers(names: impl IntoIterator<Item = impl AsRef<str>>) -> Option<ListStringMatcher> {
    let pattern = |name: &str| match name {
        ALL_HEADERS => TextMatch::Regex("[^:].*".into()),
        name => TextMatch::Exact(name.to_ascii_lowercase()),
    };
    let patterns: Vec<_> = names.into_iter().map(|name| text(&pattern(name.as_ref()))).collect();
    (!patterns.is_empty()).then_some(message!(ListStringMatcher { patterns }))
}
