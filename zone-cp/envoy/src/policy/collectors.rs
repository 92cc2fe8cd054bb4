//! Builds the clusters of the collectors for logs, traces and metrics. A collector with a hostname of the mesh is called like any service,
//! with the proxy's identity. Other collectors are called directly, and no policy applies to them.
//!
//! A proxy gets a cluster for every collector that any of its policies names, because several proxies may share outbound listeners. If a
//! named collector does not exist, the proxy gets a warning and a cluster without hosts, so that Envoy does not wait for a missing cluster.
//! Source: Kuma, `pkg/plugins/policies/core/xds/otel.go`.

use std::{collections::BTreeSet, time::Duration};

use ursa_model::{
    Resource,
    kind::{
        mesh_access_log::{AccessLogConf, LogBackend, LogBackendType},
        mesh_external_service::TlsVersion,
        mesh_open_telemetry_backend::{OtlpProtocol, PORT},
        telemetry::OtelBackendRef,
    },
    labels,
};
use ursa_zone_world::{changes::ConfigDependencyKey, world::MeshSnapshot};

use crate::{
    Builder,
    plan::{
        ClusterPlan, TextMatch,
        cluster::{ClusterDiscovery, ExternalServer, ExternalServerTls, HttpVersion, TrustedCaSource, UpstreamHttp},
    },
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// OTLP over HTTP uses TLS at this port, as in Kuma.
const HTTPS: u16 = 443;

/// A server that takes logs or traces.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Collector {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
    pub(crate) version: HttpVersion,
    /// The prefix of the URL path to which logs and traces are sent.
    pub(crate) path: String,
}

impl Collector {
    /// Resolves a reference to a MeshOpenTelemetryBackend, for the proxy `proxy`. Backends in the proxy's namespace come first, then those
    /// without a namespace. Among these, the oldest wins.
    ///
    /// # Errors
    /// No backend matches, or the matches are in several other namespaces. Choosing one could send logs to a stranger.
    pub(crate) fn of(reference: &OtelBackendRef, mesh: &MeshSnapshot, proxy: &Resource) -> Result<Self, String> {
        let matches = || {
            let all = mesh.collectors.iter();
            all.filter(|backend| backend.resource.matches_labels(&reference.labels))
        };
        let namespaces: BTreeSet<Option<&str>> = matches().map(|backend| backend.resource.label(labels::K8S_NAMESPACE)).collect();
        let near = [proxy.label(labels::K8S_NAMESPACE), None]
            .into_iter()
            .find(|near| namespaces.contains(near));
        if near.is_none() && namespaces.len() > 1 {
            return Err(format!(
                "MeshOpenTelemetryBackends of several namespaces match; add the label {} to the backendRef",
                labels::K8S_NAMESPACE
            ));
        }
        let meant = matches().filter(|backend| near.is_none_or(|near| backend.resource.label(labels::K8S_NAMESPACE) == near));
        let oldest = meant.min_by_key(|backend| backend.resource.created);
        let backend = &oldest.ok_or("there is no such MeshOpenTelemetryBackend")?.spec;
        let endpoint = backend.endpoint.clone().unwrap_or_default();
        let port = u16::try_from(endpoint.port.unwrap_or(PORT)).map_err(|_| "the port of its MeshOpenTelemetryBackend is invalid")?;
        let is_http = backend.protocol == Some(OtlpProtocol::Http);
        Ok(Self {
            host: endpoint.address.unwrap_or_else(|| "127.0.0.1".into()),
            port,
            is_tls: is_http && port == HTTPS,
            version: if is_http { HttpVersion::Http1 } else { HttpVersion::Http2 },
            path: endpoint.path.unwrap_or_default().trim_end_matches('/').to_owned(),
        })
    }

    /// Adds the collector's cluster to the plan, under this name.
    ///
    /// # Errors
    /// The collector cannot be called. Nothing was added.
    pub(crate) fn connect(&self, builder: &mut Builder<'_>, name: &str) -> Result<(), String> {
        let Some(service) = self.service(builder)? else {
            let cluster = self.cluster(builder.system_ca.as_deref())?;
            builder.plan.clusters.insert(name.to_owned(), cluster);
            return Ok(());
        };
        builder.call_collector(&service, name, self.version);
        Ok(())
    }

