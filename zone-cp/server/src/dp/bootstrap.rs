//! `POST /bootstrap`: the static configuration that a proxy's Envoy starts with. Source: Kuma, `pkg/xds/bootstrap`.
//! Whatever will keep the proxy from its configuration is said here already: a refusal of its stream reaches only Envoy. What will not work
//! as it was asked for is in the answer's `warnings`, which are ours; kuma-dp does not read them.

use std::{collections::BTreeMap, iter, net::IpAddr, sync::Arc};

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
use tracing::{info, warn};
use ursa_model::{Kind, Kri, ResourceKey, kind::dataplane::TransparentProxying, labels};
use ursa_pki::{Bundle, TrustedCa};
use ursa_runtime::{serve, throttle::Throttle};
use ursa_state::{
    View,
    events::{Reason, Recorder, Report, Subject},
};
use ursa_zone_world::proxy::{PROXY, ProxyId};
use ursa_zone_xds::{Generator, quotas::cluster};

use super::{
    admission,
    ads::{Registered, Registrar},
    auth, metadata,
};

mod stats_tags;

/// Largest request, in bytes: a Dataplane and a CA bundle.
const MAX_BODY: usize = 1024 * 1024;

/// What the handler needs.
#[derive(Clone)]
pub struct Bootstrap {
    pub registrar: Registrar,
    pub generator: Arc<dyn Generator>,
    /// Proxies shall report their calls.
    pub counts_calls: bool,
    /// Refusals are logged once a minute each.
    pub refusals: Throttle,
    /// And reported there.
    pub events: Recorder,
    /// The CA that signed the data-plane server's certificate, PEM.
    pub ca_pem: Arc<str>,
    /// Names and addresses in that certificate.
    pub sans: Arc<[String]>,
    pub port: u16,
    /// The hosts of all nodes that share the zone's store; empty if there is one.
    pub nodes: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

impl Bootstrap {
    /// Where a proxy that called `host` finds the zone: there, and at all other nodes. Each of them leads to the active one (`standby.rs`), whose certificate
    /// has the name of one.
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
    /// The name says the opposite of the meaning: true = the probe proxy is on.
    app_probe_proxy_disabled: bool,
    features: Vec<String>,
    workdir: String,
    metrics_resources: MetricsResources,
    system_ca_path: String,
    #[serde(rename = "ipv6Enabled")]
    ipv6_enabled: bool,
    /// What of the machine's traffic is redirected to the proxy.
    dataplane_config: Option<Redirection>,
}

/// Source: Kuma, `pkg/transparentproxy/config/dataplane/config_dataplane.go`.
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
    /// The settings of a Dataplane that say the same; `None` when nothing is redirected.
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

/// A program with this feature tells whoever runs it why its proxy is refused. Any other gets a configuration, as from Kuma, and its Envoy is
/// refused when it comes.
const TELLS_REFUSALS: &str = "feature-tells-refusals";
/// The proxy's program keeps the token in a file for Envoy, and a new one as well.
const TOKEN_SECRET: &str = "feature-token-secret";

/// The route, to be served beside ADS.
pub fn router(bootstrap: Bootstrap) -> Router {
    Router::new()
        .route("/bootstrap", post(handle))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(bootstrap)
}

/// An answer that is no bootstrap: kuma-dp treats a 4xx with a body as final and retries everything else.
#[derive(Debug)]
struct Refused {
    status: StatusCode,
    body: String,
    /// For our log, when the body must be empty.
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

    /// Not known yet: the empty body makes the client try again.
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
    State(bootstrap): State<Bootstrap>,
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
                let report = Report::new(Reason::ProxyRefused, subject(&body), message);
                bootstrap.events.record(report.times(repeated + 1));
                let (status, address) = (refused.status.as_u16(), address.map(tracing::field::display));
                warn!(status, address, reason, repeated, "bootstrap refused");
            }
            refused.into_response()
        }
    }
}

/// The proxy that a request is about, as far as it says so.
fn subject(body: &[u8]) -> Subject {
    let request: Request = serde_json::from_slice(body).unwrap_or_default();
    Subject::named(Kind::Dataplane, &request.mesh, &request.name)
}

