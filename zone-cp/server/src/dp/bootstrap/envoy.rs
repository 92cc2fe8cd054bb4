//! Builds a bootstrap: Envoy's node, its admin interface, and its connection to the control plane. Source: Kuma, `pkg/xds/bootstrap`.

use std::net::IpAddr;

use serde_json::{Value, json};
use ursa_model::kind::mesh::{traced_name_of_pod, traces_as_kuma};
use ursa_model::{Kind, Kri, ResourceKey, kind::mesh::DestinationsMode, labels, on_demand};
use ursa_state::StoreView;
use ursa_zone_world::proxy::{PROXY, ProxyId};
use ursa_zone_xds::quotas::cluster;

use super::{BootstrapHandler, Request, overload, stats_tags};
use crate::dp::{ads::RegisteredDataplane, metadata};

/// Feature of a sidecar that keeps Envoy's token in a file, and updates it there.
const TOKEN_SECRET: &str = "feature-token-secret";

/// Returns the values that identify this proxy in its access logs.
fn about(registered: &RegisteredDataplane) -> Value {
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

/// Name of the Envoy secret with the token.
const TOKEN: &str = "dataplane_token";

/// Builds the Envoy HTTP filters that add the dataplane token to every request to the control plane, including requests from other filters.
/// `from` is the directory in which the sidecar stores the newest token. If `from` is `None`, Envoy keeps using the token that it started
/// with.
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

/// Builds the metadata of Envoy's node.
fn node_metadata(request: &Request, registered: &RegisteredDataplane, socket: &str) -> Value {
    let mut metadata = json!({
        "version": request.version,
        "features": request.features,
        "workdir": request.workdir,
        "dataplane.proxyType": "dataplane",
        "dataplane.admin.socketPath": socket,
        "dynamicMetadata": request.dynamic_metadata,
        "ipv6Enabled": request.ipv6_enabled,
        crate::dp::metadata::SOCKET_OPTIONS: "2",
        crate::dp::metadata::DELAYS_TCP_ROUTES: "1",
        metadata::MEMORY: request.resources.max_heap_size_bytes.to_string(),
        metadata::OPEN_FILES: request.resources.max_open_files.to_string(),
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
        text("spireAgent.socketPath", request.spire_resources.socket_path.clone());
        if !request.spire_resources.socket_path.is_empty() {
            // Override a SPIRE agent setting that would make the agent refuse requests for the
            // bundles of all trust domains (SPIRE, `sdsv3/handler.go`).
            fields.insert("disable_spiffe_cert_validation".into(), false.into());
        }
    }
    metadata
}

/// Builds the Envoy cluster of the control plane. `lookup` is the DNS lookup family, and `filters` apply to its requests.
fn ads_cluster(hosts: &[String], port: u16, lookup: &str, filters: Value) -> Value {
    let is_ip = |host: &String| host.parse::<IpAddr>().is_ok();
    let kind = match hosts {
        hosts if hosts.iter().all(is_ip) => "STATIC",
        // With LOGICAL_DNS, Envoy tries all addresses of a name on each connection. That matters for `localhost`, which is `::1` and 127.0.0.1, while
        // the control plane may listen on only one. But LOGICAL_DNS accepts only a single name.
        [_] => "LOGICAL_DNS",
        _ => "STRICT_DNS",
    };
    let endpoint = |host: &String| json!({"endpoint": {"address": {"socket_address": {"address": host, "port_value": port}}}});
    let http2 = match hosts {
        // TCP keep-alive misses a vanished peer while sent data is unacknowledged, and Linux then retransmits for 15 minutes (`tcp_retries2` in
        // tcp(7)). With pings, Envoy reconnects before its lease expires at the Pod or node that has taken over the address.
        [_] => json!({"connection_keepalive": {"interval": "10s", "timeout": "20s"}}),
        // If the control plane has several nodes, send frequent keepalives, so that Envoy soon detects a failed node and connects to
        // another.
        _ => json!({"connection_keepalive": {"interval": "1s", "timeout": "2s"}}),
    };
    let mut protocol = json!({
        "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
        "explicit_http_config": {"http2_protocol_options": http2},
    });
    if !filters.is_null() {
        protocol["http_filters"] = filters;
    }
    // An IP address is not allowed as a TLS server name (RFC 6066).
    let server_name = hosts.first().filter(|host| !is_ip(host)).map_or("", String::as_str);
    json!({
        "name": "system_ads",
        "type": kind,
        // Set the lookup family explicitly, because Envoy fails on an IPv6 address if the kernel
        // has no IPv6. Stock sidecars do not always report whether IPv6 is available.
        "dns_lookup_family": lookup,
        // After a restart, many proxies connect at once, and their handshakes take seconds. Kuma uses 1s.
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
                    // By default, Envoy's client supports only TLS 1.2.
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

/// Marks the node with the keys of the features that are on. These features need a runtime layer that the sidecar can change through
/// Envoy's admin interface.
fn add_switches(config: &mut Value, features: [(&str, bool); 4]) {
    for (key, _) in features.iter().filter(|(_, is_on)| *is_on) {
        config["node"]["metadata"][key] = "1".into();
    }
    if let Some(layers) = config["layered_runtime"]["layers"].as_array_mut()
        && features.iter().any(|(_, is_on)| *is_on)
    {
        layers.push(json!({"name": "admin", "admin_layer": {}}));
    }
}

/// Builds Envoy's bootstrap. Clients expect YAML, and JSON is valid YAML.
///
/// `hosts` are the control plane's hosts, beginning with the one that this request called.
pub(super) fn config(bootstrap: &BootstrapHandler, request: &Request, registered: &RegisteredDataplane, hosts: &[String]) -> Value {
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
            // Limit the reconnect back-off, which by default grows to 30 s.
            "retry_policy": {"retry_back_off": {"base_interval": "0.1s", "max_interval": "2s"}},
        },
    });
    if !token.is_null() {
        grpc["initial_metadata"] = json!([token]);
    }
    // Ursa's sidecars report their drain and their traffic themselves. For other sidecars, Envoy reports them.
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
    // A watchdog wakes each thread twice within its shortest timeout, which is 200 ms by default. It only counts stalls. Source: Envoy,
    // `source/server/guarddog_impl.cc`.
    let watchdog = json!({"miss_timeout": "10s", "megamiss_timeout": "10s"});
    let view = bootstrap.registrar.view();
    let mut config = json!({
        "watchdogs": {"main_thread_watchdog": watchdog, "worker_watchdog": watchdog},
        "node": {
            "id": proxy.to_string(),
            "cluster": own_service(&view, registered),
            "metadata": node_metadata(request, registered, &socket),
        },
        "admin": {"address": {"pipe": {"path": socket, "mode": 0o600}}},
        "layered_runtime": {"layers": [{"name": "kuma", "static_layer": {
            "re2.max_program_size.error_level": 4_294_967_295u64, "re2.max_program_size.warn_level": 1000,
            "envoy.reloadable_features.tcp_proxy_delay_route_selection": true,
            cluster::BY_OWN_CLUSTER: 100, cluster::BY_ADS_CLUSTER: 0}}]},
        "default_regex_engine": {"name": "envoy.regex_engines.google_re2", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.regex_engines.v3.GoogleRE2"}},
        // Envoy would keep a dozen statistics for each network filter that it discovers.
        "stats_config": {"stats_tags": stats_tags::all(),
            "stats_matcher": {"exclusion_list": {"patterns": [{"prefix": "extension_config_discovery."}]}}},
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
    let networking = &registered.spec.networking;
    // An older Envoy cannot limit resets for each listener, or run the filters that these defaults need.
    let has_peer_defaults = serde_json::from_value(request.version.clone()).is_ok_and(|version| metadata::is_envoy_1_40(&version));
    if has_peer_defaults {
        config["node"]["metadata"][metadata::PEER_DEFAULTS] = "1".into();
        for ability in [ursa_model::kind::dataplane_insight::MODULE, ursa_model::relay::CALLS_OVER_TCP] {
            if let Some(version) = request.dynamic_metadata.get(ability) {
                config["node"]["metadata"][ability] = version.as_str().into();
            }
        }
    }
    // The sidecar of an ingress controller is a gateway too, but only its own application calls it.
    let faces_strangers = networking.gateway.is_some() && networking.transparent_proxying.is_none();
    bootstrap
        .generator
        .add_bootstrap_defaults(&mut config, faces_strangers || !has_peer_defaults);
    if let Some(manager) = overload::manager(networking.gateway.is_some(), &request.resources) {
        config["admin"]["ignore_global_conn_limit"] = true.into();
        config["overload_manager"] = manager;
    }
    let is_on_demand = is_on_demand(&view, request, registered);
    if request
        .features
        .iter()
        .any(|feature| feature == ursa_traffic::outcome::OUTSIDE_FEATURE)
    {
        config["node"]["metadata"][metadata::COUNTS_OUTSIDE] = "1".into();
    }
    if hds.is_none() && registered.spec.zone_listeners().0 && registered.spec.networking.transparent_proxying.is_none() {
        config["node"]["metadata"][metadata::TABLES] = "1".into();
    }
    let has_call_log = request.features.iter().any(|feature| feature == ursa_traffic::call_log::FEATURE);
    let calls_pods = bootstrap.registrar.in_pods
        && registered.spec.networking.transparent_proxying.is_some()
        && request.features.iter().any(|feature| feature == on_demand::PODS_FEATURE);
    let refuses_calls = has_peer_defaults && request.features.iter().any(|feature| feature == metadata::REFUSES_CALLS_FEATURE);
    add_switches(
        &mut config,
        [
            (metadata::ON_DEMAND, is_on_demand),
            (metadata::CALL_LOG, has_call_log),
            (metadata::CALLS_PODS, calls_pods),
            (metadata::REFUSES_CALLS, refuses_calls),
        ],
    );
    match hds {
        Some(stream) => {
            if bootstrap.counts_calls {
                config["cluster_manager"] = json!({"load_stats_config": stream});
            }
            config["hds_config"] = stream;
        }
        None if bootstrap.counts_calls && (is_on_demand || calls_few(&view, registered)) => config["stats_flush_interval"] = json!("1s"),
        None => {}
    }
    config
}

/// Returns the `cluster` of Envoy's node, which names the proxy in Zipkin's spans and in access logs.
fn own_service(view: &StoreView, registered: &RegisteredDataplane) -> String {
    let mesh = ResourceKey::mesh_itself(&registered.proxy.mesh).ok().and_then(|key| view.get(&key));
    let of_pod = traced_name_of_pod(&registered.labels).filter(|_| mesh.is_some_and(|mesh| !traces_as_kuma(&mesh.labels)));
    let name = of_pod.or_else(|| registered.labels.get(labels::WORKLOAD).cloned());
    name.unwrap_or_else(|| "unknown".to_owned())
}

/// Whether a proxy gets its destinations on demand. The mesh must enable this mode, the sidecar must support it, and the proxy must have
/// outbound redirection and no `reachableBackends`.
fn is_on_demand(view: &StoreView, request: &Request, registered: &RegisteredDataplane) -> bool {
    let mesh = ResourceKey::mesh_itself(&registered.proxy.mesh).ok().and_then(|key| view.get(&key));
    let proxying = registered.spec.networking.transparent_proxying.as_ref();
    request.features.iter().any(|feature| feature == on_demand::FEATURE)
        && proxying.is_some_and(|proxying| proxying.redirect_port_outbound != 0 && proxying.reachable_backends.is_none())
        && mesh.is_some_and(|mesh| DestinationsMode::of(&mesh.labels) == Ok(DestinationsMode::OnDemand))
}

/// Whether a proxy may call only a few services. Its Envoy then merges histograms every second instead of every five seconds, so that
/// latency is reported sooner. With 1,000 services, merging every second would cost 4 % of a core. Only the services that exist when the
/// proxy starts are counted. An ingress or egress reports no latency.
fn calls_few(view: &StoreView, registered: &RegisteredDataplane) -> bool {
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
    networking.outbound.len() + by_name <= FEW && !registered.spec.is_zone_proxy()
}

#[cfg(test)]
mod tests {
    use ursa_model::duration::GoDuration;

    use super::*;
    use crate::leases::LEASE;

    #[test]
    fn envoy_gives_up_a_silent_control_plane_well_before_its_lease_expires() {
        for hosts in [&["ursa-zone-cp.ursa-system.svc"][..], &["192.0.2.1", "192.0.2.2"]] {
            let cluster = ads_cluster(&Vec::from_iter(hosts.iter().map(ToString::to_string)), 5678, "V4_ONLY", Value::Null);
            let protocol = &cluster["typed_extension_protocol_options"]["envoy.extensions.upstreams.http.v3.HttpProtocolOptions"];
            let pings = &protocol["explicit_http_config"]["http2_protocol_options"]["connection_keepalive"];
            let time = |field: &str| pings[field].as_str().expect("it sends pings").parse::<GoDuration>().unwrap().0;
            assert!(time("interval") + time("timeout") <= LEASE / 2, "{hosts:?}");
        }
    }
}
