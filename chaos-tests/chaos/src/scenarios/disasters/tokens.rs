//! Tokens leak, and are replaced as `docs/operate/tokens.md` says.
use anyhow::Context as _;
use serde_json::Value;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT};
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::metrics::ScrapedMetrics;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use super::{command, until, ursactl, ursactl_with};
use crate::scenarios::outage;

const ALLOWED: [AllowedLogLine; 1] = [AllowedLogLine {
    process: "",
    text: "is revoked",
    reason: "the scenario has revoked the token",
}];

/// Returns the id of the valid token that has this holder, or that this proxy uses.
async fn id_of(demo: &DemoMesh, holder: &str) -> anyhow::Result<String> {
    let list: Value = serde_json::from_str(&ursactl(demo, "token list -o json").await?.ok()?)?;
    let token = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|token| token["holder"] == holder || token["usedBy"]["names"][0] == holder);
    Ok(token
        .and_then(|token| token["id"].as_str())
        .with_context(|| format!("no token of {holder} in {list}"))?
        .to_owned())
}

/// Waits until a metric of zone west has this value.
async fn west_has(demo: &mut DemoMesh, what: &str, metric: &str, wanted: usize) -> anyhow::Result<()> {
    let (diagnostics, wanted) = (demo.diagnostics(demo.topology.zone("west").ip), f64::from(u32::try_from(wanted)?));
    let (_, took) = wait_through(what, WAIT_TIMEOUT, POLL, async || {
        let value = ScrapedMetrics::parse(&diagnostics.get("/metrics").await?.text()).sum(metric);
        Ok(PollOutcome::when(value == Some(wanted), (), || format!("{metric} is {value:?}")))
    })
    .await?;
    demo.report.did(what, took);
    Ok(())
}

async fn administrator(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let data = demo.places.data.clone();
    std::fs::copy(data.join("global-1/admin-user-token"), data.join("leaked"))?;
    let thief = ursactl_with(
        demo,
        "leaked",
        "token user --name thief --group mesh-system:admin --valid-for 3650d",
    )
    .await?
    .ok()?;
    std::fs::write(data.join("thief"), thief)?;
    demo.report
        .injected("leak", "a thief issues another administrator's token with the leaked one");
    id_of(demo, "thief").await?;
    ursactl(demo, "token revoke -f leaked").await?.must_refuse(
        demo,
        "the caller's own token is not revoked by mistake",
        "lock yourself out",
    );
    ursactl_with(demo, "thief", "token revoke -f leaked").await?.ok()?;
    until(demo, "the node's file has a new token", "token list", |list| list.succeeded).await?;

    let made = command(demo, "global-cp token admin --config config/global-1.yaml").await?.ok()?;
    std::fs::write(data.join("owner"), made)?;
    let renewed = ursactl_with(demo, "owner", "token rotate-key user --revoke-old --yes")
        .await?
        .ok()?;
    std::fs::write(data.join("owner"), renewed)?;
    for file in ["leaked", "thief"] {
        ursactl_with(demo, file, "token list")
            .await?
            .must_refuse(demo, &format!("the token in {file} is refused"), "token");
    }
    ursactl_with(demo, "owner", "token list").await?.ok()?;
    until(demo, "the node's file has a token of the new key", "token list", |list| {
        list.succeeded
    })
    .await
}

async fn proxy(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let zone = demo.topology.zone("west").clone();
    let (proxy, all) = (zone.sidecars.first().context("a sidecar")?, zone.proxies().count());
    ursactl(demo, "token rotate-key dataplane").await?.ok()?;
    let early = ursactl(demo, "token rotate-key dataplane --finish").await?;
    early.must_refuse(
        demo,
        "an old key stays while proxies use its tokens",
        "still use tokens of an old key",
    );
    let id = id_of(demo, &format!("{} in west", proxy.dataplane)).await?;
    ursactl(demo, &format!("token revoke {id}")).await?.ok()?;
    west_has(demo, "the revoked proxy is disconnected", "xds_connected_proxies", all - 1).await?;
    let issue = format!(
        "token dataplane --name {} --workload {} --valid-for 24h",
        proxy.dataplane, proxy.workload
    );
    std::fs::write(demo.places.token_file(&proxy.name), ursactl(demo, &issue).await?.ok()?)?;
    west_has(demo, "it connects with a new token in its file", "xds_connected_proxies", all).await
}

async fn zone(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let (file, id) = (
        demo.places.token_file(&demo.topology.zone("west").control_plane()),
        id_of(demo, "west").await?,
    );
    ursactl(demo, &format!("token revoke {id}")).await?.ok()?;
    west_has(demo, "the revoked zone is disconnected", "kds_zone_active_connections", 0).await?;
    let issue = async |demo: &DemoMesh, life: &str| ursactl(demo, &format!("token zone --zone west --valid-for {life}")).await?.ok();
    std::fs::write(&file, issue(demo, "24h").await?)?;
    west_has(demo, "it connects with a new token in its file", "kds_zone_active_connections", 1).await?;
    std::fs::write(&file, issue(demo, "2s").await?)?;
    west_has(demo, "a metric counts a token that expires", "tokens_expiring", 1).await?;
    until(demo, "the check names it", "check", |check| {
        !check.succeeded && check.says("The token of zone west expired")
    })
    .await?;
    std::fs::write(&file, issue(demo, "24h").await?)?;
    until(demo, "all is well", "check", |check| check.succeeded).await
}

pub(super) async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.allowed.extend(ALLOWED);
    demo.allowed.extend(outage::GONE);
    administrator(demo).await?;
    proxy(demo).await?;
    zone(demo).await
}
