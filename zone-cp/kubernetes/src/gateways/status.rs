//! Computes the status of GatewayClasses, Gateways and routes. This module does no I/O.

use std::net::IpAddr;

use k8s_openapi::{
    api::{
        apps::v1::DeploymentStatus,
        core::v1::{ServiceSpec, ServiceStatus},
    },
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use kube::api::DynamicObject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    CONTROLLER,
    inventory::{Inventory, Type},
    listeners::Listener,
    translate::{Gateway, Translated, is_our_class},
};
use crate::{
    gateway_api::{self, GATEWAY_API, gateway::ClassSpec},
    routes::{
        ConditionFailure,
        status::{self, Conditions},
    },
};

/// Maximum number of addresses that the schema allows in a Gateway's status.
const MAX_ADDRESSES: usize = 16;

/// The supported features, sorted as the schema requires. The conformance suite runs the tests of these features (`deploy/test-bed/gateway-api`).
const FEATURES: [&str; 35] = [
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// The status of a GatewayClass.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClassStatus {
    conditions: Vec<Condition>,
    supported_features: Option<Vec<Feature>>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Feature {
    name: String,
}

/// The status of a Gateway.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct GatewayStatus {
    /// `None` is written as null, which deletes the field in a merge patch.
    addresses: Option<Vec<Address>>,
    conditions: Vec<Condition>,
    listeners: Vec<ListenerStatus>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    value: String,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListenerStatus {
    name: String,
    supported_kinds: Vec<RouteKind>,
    attached_routes: usize,
    conditions: Vec<Condition>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct RouteKind {
    group: String,
    kind: String,
}

/// The objects whose status must be written, each with the fields of that status.
pub(super) fn changed<'a>(translated: &Translated<'a>, inventory: &'a Inventory, now: &Time) -> Vec<(Type, &'a DynamicObject, Value)> {
    let classes = inventory.all(Type::Class).filter(|class| is_our_class(class));
    let classes = classes.filter_map(|class| Some((Type::Class, class, json!(of_class(class, now)?))));
    let gateways = translated.gateways.iter();
    let gateways = gateways.filter_map(|gateway| Some((Type::Gateway, gateway.object, json!(of_gateway(gateway, inventory, now)?))));
    let routes = translated.routes.iter().filter_map(|route| {
        let parents = status::parents(route.object, CONTROLLER, &route.parents, now)?;
        Some((route.kind, route.object, json!({"parents": parents})))
    });
    classes.chain(gateways).chain(routes).collect()
}

/// Returns the status of a GatewayClass, or `None` if the class has it already.
fn of_class(class: &DynamicObject, now: &Time) -> Option<ClassStatus> {
    let note = if gateway_api::spec::<ClassSpec>(class).parameters_ref.is_none() {
        ""
    } else {
        "parametersRef has no effect"
    };
    let known: ClassStatus = gateway_api::status(class);
    let conditions = Conditions {
        object: class,
        before: &known.conditions,
        now,
    };
    let wanted = ClassStatus {
        conditions: vec![conditions.of("Accepted", Ok(note))],
        supported_features: Some(FEATURES.map(|name| Feature { name: name.into() }).into()),
    };
    // With an older CRD, the API server drops `supportedFeatures` from every write. So a missing list alone causes no write. Otherwise the
    // status would be rewritten forever.
    let lacks_only_features = known.supported_features.is_none() && known.conditions == wanted.conditions;
    (known != wanted && !lacks_only_features).then_some(wanted)
}

/// Returns the status of a Gateway, or `None` if the Gateway has it already.
fn of_gateway(gateway: &Gateway<'_>, inventory: &Inventory, now: &Time) -> Option<GatewayStatus> {
    let known: GatewayStatus = gateway_api::status(gateway.object);
    let conditions = Conditions {
        object: gateway.object,
        before: &known.conditions,
        now,
    };
    let accepted = match &gateway.settings {
        Ok(_) if gateway.listeners.iter().any(|listener| listener.accepted.is_err()) => conditions.stated(
            "Accepted",
            true,
            "ListenersNotValid",
            "some listeners are not accepted: see status.listeners",
        ),
        settings => conditions.of("Accepted", settings.as_ref().map(|_| "")),
    };
    let addresses = gateway.made(inventory, Type::Service).map(addresses).unwrap_or_default();
    let running = running(gateway, inventory);
    let programmed = running.clone().and_then(|()| match addresses.is_empty() {
        true => Err(ConditionFailure(
            "AddressNotAssigned",
            "its Service waits for a load balancer; without one, annotate ursa.io/service-type: NodePort".into(),
        )),
        false => Ok(""),
    });
    let listener = |listener: &Listener| {
        let before = known.listeners.iter().find(|known| known.name == listener.model.name);
        let before = before.map_or(&[][..], |known| &known.conditions);
        of_listener(listener, &running, &Conditions { before, ..conditions })
    };
    let wanted = GatewayStatus {
        addresses: (!addresses.is_empty()).then_some(addresses),
        conditions: vec![accepted, conditions.of("Programmed", programmed.as_ref().copied())],
        listeners: gateway.listeners.iter().map(listener).collect(),
    };
    (known != wanted).then_some(wanted)
}

/// Returns `Ok` if a proxy of the Gateway is ready, or else the reason.
fn running(gateway: &Gateway<'_>, inventory: &Inventory) -> Result<(), ConditionFailure> {
    if gateway.settings.is_err() {
        return Err(ConditionFailure(
            "Invalid",
            "it is not accepted; its last accepted settings and listeners stay in force".into(),
        ));
    }
    if let Some(why) = &gateway.failure {
        return Err(ConditionFailure("Pending", why.clone()));
    }
    if gateway.listeners.iter().all(|listener| listener.usable().is_err()) {
        return Err(ConditionFailure("Invalid", "no listener can be used: see status.listeners".into()));
    }
    let ready = gateway
        .made(inventory, Type::Deployment)
        .and_then(|deployment| gateway_api::status::<DeploymentStatus>(deployment).ready_replicas);
    let (namespace, name) = gateway.name();
    let why = || {
        format!(
            "no Pod is ready: kubectl -n {namespace} describe deployment {}",
            super::workload::name(name)
        )
    };
    ready
        .filter(|ready| *ready > 0)
        .map(drop)
        .ok_or_else(|| ConditionFailure("Pending", why()))
}

fn addresses(service: &DynamicObject) -> Vec<Address> {
    let (spec, status): (ServiceSpec, ServiceStatus) = (gateway_api::spec(service), gateway_api::status(service));
    let given: Vec<String> = match spec.type_.as_deref() == Some("LoadBalancer") {
        true => {
            let all = status.load_balancer.and_then(|balancer| balancer.ingress).unwrap_or_default();
            all.into_iter().filter_map(|ingress| ingress.ip.or(ingress.hostname)).collect()
        }
        false => spec.cluster_ip.into_iter().collect(),
    };
    let address = |value: String| Address {
        kind: if value.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" }.into(),
        value,
    };
    given.into_iter().take(MAX_ADDRESSES).map(address).collect()
}

fn of_listener(listener: &Listener, running: &Result<(), ConditionFailure>, conditions: &Conditions<'_>) -> ListenerStatus {
    let of = |kind, result: &Result<(), ConditionFailure>| conditions.of(kind, result.as_ref().map(|()| ""));
    let conflicted = match &listener.conflict {
        Some(ConditionFailure(reason, message)) => conditions.stated("Conflicted", true, reason, message),
        None => conditions.stated("Conflicted", false, "NoConflicts", ""),
    };
    let route_kind = |kind: &Type| RouteKind {
        group: GATEWAY_API.into(),
        kind: kind.kind().into(),
    };
    ListenerStatus {
        name: listener.model.name.clone(),
        supported_kinds: listener.kinds.iter().map(route_kind).collect(),
        attached_routes: listener.attached_routes,
        conditions: vec![
            of("Accepted", &listener.accepted),
            of("Programmed", &listener.usable().and(running.clone())),
            of("ResolvedRefs", &listener.resolved),
            conflicted,
        ],
    }
}