/// The request, as far as it can be checked by itself.
fn parse(body: &[u8]) -> Result<Request, Refused> {
    let bad = |e: serde_json::Error| Refused::new(StatusCode::BAD_REQUEST, format!("the request is no valid JSON: {e}"));
    let value: Value = serde_json::from_slice(body).map_err(bad)?;
    if !value.is_object() {
        return Err(Refused::new(StatusCode::BAD_REQUEST, "the request is no JSON object"));
    }
    let request: Request = serde_json::from_value(value).map_err(bad)?;
    if !matches!(request.proxy_type.as_str(), "" | "dataplane") {
        let text = format!("proxy type {:?} is not supported, only dataplane is", request.proxy_type);
        return Err(Refused::unprocessable(text));
    }
    for (field, port) in [("dnsPort", request.dns_port), ("readinessPort", request.readiness_port)] {
        if u16::try_from(port).is_err() {
            return Err(Refused::unprocessable(format!("{field}: {port} is no port")));
        }
    }
    if !request.ca_cert.is_empty() {
        let bundle = Bundle::parse(&request.ca_cert).map_err(|e| Refused::new(StatusCode::BAD_REQUEST, format!("caCert: {e}")))?;
        if !bundle.certificates().iter().any(TrustedCa::is_ca) {
            return Err(Refused::new(StatusCode::BAD_REQUEST, "caCert: it is no certificate authority"));
        }
    }
    if request.dataplane_token.as_deref().is_none_or(str::is_empty) && request.dataplane_token_path.as_deref().is_none_or(str::is_empty) {
        return Err(Refused::unprocessable(
            "Dataplane Token is required. Generate token using 'kumactl generate dataplane-token > /path/file' and provide it via --dataplane-token-file=/path/file argument to Kuma DP",
        ));
    }
    Ok(request)
}