    /// Returns the port of the mesh's service that the collector's address names, or `None` if the collector is called directly.
    fn service<'a>(&self, builder: &mut Builder<'a>) -> Result<Option<ursa_policy::DestinationPort<'a>>, String> {
        let (mesh, host) = (builder.mesh, self.host.trim_end_matches('.').to_ascii_lowercase());
        let virtual_ip = host.parse().ok().filter(|ip| mesh.directory.virtual_ips.contains(*ip));
        // A name from a user's HostnameGenerator may also exist outside of the mesh.
        let is_only_in_mesh = virtual_ip.is_some() || host.ends_with(".mesh.local");
        if !is_only_in_mesh {
            builder.reads.add(&ConfigDependencyKey::CustomNames);
        }
        if let Some(address) = virtual_ip
            .or_else(|| mesh.directory.resolve(&host).map(Into::into))
            .filter(|_| !self.is_tls)
        {
            builder.reads.add(&ConfigDependencyKey::Address(address));
            for destination in mesh.directory.all_at(address).filter_map(|kri| mesh.destinations.get(kri)) {
                builder.reads.destination(destination.resource());
                let port = destination.ports().iter().find(|port| u16::try_from(port.port) == Ok(self.port));
                if let Some(port) = port.filter(|_| is_only_in_mesh || destination.outside().is_none()) {
                    return Ok(Some(ursa_policy::DestinationPort { destination, port }));
                }
            }
        }
        match (is_only_in_mesh, self.is_tls) {
            (false, _) => Ok(None),
            (true, true) => Err(format!("the collector {host} is in the mesh, so it needs a port without HTTPS")),
            (true, false) => {
                builder.reads.record_lookup(None);
                Err(format!("the mesh has no service {host} with port {}", self.port))
            }
        }
    }

    /// Builds the cluster of a collector outside of the mesh. `system_ca` is the file with the CAs that the proxy's machine trusts.
    ///
    /// # Errors
    /// The server's certificate cannot be verified.
    fn cluster(&self, system_ca: Option<&str>) -> Result<ClusterPlan, String> {
        let server = ExternalServer {
            priority: 0,
            address: self.host.clone(),
            port: self.port,
            host: None,
        };
        let server_tls = match (self.is_tls, system_ca) {
            (false, _) => None,
            (true, Some(file)) => Some(ExternalServerTls {
                sni: if self.host.parse::<std::net::IpAddr>().is_ok() {
                    String::new()
                } else {
                    self.host.clone()
                },
                oldest: TlsVersion::V12,
                newest: TlsVersion::V13,
                authorities: Some(TrustedCaSource::File(file.to_owned())),
                accepted: vec![TextMatch::Exact(self.host.clone())],
                certificate: None,
                renegotiates: false,
                offers_http2: false,
            }),
            (true, None) => return Err("the proxy reports no system CA bundle".into()),
        };
        Ok(ClusterPlan {
            http: Some(UpstreamHttp::plain(self.version)),
            server_tls,
            ..ClusterPlan::new(ClusterDiscovery::Outside(vec![server]), CONNECT_TIMEOUT)
        })
    }
}

/// Adds a warning and a cluster without hosts, for a collector that cannot be used.
pub(crate) fn add_unusable(builder: &mut Builder<'_>, name: &str, why: &str) {
    builder.plan.warn(format!("{name} has no endpoints: {why}"));
    builder
        .plan
        .clusters
        .insert(name.to_owned(), ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT));
}

/// Reduces a text to the characters that a cluster name may contain.
pub(crate) fn clean(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.map(str::to_ascii_lowercase).collect::<Vec<_>>().join("-")
}

/// Formats a reference for use in a cluster name. It uses the reference's selector, usually the display name.
pub(crate) fn name(reference: &OtelBackendRef) -> String {
    match reference.labels.get(labels::DISPLAY_NAME) {
        Some(name) if reference.labels.len() == 1 => clean(name),
        _ => clean(
            &reference
                .labels
                .iter()
                .map(|(key, value)| format!("{key} {value} "))
                .collect::<String>(),
        ),
    }
}

/// Returns the name of the cluster that receives the access logs for this OpenTelemetry backend.
pub(crate) fn of_logs(reference: &OtelBackendRef) -> String {
    format!("system_meshaccesslog_otel_{}", name(reference))
}

/// Builds the clusters for all access logs that a proxy may write, and reports their problems.
pub(crate) fn for_logs(builder: &mut Builder<'_>) {
    let matched = builder.matched;
    let kind = ursa_model::Kind::MeshAccessLog;
    let inbound = matched
        .inbound
        .values()
        .filter_map(|kinds| kinds.get(&kind))
        .flat_map(|rules| rules.iter());
    let inbound = inbound.filter_map(|rule| rule.conf::<AccessLogConf>());
    let outbound = matched.outbound.get(&kind).into_iter().flat_map(|rules| rules.iter());
    let outbound = outbound.filter_map(|(_, rule)| rule.conf::<AccessLogConf>());
    let backends: Vec<LogBackend> = inbound.chain(outbound).flat_map(|conf| conf.backends.unwrap_or_default()).collect();
    if backends.iter().any(|backend| backend.kind == LogBackendType::Tcp) {
        builder
            .plan
            .warn("a MeshAccessLog has backends of type Tcp, which write nothing here".into());
    }
    for reference in backends.into_iter().filter_map(|backend| backend.open_telemetry?.backend_ref) {
        let name = of_logs(&reference);
        if builder.plan.clusters.contains_key(&name) {
            continue;
        }
        let made = match Collector::of(&reference, builder.mesh, &builder.dataplane.resource) {
            Err(why) => Err(why),
            Ok(Collector {
                version: HttpVersion::Http1,
                ..
            }) => Err("access logs need one with protocol grpc".to_owned()),
            Ok(collector) => collector.connect(builder, &name),
        };
        if let Err(why) = made {
            add_unusable(builder, &name, &why);
        }
    }
}
