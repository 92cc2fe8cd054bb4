//! Tests which histories count as a resource that is rewritten all the time.

use serde_json::json;
use ursa_model::Labels;
use ursa_state::{
    Changeset, ControlPlaneRole, ObservedStateView, PutOp, RequestId, ResourceCatalog, StoreCommand, StoreState, WriteOp, WritePrecondition,
};

use super::*;

const NOW: u64 = 1_800_000_000_000;

fn put(kind: Kind, name: &str, label: u64, status: u64) -> WriteOp {
    WriteOp::Put(PutOp {
        key: ResourceKey::new(kind, "default", name).unwrap(),
        labels: Labels::from([("version".to_owned(), label.to_string())]),
        spec: json!({}),
        status: Some(json!({"count": status})),
        owner: None,
        expect: WritePrecondition::Any,
    })
}

/// Makes `count` writes, one every `pause` milliseconds, which end `ago` milliseconds before the check. Returns the zone's findings.
fn found(actor: &str, count: u64, pause: u64, ago: u64, ops: impl Fn(u64) -> Vec<WriteOp>) -> Vec<String> {
    let mut state = StoreState::default();
    for number in 1..=count {
        let at = Timestamp(NOW - ago - (count - number) * pause);
        let mut set = Changeset::atomic(RequestId(number.into()), at, ops(number));
        set.actor = actor.to_owned();
        assert_eq!(state.apply(number, &StoreCommand::Change(set)).rejected, None);
    }
    let catalog = ResourceCatalog {
        role: ControlPlaneRole::Zone,
        durable: state.view().clone(),
        observed: ObservedStateView::default(),
    };
    let findings = findings(&IncidentEvidence::new(catalog, Some("east"), None, Timestamp(NOW)));
    findings.into_iter().map(|finding| finding.message).collect()
}

#[test]
fn control_plane_rewrite_loop_is_reported_after_a_minute() {
    let address = |number| vec![put(Kind::MeshZoneAddress, "ingress", number % 2, 0)];
    let [message] = &found("", 400, 200, 0, address)[..] else {
        panic!("one finding is needed")
    };
    assert!(
        message.starts_with("MeshZoneAddress ingress is rewritten all the time: 300 times"),
        "{message}"
    );
    assert_eq!(found("", 200, 200, 0, address), [""; 0], "it began 40 s ago");
    assert_eq!(found("", 400, 200, 11_000, address), [""; 0], "it has ended");
    assert_eq!(
        found("", 400, 200, 0, |number| vec![put(Kind::MeshService, "web", 0, number % 2)]).len(),
        1
    );
}

#[test]
fn user_rewrites_count_as_a_loop_only_after_ten_minutes() {
    let policy = |number| vec![put(Kind::MeshTimeout, "slow", number % 2, 0)];
    for pause in [50, 500, 3000] {
        assert_eq!(found("admin", 200, pause, 0, policy), [""; 0], "one write every {pause} ms");
    }
    assert_eq!(found("admin", 700, 1000, 0, policy).len(), 1);
    assert_eq!(
        found("admin", 700, 1000, 0, |number| vec![put(Kind::MeshTimeout, "slow", number, 0)]).len(),
        1
    );
}

#[test]
fn pod_churn_is_not_reported_as_a_rewrite_loop() {
    let pod = |number| put(Kind::Dataplane, &format!("web-{number}"), 0, 0);
    let counted = |number| vec![pod(number), put(Kind::MeshService, "web", 0, number % 2)];
    let listed = |number| vec![pod(number), put(Kind::MeshService, "web", number, 0)];
    assert_eq!(found("", 700, 1000, 0, counted), [""; 0]);
    assert_eq!(found("", 700, 1000, 0, listed), [""; 0]);
}
