//! Converts RateLimit and FaultInjection, which the called proxies enforce.
//! Source: Kuma 2.14, `api/mesh/v1alpha1`, `pkg/core/ratelimits` and `pkg/core/faultinjections`.
use serde_json::{Value, json};
use ursa_model::Kind;

use super::{non_empty, reference};
use crate::{
    conversion::Conversion,
    fields::{Result, finish, remove_nulls, take, take_bool, take_list, take_number, take_selectors, take_text},
    mesh::{PROTOCOL, SERVICE},
    model::KumaResource,
    policy,
};

pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let (sources, destinations) = (take_selectors(&mut rest, "sources")?, take_selectors(&mut rest, "destinations")?);
    let mut conf = take(&mut rest, "conf");
    let (kind, mut default) = match old.kind.as_str() {
        "RateLimit" => (Kind::MeshRateLimit, rate_limit(&mut conf)?),
        _ => (Kind::MeshFaultInjection, faults(&mut conf)),
    };
    finish(&rest, "")?;
    finish(&conf, "conf")?;
    remove_nulls(&mut default);
    conversion.changed(old, "It applies only at the called proxy, and no longer at a gateway's routes or to external services. Ursa knows a caller by its SPIFFE ID, and not by a header.");
    if conversion.all(&old.kind).len() > 1 || !conversion.all(kind.name()).is_empty() {
        conversion.changed(old, format!("It is merged with each other {kind} that applies to a call."));
    }
    let from = Value::from_iter(sources.iter().map(|tags| json!({"targetRef": reference(tags), "default": default})));
    for mut tags in destinations {
        // No label stands for the protocol of an unknown service, but both kinds act only on requests.
        if tags
            .get(SERVICE)
            .is_some_and(|tag| conversion.mesh.services.get(tag).is_none_or(|known| known.zones.is_empty()))
            && tags.remove(PROTOCOL).is_some()
        {
            conversion.changed(old, "It applies to HTTP, HTTP/2 and gRPC alike.");
        }
        policy::convert(conversion, old, kind, json!({"targetRef": reference(&tags), "from": from}))?;
    }
    Ok(())
}

fn rate_limit(rest: &mut Value) -> Result<Value> {
    let (mut add, mut set) = (Vec::new(), Vec::new());
    for mut header in take_list(rest, "http.onRateLimit.headers") {
        let list = if take_bool(&mut header, "append") == Some(true) {
            &mut add
        } else {
            &mut set
        };
        let [name, value] = ["key", "value"].map(|field| take_text(&mut header, field).unwrap_or_default());
        list.push(json!({"name": name.to_lowercase(), "value": value}));
        finish(&header, "conf.http.onRateLimit.headers")?;
    }
    let headers = (add.len() + set.len() > 0).then(|| json!({"add": non_empty(add), "set": non_empty(set)}));
    let answer = json!({"status": take_number(rest, "http.onRateLimit.status").unwrap_or(429), "headers": headers});
    let rate = json!({"num": take_number(rest, "http.requests"), "interval": take(rest, "http.interval")});
    Ok(json!({"local": {"http": {"requestRate": rate, "onRateLimit": answer}}}))
}

fn faults(rest: &mut Value) -> Value {
    let all = ["abort", "delay", "responseBandwidth"].map(|field| (field, take(rest, field)));
    json!({"http": [Value::from_iter(all)]})
}
