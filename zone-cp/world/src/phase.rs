//! The lifecycle phase of a proxy (starting, serving or draining), as recorded in its stored Dataplane. This module does no I/O.
//!
//! ```text
//! first stream of an Envoy ──> Starting ── its Envoy has its listeners ──> Serving ── told to drain ──> Draining ── stream ends ──> removed
//!                                                                              ^── another run is there, or it is live again ──┘
//! ```
//! The phase is stored in the label [`LABEL`], which only the control plane writes. For a drain, the label also has the instance ID of the
//! sidecar process (the "run") that requested it, so that a restarted sidecar does not inherit the drain. Listeners and endpoints omit the
//! label ([`shown`]), so a phase change replaces none of them.
//!
//! For Kuma's components, the phase is also stored in Kuma's fields. A starting proxy has `NotReady` inbounds. A draining proxy has `NotReady`
//! inbounds with `health.ready: false`, and `NotReady` zone listeners.
//!
//! Invariants:
//!
//! - An inbound that the user marked as not ready stays not ready in every phase. The user's marking is never mistaken for a marking that
//!   the control plane made for a phase.
//! - An inbound that the control plane marked as not ready while the proxy was starting or draining becomes ready when the proxy serves
//!   again.
//!
//! When a proxy enters the phase Serving, the original readiness fields of its Dataplane are restored. If the proxy sends its own
//! Dataplane, the original values come from there. For a manually created Dataplane they must be inferred from the stored fields. That is
//! why only its inbounds are marked as not ready, never its zone listeners. One detail is lost: an inbound that was `NotReady` with
//! `health.ready: false` is only `NotReady` afterwards.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use ursa_model::{Kind, Labels, Resource, proxy_faults, service_labels};
use ursa_state::{PutOp, WriteOp, WritePrecondition};

/// Label that stores the phase: `starting`, `draining` or `draining.<run>`. A Dataplane without this label is serving.
pub const LABEL: &str = "ursa.io/phase";
/// Value of the label [`LIFECYCLE`]: the proxy registered the Dataplane, which is deleted when its lease expires.
pub const BY_PROXY: &str = "proxy";
/// Label that says who creates and deletes a Dataplane.
pub const LIFECYCLE: &str = "ursa.io/lifecycle";

const STARTING: &str = "starting";
const DRAINING: &str = "draining";

/// The lifecycle phase of a proxy. Only a serving proxy gets new traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyPhase {
    /// Envoy has no listeners yet, so it must get no traffic.
    Starting,
    Serving,
    /// The proxy still serves what arrives, but must get no new traffic.
    Draining,
}

impl ProxyPhase {
    /// The phase that a stored Dataplane is in.
    pub fn of(stored: &Resource) -> Self {
        match stored.label(LABEL) {
            Some(STARTING) => Self::Starting,
            Some(label) if label.split('.').next() == Some(DRAINING) => Self::Draining,
            _ => Self::Serving,
        }
    }

    /// Returns the spec that a Dataplane has in this phase. `given` is the spec for the phase Serving: either the canonical spec that the
    /// proxy sent, or the stored spec. `by_hand` says that the Dataplane was created manually, so no proxy will send it again.
    pub fn apply(self, given: &Value, by_hand: bool) -> Value {
        let mut out = given.clone();
        if self == Self::Serving {
            return out;
        }
        for inbound in entries(&mut out, "inbound") {
            let state = inbound.get("state").and_then(Value::as_str).unwrap_or("Ready");
            let is_off = inbound.get("health").is_some_and(|h| h.get("ready") != Some(&Value::Bool(true)));
            match (self, state) {
                (Self::Starting, "Ready") if !is_off => {
                    inbound.insert("state".into(), "NotReady".into());
                }
                (Self::Draining, "Ready") if !is_off => {
                    inbound.insert("state".into(), "NotReady".into());
                    inbound.insert("health".into(), json!({"ready": false}));
                }
                // The user marked this inbound as not ready with the same two fields that a drain sets. Remove `health`, so that the
                // inbound is not made ready when the drain ends.
                (Self::Draining, "NotReady") if is_off => {
                    inbound.remove("health");
                }
                _ => {}
            }
        }
        if self == Self::Draining && !by_hand {
            for listener in entries(&mut out, "listeners") {
                listener.insert("state".into(), "NotReady".into());
            }
        }
        canonical(out)
    }

    /// Returns the value of the phase label. `run` is the instance ID of the sidecar process that requested the drain.
    fn value(self, run: Option<&str>) -> Option<String> {
        match (self, run) {
            (Self::Starting, _) => Some(STARTING.to_owned()),
            (Self::Draining, Some(run)) => Some(format!("{DRAINING}.{}", short(run))),
            (Self::Draining, None) => Some(DRAINING.to_owned()),
            (Self::Serving, _) => None,
        }
    }

