//! Converts Timeout, Retry, CircuitBreaker and HealthCheck. Most of their fields only get other names.
//! Source: Kuma 2.14, `api/mesh/v1alpha1` and `pkg/xds/envoy`.
use serde_json::{Value, json};
use ursa_model::Kind;

use super::{for_sources, reference};
use crate::{
    conversion::Conversion,
    fields::{Result, finish, leaves, remove_nulls, set, take, take_list, take_selectors},
    model::KumaResource,
    policy::settings::condition,
};

/// The maps and lists in a `conf`, in lower case. The conversion takes each other field that Kuma has, whatever its value.
const CONTAINERS: [&str; 9] = [
    "conf",
    ".http",
    ".grpc",
    ".tcp",
    ".backoff",
    ".detectors",
    ".retryon",
    ".retriablestatuscodes",
    ".retriablemethods",
];

pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let (sources, destinations) = (take_selectors(&mut rest, "sources")?, take_selectors(&mut rest, "destinations")?);
    let mut conf = take(&mut rest, "conf");
    let (kind, mut default) = match old.kind.as_str() {
        "Timeout" => (Kind::MeshTimeout, timeout(conversion, old, &mut conf)),
        "Retry" => (Kind::MeshRetry, retry(&mut conf)),
        "CircuitBreaker" => (Kind::MeshCircuitBreaker, circuit_breaker(&mut conf)),
        _ => (Kind::MeshHealthCheck, conf.take()),
    };
    finish(&rest, "")?;
    for (path, _) in leaves(&conf, "conf") {
        if CONTAINERS.iter().any(|field| path.replace('_', "").to_lowercase().ends_with(field)) {
            return Err(format!("`{path}` has a value of the wrong type: correct it."));
        }
        conversion.ignored(old, &path);
    }
    remove_nulls(&mut default);
    conversion.changed(old, format!("Where it sets nothing, the defaults of Ursa's {kind} apply."));
    if kind == Kind::MeshRetry {
        conversion.changed(old, "Retries have a budget.");
    }
    if kind == Kind::MeshHealthCheck && default["tcp"].is_object() && default["http"].is_object() {
        return Err("It has two checks, and a MeshHealthCheck runs only one: remove `tcp` or `http`.".into());
    }
    // Without a check, Kuma only opens a connection.
    if kind == Kind::MeshHealthCheck && default["tcp"].is_null() && default["http"].is_null() {
        set(&mut default, "tcp", json!({}));
    }
    let to = Value::from_iter(
        destinations
            .iter()
            .map(|tags| json!({"targetRef": reference(tags), "default": default})),
    );
    for_sources(conversion, old, kind, &sources, json!({"to": to}))
}

/// Takes the fields at the first path of each pair, and returns them at the second.
fn renamed(rest: &mut Value, paths: &[(&str, &str)]) -> Value {
    let mut new = Value::Null;
    for (from, to) in paths {
        let value = take(rest, from);
        if !value.is_null() {
            set(&mut new, to, value);
        }
    }
    new
}

fn timeout(conversion: &mut Conversion<'_>, old: &KumaResource, rest: &mut Value) -> Value {
    let of_http = ["http.requestTimeout", "http.streamIdleTimeout", "http.maxStreamDuration"].map(|path| (path, path));
    let mut new = renamed(rest, &of_http);
    new["connectionTimeout"] = take(rest, "connectTimeout");
    let (tcp, http) = (take(rest, "tcp.idleTimeout"), take(rest, "http.idleTimeout"));
    if tcp != http {
        conversion.changed(
            old,
            "One `idleTimeout` now applies to both TCP and HTTP. If both were set, it is that of TCP.",
        );
    }
    new["idleTimeout"] = if tcp.is_null() { http } else { tcp };
    for field in ["streamIdleTimeout", "maxStreamDuration"] {
        let own = take(rest, &format!("grpc.{field}"));
        if !own.is_null() && own != new["http"][field] {
            conversion.changed(old, format!("`grpc.{field}` is left out: `http.{field}` applies to gRPC too."));
        }
    }
    new
}

fn retry(rest: &mut Value) -> Value {
    let mut new = renamed(rest, &[("tcp.maxConnectAttempts", "tcp.maxConnectAttempt")]);
    for (protocol, by_default) in [
        ("http", ["GatewayError", "ConnectFailure", "RefusedStream"]),
        ("grpc", ["Canceled", "ResourceExhausted", "Unavailable"]),
    ] {
        let Some(rest) = rest.get_mut(protocol) else { continue };
        let mut own = renamed(
            rest,
            &["numRetries", "perTryTimeout", "backOff.baseInterval", "backOff.maxInterval"].map(|path| (path, path)),
        );
        let mut on = Vec::from_iter(take_list(rest, "retryOn").iter().map(condition));
        if on.is_empty() {
            on.extend(by_default.map(str::to_owned));
        }
        on.retain(|one| one != "RetriableStatusCodes");
        on.extend(take_list(rest, "retriableStatusCodes").iter().map(condition));
        on.extend(
            take_list(rest, "retriableMethods")
                .iter()
                .map(|method| format!("HttpMethod{}", condition(method))),
        );
        own["retryOn"] = json!(on);
        new[protocol] = own;
    }
    new
}

fn circuit_breaker(rest: &mut Value) -> Value {
    let detection = renamed(
        rest,
        &[
            ("interval", "interval"),
            ("baseEjectionTime", "baseEjectionTime"),
            ("maxEjectionPercent", "maxEjectionPercent"),
            ("splitExternalAndLocalErrors", "splitExternalAndLocalErrors"),
            ("detectors.totalErrors", "detectors.totalFailures"),
            ("detectors.gatewayErrors", "detectors.gatewayFailures"),
            ("detectors.localErrors", "detectors.localOriginFailures"),
            ("detectors.standardDeviation", "detectors.successRate"),
            ("detectors.failure", "detectors.failurePercentage"),
        ],
    );
    let mut new = json!({"connectionLimits": take(rest, "thresholds"), "outlierDetection": detection});
    if let Some(rate) = new.pointer_mut("/outlierDetection/detectors/successRate") {
        let factor = take(rate, "factor");
        set(rate, "standardDeviationFactor", factor);
    }
    new
}
