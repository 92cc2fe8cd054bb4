//! MeshMetric: exports the metrics of a proxy and its applications. It builds its own listeners, which no other policy changes, so it is not in
//! [`super::EFFECTS`]. It also builds the settings for the sidecar process, which collects the metrics.
//! Source: Kuma, `pkg/plugins/policies/meshmetric/plugin`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde_json::{Value, json};
use ursa_model::{
    Kind,
    kind::{
        dataplane::{Dataplane, ListenerType},
        mesh_metric::{ApplicationMetrics, MetricBackend, MetricBackendType, MetricConf, OtelMetricBackend, PrometheusBackend, TlsMode},
    },
    labels,
};
use ursa_zone_world::{addresses::IpAndPort, proxy::SidecarFiles};

use super::collectors::{self, Collector};
use crate::{
    Builder, CONNECT_TIMEOUT,
    names::socket,
    plan::{
        ClusterPlan, MetricsPlan, SdsSecret,
        cluster::{ClusterDiscovery, HttpVersion},
        listener::ConnectionSource,
        metrics::{MetricsListener, MetricsListenerTls},
    },
    snapshot::SidecarSettings,
    tls::Security,
};

/// Prefixes of listener and cluster names.
pub(super) const PROMETHEUS: &str = "system_meshmetric_prometheus_";
pub(super) const COLLECTOR: &str = "system_meshmetric_otel_";
/// Name of the secret with the certificate that the sidecar was started with.
const CERTIFICATE: &str = "system_meshmetric_certificate";
/// Default interval of reports to a collector. Source: Kuma.
const INTERVAL: Duration = Duration::from_secs(60);

/// Adds the listeners, clusters and sidecar settings that the proxy's MeshMetrics require.
pub(crate) fn build(builder: &mut Builder<'_>) {
    let rule = builder.matched.proxy.get(&Kind::MeshMetric);
    let Some(conf) = rule.and_then(|rule| rule.conf::<MetricConf>()) else {
        return;
    };
    let backends = conf.backends.as_deref().unwrap_or_default();
    let Some(files) = builder.files.clone().filter(|_| !backends.is_empty()) else {
        return;
    };
    let (mut ways, mut told) = (BTreeMap::new(), Vec::new());
    for backend in backends {
        let made = match backend {
            MetricBackend {
                kind: MetricBackendType::Prometheus,
                prometheus: Some(prometheus),
                ..
            } => scraped(builder, &files, prometheus, &ways),
            MetricBackend {
                kind: MetricBackendType::OpenTelemetry,
                open_telemetry: Some(otel),
                ..
            } => sent(builder, &files, otel),
            // The schema allows no other backend.
            _ => continue,
        };
        match made {
            Ok((name, way, about)) => {
                ways.insert(name, way);
                if !told.contains(&about) {
                    told.push(about);
                }
            }
            Err(why) => builder.plan.warn(why),
        }
    }
    let metrics = json!({
        "applications": applications(builder, &conf),
        "backends": told,
        "sidecar": conf.sidecar,
        "extraLabels": extra_labels(builder),
    });
    builder.plan.metrics = Some(MetricsPlan {
        listeners: ways,
        settings: Arc::new(SidecarSettings::new(metrics)),
    });
}

/// A backend's listener name, its listener and its settings for the sidecar process; or why it is left out.
type BackendResult = Result<(String, MetricsListener, Value), String>;

fn scraped(
    builder: &mut Builder<'_>,
    files: &SidecarFiles,
    backend: &PrometheusBackend,
    others: &BTreeMap<String, MetricsListener>,
) -> BackendResult {
    let client = backend.client_id.as_deref().unwrap_or("default-backend");
    let name = format!("{PROMETHEUS}{}", collectors::clean(client));
    if others.contains_key(&name) {
        return Err(format!("{name} is left out: a MeshMetric has two backends for one client"));
    }
    let address = &builder.dataplane.spec.networking.address;
    let (Some(ip), Ok(port)) = (builder.mesh.ip(address), u16::try_from(backend.port)) else {
        return Err(format!(
            "{name} is left out: {address:?} port {} is not a valid listen address",
            backend.port
        ));
    };
    let tls = match (backend.tls.unwrap_or_default().mode, &files.metrics_certificate, &builder.security) {
        (TlsMode::Disabled, ..) => None,
        (TlsMode::ProvidedTLS, Some((chain, key)), _) => {
            let (chain, key) = (chain.clone(), key.clone());
            builder.plan.secrets.insert(CERTIFICATE.into(), SdsSecret::Files { chain, key });
            Some(MetricsListenerTls::Own(CERTIFICATE.into()))
        }
        (TlsMode::ActiveMTLSBackend, _, Security::Mutual(own)) => Some(MetricsListenerTls::Mesh(own.downstream())),
        // Do not fall back to plaintext: the user asked for TLS.
        (TlsMode::ProvidedTLS, None, _) => {
            return Err(format!(
                "{name} is left out: it needs a certificate, and the sidecar was given none"
            ));
        }
        (TlsMode::ActiveMTLSBackend, ..) => return Err(format!("{name} is left out: the proxy has no identity")),
    };
    let socket = IpAndPort { ip, port };
    if !builder.take(&name, &socket, ConnectionSource::OwnSocket) {
        return Err(format!("{name} is left out: its port is taken"));
    }
    let proxy = &builder.dataplane.resource;
    let program = self::socket(&files.workdir, &format!("kuma-mh-{}-{}", proxy.name(), builder.mesh.mesh));
    let cluster = ClusterPlan::new(ClusterDiscovery::Pipe(program), CONNECT_TIMEOUT);
    builder.plan.clusters.insert(name.clone(), cluster);
    let path = match backend.path.strip_prefix('/') {
        Some(_) => backend.path.clone(),
        None => format!("/{}", backend.path),
    };
    Ok((
        name,
        MetricsListener::Scraped { socket, path, tls },
        json!({"type": "Prometheus", "name": null}),
    ))
}