    /// Returns the labels of a Dataplane in this phase. `run` is the instance ID of the sidecar process that requested the drain.
    pub fn label(self, mut labels: Labels, run: Option<&str>) -> Labels {
        match self.value(run) {
            Some(value) => labels.insert(LABEL.to_owned(), value),
            None => labels.remove(LABEL),
        };
        labels
    }
}

/// Restores the spec that a manually created Dataplane had before it drained.
pub fn reset(stored: &Value) -> Value {
    let mut out = stored.clone();
    for inbound in entries(&mut out, "inbound") {
        let is_off = inbound.get("health").is_some_and(|h| h.get("ready") != Some(&Value::Bool(true)));
        if is_off && inbound.get("state").and_then(Value::as_str) == Some("NotReady") {
            inbound.remove("state");
            inbound.remove("health");
        }
    }
    canonical(out)
}

/// Whether the proxy process with the ID `run` requested the drain.
pub fn is_drained_by(stored: &Resource, run: &str) -> bool {
    stored
        .label(LABEL)
        .is_some_and(|label| ProxyPhase::Draining.value(Some(run)).as_deref() == Some(label))
}

/// Whether the proxy registered the Dataplane itself.
pub fn is_by_proxy(stored: &Resource) -> bool {
    stored.label(LIFECYCLE) == Some(BY_PROXY)
}

/// Returns the labels to put on listeners and endpoints: all except those that the zone, or its upgrade, changes while a proxy runs.
pub fn shown(stored: &Resource) -> Labels {
    let mut labels = without(&stored.labels);
    labels.retain(|key, _| !service_labels::is_of_endpoint(key) && key != ursa_model::application::LABEL);
    labels
}

