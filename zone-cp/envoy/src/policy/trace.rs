//! MeshTrace: each proxy reports a span for the requests that pass it. The policy changes every HTTP listener, so it is not among
//! [`super::EFFECTS`], and changing it closes connections. Proxies with the same [`Tracer`] can share outbounds. Source: Kuma,
//! `pkg/plugins/policies/meshtrace/plugin`; Envoy, `config/trace/v3`.

use std::{collections::BTreeMap, time::Duration};

use envoy_types::{
    pb::{
        envoy::config::{
            core::v3::{HttpService, HttpUri, TypedExtensionConfig, http_uri::HttpUpstreamType},
            trace::v3::{
                DatadogConfig, OpenTelemetryConfig, ZipkinConfig,
                zipkin_config::{CollectorEndpointVersion, TraceContextOption},
            },
        },
        envoy::extensions::tracers::opentelemetry::samplers::v3::{ParentBasedSamplerConfig, TraceIdRatioBasedSamplerConfig},
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::Dataplane,
        mesh::traced_name_of_pod,
        mesh_http_route::IntOrString,
        mesh_trace::{SpanTag, TraceBackend, TraceBackendType, TraceConf, ZipkinApiVersion},
        telemetry::CollectorAddress,
    },
    labels,
};
use ursa_policy::{ParsedResource, ProxyPolicies};
use ursa_zone_world::world::MeshSnapshot;
use ursa_zone_xds::message;

use super::collectors::{self, Collector};
use crate::{
    encode::{boolean, duration, fraction, grpc},
    plan::{
        FilterExtension, ProxyConfigPlan,
        cluster::HttpVersion,
        listener::{ConnectionHandler, ListenerDirection, TracingPlan},
    },
};

/// How long a collector may take for an answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The tracing settings of a proxy.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Tracer {
    backend: TraceBackend,
    conf: TraceConf,
    /// Name of the collector's cluster.
    cluster: String,
    collector: Collector,
    service: String,
    /// Whether the tracer follows the W3C header `traceparent`. Zipkin's tracer then reads and writes it besides the B3 headers.
    uses_traceparent: bool,
    /// The tags that every span of this proxy has by default. A tag with the same name in the policy overrides the default.
    own: BTreeMap<&'static str, String>,
}

impl Tracer {
    /// Returns the proxy's tracer, or `None` if nothing is traced.
    ///
    /// # Errors
    /// A policy asks for tracing, but its backend cannot be used.
    pub(crate) fn of(matched: &ProxyPolicies, mesh: &MeshSnapshot, dataplane: &ParsedResource<Dataplane>) -> Result<Option<Self>, String> {
        let conf = matched.proxy.get(&Kind::MeshTrace).and_then(|rule| rule.conf::<TraceConf>());
        let backend = conf.as_ref().and_then(|conf| conf.backends.as_ref()?.first().cloned());
        let (Some(conf), Some(backend)) = (conf, backend) else {
            return Ok(None);
        };
        let at = |url: &str| {
            CollectorAddress::parse(url).map(|address| Collector {
                host: address.host.to_owned(),
                port: address.port,
                is_tls: address.is_https,
                version: HttpVersion::Http1,
                path: address.path.to_owned(),
            })
        };
        let found = match backend.kind {
            TraceBackendType::Zipkin => backend
                .zipkin
                .as_ref()
                .map(|b| (format!("zipkin_{}", collectors::clean(&b.url)), at(&b.url))),
            TraceBackendType::Datadog => backend
                .datadog
                .as_ref()
                .map(|b| (format!("datadog_{}", collectors::clean(&b.url)), at(&b.url))),
            TraceBackendType::OpenTelemetry => {
                let reference = backend.open_telemetry.as_ref().and_then(|otel| otel.backend_ref.as_ref());
                let found = reference
                    .map(|reference| Collector::of(reference, mesh, &dataplane.resource))
                    .transpose();
                let collector = found.map_err(|why| format!("MeshTrace has no effect: {why}"))?;
                reference.map(|reference| (format!("otel_{}", collectors::name(reference)), collector))
            }
        };
        let Some((name, Some(collector))) = found else {
            return Err("MeshTrace has no effect: its backend does not exist".into());
        };
        let resource = &dataplane.resource;
        let workload = resource.label(labels::WORKLOAD);
        let kri = |workload: &str| Kri {
            short: Kind::Workload.descriptor().short.into(),
            name: workload.into(),
            ..Kri::of(resource).unwrap_or_default()
        };
        let own = [
            ("kuma.mesh", Some(mesh.mesh.to_string())),
            ("kuma.zone", Some(mesh.zone.to_string())),
            ("kuma.workload", workload.map(|workload| kri(workload).to_string())),
        ];
        let is_zone_proxy = !dataplane.spec.networking.listeners.is_empty();
        let unnamed = if is_zone_proxy { resource.display_name() } else { "unknown" };
        let of_pod = traced_name_of_pod(&resource.labels).filter(|_| !mesh.traces_as_kuma);
        Ok(Some(Self {
            cluster: format!("system_meshtrace_{name}"),
            collector,
            service: of_pod.unwrap_or_else(|| workload.unwrap_or(unnamed).to_owned()),
            uses_traceparent: !mesh.traces_as_kuma,
            own: own.into_iter().filter_map(|(tag, value)| Some((tag, value?))).collect(),
            backend,
            conf,
        }))
    }