fn build(bootstrap: &Bootstrap, uri: &Uri, headers: &HeaderMap, body: &[u8]) -> Result<Response, Refused> {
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
                "the proxy is to take redirected connections, and its Dataplane has no networking.transparentProxying: add redirectPortInbound and redirectPortOutbound there"
                    .into(),
            );
        }
    }
    let mesh = &registered.proxy.mesh;
    if !bootstrap.registrar.mesh_exists(mesh) {
        // It may be on its way from the global. An empty 404 would be taken for an unknown Dataplane.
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
        &registered,
        request.dataplane_token.as_deref(),
        OffsetDateTime::now_utc(),
    );
    let claims = match claims {
        Ok(claims) => Some(claims),
        Err(denied) if request.features.iter().any(|feature| feature == TELLS_REFUSALS) => {
            let status = if admission::may_pass(&denied) {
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
    warnings.extend(bootstrap.registrar.without_service(&registered));
    warnings.extend(bootstrap.registrar.not_called(&registered));
    if request.dynamic_metadata.contains_key(metadata::ADVERTISED_ADDRESS)
        && !bootstrap.registrar.in_pods
        && claims.as_ref().is_some_and(|claims| !auth::may_advertise(claims))
    {
        let command = admission::token_command(&registered);
        warnings.push(format!(
            "other zones are not told the address of this ingress, for its token does not let it publish one; a token that does: {command}"
        ));
    }
    if registered.spec.zone_listeners().1 && claims.as_ref().is_some_and(|claims| !auth::may_be_egress(claims)) {
        let command = admission::token_command(&registered);
        warnings.push(format!(
            "it is no egress of this zone, for its token does not let it be one; a token that does: {command}"
        ));
    }
    let config = envoy(bootstrap, &request, &registered, &hosts);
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

/// What the proxy's access logs say of it.
fn about(registered: &Registered) -> Value {
    let label = |name: &str| registered.labels.get(name).map(String::as_str).unwrap_or_default();
    let kri = |kind: Kind, name: &str| Kri {
        short: kind.descriptor().short.into(),
        mesh: registered.proxy.mesh.to_string(),
        zone: label(labels::ZONE).into(),
        namespace: label(labels::K8S_NAMESPACE).into(),
        name: name.into(),
        section: String::new(),
    };
    let name = Some(label(labels::DISPLAY_NAME)).filter(|name| !name.is_empty());
    json!({
        "mesh": registered.proxy.mesh.to_string(),
        "zone": label(labels::ZONE),
        "address": registered.spec.networking.address,
        "dataplane": kri(Kind::Dataplane, name.unwrap_or(&registered.proxy.name)).to_string(),
        "workload": kri(Kind::Workload, label(labels::WORKLOAD)).to_string(),
    })
}

/// The token as Envoy keeps it.
const TOKEN: &str = "dataplane_token";

/// Puts the token into each request to the control plane, also where a filter makes it. `from`: the work folder of a proxy whose program keeps the
/// newest token there; otherwise it is the one that Envoy started with.
fn token_filters(from: Option<&str>) -> Value {
    let mut secret = json!({"name": TOKEN});
    if let Some(workdir) = from {
        secret["sds_config"] = json!({"path_config_source": {"path": format!("{workdir}/token.json")}, "resource_api_version": "V3"});
    }
    json!([
        {
            "name": "envoy.filters.http.credential_injector",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.filters.http.credential_injector.v3.CredentialInjector",
                "overwrite": true,
                "allow_request_without_credential": true,
                "credential": {
                    "name": "envoy.http.injected_credentials.generic",
                    "typed_config": {
                        "@type": "type.googleapis.com/envoy.extensions.http.injected_credentials.generic.v3.Generic",
                        "credential": secret,
                    },
                },
            },
        },
        {
            "name": "envoy.filters.http.upstream_codec",
            "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec"},
        },
    ])
}

/// What Envoy's node says of the proxy.
fn node_metadata(request: &Request, registered: &Registered, socket: &str) -> Value {
    let mut metadata = json!({
        "version": request.version,
        "features": request.features,
        "workdir": request.workdir,
        "dataplane.proxyType": "dataplane",
        "dataplane.admin.socketPath": socket,
        "dynamicMetadata": request.dynamic_metadata,
        "ipv6Enabled": request.ipv6_enabled,
        PROXY: about(registered),
    });
    if let Value::Object(fields) = &mut metadata {
        let mut text = |key: &str, value: String| {
            if !value.is_empty() && value != "0" {
                fields.insert(key.into(), value.into());
            }
        };
        text(
            "dataplane.resource",
            request.dataplane_resource.as_ref().map(|_| registered.json()).unwrap_or_default(),
        );
        text("dataplane.dns.port", request.dns_port.to_string());
        text("dataplane.readinessReporter.port", request.readiness_port.to_string());
        text(
            "dataplane.appProbeProxy.enabled",
            if request.app_probe_proxy_disabled {
                "true".into()
            } else {
                String::new()
            },
        );
        text("metricsCertPath", request.metrics_resources.cert_path.clone());
        text("metricsKeyPath", request.metrics_resources.key_path.clone());
        text("systemCaPath", request.system_ca_path.clone());
    }
    metadata
}

/// The cluster of the control plane. `lookup`: the addresses of a name that are asked for. `filters`: for its requests, if there are any.
fn ads_cluster(hosts: &[String], port: u16, lookup: &str, filters: Value) -> Value {
    let is_ip = |host: &String| host.parse::<IpAddr>().is_ok();
    let kind = match hosts {
        hosts if hosts.iter().all(is_ip) => "STATIC",
        // Of a name's addresses Envoy takes the first that answers, whichever family it is of: `localhost` is `::1` and 127.0.0.1, and
        // the control plane may listen on one of them. It does so on each connection for LOGICAL_DNS alone, which takes a single name.
        [_] => "LOGICAL_DNS",
        _ => "STRICT_DNS",
    };
    let endpoint = |host: &String| json!({"endpoint": {"address": {"socket_address": {"address": host, "port_value": port}}}});
    let http2 = match hosts {
        [_] => json!({}),
        // Where another node can take over, the loss of a machine is seen soon.
        _ => json!({"connection_keepalive": {"interval": "1s", "timeout": "2s"}}),
    };
    let mut protocol = json!({
        "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
        "explicit_http_config": {"http2_protocol_options": http2},
    });
    if !filters.is_null() {
        protocol["http_filters"] = filters;
    }
    // An address is no server name (RFC 6066): servers complain.
    let server_name = hosts.first().filter(|host| !is_ip(host)).map_or("", String::as_str);
    json!({
        "name": "system_ads",
        "type": kind,
        // Envoy ends at an IPv6 address where the kernel has no IPv6. Programs that are not ours do not always say whether it has.
        "dns_lookup_family": lookup,
        // Handshakes of many proxies at once, after a restart, take a control plane seconds. Kuma has 1s.
        "connect_timeout": "10s",
        "upstream_connection_options": {"tcp_keepalive": {"keepalive_probes": 3, "keepalive_time": 10, "keepalive_interval": 10}},
        "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": protocol},
        "transport_socket": {
            "name": "envoy.transport_sockets.tls",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
                "sni": server_name,
                "common_tls_context": {
                    "alpn_protocols": ["h2"],
                    // Envoy's client would stop at TLS 1.2 unless told.
                    "tls_params": {"tls_minimum_protocol_version": "TLSv1_2", "tls_maximum_protocol_version": "TLSv1_3"},
                    "combined_validation_context": {
                        "default_validation_context": {},
                        "validation_context_sds_secret_config": {"name": "cp_validation_ctx"},
                    },
                },
            },
        },
        "load_assignment": {"cluster_name": "system_ads", "endpoints": [{"lb_endpoints": hosts.iter().map(endpoint).collect::<Vec<_>>()}]},
    })
}

