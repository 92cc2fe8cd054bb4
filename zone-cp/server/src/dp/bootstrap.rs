//! `POST /bootstrap` returns the static configuration that a proxy's Envoy starts with. Source:
//! Kuma, `pkg/xds/bootstrap`.
//!
//! The endpoint also runs the admission checks and reports why a proxy would be rejected. A rejection of the xDS stream would be visible
//! only to Envoy, not to the operator.
//!
//! The response has three Ursa extensions, which kuma-dp ignores. `warnings` lists the proxy's settings that will not work. `isSidecar` marks
//! a proxy that runs beside one application, so that its Envoy needs only two worker threads. `knowsHotRestarts` says that a proxy may have
//! two processes while one takes over from the other.

use std::{collections::BTreeMap, iter, sync::Arc};

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Extension, State},
    http::{HeaderMap, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::post,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_model::{Kind, ResourceKey, kind::dataplane::TransparentProxying};
use ursa_pki::{TrustBundle, TrustedCa};
use ursa_runtime::{serve, throttle::LogThrottle};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};
use ursa_zone_world::world::ZoneSnapshot;
use ursa_zone_xds::ProxyConfigGenerator;

use super::{admission, ads::DataplaneRegistrar, auth, metadata};

mod envoy;
mod overload;
mod stats_tags;

/// Largest request, in bytes: a Dataplane and a CA bundle.
const MAX_BODY: usize = 1024 * 1024;