    /// Adds the collector's cluster. It is in the proxy's own plan, even if the listeners are shared with other proxies.
    pub(crate) fn connect(&self, builder: &mut crate::Builder<'_>) {
        if let Err(why) = self.collector.connect(builder, &self.cluster) {
            collectors::add_unusable(builder, &self.cluster, &why);
        }
    }

    /// Enables tracing on all HTTP listeners of the plan.
    pub(crate) fn trace(&self, plan: &mut ProxyConfigPlan) {
        for (name, listener) in &mut plan.listeners {
            for chain in &mut listener.chains {
                if let ConnectionHandler::Http(http) = &mut chain.handler {
                    let name = if name.starts_with(crate::names::POD) {
                        &http.stat_prefix
                    } else {
                        name
                    };
                    http.tracing = Some(TracingPlan {
                        begins_traces: http.public.is_some() && self.samples(),
                        ..self.tracing(listener.direction, name)
                    });
                }
            }
        }
    }

    /// Whether only a share of the requests is traced at random.
    fn samples(&self) -> bool {
        let random = self.conf.sampling.as_ref().and_then(|sampling| sampling.random.as_ref());
        random.and_then(IntOrString::millionths).is_some_and(|share| share < 100_000_000)
    }

    /// Returns the random share in millionths, if OpenTelemetry's sampler applies it in place of the listener. A listener would also drop
    /// the traces that a caller has sampled. But only a listener knows `sampling.client`. Source: Envoy, pull request 45830.
    fn share_of_new_traces(&self) -> Option<u32> {
        let is_otel = self.uses_traceparent && self.backend.kind == TraceBackendType::OpenTelemetry;
        let sampling = self
            .conf
            .sampling
            .as_ref()
            .filter(|sampling| is_otel && sampling.client.is_none())?;
        sampling.random.as_ref().map(|random| super::matches::percentage(Some(random)))
    }

    fn tracing(&self, direction: ListenerDirection, listener: &str) -> TracingPlan {
        let percentage = |value: Option<&IntOrString>| value.and_then(IntOrString::millionths);
        let sampling = self.conf.sampling.clone().unwrap_or_default();
        let said = self.conf.tags.clone().unwrap_or_default();
        let own = self.own.iter().filter(|(name, _)| !said.iter().any(|tag| tag.name == **name));
        let own = own.map(|(name, value)| SpanTag {
            name: (*name).to_owned(),
            literal: Some(value.clone()),
            header: None,
        });
        TracingPlan {
            overall: percentage(sampling.overall.as_ref()),
            client: percentage(sampling.client.as_ref()),
            random: percentage(sampling.random.as_ref()).filter(|_| self.share_of_new_traces().is_none()),
            begins_traces: false,
            tags: said.iter().cloned().chain(own).collect(),
            provider: self.provider(direction, listener),
        }
    }

