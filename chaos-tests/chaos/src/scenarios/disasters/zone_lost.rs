//! Zone west loses its data folder three times. No proxy is restarted or gets a new file.
use std::collections::BTreeSet;

use serde_json::json;
use ursa_harness::faults::kill;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, final_checks};
use ursa_harness::processes::logs::{self, AllowedLogLine};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use super::{BackgroundTraffic, NEW_CONNECTIONS, back_up, command, marker, roots, until, ursactl};

const TIMEOUTS: &str = "/meshes/default/meshtimeouts";
const ALLOWED: [AllowedLogLine; 4] = [
    AllowedLogLine {
        process: "zone-west",
        text: "proxy refused",
        reason: "a proxy came before the zone had its mesh again",
    },
    AllowedLogLine {
        process: "zone-west",
        text: "has no dataplane token signing key",
        reason: "a sidecar came before the zone had its keys again",
    },
    AllowedLogLine {
        process: "backend-west",
        text: "has no dataplane token signing key",
        reason: "the sidecar logs the same refusal",
    },
    AllowedLogLine {
        process: "zone-ingress-west",
        text: "has no dataplane token signing key",
        reason: "the ingress logs the same refusal",
    },
];

/// Destroys the zone's data, restores `backup` if there is one, and waits until the zone has recovered.
async fn lose(demo: &mut DemoMesh, background: &BackgroundTraffic, backup: Option<&str>) -> anyhow::Result<()> {
    let name = demo.topology.zone("west").control_plane();
    final_checks::counters_before_the_end_of(demo, &name).await;
    kill::begin(&demo.fleet, &name, WAIT_TIMEOUT).await?;
    std::fs::remove_dir_all(demo.places.data.join(&name))?;
    demo.report
        .injected("wipe", &format!("{name} loses its data folder; the backup: {backup:?}"));
    match backup {
        Some(file) => drop(
            command(
                demo,
                &format!("zone-cp restore --from {file} --identity backup-key --config config/{name}.yaml"),
            )
            .await?
            .ok()?,
        ),
        None => std::fs::write(
            demo.places.token_file(&name),
            ursactl(demo, "token zone --zone west --valid-for 24h").await?.ok()?,
        )?,
    }
    let length = demo.fleet.log_length(&name);
    kill::end(&demo.fleet, &name)?;
    let (_, took) = wait_through("the recovery is over", START_TIMEOUT, POLL, async || {
        let is_over = logs::since(&demo.fleet.log(&name), length).contains("the recovery is over");
        Ok(PollOutcome::when(is_over, (), || "it is not".to_owned()))
    })
    .await?;
    demo.report.did("the zone has recovered", took);
    until(demo, "all is well", "check", |check| {
        check.succeeded && !check.says("still be reconnecting") && !check.says("recovering") && !check.says("missing when")
    })
    .await?;
    background.pass(NEW_CONNECTIONS).await;
    Ok(())
}

/// Checks which of its own policies the zone has.
async fn check_policies(demo: &mut DemoMesh, wanted: &[&str]) -> anyhow::Result<()> {
    let list = demo.zone(demo.topology.zone("west"))?.get_json(TIMEOUTS).await?;
    let own = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|policy| policy["labels"]["kuma.io/origin"] == "zone");
    let names: BTreeSet<&str> = own.filter_map(|policy| policy["name"].as_str()).collect();
    demo.report.check(
        "the zone has its own policies as they last were",
        names.iter().eq(wanted),
        format!("{names:?}"),
    );
    Ok(())
}

/// Writes or deletes a policy in the zone, and waits until the global control plane has the recovery kit with that change.
async fn change(demo: &DemoMesh, name: &str, exists: bool) -> anyhow::Result<()> {
    let (zone, path) = (demo.zone(demo.topology.zone("west"))?, format!("{TIMEOUTS}/{name}"));
    let mut policy = marker(name, 5);
    policy["labels"] = json!({"kuma.io/origin": "zone"});
    if exists {
        zone.put(&path, &policy).await?
    } else {
        zone.delete(&path).await?
    }
    .success()?;
    saved(demo, name, exists).await
}

async fn saved(demo: &DemoMesh, text: &str, is_wanted: bool) -> anyhow::Result<()> {
    wait_through("the recovery kit is saved", WAIT_TIMEOUT, POLL, async || {
        let secret = demo.global()?.get_json("/globalsecrets/zone-recovery.west.resources").await?;
        let kit = serde_json::from_value::<ursa_model::kind::secret::Secret>(secret)?
            .bytes()
            .unwrap_or_default();
        Ok(PollOutcome::when(
            String::from_utf8_lossy(&kit).contains(text) == is_wanted,
            (),
            || format!("{text}: not yet"),
        ))
    })
    .await?;
    Ok(())
}

pub(super) async fn run(demo: &mut DemoMesh, background: &BackgroundTraffic) -> anyhow::Result<()> {
    demo.allowed.extend(ALLOWED);
    let (name, first) = (demo.topology.zone("west").control_plane(), roots(demo, "west").await?);
    change(demo, "first-own", true).await?;
    back_up(demo, "zone-cp", &name, "west.age").await?;
    change(demo, "first-own", false).await?;
    change(demo, "second-own", true).await?;
    lose(demo, background, Some("west.age")).await?;
    let now = roots(demo, "west").await?;
    demo.report
        .check("a restored zone keeps its CA", now == first, format!("{} roots", now.len()));
    check_policies(demo, &["second-own"]).await?;

    ursactl(demo, "ca rotate identity --follow").await?.ok()?;
    let retired = first
        .first()
        .and_then(|root| root["pem"]["value"].as_str()?.lines().nth(1))
        .unwrap_or_default();
    saved(demo, retired, false).await?;
    lose(demo, background, Some("west.age")).await?;
    let second = roots(demo, "west").await?;
    let is_right = second.len() == 2 && !second.iter().any(|root| first.contains(root));
    demo.report.check(
        "a CA that was retired after the backup does not come back",
        is_right,
        format!("{} roots", second.len()),
    );

    let newest = second
        .last()
        .and_then(|root| root["pem"]["value"].as_str()?.lines().nth(1))
        .unwrap_or_default();
    saved(demo, newest, true).await?;
    lose(demo, background, None).await?;
    let third = roots(demo, "west").await?;
    let is_right = third.len() == 3 && third.starts_with(&second);
    demo.report.check(
        "a zone that enrols again adds a root to the old ones",
        is_right,
        format!("{} roots", third.len()),
    );
    check_policies(demo, &["second-own"]).await?;

    let (global, path) = (demo.global()?, "/meshes/default/meshidentities/identity");
    let mut identity = global.get_json(path).await?;
    identity["spec"]["provider"]["bundled"]["certificateParameters"] = json!({"expiry": "1m"});
    global.put(path, &identity).await?.success()?;
    let (_, took) = wait_through(
        "the old roots are gone, after their certificates",
        START_TIMEOUT * 3,
        POLL * 10,
        async || {
            let now = roots(demo, "west").await?;
            Ok(PollOutcome::when(now.len() == 1 && now.last() == third.last(), (), || {
                format!("{} roots", now.len())
            }))
        },
    )
    .await?;
    demo.report.did("with certificates of one minute, only the new root is left", took);
    background.pass(NEW_CONNECTIONS).await;
    Ok(())
}