/// Returns a copy of the labels without the phase label and the fault labels ([`proxy_faults`]).
pub fn without(labels: &Labels) -> Labels {
    let others = labels.iter().filter(|(key, _)| *key != LABEL && !proxy_faults::is_label(key));
    others.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the store operation that sets the phase and spec of a stored Dataplane.
pub fn mark(stored: &Resource, phase: ProxyPhase, run: Option<&str>, spec: Value) -> WriteOp {
    WriteOp::Put(PutOp {
        key: stored.key.clone(),
        labels: phase.label(stored.labels.clone(), run),
        spec,
        status: stored.status_value(),
        owner: stored.owner.clone(),
        expect: WritePrecondition::Version(stored.version),
    })
}

/// Returns the store operation that replaces the labels of a stored Dataplane, or `None` if it has these labels.
pub fn relabel(stored: &Resource, labels: Labels) -> Option<WriteOp> {
    (labels != stored.labels).then(|| {
        WriteOp::Put(PutOp {
            key: stored.key.clone(),
            labels,
            spec: stored.spec.to_value(),
            status: stored.status_value(),
            owner: stored.owner.clone(),
            expect: WritePrecondition::Version(stored.version),
        })
    })
}

/// Returns the store operation that puts a Dataplane into the phase Serving. `given` is the spec that the proxy sent, or `None` for a
/// manually created Dataplane.
pub fn serve(stored: &Resource, given: Option<&Value>) -> WriteOp {
    let spec = match given {
        Some(given) => ProxyPhase::Serving.apply(given, false),
        None => reset(&stored.spec.value()),
    };
    mark(stored, ProxyPhase::Serving, None, spec)
}

/// Returns the op that marks a stored Dataplane as draining, or `None` if it is marked already. `run` is the instance ID of the sidecar
/// process that requests the drain.
pub fn drain(stored: &Resource, run: Option<&str>) -> Option<WriteOp> {
    let is_noted = ProxyPhase::of(stored) == ProxyPhase::Draining;
    if is_noted && run.is_none_or(|run| is_drained_by(stored, run)) {
        return None;
    }
    let spec = if is_noted {
        stored.spec.to_value()
    } else {
        ProxyPhase::Draining.apply(&stored.spec.value(), !is_by_proxy(stored))
    };
    Some(mark(stored, ProxyPhase::Draining, run, spec))
}

/// Returns the objects in the array `networking.<list>` of a Dataplane spec, such as its inbounds.
fn entries<'a>(spec: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut serde_json::Map<String, Value>> {
    let list = spec.pointer_mut(&format!("/networking/{list}")).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Normalizes a spec as the store does, so that equal content gives equal text.
fn canonical(spec: Value) -> Value {
    (Kind::Dataplane.descriptor().canonical)(spec.clone()).unwrap_or(spec)
}

/// Converts the instance ID of a sidecar process into a valid part of a label value.
fn short(run: &str) -> String {
    let hash = Sha256::digest(run.as_bytes());
    hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ursa_model::{
        ResourceKey,
        kind::dataplane::{Dataplane, InboundState},
        labels::is_label_value,
    };

    fn stored(spec: Value, labels: &[(&str, &str)]) -> Resource {
        Resource::unstored(
            ResourceKey::new(Kind::Dataplane, "default", "dp-1").unwrap(),
            labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            canonical(spec),
        )
    }

    fn after(stored: &Resource, op: WriteOp) -> Resource {
        let WriteOp::Put(put) = op else { panic!("{op:?}") };
        Resource {
            labels: put.labels,
            spec: put.spec.into(),
            ..stored.clone()
        }
    }

    fn parse(stored: &Resource) -> Dataplane {
        stored.spec().unwrap()
    }

    const BROUGHT: [(&str, &str); 1] = [(LIFECYCLE, BY_PROXY)];

    /// Returns a spec with every combination of readiness fields that an operator can write.
    fn any_readiness() -> Value {
        let mut inbound = vec![json!({"port": 8080, "name": "http"})];
        let (states, healths) = (
            [None, Some("Ready"), Some("NotReady"), Some("Ignored")],
            [None, Some(true), Some(false)],
        );
        for (i, (state, health)) in states.iter().flat_map(|s| healths.map(|h| (s, h))).enumerate() {
            let mut one = json!({"port": 9000 + i});
            if let Some(state) = state {
                one["state"] = json!(state);
            }
            if let Some(ready) = health {
                one["health"] = json!({"ready": ready});
            }
            inbound.push(one);
        }
        json!({"networking": {"address": "127.0.2.10", "inbound": inbound,
            "listeners": [{"type": "ZoneIngress", "port": 10001}, {"type": "ZoneEgress", "port": 10002, "state": "NotReady"}]}})
    }

    fn ready(dataplane: &Dataplane) -> Vec<(bool, bool)> {
        let inbounds = dataplane.networking.inbound.iter();
        inbounds.map(|i| (i.is_ready(), i.state == InboundState::Ignored)).collect()
    }

    #[test]
    fn phase_round_trips_and_ignores_operator_set_readiness() {
        let before = stored(any_readiness(), &BROUGHT);
        assert_eq!(ProxyPhase::of(&before), ProxyPhase::Serving);
        for phase in [ProxyPhase::Starting, ProxyPhase::Serving, ProxyPhase::Draining] {
            let marked = after(&before, mark(&before, phase, Some("run"), phase.apply(&before.spec, false)));
            assert_eq!(ProxyPhase::of(&marked), phase);
            assert!(marked.labels.values().all(|v| is_label_value(v)), "{:?}", marked.labels);
            assert_eq!(shown(&marked), before.labels);
            if phase != ProxyPhase::Serving {
                assert!(parse(&marked).networking.inbound.iter().all(|i| !i.is_ready()));
            }
            let again = after(&marked, serve(&marked, Some(&before.spec)));
            assert_eq!((&again.spec, &again.labels), (&before.spec, &before.labels));
        }
        let drained = parse(&after(&before, drain(&before, None).unwrap()));
        let listeners = serde_json::to_value(&drained.networking.listeners).unwrap();
        assert_eq!(
            (&listeners[0]["state"], &listeners[1]["state"]),
            (&json!("NotReady"), &json!("NotReady"))
        );
    }

    #[test]
    fn undrain_restores_a_manual_dataplanes_original_readiness() {
        let before = stored(any_readiness(), &[]);
        let drained = after(&before, drain(&before, None).unwrap());
        assert_eq!(ProxyPhase::of(&drained), ProxyPhase::Draining);
        assert!(parse(&drained).networking.inbound.iter().all(|i| !i.is_ready()));
        assert_eq!(drain(&drained, None), None, "asking again changes nothing");
        let again = after(&drained, serve(&drained, None));
        assert_eq!(ProxyPhase::of(&again), ProxyPhase::Serving);
        assert_eq!(ready(&parse(&again)), ready(&parse(&before)));
        assert_eq!(parse(&again).networking.listeners, parse(&before).networking.listeners);
    }

    #[test]
    fn drain_records_the_process_that_requested_it() {
        let before = stored(any_readiness(), &BROUGHT);
        let one = after(&before, drain(&before, Some("run-1")).unwrap());
        assert!(is_drained_by(&one, "run-1") && !is_drained_by(&one, "run-2"));
        assert_eq!(drain(&one, Some("run-1")), None);
        assert_eq!(drain(&one, None), None, "whoever has no name changes no name");
        let two = after(&one, drain(&one, Some("run-2")).unwrap());
        assert!(is_drained_by(&two, "run-2") && two.spec == one.spec);
        let nobody = after(&before, drain(&before, None).unwrap());
        assert!(!is_drained_by(&nobody, "run-1"));
    }
}
