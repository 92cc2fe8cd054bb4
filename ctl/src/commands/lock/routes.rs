//! Finds the ports to which the routes of other Gateway controllers, and OpenShift's Routes, lead callers without a sidecar.
//! Sources: <https://gateway-api.sigs.k8s.io/reference/spec/>, and `route/v1/types.go` in openshift/api.
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use ursa_ctl_client::error::Result;

use super::cluster::Entry;
use crate::clusters::kubectl::{Cluster, Object};

/// The controller of Ursa's own gateways, which call with a certificate.
const OWN_CONTROLLER: &str = "ursa.io/gateway-controller";
const GATEWAY_API: [&str; 7] = [
    "gatewayclasses.gateway.networking.k8s.io",
    "gateways.gateway.networking.k8s.io",
    "referencegrants.gateway.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
    "tcproutes.gateway.networking.k8s.io",
];

/// An object of the Gateway API, with the fields of all kinds that matter here.
#[derive(Deserialize)]
struct GatewayObject {
    kind: String,
    metadata: ObjectMeta,
    #[serde(default)]
    spec: GatewaySpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GatewaySpec {
    controller_name: String,
    gateway_class_name: String,
    parent_refs: Vec<Reference>,
    rules: Vec<Reference>,
    from: Vec<Reference>,
    to: Vec<Reference>,
}

/// A reference to an object, or a rule or filter that holds references.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reference {
    kind: Option<String>,
    namespace: Option<String>,
    name: String,
    port: Option<u32>,
    backend_refs: Vec<Reference>,
    filters: Vec<Reference>,
    request_mirror: Option<Box<Reference>>,
    backend_ref: Option<Box<Reference>>,
}

