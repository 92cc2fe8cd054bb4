//! The objects that run a Gateway: a ServiceAccount, a Deployment of proxies and a Service. They belong to the Gateway, so Kubernetes deletes them
//! with it. The Deployment does not set `replicas`, so that `kubectl scale` and autoscalers can. Source: Gateway API, GEP-1762, "In Cluster Gateway
//! Deployments".

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;
use serde_json::{Value, json};
use ursa_model::hash::hashed;

use super::{OWNER, inventory::Type, settings::Settings, translate::Gateway};
use crate::{
    gateway_api::GATEWAY_API,
    inject::{self, Sidecar},
};

const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// Longest name of a Service, and longest value of a label.
const MAX_NAME: usize = 63;
/// Seconds for which a terminating proxy still accepts connections, so that load balancers can notice.
const STOP_DELAY: u64 = 10;
/// Termination grace period in seconds: the stop delay plus Envoy's drain.
const GRACE: u64 = 60;

/// Returns the name of the Kubernetes objects that run a Gateway. The name is a DNS label that begins with a letter, because Kubernetes
/// requires that of a Service name.
pub(super) fn name(gateway: &str) -> String {
    let plain = format!("{gateway}-ursa");
    if plain.len() <= MAX_NAME && !plain.contains('.') && plain.starts_with(|c: char| c.is_ascii_lowercase()) {
        return plain;
    }
    let short: String = gateway.replace('.', "-").chars().take(40).collect();
    hashed(gateway, &format!("ursa-{short}"), &[])
}

fn merged<const N: usize>(given: &BTreeMap<String, String>, own: [(&str, &str); N]) -> BTreeMap<String, String> {
    let mut all = given.clone();
    all.extend(own.map(|(key, value)| (key.to_owned(), value.into())));
    all
}

pub(super) fn objects(gateway: &Gateway<'_>, settings: &Settings, sidecar: &Sidecar) -> Vec<(Type, Value)> {
    let (namespace, own_name) = gateway.name();
    let (name, infrastructure) = (name(own_name), &settings.infrastructure);
    let label = if own_name.len() <= MAX_NAME { own_name } else { &name };
    let labels = merged(&infrastructure.labels, [(OWNER, &gateway.owner), (GATEWAY_NAME, label)]);
    let owner = json!({"apiVersion": format!("{GATEWAY_API}/v1"), "kind": "Gateway", "name": own_name, "uid": gateway.object.uid(), "controller": true});
    let metadata = json!({
        "name": name, "namespace": namespace, "labels": labels, "annotations": merged(&infrastructure.annotations, []), "ownerReferences": [owner],
    });
    let of_pod = json!({
        "labels": merged(&labels, [(inject::MESH, &settings.mesh), (inject::INJECTION, "disabled")]),
        "annotations": merged(&infrastructure.annotations, [(inject::INJECTED, "true"), (inject::GATEWAY, "enabled"), (inject::PROXY_ALONE, "true")]),
    });
    let selector = json!({OWNER: gateway.owner});
    let deployment = json!({
        "selector": {"matchLabels": selector},
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0}},
        "template": {"metadata": of_pod, "spec": pod(&name, &selector, settings, sidecar)},
    });
    let mut service = json!({"type": settings.service_type, "selector": selector, "ports": ports(gateway)});
    if settings.service_type == "LoadBalancer" {
        // Keep traffic on the node that received it. Forwarding it to another node would hide the client's address.
        service["externalTrafficPolicy"] = "Local".into();
    }
    let object = |kind: Type, field: &str, value: Value| {
        (
            kind,
            json!({"apiVersion": kind.resource().api_version, "kind": kind.kind(), "metadata": metadata, field: value}),
        )
    };
    vec![
        object(Type::ServiceAccount, "automountServiceAccountToken", false.into()),
        object(Type::Service, "spec", service),
        object(Type::Deployment, "spec", deployment),
    ]
}

/// Builds the Pod template. It names no ports, so a new listener restarts no Pod. It meets the Pod security level `restricted`.
fn pod(account: &str, selector: &Value, settings: &Settings, sidecar: &Sidecar) -> Value {
    let (container, volumes) = inject::proxy_alone(&settings.mesh, sidecar, STOP_DELAY);
    let spread = json!({"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {"matchLabels": selector}});
    json!({
        "serviceAccountName": account,
        "terminationGracePeriodSeconds": GRACE,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}, "sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}]},
        "topologySpreadConstraints": [spread],
        "containers": [container],
        "volumes": volumes,
    })
}

/// Builds the Service's ports, including those of listeners that still lack a certificate.
fn ports(gateway: &Gateway<'_>) -> Vec<Value> {
    let mut all = BTreeSet::new();
    for listener in gateway.listeners.iter().filter(|listener| listener.accepted.is_ok()) {
        all.insert((listener.model.port, "TCP"));
        all.extend(listener.model.http3.then_some((listener.model.port, "UDP")));
    }
    let port =
        |(port, protocol): (u32, &str)| json!({"name": format!("{}-{port}", protocol.to_lowercase()), "port": port, "protocol": protocol});
    all.into_iter().map(port).collect()
}
