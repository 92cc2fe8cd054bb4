//! Every node of the global control plane loses its disk, and a new control plane is restored from a backup. The zones keep
//! running, and keep the resources that were created after the backup.
//!
//! A zone must keep a resource that is missing from the backup, until an operator confirms its deletion. The scenario uses the commands of
//! `docs/operate/backup.md`.
use anyhow::Context as _;
use serde_json::json;
use ursa_harness::client::TestHttpClient;
use ursa_harness::faults::wipe::WipedDataFolder;
use ursa_harness::mesh::topology::DemoZone;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT};
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use crate::scenarios::{cluster, outage};

/// Names of the meshes that are created after the backup and after the restore.
const LATER: &str = "after-backup";
const NEW: &str = "after-restore";

/// The warning that zones log when the restored control plane lacks resources.
pub(super) const ALLOWED: [AllowedLogLine; 1] = [AllowedLogLine {
    process: "zone-",
    text: "their deletion is pending",
    reason: "the new global lacks what was made after the backup",
}];

/// Takes a backup, destroys the global control plane, restores it and checks the zones.
///
/// # Errors
/// If a command fails, or an expected state is not reached in time.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.allowed.extend(ALLOWED);
    let path = |name: &str| demo.places.data.join(name).display().to_string();
    let (key, file) = (path("backup-key"), path("backup.age"));
    let first = demo.topology.globals.first().context("a global")?.name();
    let config = demo.places.config_file(&first).display().to_string();
    let places = demo.places.clone();

    let recipient = places.operate(&["backup", "keys", "--out", &key]).await?;
    let take = ["backup", "--config", &config, "--out", &file, "--recipient", recipient.trim()];
    places.operate(&take).await?;
    demo.report.injected("backup", "a backup is made; then a mesh, which is not in it");
    let later = format!("/meshes/{LATER}");
    let mesh = json!({"type": "Mesh", "name": LATER});
    demo.global()?.put(&later, &mesh).await?.success()?;
    let zones: Vec<(DemoZone, TestHttpClient)> = demo
        .topology
        .zones
        .iter()
        .map(|z| Ok((z.clone(), demo.zone(z)?)))
        .collect::<anyhow::Result<_>>()?;
    everywhere(&zones, &later, 200).await?;

    let standing = lose_and_restore(demo, &file, &key).await?;
    demo.report.check(
        "a new global of three nodes stands, with the old tokens and certificates",
        demo.global()?.get(&later).await?.status == http::StatusCode::NOT_FOUND,
        format!("{standing:?}; it knows nothing of the later mesh"),
    );

    // Check that the zones get new changes, and keep the mesh that the backup lacks.
    let mesh = json!({"type": "Mesh", "name": NEW});
    let new = format!("/meshes/{NEW}");
    demo.global()?.put(&new, &mesh).await?.success()?;
    everywhere(&zones, &new, 200).await?;
    let mut held = Vec::new();
    for (zone, api) in &zones {
        let listed = api.get_json("/held-removals").await?.to_string();
        let has = api.get(&later).await?.status;
        held.push((zone.name.clone(), listed.contains(LATER) && has == http::StatusCode::OK));
    }
    demo.report.check(
        "every zone has the change, and keeps what the backup lacks until somebody decides",
        held.iter().all(|(_, kept)| *kept),
        format!("{held:?}"),
    );
    for (_, api) in &zones {
        api.post("/held-removals/global/confirm", &json!({})).await?.success()?;
    }
    everywhere(&zones, &later, 404).await?;
    demo.report.note("confirmed: it is gone in every zone");
    Ok(())
}

/// Destroys all nodes of the global control plane with their data, and starts new ones from the backup `file`, which `key` opens.
pub(super) async fn lose_and_restore(demo: &mut DemoMesh, file: &str, key: &str) -> anyhow::Result<cluster::RaftNodeView> {
    let (places, first) = (demo.places.clone(), demo.topology.globals.first().context("a global")?.name());
    let config = places.config_file(&first).display().to_string();
    outage::kill_globals(demo).await?;
    let lost = demo
        .topology
        .globals
        .iter()
        .map(|g| WipedDataFolder::begin(&places.data.join(g.name())));
    let _lost: Vec<WipedDataFolder> = lost.collect::<anyhow::Result<_>>()?;
    let restore = ["restore", "--from", file, "--identity", key, "--config", &config];
    let said = places.operate(&restore).await?;
    demo.report.note(said.lines().next().unwrap_or_default());
    demo.fleet.restart(&first)?;
    demo.fleet.wait_ready(&first, START_TIMEOUT).await?;
    for global in demo.topology.globals.iter().skip(1) {
        places.reconfigure(&global.name(), |config| config["cluster"]["first_start"] = json!("wait"))?;
        demo.fleet.restart(&global.name())?;
    }
    for global in demo.topology.globals.iter().skip(1) {
        demo.fleet.wait_ready(&global.name(), START_TIMEOUT).await?;
    }
    cluster::whole(demo).await
}

/// Waits until every zone answers a GET of `path` with `status`.
async fn everywhere(zones: &[(DemoZone, TestHttpClient)], path: &str, status: u16) -> anyhow::Result<()> {
    wait_through(
        &format!("every zone answers GET {path} with {status}"),
        START_TIMEOUT,
        POLL,
        async || {
            for (zone, api) in zones {
                let answer = api.get(path).await?.status;
                if answer != status {
                    return Ok(PollOutcome::NotYet(format!("{}: {answer}", zone.name)));
                }
            }
            Ok(PollOutcome::Ready(()))
        },
    )
    .await?;
    Ok(())
}