/// Envoy's bootstrap. YAML is asked for; JSON is YAML.
///
/// `hosts`: where the control plane is called, the one that was called now first.
fn envoy(bootstrap: &Bootstrap, request: &Request, registered: &Registered, hosts: &[String]) -> Value {
    let ca = if request.ca_cert.is_empty() {
        bootstrap.ca_pem.as_ref()
    } else {
        &request.ca_cert
    };
    let san = |host: &String| {
        let matcher = json!({"exact": host});
        [
            json!({"san_type": "DNS", "matcher": matcher}),
            json!({"san_type": "IP_ADDRESS", "matcher": matcher}),
        ]
    };
    let socket = format!("{}/kuma-envoy-admin.sock", request.workdir);
    let token = match &request.dataplane_token {
        Some(token) if !token.is_empty() => json!({"key": "authorization", "value": token.trim()}),
        _ => Value::Null,
    };
    let proxy: &ProxyId = &registered.proxy;
    let mut grpc = json!({
        "envoy_grpc": {
            "cluster_name": "system_ads",
            // Envoy's own reconnect back-off grows to 30 s.
            "retry_policy": {"retry_back_off": {"base_interval": "0.1s", "max_interval": "2s"}},
        },
    });
    if !token.is_null() {
        grpc["initial_metadata"] = json!([token]);
    }
    // Ours tell by themselves when they drain, and what they call; of others their Envoy tells.
    let hds = (!request.dynamic_metadata.contains_key(metadata::INSTANCE)).then(|| {
        json!({
            "api_type": "GRPC",
            "transport_api_version": "V3",
            "set_node_on_first_message_only": true,
            "grpc_services": [grpc.clone()],
        })
    });
    let mut secrets = vec![json!({
        "name": "cp_validation_ctx",
        "validation_context": {
            "trusted_ca": {"inline_string": ca},
            "match_typed_subject_alt_names": hosts.iter().flat_map(san).collect::<Vec<_>>(),
        },
    })];
    let mut filters = Value::Null;
    if !token.is_null() {
        let keeps_newest = request.features.iter().any(|feature| feature == TOKEN_SECRET);
        filters = token_filters(keeps_newest.then_some(&request.workdir));
        if !keeps_newest {
            secrets.push(json!({"name": TOKEN, "generic_secret": {"secret": {"inline_string": token["value"]}}}));
        }
    }
    let lookup = if request.ipv6_enabled || hds.is_some() { "ALL" } else { "V4_ONLY" };
    let ads = ads_cluster(hosts, bootstrap.port, lookup, filters);
    let quotas = cluster::beside(&ads);
    let mut config = json!({
        "node": {
            "id": proxy.to_string(),
            "cluster": registered.labels.get(labels::WORKLOAD).map_or("unknown", String::as_str),
            "metadata": node_metadata(request, registered, &socket),
        },
        "admin": {"address": {"pipe": {"path": socket, "mode": 0o600}}},
        "layered_runtime": {"layers": [{"name": "kuma", "static_layer": {
            "re2.max_program_size.error_level": 4_294_967_295u64, "re2.max_program_size.warn_level": 1000,
            cluster::BY_OWN_CLUSTER: 100, cluster::BY_ADS_CLUSTER: 0}}]},
        "default_regex_engine": {"name": "envoy.regex_engines.google_re2", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.regex_engines.v3.GoogleRE2"}},
        "stats_config": {"stats_tags": stats_tags::all()},
        "dynamic_resources": {
            "lds_config": {"ads": {}, "resource_api_version": "V3", "initial_fetch_timeout": "0s"},
            "cds_config": {"ads": {}, "resource_api_version": "V3", "initial_fetch_timeout": "0s"},
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "transport_api_version": "V3",
                "set_node_on_first_message_only": true,
                "grpc_services": [grpc],
            },
        },
        "static_resources": {
            "secrets": secrets,
            "clusters": [ads, quotas],
        },
    });
    match hds {
        Some(stream) => {
            if bootstrap.counts_calls {
                config["cluster_manager"] = json!({"load_stats_config": stream});
            }
            config["hds_config"] = stream;
        }
        None if bootstrap.counts_calls && calls_few(&bootstrap.registrar.view(), registered) => {
            config["stats_flush_interval"] = json!("1s")
        }
        None => {}
    }
    config
}

/// Whether a proxy has so few destinations that its Envoy can merge its histograms each second, in place of every five. Latency is seen that much
/// sooner. With 1,000 destinations it would cost 4 % of a core. Only the services that exist at the proxy's start are known here.
fn calls_few(view: &View, registered: &Registered) -> bool {
    const FEW: usize = 100;
    let networking = &registered.spec.networking;
    let by_name = match networking
        .transparent_proxying
        .as_ref()
        .map(|proxying| &proxying.reachable_backends)
    {
        None => 0,
        Some(Some(reachable)) => reachable.refs.len(),
        Some(None) => view.list(Kind::MeshService).take(FEW + 1).count(),
    };
    networking.outbound.len() + by_name <= FEW
}
