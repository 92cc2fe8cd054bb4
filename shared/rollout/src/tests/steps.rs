//! Tests the life cycle of a rollout: waves, pauses, leader changes and concurrent writes.

use ursa_model::{Kind, kind::rollout::RolloutPhase};
use ursa_state::WriteOp;

use super::mesh::{Calls, Mesh, USUAL, key, request, timeout};
use crate::{RolloutStep, RolloutSupervisor};

#[test]
fn resources_change_only_at_the_end_and_all_in_one_revision() {
    let mut mesh = Mesh::new(1, USUAL);
    mesh.apply(vec![timeout("changed", 1), timeout("deleted", 1)]);
    let writes = [
        timeout("changed", 2),
        timeout("created", 2),
        WriteOp::delete(key(Kind::MeshTimeout, "deleted")),
    ];
    mesh.start(&request("east; west,north"), &writes).unwrap();
    mesh.pass(590);
    assert_eq!(mesh.status().wave, 2);
    assert!(mesh.get(Kind::MeshTimeout, "created").is_none() && mesh.get(Kind::MeshTimeout, "changed").unwrap().version == 1);
    mesh.pass(20);
    assert_eq!(mesh.status().phase, RolloutPhase::Succeeded, "no zone is left for `rest`");
    let revision = |kind, name| mesh.get(kind, name).map(|stored| stored.mod_revision);
    let end = revision(Kind::Rollout, "r");
    assert_eq!(
        ["changed", "created", "deleted"].map(|name| revision(Kind::MeshTimeout, name)),
        [end, end, None]
    );
}

#[test]
fn rollout_without_traffic_statistics_pauses_with_a_reason() {
    let mut mesh = Mesh::new(2, Calls { rate: 0.0, ..USUAL });
    mesh.start(&request("east; west"), &[timeout("t", 1)]).unwrap();
    assert!(
        mesh.finish()
            .message
            .ends_with("only 0 calls went through the proxies that got the changes in this wave; 100 are needed")
    );
    mesh.offline.insert("west");
    mesh.take(&RolloutStep::Advance(String::new()));
    assert!(mesh.finish().message.contains("have not reached west within 60 s"));
    mesh.offline.clear();
    mesh.take(&RolloutStep::Resume(String::new()));
    mesh.pass(100);
    mesh.offline.insert("west");
    assert!(
        mesh.finish()
            .message
            .ends_with("zone west reported no traffic statistics: it is offline")
    );
    assert_eq!((mesh.status().phase, mesh.status().wave), (RolloutPhase::Paused, 2));
}

#[test]
fn final_wave_does_not_wait_for_an_offline_zone() {
    let mut mesh = Mesh::new(3, USUAL);
    mesh.offline.insert("north");
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn paused_rollout_stays_in_its_wave_and_can_still_roll_back() {
    let mut mesh = Mesh::new(4, USUAL);
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    mesh.take(&RolloutStep::Pause(String::new()));
    mesh.pass(400);
    assert_eq!((mesh.status().phase, mesh.status().wave), (RolloutPhase::Paused, 1));
    mesh.changed.failed = 0.5;
    mesh.pass(40);
    assert_eq!(mesh.status().phase, RolloutPhase::TakenBack);
}

#[test]
fn new_leader_restarts_the_bake_time_with_the_original_baseline() {
    let mut mesh = Mesh::new(5, USUAL);
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    mesh.pass(290);
    mesh.supervisor = RolloutSupervisor::default();
    mesh.pass(290);
    assert_eq!(mesh.status().wave, 1);

    // Replace the leader every second, so that no leader has time to confirm a failed health check. Continue until the calls from before
    // the wave are older than the length of a baseline.
    mesh.changed.failed = 0.5;
    for _ in 0..320 {
        mesh.supervisor = RolloutSupervisor::default();
        mesh.pass(1);
    }
    assert_eq!(mesh.status().phase, RolloutPhase::Running);
    assert_eq!((mesh.finish().phase, mesh.status().wave), (RolloutPhase::TakenBack, 1));
}

#[test]
fn concurrent_write_aborts_the_rollout_instead_of_being_overwritten() {
    let mut mesh = Mesh::new(6, USUAL);
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    mesh.apply(vec![timeout("t", 9)]);
    let status = mesh.finish();
    assert!(
        status.phase == RolloutPhase::TakenBack && status.message.ends_with("was changed by somebody else"),
        "{status:?}"
    );
}

#[test]
fn only_one_of_two_concurrent_steps_commits() {
    let mut mesh = Mesh::new(7, USUAL);
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    let late = mesh
        .rollout()
        .unwrap()
        .ops(&RolloutStep::Commit(String::new()), &mesh.catalog(), mesh.now());
    mesh.take(&RolloutStep::Abort(String::new()));
    assert!(!mesh.apply(late) && mesh.get(Kind::MeshTimeout, "t").is_none());
}