fn sent(builder: &mut Builder<'_>, files: &SidecarFiles, backend: &OtelMetricBackend) -> BackendResult {
    let reference = backend.backend_ref.clone().unwrap_or_default();
    let short = collectors::name(&reference);
    let name = format!("{COLLECTOR}{short}");
    let collector = Collector::of(&reference, builder.mesh, &builder.dataplane.resource);
    let connected = collector.and_then(|collector| collector.connect(builder, &name).map(|()| collector));
    let collector = connected.map_err(|why| format!("{name} is left out: {why}"))?;
    let pipe = socket(&files.workdir, &format!("kuma-otel-{short}"));
    let interval = backend.refresh_interval.map_or(INTERVAL, |interval| interval.0);
    // Round up to whole seconds, which every sidecar can parse.
    let seconds = interval.as_secs().saturating_add(u64::from(interval.subsec_nanos() > 0)).max(1);
    let mut otel = json!({"endpoint": pipe, "refreshInterval": format!("{seconds}s")});
    if collector.version == HttpVersion::Http1 {
        otel["httpPath"] = format!("{}/v1/metrics", collector.path).into();
    }
    let host = match collector.host.contains(':') {
        true => format!("[{}]:{}", collector.host, collector.port),
        false => format!("{}:{}", collector.host, collector.port),
    };
    let told = json!({"type": "OpenTelemetry", "name": short, "openTelemetry": otel});
    Ok((name, MetricsListener::Sent { pipe, host }, told))
}

fn is_zone_proxy_only(dataplane: &Dataplane) -> bool {
    let networking = &dataplane.networking;
    !networking.listeners.is_empty() && networking.inbound.is_empty() && networking.gateway.is_none()
}

/// Returns the applications to scrape. A zone proxy has none.
fn applications(builder: &Builder<'_>, conf: &MetricConf) -> Vec<Value> {
    let networking = &builder.dataplane.spec.networking;
    let own = builder
        .mesh
        .ip(&networking.address)
        .map_or_else(|| networking.address.clone(), |ip| ip.to_string());
    let all = conf
        .applications
        .iter()
        .flatten()
        .filter(|_| !is_zone_proxy_only(&builder.dataplane.spec));
    let told = all.map(|application| {
        let ApplicationMetrics { name, path, address, port } = application;
        let mut told = json!({"path": path, "port": port, "address": address.as_ref().unwrap_or(&own)});
        if let Some(name) = name {
            told["name"] = name.as_str().into();
        }
        told
    });
    told.collect()
}

/// Returns the labels that are added to all exported metrics.
fn extra_labels(builder: &Builder<'_>) -> BTreeMap<&'static str, String> {
    let networking = &builder.dataplane.spec.networking;
    let has = |kind: ListenerType| networking.listeners.iter().any(|listener| listener.kind == kind);
    let role = match (has(ListenerType::ZoneIngress), has(ListenerType::ZoneEgress)) {
        _ if networking.gateway.is_some() => "gateway",
        (true, true) => "zone-proxy",
        (true, false) => "zone-ingress",
        (false, true) => "zone-egress",
        (false, false) => "sidecar",
    };
    let workload = builder.dataplane.resource.label(labels::WORKLOAD);
    let workload = workload.filter(|_| !is_zone_proxy_only(&builder.dataplane.spec));
    let all = [
        ("mesh", Some(builder.mesh.mesh.to_string())),
        ("zone", Some(builder.mesh.zone.to_string())),
        ("kuma.proxy_role", Some(role.to_owned())),
        ("kuma.workload", workload.map(str::to_owned)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}