/// State of the handler for `POST /bootstrap`.
#[derive(Clone)]
pub struct BootstrapHandler {
    pub registrar: DataplaneRegistrar,
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub generator: Arc<dyn ProxyConfigGenerator>,
    /// Whether traffic counting is on, so that proxies must send traffic reports.
    pub counts_calls: bool,
    /// Limits the log lines about rejected bootstrap requests to one per minute for each rejection.
    pub refusals: LogThrottle,
    /// Records refusals as events.
    pub events: EventRecorder,
    /// The CA that signed the data-plane server's certificate, PEM.
    pub ca_pem: Arc<str>,
    /// The DNS names and IP addresses (SANs) in the data-plane server's certificate.
    pub sans: Arc<[String]>,
    pub port: u16,
    /// Returns the hosts of all nodes that share the zone's store. The list is empty for a single node.
    pub nodes: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

impl BootstrapHandler {
    /// Returns the control plane hosts that a proxy's Envoy may connect to: first `host`, which the bootstrap request was sent to, and then
    /// the zone's other nodes. Every node forwards connections to the active node (`standby.rs`), whose certificate contains one of these
    /// hosts.
    fn hosts(&self, host: &str) -> Vec<String> {
        let others = (self.nodes)().into_iter().filter(|other| other != host);
        iter::once(host.to_owned()).chain(others).collect()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Request {
    mesh: String,
    name: String,
    proxy_type: String,
    dataplane_token: Option<String>,
    dataplane_token_path: Option<String>,
    dataplane_resource: Option<String>,
    version: Value,
    ca_cert: String,
    dynamic_metadata: BTreeMap<String, String>,
    dns_port: u32,
    readiness_port: u32,
    /// Despite the field's name, `true` means that the probe proxy is enabled.
    app_probe_proxy_disabled: bool,
    features: Vec<String>,
    resources: Resources,
    workdir: String,
    metrics_resources: MetricsResources,
    system_ca_path: String,
    spire_resources: SpireResources,
    #[serde(rename = "ipv6Enabled")]
    ipv6_enabled: bool,
    /// Which of the machine's traffic is redirected to the proxy.
    dataplane_config: Option<Redirection>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resources {
    /// The memory limit of the proxy's container; 0 if it has none.
    max_heap_size_bytes: u64,
    /// Envoy's limit of open files; 0 if it is not known. An extension of Ursa.
    max_open_files: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SpireResources {
    socket_path: String,
}

/// The transparent proxy settings that a sidecar sends. Source: Kuma, `pkg/transparentproxy/config/dataplane/config_dataplane.go`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Redirection {
    /// `dualstack` or `ipv4`.
    ip_family_mode: String,
    redirect: Redirect,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Redirect {
    inbound: Flow,
    outbound: Flow,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Flow {
    enabled: bool,
    port: u16,
}

impl Request {
    /// Converts the redirection into a Dataplane's transparent proxy settings. Returns `None` if nothing is redirected.
    fn transparent_proxying(&self) -> Option<TransparentProxying> {
        let Redirection { ip_family_mode, redirect } = self.dataplane_config.as_ref()?;
        let port = |flow: &Flow| if flow.enabled { u32::from(flow.port) } else { 0 };
        let (inbound, outbound) = (port(&redirect.inbound), port(&redirect.outbound));
        let is_ipv4 = ip_family_mode.eq_ignore_ascii_case("ipv4") || !self.ipv6_enabled;
        (inbound + outbound > 0).then(|| TransparentProxying {
            redirect_port_inbound: inbound,
            redirect_port_outbound: outbound,
            ip_family_mode: if is_ipv4 { "IPv4" } else { "DualStack" }.into(),
            ..TransparentProxying::default()
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MetricsResources {
    cert_path: String,
    key_path: String,
}

/// Feature flag of a sidecar that can show its operator why the control plane rejected it. A sidecar without this flag gets a bootstrap
/// even if it fails admission, as with Kuma. Its Envoy is then rejected when it opens the xDS stream.
const TELLS_REFUSALS: &str = "feature-tells-refusals";

/// Builds the router for `POST /bootstrap`.
pub fn router(bootstrap: BootstrapHandler) -> Router {
    Router::new()
        .route("/bootstrap", post(handle))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(bootstrap)
}

/// A refusal of the request. kuma-dp treats a 4xx with a body as final, and retries everything else.
#[derive(Debug)]
struct Refused {
    status: StatusCode,
    body: String,
    /// The reason to log for the rejection. It is set only if the response body must be empty and so cannot carry the reason.
    reason: Option<String>,
}

impl Refused {
    fn new(status: StatusCode, body: impl Into<String>) -> Self {
        Self {
            status,
            body: body.into(),
            reason: None,
        }
    }

    fn unprocessable(body: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, body)
    }

    /// Refuses a proxy whose Dataplane is not known yet. The empty body makes the client retry.
    fn unknown(reason: String) -> Self {
        Self {
            reason: Some(reason),
            ..Self::new(StatusCode::NOT_FOUND, "")
        }
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        (self.status, [(header::CONTENT_TYPE, "text/plain")], self.body).into_response()
    }
}

async fn handle(
    State(bootstrap): State<BootstrapHandler>,
    peer: Option<Extension<serve::ConnectionInfo>>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    match build(&bootstrap, &uri, &headers, &body) {
        Ok(response) => response,
        Err(refused) => {
            let address = peer.map(|Extension(peer)| peer.addr);
            let reason = refused.reason.as_deref().unwrap_or(&refused.body);
            let from = address.map(|a| a.ip().to_string()).unwrap_or_default();
            if let Some(repeated) = bootstrap.refusals.pass(&format!("bootstrap\n{from}\n{reason}")) {
                let message = format!(
                    "its bootstrap{} was refused: {reason}",
                    if from.is_empty() { String::new() } else { format!(" from {from}") }
                );
                let report = NewEvent::new(EventReason::ProxyRefused, subject(&body), message);
                bootstrap.events.record(report.times(repeated + 1));
                let (status, address) = (refused.status.as_u16(), address.map(tracing::field::display));
                warn!(status, address, reason, repeated, "bootstrap refused");
            }
            refused.into_response()
        }
    }
}

/// Returns the Dataplane that a bootstrap request names, for use as the subject of an event.
fn subject(body: &[u8]) -> EventSubject {
    let request: Request = serde_json::from_slice(body).unwrap_or_default();
    EventSubject::named(Kind::Dataplane, &request.mesh, &request.name)
}

/// Parses the request, and runs the checks that need no stored state.
fn parse(body: &[u8]) -> Result<Request, Refused> {
    let bad = |e: serde_json::Error| Refused::new(StatusCode::BAD_REQUEST, format!("the request is not valid JSON: {e}"));
    let value: Value = serde_json::from_slice(body).map_err(bad)?;
    if !value.is_object() {
        return Err(Refused::new(StatusCode::BAD_REQUEST, "the request is not a JSON object"));
    }
    let request: Request = serde_json::from_value(value).map_err(bad)?;
    if !matches!(request.proxy_type.as_str(), "" | "dataplane") {
        let text = format!("proxy type {:?} is not supported, only dataplane is", request.proxy_type);
        return Err(Refused::unprocessable(text));
    }
    for (field, port) in [("dnsPort", request.dns_port), ("readinessPort", request.readiness_port)] {
        if u16::try_from(port).is_err() {
            return Err(Refused::unprocessable(format!("{field}: {port} is not a port")));
        }
    }
    if !request.ca_cert.is_empty() {
        let bundle = TrustBundle::parse(&request.ca_cert).map_err(|e| Refused::new(StatusCode::BAD_REQUEST, format!("caCert: {e}")))?;
        if !bundle.certificates().iter().any(TrustedCa::is_ca) {
            return Err(Refused::new(StatusCode::BAD_REQUEST, "caCert: it is not a certificate authority"));
        }
    }
    if request.dataplane_token.as_deref().is_none_or(str::is_empty) && request.dataplane_token_path.as_deref().is_none_or(str::is_empty) {
        return Err(Refused::unprocessable(
            "Dataplane Token is required. Generate token using 'kumactl generate dataplane-token > /path/file' and provide it via --dataplane-token-file=/path/file argument to Kuma DP",
        ));
    }
    Ok(request)
}

fn build(bootstrap: &BootstrapHandler, uri: &Uri, headers: &HeaderMap, body: &[u8]) -> Result<Response, Refused> {
    let request = parse(body)?;
    let (mut registered, mut warnings) = match &request.dataplane_resource {
        Some(text) => bootstrap
            .registrar
            .written(text)
            .map_err(|e| Refused::unprocessable(e.to_string()))?,
        None => {
            let key = ResourceKey::new(Kind::Dataplane, &request.mesh, &request.name).map_err(|e| Refused::unprocessable(e.to_string()))?;
            let stored = bootstrap.registrar.stored(&key);
            (stored.ok_or_else(|| Refused::unknown(format!("{key} does not exist")))?, Vec::new())
        }
    };
    if let Some(settings) = request.transparent_proxying() {
        let is_brought = request.dataplane_resource.is_some();
        if is_brought {
            registered.redirect(settings);
        } else if registered.spec.networking.transparent_proxying.is_none() {
            warnings.push(
                "connections are redirected to the proxy, but its Dataplane has no networking.transparentProxying: add redirectPortInbound and redirectPortOutbound there"
                    .into(),
            );
        }
    }
    let mesh = &registered.proxy.mesh;
    if !bootstrap.registrar.mesh_exists(mesh) {
        // Return 503, because the mesh may still arrive from the global control plane. The sidecar would take a 404 with an empty body to
        // mean that its Dataplane is unknown.
        let text = format!("mesh {mesh} does not exist in this zone, or not yet");
        return Err(Refused::new(StatusCode::SERVICE_UNAVAILABLE, text));
    }
    let host = host_of(uri, headers).ok_or_else(|| Refused::new(StatusCode::BAD_REQUEST, "the request has no Host"))?;
    let hosts = bootstrap.hosts(&host);
    if !hosts.iter().any(|host| bootstrap.sans.contains(host)) {
        let text = format!(
            "SAN mismatch: {host:?} is not in the certificate of the data-plane server, which is valid for {}",
            bootstrap.sans.join(", ")
        );
        return Err(Refused::new(StatusCode::BAD_REQUEST, text));
    }
    let claims = admission::authenticate(
        &bootstrap.registrar.view(),
        &bootstrap.registrar,
        &registered,
        request.dataplane_token.as_deref(),
        OffsetDateTime::now_utc(),
    );
    let claims = match claims {
        Ok(claims) => Some(claims),
        Err(denied) if request.features.iter().any(|feature| feature == TELLS_REFUSALS) => {
            let status = if admission::is_temporary(&denied) {
                StatusCode::SERVICE_UNAVAILABLE
            } else {
                StatusCode::UNAUTHORIZED
            };
            return Err(Refused::new(status, admission::explain(&denied, &registered)));
        }
        Err(denied) => {
            warnings.push(admission::explain(&denied, &registered));
            None
        }
    };
    warnings.extend(bootstrap.generator.inbound_warnings(&registered.spec));
    warnings.extend(registered.spec.without_listener());
    let world = bootstrap.worlds.borrow().clone();
    warnings.extend(registered.without_service(&world));
    warnings.extend(bootstrap.registrar.not_called(&registered));
    if request.dynamic_metadata.contains_key(metadata::ADVERTISED_ADDRESS)
        && !bootstrap.registrar.in_pods
        && claims.as_ref().is_some_and(|claims| !auth::may_advertise(claims))
    {
        let command = admission::token_command(&registered);
        warnings.push(format!(
            "other zones are not told the address of this ingress, because its token does not let it publish one; a token that does: {command}"
        ));
    }
    let may_not_tunnel = |claims| !auth::may_carry_tunnels(claims, bootstrap.registrar.in_pods);
    if registered.labels.contains_key(ursa_model::relay::RELAY) && claims.as_ref().is_some_and(may_not_tunnel) {
        let command = admission::token_command(&registered);
        warnings.push(format!(
            "it opens no tunnel to its relay, because its token is not that of an ingress; a token that is: {command}"
        ));
    }
    if registered.spec.zone_listeners().1 && claims.as_ref().is_some_and(|claims| !auth::may_be_egress(claims)) {
        let command = admission::token_command(&registered);
        warnings.push(format!(
            "it is not an egress of this zone, because its token does not let it be one; a token that does: {command}"
        ));
    }
    let config = envoy::config(bootstrap, &request, &registered, &hosts);
    let text = serde_json::to_string_pretty(&config).map_err(|e| Refused::new(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))?;
    info!(proxy = %registered.proxy, "bootstrap served");
    let accepts_json = headers
        .get(header::ACCEPT)
        .and_then(|v| v.to_str().ok())
        .is_some_and(|v| v.contains("application/json"));
    if !accepts_json {
        return Ok(([(header::CONTENT_TYPE, "text/x-yaml")], text).into_response());
    }
    let answer = json!({
        "bootstrap": STANDARD.encode(text),
        "kumaSidecarConfiguration": {
            "networking": {"address": registered.spec.networking.address},
            "metrics": {"aggregate": null},
        },
        "warnings": warnings,
        "knowsHotRestarts": true,
        "isSidecar": registered.spec.networking.gateway.is_none() && !registered.spec.is_zone_proxy(),
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], answer.to_string()).into_response())
}

/// The host that the client called, without the port: HTTP/2 names it in the URI, HTTP/1 in a header.
fn host_of(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let authority = match uri.authority() {
        Some(authority) => authority.clone(),
        None => headers.get(header::HOST)?.to_str().ok()?.parse().ok()?,
    };
    Some(authority.host().trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase())
}
