//! Finds the listeners at which a change closes open connections. Envoy closes those of a listener that it removes or replaces. If only
//! filter chains differ, it closes only theirs. Source: Envoy, `intro/arch_overview/listeners/listener_filters`, "Filter chain only update".

use std::collections::BTreeSet;

use serde_json::Value;
use ursa_questions::survey::ClosedConnections;
use ursa_zone_xds::{
    admission::Loss,
    guards::{GuardVersions, RestrictedFilterChains},
    snapshot::{ProxySnapshot, XdsResource, XdsType},
};

use super::{super::config::redact_keys, SHOWN};

/// Returns the listeners whose connections close when a proxy goes from one configuration to another.
pub(super) fn between(before: &ProxySnapshot, after: &ProxySnapshot) -> Vec<ClosedConnections> {
    let (guards, [mut narrowed, mut spared]) = (GuardVersions::of(before), <[RestrictedFilterChains; 2]>::default());
    guards.find_narrowed(after, Loss::Chain, &mut narrowed);
    guards.find_narrowed(after, Loss::SingleCallers, &mut spared);
    let closed = before.of(XdsType::Listener).values().filter_map(|listener| {
        let (next, narrowed) = (after.of(XdsType::Listener).get(&listener.name), narrowed.indexes(listener));
        let is_same = next.is_some_and(|next| next.version == listener.version) && narrowed.is_empty();
        let of_single_callers = || {
            let spared = Some(spared.indexes(listener)).filter(|chains| !chains.is_empty())?;
            Some(ClosedConnections {
                spares_other_callers: true,
                reason: "only those of the callers that lose a permission".into(),
                ..at_listener(listener, next, &spared)?
            })
        };
        (!is_same)
            .then(|| at_listener(listener, next, &narrowed))
            .flatten()
            .or_else(of_single_callers)
    });
    closed.collect()
}

/// Returns the connections that close at one listener, if any do. `narrowed` has the sorted positions of the chains at which a caller
/// loses its permission.
fn at_listener(listener: &XdsResource, next: Option<&XdsResource>, narrowed: &[usize]) -> Option<ClosedConnections> {
    let (own, chains) = split(listener);
    let (closed, reason): (Vec<&Value>, _) = match next.map(split) {
        None => (chains.iter().collect(), "the listener is removed"),
        Some((next, _)) if next != own => (chains.iter().collect(), "the listener is replaced"),
        Some((_, next)) => {
            let kept: BTreeSet<String> = next.iter().map(Value::to_string).collect();
            let closed = chains
                .iter()
                .enumerate()
                .filter(|(index, chain)| narrowed.binary_search(index).is_ok() || !kept.contains(&chain.to_string()))
                .map(|(_, chain)| chain);
            let reason = match narrowed.is_empty() {
                true => "a setting changes that open connections cannot take over",
                false => "a caller loses its permission, and Envoy cannot close only that caller's connections",
            };
            (closed.collect(), reason)
        }
    };
    let named: Option<Vec<String>> = closed.iter().map(|chain| Some(chain["name"].as_str()?.to_owned())).collect();
    (!closed.is_empty()).then(|| ClosedConnections {
        listener: listener.name.to_string(),
        port: own["address"]["socketAddress"]["portValue"].as_u64().unwrap_or_default(),
        only: named
            .filter(|named| named.len() < chains.len() && named.len() <= SHOWN)
            .unwrap_or_default(),
        spares_other_callers: false,
        reason: reason.to_owned(),
    })
}

/// Returns a listener's own fields and its filter chains, as JSON.
fn split(listener: &XdsResource) -> (Value, Vec<Value>) {
    let mut own = redact_keys(XdsType::Listener, listener).unwrap_or_default();
    own.sort_all_objects();
    let mut take = |field: &str| own.as_object_mut().and_then(|fields| fields.remove(field));
    take("filterChainMatcher");
    let chains = take("filterChains").and_then(|chains| serde_json::from_value::<Vec<Value>>(chains).ok());
    let chains = chains.into_iter().flatten().chain(take("defaultFilterChain")).collect();
    (own, chains)
}