#[derive(Deserialize)]
struct OpenShiftRoute {
    metadata: ObjectMeta,
    spec: RouteSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RouteSpec {
    to: Reference,
    alternate_backends: Vec<Reference>,
    port: Option<RoutePort>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RoutePort {
    target_port: IntOrString,
}

impl Object for GatewayObject {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Reference {
    /// Returns this reference and all below it.
    fn all(&self) -> Vec<&Self> {
        let single = [&self.request_mirror, &self.backend_ref].into_iter().filter_map(Option::as_deref);
        let below = self.backend_refs.iter().chain(&self.filters).chain(single);
        below.flat_map(Self::all).chain([self]).collect()
    }

    fn is_of(&self, kind: &str) -> bool {
        self.kind.as_deref().is_none_or(|own| own == kind)
    }
}

/// Reads the routes that lead to a namespace. `installed` is [`Cluster::extensions`].
pub(super) fn read(cluster: &Cluster, installed: &BTreeSet<String>, namespace: &str) -> Result<Vec<Entry>> {
    let mut entries = of_gateways(&cluster.all_installed(installed, "", &GATEWAY_API)?, namespace);
    if installed.contains("v1.route.openshift.io") {
        let routes: Vec<OpenShiftRoute> = cluster.all_of(namespace, "routes.route.openshift.io", "")?;
        let services = cluster.all(namespace, "")?;
        entries.extend(routes.iter().flat_map(|route| of_route(route, &services)));
    }
    Ok(entries)
}

fn of_gateways(objects: &[GatewayObject], namespace: &str) -> Vec<Entry> {
    let of_kind = |kind: &'static str| objects.iter().filter(move |one| one.kind == kind);
    let is_own = |class: &str| of_kind("GatewayClass").any(|one| one.name() == class && one.spec.controller_name == OWN_CONTROLLER);
    let foreign = of_kind("Gateway").filter(|gateway| !is_own(&gateway.spec.gateway_class_name));
    let foreign = BTreeSet::from_iter(foreign.map(|gateway| (gateway.namespace(), gateway.name())));
    let mut entries = Vec::new();
    for route in objects {
        let is_foreign = |parent: &Reference| match parent.kind.as_deref() {
            None | Some("Gateway") => foreign.contains(&(parent.namespace.as_deref().unwrap_or(route.namespace()), &parent.name)),
            Some(kind) => kind.ends_with("ListenerSet") && !foreign.is_empty(),
        };
        let is_granted = |service: &str| {
            of_kind("ReferenceGrant")
                .filter(|grant| grant.namespace() == namespace)
                .any(|GatewayObject { spec, .. }| {
                    spec.from
                        .iter()
                        .any(|from| from.is_of(&route.kind) && from.namespace.as_deref() == Some(route.namespace()))
                        && spec
                            .to
                            .iter()
                            .any(|to| to.is_of("Service") && ["", service].contains(&to.name.as_str()))
                })
        };
        let is_reached = |backend: &&Reference| {
            let is_here = backend.namespace.as_deref().unwrap_or(route.namespace()) == namespace;
            backend.is_of("Service") && is_here && (route.namespace() == namespace || is_granted(&backend.name))
        };
        let rules = route.spec.rules.iter().filter(|_| route.spec.parent_refs.iter().any(is_foreign));
        entries.extend(rules.flat_map(Reference::all).filter(is_reached).filter_map(|backend| {
            let source = format!("{} {}/{}", route.kind, route.namespace(), route.name());
            Some(Entry::of_outside(&backend.name, backend.port?.to_string(), source))
        }));
    }
    entries
}

/// A Route's `targetPort` is the name of a Service's port, or the number of a Pod's. Without it, the router may use any port.
fn of_route(OpenShiftRoute { metadata, spec }: &OpenShiftRoute, services: &[Service]) -> Vec<Entry> {
    let is_backend = |service: &&Service| spec.alternate_backends.iter().chain([&spec.to]).any(|to| to.name == service.name());
    let mut entries = Vec::new();
    for service in services.iter().filter(is_backend) {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let used = ports.filter(
            |port| match (spec.port.as_ref().map(|wanted| &wanted.target_port), &port.target_port) {
                (Some(IntOrString::String(name)), _) => port.name.as_ref() == Some(name),
                (Some(IntOrString::Int(number)), Some(IntOrString::Int(own))) => number == own,
                // Only the Pods know the number of a named port.
                _ => true,
            },
        );
        let source = format!("Route {}", metadata.name.as_deref().unwrap_or_default());
        entries.extend(used.map(|port| Entry::of_outside(service.name(), port.port.to_string(), source.clone())));
    }
    entries
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object<K: serde::de::DeserializeOwned>(kind: &str, place: &str, spec: &Value) -> K {
        let (namespace, name) = place.split_once('/').unwrap();
        serde_json::from_value(json!({"kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})).unwrap()
    }

    fn ports(entries: &[Entry]) -> Vec<String> {
        entries.iter().map(|entry| format!("{}:{}", entry.service, entry.port)).collect()
    }

    #[test]
    fn only_routes_of_foreign_gateways_are_entry_points() {
        let reached = |place: &str, parent: Value, rule: Value| {
            let grant = json!({"from": [{"kind": "HTTPRoute", "namespace": "sites"}], "to": [{"kind": "Service", "name": "web"}]});
            let objects = [
                object("GatewayClass", "/mesh", &json!({"controllerName": OWN_CONTROLLER})),
                object("Gateway", "edge/own", &json!({"gatewayClassName": "mesh"})),
                object("Gateway", "edge/cloud", &json!({"gatewayClassName": "alb"})),
                object("ReferenceGrant", "shop/sites", &grant),
                object("HTTPRoute", place, &json!({"parentRefs": [parent], "rules": [rule]})),
            ];
            ports(&of_gateways(&objects, "shop"))
        };
        let gateway = |name: &str| json!({"name": name, "namespace": "edge"});
        let to = |name: &str| json!({"backendRefs": [{"name": name, "namespace": "shop", "port": 80}]});
        let mirror = json!({"name": "rule", "filters": [{"requestMirror": {"backendRef": {"name": "copy", "port": 81}}}]});
        assert_eq!(reached("shop/a", gateway("cloud"), to("cart")), ["cart:80"]);
        assert_eq!(reached("shop/a", gateway("cloud"), mirror), ["copy:81"]);
        assert_eq!(reached("sites/a", gateway("cloud"), to("web")), ["web:80"]);
        for (place, parent, rule) in [
            ("sites/a", gateway("cloud"), to("cart")),
            ("others/a", gateway("cloud"), to("web")),
            ("shop/a", gateway("own"), to("web")),
            ("shop/a", gateway("absent"), to("web")),
            ("shop/a", json!({"kind": "Service", "name": "web"}), to("web")),
        ] {
            assert_eq!(reached(place, parent.clone(), rule), [""; 0], "{place} {parent}");
        }
    }

    #[test]
    fn openshift_route_leads_to_the_named_port_of_each_backend() {
        let spec = json!({"ports": [{"name": "http", "port": 80, "targetPort": 8080}, {"name": "admin", "port": 81, "targetPort": 9000}]});
        let services = ["shop/web", "shop/next", "shop/cart"].map(|place| object("Service", place, &spec));
        for (port, expected) in [
            (json!({"targetPort": "http"}), &["web:80", "next:80"][..]),
            (json!({"targetPort": 9000}), &["web:81", "next:81"]),
            (Value::Null, &["web:80", "web:81", "next:80", "next:81"]),
        ] {
            let spec = json!({"to": {"kind": "Service", "name": "web"}, "alternateBackends": [{"name": "next"}], "port": port});
            assert_eq!(ports(&of_route(&object("Route", "shop/site", &spec), &services)), expected);
        }
    }
}
