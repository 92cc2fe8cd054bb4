//! Computes the status of GatewayClasses, Gateways and routes. This module does no I/O.

use std::net::IpAddr;

use kube::api::DynamicObject;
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

/// The objects whose status must be written, each with the fields of that status.
pub(super) fn changed<'a>(translated: &Translated<'a>, inventory: &'a Inventory, now: &str) -> Vec<(Type, &'a DynamicObject, Value)> {
    let classes = inventory.all(Type::Class).filter(|class| is_our_class(class));
    let classes = classes.map(|class| (Type::Class, class, of_class(class, now)));
    let gateways = translated
        .gateways
        .iter()
        .map(|gateway| (Type::Gateway, gateway.object, of_gateway(gateway, inventory, now)));
    let routes = translated.routes.iter().filter_map(|route| {
        let parents = status::parents(route.object, CONTROLLER, &route.parents, now)?;
        Some((route.kind, route.object, json!({"parents": parents})))
    });
    let differs = |(_, object, status): &(Type, &DynamicObject, Value)| {
        let mut fields = status.as_object().into_iter().flatten();
        fields.any(|(field, value)| object.data["status"][field] != *value)
    };
    classes.chain(gateways).filter(differs).chain(routes).collect()
}

fn conditions<'a>(object: &'a DynamicObject, now: &'a str) -> Conditions<'a> {
    Conditions {
        object,
        before: &object.data["status"]["conditions"],
        now,
    }
}

fn of_class(class: &DynamicObject, now: &str) -> Value {
    let note = if gateway_api::spec::<ClassSpec>(class).parameters_ref.is_none() {
        ""
    } else {
        "parametersRef has no effect"
    };
    let mut status = json!({"conditions": [conditions(class, now).of("Accepted", Ok(note))]});
    // With an older CRD, the API server drops `supportedFeatures` from every write. So if the stored status lacks the field, add it only
    // when a condition changes. Otherwise the status would be rewritten forever.
    let known = &class.data["status"];
    if known["conditions"] != status["conditions"] || !known["supportedFeatures"].is_null() {
        status["supportedFeatures"] = FEATURES.iter().map(|name| json!({"name": name})).collect();
    }
    status
}

fn of_gateway(gateway: &Gateway<'_>, inventory: &Inventory, now: &str) -> Value {
    let conditions = conditions(gateway.object, now);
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
    json!({
        // In a merge patch, null deletes the field.
        "addresses": (!addresses.is_empty()).then_some(addresses),
        "conditions": [accepted, conditions.of("Programmed", programmed.as_ref().copied())],
        "listeners": gateway.listeners.iter().map(|listener| of_listener(gateway.object, listener, &running, now)).collect::<Vec<_>>(),
    })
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
        .and_then(|deployment| deployment.data["status"]["readyReplicas"].as_u64());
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

fn addresses(service: &DynamicObject) -> Vec<Value> {
    let spec = &service.data["spec"];
    let given: Vec<&str> = match spec["type"] == "LoadBalancer" {
        true => {
            let all = service.data["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
            all.filter_map(|ingress| ingress["ip"].as_str().or(ingress["hostname"].as_str()))
                .collect()
        }
        false => spec["clusterIP"].as_str().into_iter().collect(),
    };
    let address = |value: &str| json!({"type": if value.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" }, "value": value});
    given.into_iter().take(MAX_ADDRESSES).map(address).collect()
}

fn of_listener(gateway: &DynamicObject, listener: &Listener, running: &Result<(), ConditionFailure>, now: &str) -> Value {
    let name = &listener.model.name;
    let known = gateway.data["status"]["listeners"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|known| known["name"] == *name);
    let conditions = Conditions {
        object: gateway,
        before: known.map_or(&Value::Null, |known| &known["conditions"]),
        now,
    };
    let of = |kind, result: &Result<(), ConditionFailure>| conditions.of(kind, result.as_ref().map(|()| ""));
    let conflicted = match &listener.conflict {
        Some(ConditionFailure(reason, message)) => conditions.stated("Conflicted", true, reason, message),
        None => conditions.stated("Conflicted", false, "NoConflicts", ""),
    };
    json!({
        "name": name,
        "supportedKinds": listener.kinds.iter().map(|kind| json!({"group": GATEWAY_API, "kind": kind.kind()})).collect::<Vec<_>>(),
        "attachedRoutes": listener.attached_routes,
        "conditions": [
            of("Accepted", &listener.accepted),
            of("Programmed", &listener.usable().and(running.clone())),
            of("ResolvedRefs", &listener.resolved),
            conflicted,
        ],
    })
}
