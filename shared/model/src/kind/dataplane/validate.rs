//! Validation of Dataplanes. Source: Kuma, `pkg/core/resources/apis/mesh/dataplane_validator.go`.
//! Some rules apply only to newly written documents, because running proxies and synced zones may have Dataplanes that break them.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use serde_json::Value;

use super::{Dataplane, DataplaneGateway, DataplaneInbound, DataplaneNetworking, ListenerType, ServiceProbe, TransparentProxying};
use crate::{
    kind::{
        ResourceSpec,
        common::{validate_len, validate_port},
    },
    name::check_resource_name,
    name::is_address,
    validate::{FieldViolations, one_of},
};

/// Maximum number of inbounds, outbounds or listeners of one proxy.
const MAX_LIST: usize = 1024;
const BACKEND_KINDS: [&str; 3] = ["MeshService", "MeshExternalService", "MeshMultiZoneService"];
const PROTOCOLS: [&str; 7] = ["grpc", "http", "http2", "kafka", "mysql", "tcp", "tls"];
/// The valid IP family modes. Other control planes cannot decode any other value. `UnSpecified` is the default.
const IP_FAMILIES: [&str; 4] = ["UnSpecified", "DualStack", "IPv4", "IPv6"];
const SERVICE_TAG: &str = "kuma.io/service";
const PROTOCOL_TAG: &str = "kuma.io/protocol";

/// Returns `address`, or `default` if it is empty.
fn or<'a>(address: &'a str, default: &'a str) -> &'a str {
    if address.is_empty() { default } else { address }
}

fn validate_ip(at: String, text: &str, out: &mut FieldViolations) {
    if !text.is_empty() && text.parse::<IpAddr>().is_err() {
        out.add(at, "has to be an IP address");
    }
}

impl ResourceSpec for Dataplane {
    fn validate(&self, out: &mut FieldViolations) {
        let net = &self.networking;
        if net.address.is_empty() {
            out.add("networking.address", "address can't be empty");
        } else if !is_address(&net.address) {
            out.add(
                "networking.address",
                "address has to be valid IP address or domain name and must not be 0.0.0.0 or ::",
            );
        }
        validate_len("networking.inbound", &net.inbound, MAX_LIST, out);
        validate_len("networking.outbound", &net.outbound, MAX_LIST, out);
        validate_len("networking.listeners", &net.listeners, MAX_LIST, out);
        if net.gateway.is_some() && !net.inbound.is_empty() {
            out.add("networking.inbound", "inbound cannot be defined for delegated gateways");
        }
        if net.gateway.is_some() && !net.listeners.is_empty() {
            out.add("networking.listeners", "listeners cannot be defined for delegated gateways");
        }
        let mut names = BTreeSet::new();
        let mut places = BTreeSet::new();
        for (i, inbound) in net.inbound.iter().enumerate() {
            let at = format!("networking.inbound[{i}]");
            validate_port(&format!("{at}.port"), inbound.port, out);
            if inbound.service_port != 0 {
                validate_port(&format!("{at}.servicePort"), inbound.service_port, out);
            }
            validate_ip(format!("{at}.serviceAddress"), &inbound.service_address, out);
            validate_ip(format!("{at}.address"), &inbound.address, out);
            if !PROTOCOLS.contains(&inbound.protocol()) {
                out.add(format!("{at}.protocol"), one_of(PROTOCOLS));
            }
            if !inbound.name.is_empty() && !crate::name::is_dns1123_label(&inbound.name) {
                out.add(format!("{at}.name"), "must be a valid DNS-1123 label");
            }
            if !names.insert(inbound.section()) {
                out.add(format!("{at}.name"), "must be unique among inbounds and listeners");
            }
            places.insert((or(&inbound.address, &net.address), inbound.port));
        }
        for (i, outbound) in net.outbound.iter().enumerate() {
            let at = format!("networking.outbound[{i}]");
            validate_port(&format!("{at}.port"), outbound.port, out);
            validate_ip(format!("{at}.address"), &outbound.address, out);
            let Some(backend) = &outbound.backend_ref else {
                out.add(format!("{at}.backendRef"), "must be defined");
                continue;
            };
            if !BACKEND_KINDS.contains(&backend.kind.as_str()) {
                out.add(format!("{at}.backendRef.kind"), one_of(BACKEND_KINDS));
            }
            if backend.name.is_empty() && backend.labels.is_empty() {
                out.add(format!("{at}.backendRef"), "name or labels must be defined");
            }
            if backend.kind != "MeshExternalService" {
                validate_port(&format!("{at}.backendRef.port"), backend.port, out);
            }
        }
        for (i, listener) in net.listeners.iter().enumerate() {
            let at = format!("networking.listeners[{i}]");
            if listener.kind == ListenerType::Unspecified {
                out.add(format!("{at}.type"), one_of(["ZoneIngress", "ZoneEgress"]));
            }
            validate_ip(format!("{at}.address"), &listener.address, out);
            validate_port(&format!("{at}.port"), listener.port, out);
            if !names.insert(listener.section()) {
                out.add(format!("{at}.name"), "must be unique among inbounds and listeners");
            }
            if !places.insert((or(&listener.address, &net.address), listener.port)) {
                out.add(at, "address and port must be unique among inbounds and listeners");
            }
        }
        if let Some(admin) = &net.admin {
            validate_port("networking.admin.port", admin.port, out);
        }
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        let net = &self.networking;
        if let Some(admin) = &net.admin {
            validate_admin(net, admin.port, out);
        }
        if let Some(gateway) = &net.gateway {
            validate_gateway(gateway, out);
        }
        for (i, inbound) in net.inbound.iter().enumerate() {
            let at = format!("networking.inbound[{i}]");
            if calls_itself(net, inbound) {
                out.add(
                    format!("{at}.serviceAddress"),
                    "serviceAddress and servicePort has to differ from address and port",
                );
            }
            if let Some(probe) = &inbound.service_probe {
                validate_probe(&format!("{at}.serviceProbe"), probe, out);
            }
        }
        for (i, listener) in net.listeners.iter().enumerate() {
            if listener.address.is_empty() {
                out.add(format!("networking.listeners[{i}].address"), "address can't be empty");
            } else if !is_address(&listener.address) {
                out.add(format!("networking.listeners[{i}].address"), "must not be 0.0.0.0 or ::");
            }
        }
        if let Some(proxying) = &net.transparent_proxying {
            validate_transparent_proxying(proxying, out);
        }
    }
}

