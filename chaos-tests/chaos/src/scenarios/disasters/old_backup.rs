//! The global control plane is restored from a backup that would break calls in three ways: it has retired roots, a permission for another
//! caller, and a denial that was deleted since. Zone west returns late.
use serde_json::{Value, json};
use ursa_harness::faults::kill;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, final_checks};

use super::{BackgroundTraffic, NEW_CONNECTIONS, back_up, roots, until, ursactl};
use crate::scenarios::restored;

fn permission(name: &str, lists: &Value) -> Value {
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}, "rules": [{"default": lists}]});
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": name, "spec": spec})
}

/// Makes the backup. Nobody may be calling yet, because the backup's policies refuse all calls.
pub(super) async fn prepare(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let callers = |prefix: &str| json!([{"spiffeID": {"type": "Prefix", "value": prefix}}]);
    for policy in [
        permission("allow-frontend", &json!({"allow": callers("spiffe://nobody/")})),
        permission("shut", &json!({"deny": callers("spiffe://default.")})),
    ] {
        demo.global()?.post("/changesets", &policy).await?.success()?;
    }
    back_up(demo, "global-cp", "global-1", "old.age").await?;
    ursactl(demo, "delete meshtrafficpermission shut").await?.ok()?;
    crate::scenarios::background::open_the_way(demo).await
}

pub(super) async fn run(demo: &mut DemoMesh, background: &BackgroundTraffic) -> anyhow::Result<()> {
    demo.allowed.extend(restored::ALLOWED);
    ursactl(demo, "ca rotate identity --follow").await?.ok()?;
    let (west, rotated) = (demo.topology.zone("west").control_plane(), roots(demo, "west").await?);
    final_checks::counters_before_the_end_of(demo, &west).await;
    kill::begin(&demo.fleet, &west, WAIT_TIMEOUT).await?;
    demo.report
        .injected("backup", "all nodes are lost, and restored from an old backup while west is down");
    let path = |name: &str| demo.places.data.join(name).display().to_string();
    let (file, key) = (path("old.age"), path("backup-key"));
    restored::lose_and_restore(demo, &file, &key).await?;
    let held = [
        "the newer version of MeshTrafficPermission allow-frontend",
        "the deletion of MeshTrafficPermission shut",
    ];
    until(demo, "east holds the later changes", "zone deletions", |list| {
        held.iter().all(|title| list.says(title))
    })
    .await?;
    background.pass(NEW_CONNECTIONS).await;
    let early = ursactl(demo, "zone deletions global --confirm").await?;
    early.must_refuse(
        demo,
        "the backup's root of west cannot be confirmed before west is back",
        "calls to west would fail",
    );

    kill::end(&demo.fleet, &west)?;
    demo.fleet.wait_ready(&west, START_TIMEOUT).await?;
    let is_back = |list: &super::Output| list.says("east, west") && !list.says("of zone west") && !list.says("of zone east");
    until(demo, "west is back, and holds the same changes", "zone deletions", is_back).await?;
    let now = roots(demo, "west").await?;
    demo.report.check(
        "the global has the rotated root of west again",
        now == rotated,
        format!("{} roots", now.len()),
    );
    let stored = ursactl(demo, "zone deletions global --restore --in east").await?.ok()?;
    demo.report.check(
        "the later changes are stored again",
        held.iter().all(|title| stored.contains(&format!("stored: {title}"))),
        stored,
    );
    // Only the record of the rotation may be left.
    ursactl(demo, "zone deletions global --confirm").await?;
    until(demo, "all is well", "check", |check| {
        check.succeeded && !check.says("still be reconnecting") && !check.says("deletion is pending:")
    })
    .await?;
    background.pass(NEW_CONNECTIONS).await;
    Ok(())
}
