//! Disasters, each mended with the commands of the manual. Callers judge: no call may fail, though they open a new connection each second.
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use super::background::BackgroundTraffic;

mod old_backup;
mod tokens;
mod zone_lost;

pub(super) async fn run(demo: &mut DemoMesh, name: &str, rounds: u32) -> anyhow::Result<()> {
    ensure!(rounds == 1, "{name} has one round");
    // An open connection never presents a certificate again, so it would hide a lost root.
    let renewing = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"maxConnectionDuration": "1s"}}}]});
    let renewing = json!({"type": "MeshTimeout", "name": "a-new-connection-each-second", "spec": renewing});
    demo.global()?.post("/changesets?wait=30s", &renewing).await?.success()?;
    if name == "old-backup" {
        old_backup::prepare(demo).await?;
    }
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = match name {
        "old-backup" => Box::pin(old_backup::run(demo, &background)).await,
        "zone-lost" => Box::pin(zone_lost::run(demo, &background)).await,
        _ => Box::pin(tokens::run(demo)).await,
    };
    background.finish(demo, name).await;
    done
}

/// The number of background requests in which each caller has opened several new connections.
const NEW_CONNECTIONS: u32 = 600;

/// The output of a finished command, and whether it succeeded.
#[derive(Debug)]
struct Output {
    succeeded: bool,
    data: String,
    notes: String,
}

impl Output {
    /// Returns the standard output of a command that must have succeeded.
    fn ok(self) -> anyhow::Result<String> {
        ensure!(self.succeeded, "a command failed: {}{}", self.data, self.notes);
        Ok(self.data.trim().to_owned())
    }

    fn says(&self, text: &str) -> bool {
        self.data.contains(text) || self.notes.contains(text)
    }

    /// Reports whether the command has failed with this text.
    fn must_refuse(&self, demo: &mut DemoMesh, what: &str, text: &str) {
        demo.report.check(what, !self.succeeded && self.says(text), self.notes.trim());
    }
}

/// Runs a command line in the scenario's folder. The first word names one of Ursa's programs.
async fn command(demo: &DemoMesh, line: &str) -> anyhow::Result<Output> {
    let (program, arguments) = line.split_once(' ').context("a command has arguments")?;
    let mut command = tokio::process::Command::new(demo.places.program(program));
    command.args(arguments.split(' ')).current_dir(&demo.places.data).env_clear();
    let done = command.stdin(std::process::Stdio::null()).output().await?;
    Ok(Output {
        succeeded: done.status.success(),
        data: String::from_utf8_lossy(&done.stdout).into_owned(),
        notes: String::from_utf8_lossy(&done.stderr).into_owned(),
    })
}

/// Runs `ursactl` against the first node of the global control plane, with the token in a file.
async fn ursactl_with(demo: &DemoMesh, token_file: &str, words: &str) -> anyhow::Result<Output> {
    let node = demo.topology.globals.first().context("a global")?;
    let ca = demo.places.ca_file(&node.name());
    let ca = ca.strip_prefix(&demo.places.data)?.display();
    command(
        demo,
        &format!(
            "ursactl --address {}:5682 --ca-file {ca} --token-file {token_file} {words}",
            node.ip
        ),
    )
    .await
}

/// Runs `ursactl` against the global control plane, as its administrator.
async fn ursactl(demo: &DemoMesh, words: &str) -> anyhow::Result<Output> {
    ursactl_with(demo, "global-1/admin-user-token", words).await
}

/// Repeats a command of `ursactl` until its output passes a test.
async fn until(demo: &DemoMesh, what: &str, words: &str, is_done: impl Fn(&Output) -> bool) -> anyhow::Result<()> {
    wait_through(what, START_TIMEOUT * 2, POLL * 10, async || {
        let output = ursactl(demo, words).await?;
        Ok(PollOutcome::when(is_done(&output), (), || format!("{output:?}")))
    })
    .await?;
    Ok(())
}

/// Backs up a control plane into `file`. The key that opens it is `backup-key`.
async fn back_up(demo: &DemoMesh, program: &str, node: &str, file: &str) -> anyhow::Result<()> {
    let recipient = demo.places.data.join("recipient");
    if !recipient.exists() {
        std::fs::write(
            recipient,
            command(demo, &format!("{program} backup keys --out backup-key")).await?.ok()?,
        )?;
    }
    command(
        demo,
        &format!("{program} backup --config config/{node}.yaml --recipient-file recipient --out {file}"),
    )
    .await?
    .ok()?;
    Ok(())
}

/// Returns the root certificates of a zone, as the global control plane has them.
async fn roots(demo: &DemoMesh, zone: &str) -> anyhow::Result<Vec<Value>> {
    let trusts = demo.global()?.get_json("/meshes/default/meshtrusts").await?;
    let of_zone = trusts["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|trust| trust["labels"]["kuma.io/zone"] == zone);
    Ok(of_zone
        .filter_map(|trust| trust["spec"]["caBundles"].as_array())
        .flatten()
        .cloned()
        .collect())
}

/// Returns a MeshTimeout that selects no proxy.
fn marker(name: &str, seconds: u32) -> Value {
    let rules = json!([{"default": {"idleTimeout": format!("{seconds}s")}}]);
    json!({"type": "MeshTimeout", "mesh": "default", "name": name, "spec": {"targetRef": {"kind": "Dataplane", "labels": {"no": "proxy"}}, "rules": rules}})
}