/// Whether an inbound would forward to its own listener instead of the application. As in Kuma, `serviceAddress` is compared with both the
/// proxy's address and the inbound's own address.
fn calls_itself(net: &DataplaneNetworking, inbound: &DataplaneInbound) -> bool {
    let is_same_port = inbound.service_port == 0 || inbound.service_port == inbound.port;
    is_same_port && !inbound.service_address.is_empty() && [&net.address, &inbound.address].contains(&&inbound.service_address)
}

/// Checks that no other port of the Dataplane conflicts with Envoy's admin port, which listens on 127.0.0.1.
fn validate_admin(net: &DataplaneNetworking, port: u32, out: &mut FieldViolations) {
    let is_taken = |address: &str, taken: u32| {
        taken == port
            && address
                .parse::<IpAddr>()
                .is_ok_and(|ip| ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST)
    };
    let is_inbound = |inbound: &DataplaneInbound| {
        let address = or(&inbound.address, &net.address);
        let service_port = if inbound.service_port == 0 {
            inbound.port
        } else {
            inbound.service_port
        };
        is_taken(address, inbound.port) || is_taken(or(&inbound.service_address, address), service_port)
    };
    if net.inbound.iter().any(is_inbound) {
        out.add("networking.admin.port", "must differ from inbound");
    }
    if net.outbound.iter().any(|o| is_taken(or(&o.address, "127.0.0.1"), o.port)) {
        out.add("networking.admin.port", "must differ from outbound");
    }
}

/// A gateway has either no tags, or valid tags that include the service tag.
fn validate_gateway(gateway: &DataplaneGateway, out: &mut FieldViolations) {
    const AT: &str = "networking.gateway.tags";
    let is_tag = |text: &str, more: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c) || more.contains(c))
    };
    for (name, value) in &gateway.tags {
        let at = format!("{AT}[\"{name}\"]");
        if name.is_empty() {
            out.add(AT, "tag name must be non-empty");
        } else if !is_tag(name, "/") {
            out.add(
                &at,
                "tag name must consist of alphanumeric characters, dots, dashes, slashes and underscores",
            );
        }
        if value.is_empty() {
            out.add(at, "tag value must be non-empty");
        } else if !is_tag(value, "") {
            out.add(
                at,
                "tag value must consist of alphanumeric characters, dots, dashes and underscores",
            );
        } else if name == PROTOCOL_TAG && !value.eq_ignore_ascii_case("tcp") {
            out.add(at, format!("other values than tcp are not allowed, provided value {value:?}"));
        }
    }
    if !gateway.tags.is_empty() && !gateway.tags.contains_key(SERVICE_TAG) {
        out.add(AT, format!("mandatory tag {SERVICE_TAG:?} is missing"));
    }
}

fn validate_probe(at: &str, probe: &ServiceProbe, out: &mut FieldViolations) {
    for (field, is_zero) in [
        ("interval", probe.interval.is_some_and(|d| d.0.is_zero())),
        ("timeout", probe.timeout.is_some_and(|d| d.0.is_zero())),
        ("unhealthyThreshold", probe.unhealthy_threshold == Some(0)),
        ("healthyThreshold", probe.healthy_threshold == Some(0)),
    ] {
        if is_zero {
            out.add(format!("{at}.{field}"), "must have a positive value");
        }
    }
}

fn validate_transparent_proxying(proxying: &TransparentProxying, out: &mut FieldViolations) {
    const AT: &str = "networking.transparentProxying";
    for (field, port) in [
        ("redirectPortInbound", proxying.redirect_port_inbound),
        ("redirectPortOutbound", proxying.redirect_port_outbound),
    ] {
        if port != 0 {
            validate_port(&format!("{AT}.{field}"), port, out);
        }
    }
    if !proxying.ip_family_mode.is_empty() && !IP_FAMILIES.contains(&proxying.ip_family_mode.as_str()) {
        out.add(format!("{AT}.ipFamilyMode"), one_of(IP_FAMILIES));
    }
    let refs = proxying.reachable_backends.iter().flat_map(|backends| &backends.refs);
    for (i, backend) in refs.enumerate() {
        let at = format!("{AT}.reachableBackends.refs[{i}]");
        if !BACKEND_KINDS.contains(&backend.kind.as_str()) {
            out.add(format!("{at}.kind"), one_of(BACKEND_KINDS));
        }
        let is_named = !backend.name.is_empty();
        if is_named && let Err(why) = check_resource_name(&backend.name) {
            out.add(format!("{at}.name"), why.to_string());
        }
        match (is_named, !backend.namespace.is_empty(), !backend.labels.is_empty()) {
            (false, false, false) => out.add(format!("{at}.name"), "name or labels are required"),
            (false, true, _) => out.add(format!("{at}.name"), "name is required, when namespace is defined"),
            (true, _, true) => out.add(format!("{at}.labels"), "labels cannot be defined when name is specified"),
            _ => {}
        }
    }
}