    fn provider(&self, direction: ListenerDirection, listener: &str) -> FilterExtension {
        let cluster = self.cluster.clone();
        let Collector {
            host,
            port,
            path,
            is_tls,
            version,
        } = &self.collector;
        let authority = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        match self.backend.kind {
            TraceBackendType::Zipkin => {
                let said = self.backend.zipkin.as_ref();
                let conf = Zipkin {
                    cluster,
                    host: authority,
                    path: if path.is_empty() { "/".into() } else { path.clone() },
                    long_ids: said.is_some_and(|zipkin| zipkin.trace_id_128bit),
                    shared_context: said.is_none_or(|zipkin| zipkin.shared_span_context),
                    is_proto: said.is_some_and(|zipkin| zipkin.api_version == ZipkinApiVersion::HttpProto),
                    uses_traceparent: self.uses_traceparent,
                };
                FilterExtension::new("envoy.tracers.zipkin", conf, Zipkin::encode)
            }
            TraceBackendType::Datadog => {
                let is_split = self.backend.datadog.as_ref().is_some_and(|datadog| datadog.split_service);
                let service = match direction {
                    ListenerDirection::Inbound if is_split => format!("{}_INBOUND", self.service),
                    ListenerDirection::Outbound if is_split => {
                        let to = listener.parse::<Kri>().map_or_else(|_| listener.to_owned(), |kri| kri.name);
                        format!("{}_OUTBOUND_{to}", self.service)
                    }
                    _ => self.service.clone(),
                };
                FilterExtension::new("envoy.tracers.datadog", (cluster, service), |(cluster, service)| {
                    pack_any(message!(DatadogConfig {
                        collector_cluster: cluster.clone(),
                        service_name: service.clone(),
                    }))
                })
            }
            TraceBackendType::OpenTelemetry => {
                let scheme = if *is_tls { "https" } else { "http" };
                let conf = Otel {
                    cluster,
                    service: self.service.clone(),
                    url: (*version == HttpVersion::Http1).then(|| format!("{scheme}://{authority}{path}/v1/traces")),
                    share_of_new_traces: self.share_of_new_traces(),
                };
                FilterExtension::new("envoy.tracers.opentelemetry", conf, Otel::encode)
            }
        }
    }
}

#[derive(Debug, Serialize)]
struct Zipkin {
    cluster: String,
    host: String,
    path: String,
    long_ids: bool,
    shared_context: bool,
    is_proto: bool,
    uses_traceparent: bool,
}

impl Zipkin {
    fn encode(&self) -> Any {
        let version = if self.is_proto {
            CollectorEndpointVersion::HttpProto
        } else {
            CollectorEndpointVersion::HttpJson
        };
        let context = if self.uses_traceparent {
            TraceContextOption::UseB3WithW3cPropagation
        } else {
            TraceContextOption::UseB3
        };
        pack_any(message!(ZipkinConfig {
            trace_context_option: context.into(),
            collector_cluster: self.cluster.clone(),
            collector_endpoint: self.path.clone(),
            collector_hostname: self.host.clone(),
            trace_id_128bit: self.long_ids,
            shared_span_context: Some(boolean(self.shared_context)),
            collector_endpoint_version: version.into(),
        }))
    }
}

#[derive(Debug, Serialize)]
struct Otel {
    cluster: String,
    service: String,
    /// The collector's URL. If absent, spans are sent by gRPC.
    url: Option<String>,
    /// The share of the requests without `traceparent` that are traced, in millionths.
    #[serde(skip_serializing_if = "Option::is_none")]
    share_of_new_traces: Option<u32>,
}

/// Returns a sampler that follows a request's `traceparent`, and otherwise traces a share in millionths.
fn parent_based_sampler(share: u32) -> TypedExtensionConfig {
    let sampler = |name: &str, config| {
        message!(TypedExtensionConfig {
            name: name.to_owned(),
            typed_config: Some(config),
        })
    };
    let sampling_percentage = fraction(share).default_value;
    let by_ratio = pack_any(message!(TraceIdRatioBasedSamplerConfig { sampling_percentage }));
    let wrapped_sampler = Some(sampler("trace_id_ratio_based", by_ratio));
    sampler("parent_based", pack_any(message!(ParentBasedSamplerConfig { wrapped_sampler })))
}

impl Otel {
    fn encode(&self) -> Any {
        let http = |url: &String| {
            message!(HttpService {
                http_uri: Some(message!(HttpUri {
                    uri: url.clone(),
                    timeout: Some(duration(TIMEOUT)),
                    http_upstream_type: Some(HttpUpstreamType::Cluster(self.cluster.clone())),
                })),
            })
        };
        pack_any(message!(OpenTelemetryConfig {
            service_name: self.service.clone(),
            http_service: self.url.as_ref().map(http),
            grpc_service: self.url.is_none().then(|| grpc(&self.cluster)),
            sampler: self.share_of_new_traces.map(parent_based_sampler),
        }))
    }
}

#[cfg(test)]
mod tests;
