//! Rewrites a container's probes and hooks, so that they go through the sidecar (`shared/proxy/src/app_probes.rs`).

use std::collections::BTreeSet;

use serde_json::{Value, json};

/// JSON pointers to a container's probes.
const PROBED: [&str; 3] = ["/livenessProbe", "/readinessProbe", "/startupProbe"];
/// JSON pointers to a container's lifecycle hooks.
pub(super) const HOOKS: [&str; 2] = ["/lifecycle/postStart", "/lifecycle/preStop"];

/// Resolves a probe's port: a number, or the name of a container port.
fn number(container: &Value, port: &Value) -> Option<u16> {
    let number = match port.as_str() {
        Some(name) => {
            let mut ports = container["ports"].as_array().into_iter().flatten();
            ports.find(|port| port["name"] == name)?["containerPort"].as_u64()
        }
        None => port.as_u64(),
    };
    u16::try_from(number?).ok()
}

/// Returns the ports that a container's probes and hooks use.
pub(super) fn asked_ports(container: &Value) -> BTreeSet<u16> {
    let asked = PROBED.into_iter().chain(HOOKS).filter_map(|path| container.pointer(path));
    let ways = asked.flat_map(|asked| ["httpGet", "tcpSocket", "grpc"].map(|way| &asked[way]));
    // A probe with its own host does not call this container.
    let own = ways.filter(|way| way["host"].as_str().is_none_or(str::is_empty));
    own.filter_map(|way| number(container, &way["port"])).collect()
}

/// Routes a container's probes and hooks through the sidecar, because the kubelet has no mesh certificate. Adds their paths on the sidecar to `all`.
pub(super) fn through_sidecar(container: &mut Value, probe_port: u16, all: &mut BTreeSet<String>) {
    for place in PROBED.into_iter().chain(HOOKS) {
        let Some(probe) = container.pointer(place).filter(|probe| probe.is_object()) else {
            continue;
        };
        let is_hook = HOOKS.contains(&place);
        let port_of = |asked: &Value| number(container, &asked["port"]);
        // The probe is already rewritten.
        if probe["httpGet"]["port"] == probe_port {
            continue;
        }
        let mut headers = Vec::new();
        // Compute two paths for the rewritten probe, for compatibility. A sidecar of an earlier release understands only `path`. A newer
        // sidecar uses `exact` instead, if it is set.
        let (path, exact) = if let Some(asked) = probe.get("httpGet") {
            let (host, has_tls) = (asked["host"].as_str().filter(|host| !host.is_empty()), asked["scheme"] == "HTTPS");
            // Leave a hook unchanged if it has a host, because it then calls another server. Also leave it unchanged if it uses TLS,
            // because a sidecar of an earlier release would not send the request.
            let Some(port) = port_of(asked).filter(|_| !is_hook || host.is_none() && !has_tls) else {
                continue;
            };
            headers.extend(asked["httpHeaders"].as_array().cloned().unwrap_or_default());
            headers.extend(host.map(|host| json!({"name": "X-Kuma-Probes-Host", "value": host})));
            let path = asked["path"].as_str().unwrap_or("/");
            let path = format!("/{port}{}{path}", if path.starts_with('/') { "" } else { "/" });
            match has_tls {
                true => (format!("/tcp/{port}"), Some(format!("/https{path}"))),
                false => (path, None),
            }
        } else if is_hook {
            // Only HTTP hooks are rewritten: an exec hook needs no network, and a TCP hook does nothing.
            continue;
        } else if let Some(port) = probe.get("tcpSocket").and_then(port_of) {
            (format!("/tcp/{port}"), None)
        } else if let Some(port) = probe.get("grpc").and_then(port_of) {
            let service = probe["grpc"]["service"].as_str().filter(|service| !service.is_empty());
            (format!("/grpc/{port}"), service.map(|service| format!("/grpc/{port}/{service}")))
        } else {
            continue;
        };
        headers.extend(exact.iter().map(|exact| json!({"name": "X-Ursa-Probe", "value": exact})));
        let mut asked = json!({"path": path, "port": probe_port, "scheme": "HTTP"});
        all.extend(exact.into_iter().chain([path]));
        if !headers.is_empty() {
            asked["httpHeaders"] = headers.into();
        }
        if let Some(probe) = container.pointer_mut(place).and_then(Value::as_object_mut) {
            for way in ["httpGet", "tcpSocket", "grpc"] {
                probe.remove(way);
            }
            probe.insert("httpGet".into(), asked);
        }
    }
}
