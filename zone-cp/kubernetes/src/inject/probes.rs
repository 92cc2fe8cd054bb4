//! Rewrites a container's probes and hooks, so that they go through the sidecar (`shared/proxy/src/app_probes.rs`).

use std::collections::BTreeSet;

use k8s_openapi::{
    api::core::v1::{Container, GRPCAction, HTTPGetAction, HTTPHeader, TCPSocketAction},
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::changes::Changes;

/// A probe or a lifecycle hook of a container.
struct Call<'a> {
    /// The path of the probe or hook in its container.
    field: &'static str,
    is_hook: bool,
    http: Option<&'a HTTPGetAction>,
    tcp: Option<&'a TCPSocketAction>,
    grpc: Option<&'a GRPCAction>,
}

fn calls(container: &Container) -> impl Iterator<Item = Call<'_>> {
    let probes = [
        ("livenessProbe", &container.liveness_probe),
        ("readinessProbe", &container.readiness_probe),
        ("startupProbe", &container.startup_probe),
    ];
    let probes = probes.into_iter().filter_map(|(field, probe)| {
        probe.as_ref().map(|probe| Call {
            field,
            is_hook: false,
            http: probe.http_get.as_ref(),
            tcp: probe.tcp_socket.as_ref(),
            grpc: probe.grpc.as_ref(),
        })
    });
    let lifecycle = container.lifecycle.iter();
    let hooks = lifecycle.flat_map(|all| [("lifecycle/postStart", &all.post_start), ("lifecycle/preStop", &all.pre_stop)]);
    probes.chain(hooks.filter_map(|(field, hook)| {
        hook.as_ref().map(|hook| Call {
            field,
            is_hook: true,
            http: hook.http_get.as_ref(),
            tcp: hook.tcp_socket.as_ref(),
            grpc: None,
        })
    }))
}

/// Resolves a probe's port: a number, or the name of a container port.
fn number(container: &Container, port: &IntOrString) -> Option<u16> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let mut ports = container.ports.iter().flatten();
            ports.find(|port| port.name.as_ref() == Some(name))?.container_port
        }
    };
    u16::try_from(number).ok()
}

fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

fn has_tls(http: &HTTPGetAction) -> bool {
    http.scheme.as_deref() == Some("HTTPS")
}

/// Returns the ports that a container's probes and hooks use. A probe with its own host does not call this container.
pub(super) fn ports(container: &Container) -> impl Iterator<Item = u16> {
    calls(container).flat_map(move |call| {
        let http = call.http.filter(|http| non_empty(&http.host).is_none());
        let tcp = call.tcp.filter(|tcp| non_empty(&tcp.host).is_none());
        let ports = [
            http.and_then(|http| number(container, &http.port)),
            tcp.and_then(|tcp| number(container, &tcp.port)),
            call.grpc.and_then(|grpc| u16::try_from(grpc.port).ok()),
        ];
        ports.into_iter().flatten()
    })
}

/// Returns the names of the hooks that call their container with HTTPS. A hook with a host calls another server.
pub(super) fn https_hooks(container: &Container) -> impl Iterator<Item = &'static str> {
    let is_encrypted = |http: &HTTPGetAction| has_tls(http) && non_empty(&http.host).is_none();
    let hooks = calls(container).filter(move |call| call.is_hook && call.http.is_some_and(is_encrypted));
    hooks.map(|hook| hook.field.trim_start_matches("lifecycle/"))
}

impl Call<'_> {
    /// Returns two paths on the sidecar for this call, or `None` if the call stays as it is. A sidecar of an earlier release understands
    /// only the first path. A newer sidecar uses the second, exact one instead, if it is set.
    fn paths(&self, container: &Container) -> Option<(String, Option<String>)> {
        if let Some(http) = self.http {
            // Leave a hook unchanged if it has a host, because it then calls another server. Also leave it unchanged if it uses TLS,
            // because a sidecar of an earlier release would not send the request.
            if self.is_hook && (non_empty(&http.host).is_some() || has_tls(http)) {
                return None;
            }
            let (port, path) = (number(container, &http.port)?, http.path.as_deref().unwrap_or("/"));
            let path = format!("/{port}{}{path}", if path.starts_with('/') { "" } else { "/" });
            return Some(match has_tls(http) {
                true => (format!("/tcp/{port}"), Some(format!("/https{path}"))),
                false => (path, None),
            });
        }
        // Only HTTP hooks are rewritten: an exec hook needs no network, and a TCP hook does nothing.
        if self.is_hook {
            return None;
        }
        if let Some(port) = self.tcp.and_then(|tcp| number(container, &tcp.port)) {
            return Some((format!("/tcp/{port}"), None));
        }
        let grpc = self.grpc?;
        let port = u16::try_from(grpc.port).ok()?;
        let exact = non_empty(&grpc.service).map(|service| format!("/grpc/{port}/{service}"));
        Some((format!("/grpc/{port}"), exact))
    }
}

/// Routes the probes and hooks of the container at `place` through the sidecar, because the kubelet has no mesh certificate. Returns their
/// paths on the sidecar.
pub(super) fn through_sidecar(place: &str, container: &Container, probe_port: u16, changes: &mut Changes) -> BTreeSet<String> {
    let (port, mut all) = (IntOrString::Int(probe_port.into()), BTreeSet::new());
    let header = |name: &str, value: &str| HTTPHeader {
        name: name.into(),
        value: value.into(),
    };
    // A call to the sidecar's port is already rewritten.
    for call in calls(container).filter(|call| call.http.is_none_or(|http| http.port != port)) {
        let Some((path, exact)) = call.paths(container) else { continue };
        let mut headers = call.http.and_then(|http| http.http_headers.clone()).unwrap_or_default();
        let host = call.http.and_then(|http| non_empty(&http.host));
        headers.extend(host.map(|host| header("X-Kuma-Probes-Host", host)));
        headers.extend(exact.iter().map(|exact| header("X-Ursa-Probe", exact)));
        let http = HTTPGetAction {
            host: None,
            http_headers: (!headers.is_empty()).then_some(headers),
            path: Some(path.clone()),
            port: port.clone(),
            scheme: Some("HTTP".into()),
        };
        changes.add(&format!("{place}/{}/httpGet", call.field), http);
        for action in [call.tcp.map(|_| "tcpSocket"), call.grpc.map(|_| "grpc")].into_iter().flatten() {
            changes.remove(&format!("{place}/{}/{action}", call.field));
        }
        all.extend(exact.into_iter().chain([path]));
    }
    all
}
