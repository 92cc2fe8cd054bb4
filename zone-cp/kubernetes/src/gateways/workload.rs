//! The objects that run a Gateway: a ServiceAccount, a Deployment of proxies, its disruption budget and a Service. They belong to the Gateway, so Kubernetes deletes them
//! with it. The Deployment does not set `replicas`, so that `kubectl scale` and autoscalers can. Source: Gateway API, GEP-1762, "In Cluster Gateway
//! Deployments".

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::{
    api::{
        apps::v1::{Deployment, DeploymentSpec, DeploymentStrategy, RollingUpdateDeployment},
        core::v1::{
            PodSecurityContext, PodSpec, PodTemplateSpec, Service, ServiceAccount, ServicePort, ServiceSpec, Sysctl,
            TopologySpreadConstraint,
        },
        policy::v1::PodDisruptionBudgetSpec,
    },
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference},
        util::intstr::IntOrString,
    },
};
use kube::{
    ResourceExt,
    api::DynamicObject,
    core::{Selector, SelectorExt},
};
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::hash::hashed;

use super::{
    OWNER,
    inventory::{Inventory, Type},
    settings::Settings,
    translate::Gateway,
};
use crate::{
    gateway_api::GATEWAY_API,
    inject::{self, Sidecar},
};

const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// Longest name of a Service, and longest value of a label.
const MAX_NAME: usize = 63;
/// Seconds for which a terminating proxy still accepts connections, so that load balancers can notice.
const STOP_DELAY: i64 = 10;
/// Termination grace period in seconds: the stop delay plus Envoy's drain.
const GRACE: i64 = 60;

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
    let owner = OwnerReference {
        api_version: format!("{GATEWAY_API}/v1"),
        kind: "Gateway".into(),
        name: own_name.into(),
        uid: gateway.object.uid().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    let marks = [
        (inject::INJECTED, "true"),
        (inject::GATEWAY, "enabled"),
        (inject::PROXY_ALONE, "true"),
    ];
    let mut annotations = merged(&infrastructure.annotations, marks);
    inject::platform::allow_scale_down(&mut annotations);
    let of_pod = ObjectMeta {
        labels: Some(merged(&labels, [(inject::MESH, &settings.mesh), (inject::INJECTION, "disabled")])),
        annotations: Some(annotations),
        ..ObjectMeta::default()
    };
    let metadata = ObjectMeta {
        name: Some(name.clone()),
        namespace: Some(namespace.into()),
        labels: Some(labels),
        annotations: Some(infrastructure.annotations.clone()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let selector = LabelSelector {
        match_labels: Some([(OWNER.into(), gateway.owner.clone())].into()),
        match_expressions: None,
    };
    let account = ServiceAccount {
        metadata: metadata.clone(),
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    };
    let service = Service {
        metadata: metadata.clone(),
        spec: Some(ServiceSpec {
            type_: Some(settings.service_type.into()),
            selector: selector.match_labels.clone(),
            ports: Some(ports(gateway)),
            // Keep traffic on the node that received it. Forwarding it to another node would hide the client's address.
            external_traffic_policy: (settings.service_type == "LoadBalancer").then(|| "Local".into()),
            ..ServiceSpec::default()
        }),
        status: None,
    };
    let strategy = DeploymentStrategy {
        type_: Some("RollingUpdate".into()),
        rolling_update: Some(RollingUpdateDeployment {
            max_unavailable: Some(IntOrString::Int(0)),
            max_surge: None,
        }),
    };
    let deployment = Deployment {
        metadata,
        spec: Some(DeploymentSpec {
            template: PodTemplateSpec {
                metadata: Some(of_pod),
                spec: Some(pod(&name, &selector, settings, sidecar)),
            },
            selector,
            strategy: Some(strategy),
            ..DeploymentSpec::default()
        }),
        status: None,
    };
    vec![
        (Type::ServiceAccount, json!(account)),
        (Type::Service, json!(service)),
        (Type::Deployment, json!(deployment)),
    ]
}

/// Builds the disruption budget for the Deployment among a Gateway's `objects`. Returns `None` if a user has one for the same Pods, because
/// Kubernetes never evicts a Pod with two budgets (<https://kubernetes.io/docs/concepts/scheduling-eviction/api-eviction/>).
pub(super) fn budget(objects: &[(Type, Value)], inventory: &Inventory) -> Option<Value> {
    let (_, deployment) = objects.iter().find(|(kind, _)| *kind == Type::Deployment)?;
    let Deployment { metadata, spec, .. } = Deployment::deserialize(deployment).ok()?;
    let DeploymentSpec { selector, template, .. } = spec?;
    let of_pods = template.metadata?.labels?;
    let competes = |other: &DynamicObject| {
        let selects = || {
            Some(
                Selector::try_from(crate::gateway_api::spec::<PodDisruptionBudgetSpec>(other).selector?)
                    .ok()?
                    .matches(&of_pods),
            )
        };
        other.metadata.namespace == metadata.namespace
            && !other.labels().contains_key(OWNER)
            && (other.metadata.name == metadata.name || selects() == Some(true))
    };
    let is_wanted = !inventory.all(Type::Budget).any(competes);
    // `maxUnavailable` lets a node drain even if the Gateway has only one Pod.
    let spec = json!({"selector": selector, "maxUnavailable": 1, "unhealthyPodEvictionPolicy": "AlwaysAllow"});
    is_wanted.then(|| json!({"apiVersion": "policy/v1", "kind": Type::Budget.kind(), "metadata": metadata, "spec": spec}))
}

/// Builds the Pod template. It names no ports, so a new listener restarts no Pod. It meets the Pod security level `restricted`.
fn pod(account: &str, selector: &LabelSelector, settings: &Settings, sidecar: &Sidecar) -> PodSpec {
    let sidecar = Sidecar {
        user: settings.user,
        ..sidecar.clone()
    };
    let (container, volumes) = inject::proxy_alone(&settings.mesh, &sidecar, STOP_DELAY);
    let low_ports = Sysctl {
        name: "net.ipv4.ip_unprivileged_port_start".into(),
        value: "0".into(),
    };
    let spread = TopologySpreadConstraint {
        max_skew: 1,
        topology_key: "kubernetes.io/hostname".into(),
        when_unsatisfiable: "ScheduleAnyway".into(),
        label_selector: Some(selector.clone()),
        ..TopologySpreadConstraint::default()
    };
    PodSpec {
        service_account_name: Some(account.into()),
        termination_grace_period_seconds: Some(GRACE),
        security_context: Some(PodSecurityContext {
            seccomp_profile: Some(inject::default_seccomp()),
            sysctls: Some(vec![low_ports]),
            ..PodSecurityContext::default()
        }),
        topology_spread_constraints: Some(vec![spread]),
        image_pull_secrets: Some(sidecar.image_pull_secrets()).filter(|all| !all.is_empty()),
        containers: vec![container],
        volumes: Some(volumes),
        ..PodSpec::default()
    }
}

/// Builds the Service's ports, including those of listeners that still lack a certificate.
fn ports(gateway: &Gateway<'_>) -> Vec<ServicePort> {
    let mut all = BTreeSet::new();
    for listener in gateway.listeners.iter().filter(|listener| listener.accepted.is_ok()) {
        all.insert((listener.model.port, "TCP"));
        all.extend(listener.model.http3.then_some((listener.model.port, "UDP")));
    }
    let port = |(port, protocol): (u32, &str)| ServicePort {
        name: Some(format!("{}-{port}", protocol.to_lowercase())),
        port: i32::try_from(port).unwrap_or(i32::MAX),
        protocol: Some(protocol.into()),
        ..ServicePort::default()
    };
    all.into_iter().map(port).collect()
}
