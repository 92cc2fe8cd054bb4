//! Tests the GUI in a real browser, through `ursactl gui`: it shows resources, adds one, and shows another user's change without a reload.
//! Needs the built programs, Chromium and its driver.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use ursa_bench::scale::{
    federation::MultiZoneDeployment, sidecar::TrafficReportControl, sidecars::SimulatedSidecarFleet, topology::ZoneSize,
};
use ursa_harness::browser::{self, BrowserTab, ENTER, TAB};
use ursa_harness::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::{ProcessFleet, ProcessSpec};
use ursa_test_kit::{network, patience};

mod incidents;
mod map;

/// Text that would load an image and rename the page if it were treated as markup.
const MARKUP: &str = "<img src=x onerror=document.title='markup'>";

/// The GUI pages in the menu: the path of each page, and a text that it must show.
const PAGES: [(&str, &str); 11] = [
    ("", "svc-1 in"),
    ("traffic", "In the last 15 minutes:"),
    ("why", "Explain"),
    ("zones", "on-premises"),
    ("policies", "MeshTimeout"),
    ("meshes", "Meshes"),
    ("services", "50 %"),
    ("dataplanes", "dp-1"),
    ("history", "of the newest"),
    ("events", "Events"),
    ("apply", "Apply"),
];

/// Moves the test into its own network namespace. Returns the folder of the built programs and the path of the browser's driver.
fn programs() -> Option<(&'static Path, PathBuf)> {
    network::isolate();
    let bin = crate::programs(&["global-cp", "zone-cp", "ursactl"])?;
    let Some(driver) = browser::driver() else {
        ursa_test_kit::skip(browser::MISSING);
        return None;
    };
    Some((bin, driver))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_shows_and_changes_the_mesh() {
    let Some((bin, driver)) = programs() else { return };
    let dir = tempfile::tempdir().unwrap();
    let fleet = ProcessFleet::new(dir.path()).unwrap();
    if let Err(error) = scenario(&fleet, dir.path(), bin, driver).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().join("logs").display());
    }
}

/// A control plane, and its GUI.
struct Plane {
    api: SocketAddr,
    ca: PathBuf,
    token: PathBuf,
    /// The GUI's URL as `ursactl gui` prints it, including the access key.
    address: String,
}

/// Starts the control plane `program`, and `ursactl gui` for it. `more` holds additional settings for the control plane's configuration
/// file.
async fn start(fleet: &ProcessFleet, dir: &Path, bin: &Path, program: &str, more: Value) -> anyhow::Result<Plane> {
    let [api, diagnostics] = [(); 2].map(|()| network::next_address());
    let (home, config) = (dir.join(program), dir.join(format!("{program}.yaml")));
    let mut content = json!({"data_dir": home, "api": {"address": api}, "diagnostics": {"address": diagnostics}});
    content
        .as_object_mut()
        .context("an object")?
        .extend(more.as_object().cloned().unwrap_or_default());
    std::fs::write(&config, content.to_string())?;
    let run = ProcessSpec::new(program, bin.join(program))
        .arg("run")
        .opt("--config", config.display());
    fleet.start(run.ready_at(diagnostics, "/ready"))?;
    fleet.wait_ready(program, patience::deadline()).await?;

    let (ca, token) = (home.join("tls/ca.crt"), home.join("admin-user-token"));
    let address = browser::serve(fleet, &format!("gui-of-{program}"), &bin.join("ursactl"), api, &ca, &token).await?;
    Ok(Plane { api, ca, token, address })
}

/// Adds a resource as a user does: previews the change, then applies it.
async fn apply(tab: &BrowserTab, resource: &Value, wanted: &str) -> anyhow::Result<()> {
    tab.click("//nav/a[.='Policies']").await?;
    tab.shows("Apply").await?;
    tab.click("//nav/a[.='Apply']").await?;
    tab.shows("Show what would change").await?;
    tab.write("//textarea", &resource.to_string()).await?;
    tab.click("//button[.='Show what would change']").await?;
    tab.shows("create MeshAccessLog marked").await?;
    tab.click("//button[.='Apply']").await?;
    tab.shows(wanted).await
}

async fn scenario(fleet: &ProcessFleet, dir: &Path, bin: &Path, driver: PathBuf) -> anyhow::Result<()> {
    let port = || json!({"address": network::next_address()});
    let global = start(fleet, dir, bin, "global-cp", json!({"kds": port()})).await?;
    let zone = json!({"zone": "east", "dp_server": port(), "monitoring": port()});
    let zone = start(fleet, dir, bin, "zone-cp", zone).await?;
    let tab = BrowserTab::open(fleet, &driver).await?;

    let format = json!({"type": "Plain", "plain": MARKUP});
    let log = json!({"type": "MeshAccessLog", "mesh": "default", "name": "marked", "spec": {"targetRef": {"kind": "Mesh"}, "to": [{
        "targetRef": {"kind": "Mesh"}, "default": {"backends": [{"type": "File", "file": {"path": "/dev/null", "format": format}}]}}]}});
    tab.visit(&zone.address).await?;
    tab.shows("zone east").await?;
    apply(&tab, &log, "This zone has it").await?;

    tab.visit(&global.address).await?;
    tab.shows("Control plane").await?;
    tab.shows("mesh-system:admin").await?;
    apply(&tab, &log, "All connected zones have it").await?;

    let (base, _) = global.address.split_once("#key").context("no key")?;
    tab.visit(&format!("{base}#/meshes/default/meshaccesslogs/marked")).await?;
    tab.shows(MARKUP).await?;
    let title = tab.run("return document.title").await?;
    anyhow::ensure!(title == "marked · Ursa · global", "{title}");

    tab.visit(&format!("{base}#/meshes/default/meshtimeouts")).await?;
    tab.shows("in default").await?;
    let other =
        TestHttpClient::new(HttpTarget::Tls(global.api, TlsTrustRoots::from_ca_file(&global.ca)?)).with_token_file(&global.token)?;
    let timeout = json!({"type": "MeshTimeout", "mesh": "default", "name": "by-somebody-else", "labels": {"ursa.io/set": "git"},
        "spec": {"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}});
    other
        .put("/meshes/default/meshtimeouts/by-somebody-else", &timeout)
        .await?
        .success()?;
    tab.shows("by-somebody-else").await?;

    // Check that the GUI does not overwrite a concurrent write by another user.
    tab.click("//a[.='by-somebody-else']").await?;
    tab.shows("Delete").await?;
    tab.click("//button[.='Change']").await?;
    tab.shows("Close").await?;
    let keeps_labels = "return document.querySelector('textarea').value.includes('ursa.io/set')";
    tab.returns(keeps_labels, &json!(true)).await?;
    let mut theirs = timeout.clone();
    theirs["spec"]["to"][0]["default"]["idleTimeout"] = json!("30s");
    other
        .put("/meshes/default/meshtimeouts/by-somebody-else", &theirs)
        .await?
        .success()?;
    tab.write("//textarea", &timeout.to_string()).await?;
    tab.click("//button[.='Show what would change']").await?;
    tab.shows("has changed since you read it").await?;

    // Roll back the other user's last change.
    tab.visit(&format!("{base}#/history/MeshTimeout/default/by-somebody-else")).await?;
    tab.shows("changed MeshTimeout by-somebody-else").await?;
    tab.click("//ol/li[1]/button").await?;
    tab.shows("Roll back…").await?;
    tab.click("//button[.='Roll back…']").await?;
    tab.shows("This would change 1 resource").await?;
    tab.click("//button[.='Roll back now']").await?;
    tab.shows("All connected zones have it").await?;
    let now = other
        .get("/meshes/default/meshtimeouts/by-somebody-else")
        .await?
        .success()?
        .json::<Value>()?;
    anyhow::ensure!(now["spec"] == timeout["spec"], "{now}");

    tab.visit(&format!("{base}#/meshes/default/_why/nobody/backend")).await?;
    tab.shows("The call does not work").await?;
    tab.shows("There is no proxy, workload or service").await?;

    // The zone has never connected, so the user must accept a warning both to drain it and to undrain it.
    other
        .put("/zones/north", &json!({"type": "Zone", "name": "north"}))
        .await?
        .success()?;
    tab.visit(&format!("{base}#/zones/north")).await?;
    tab.shows("it has never been drained").await?;
    for (action, result) in [
        ("Drain", "10 % of its calls go to other zones"),
        ("Undrain", "100 % of its calls are back"),
    ] {
        tab.click(&format!("//button[.='{action}…']")).await?;
        tab.shows("Accept the warnings above").await?;
        tab.click("//input[@name='force']").await?;
        tab.click(&format!("//button[.='{action}']")).await?;
        tab.shows(result).await?;
    }

    // If the control plane hangs, the page must report that without any user action.
    tab.visit(&format!("{base}#/")).await?;
    tab.shows("Control plane").await?;
    fleet.signal("global-cp", Signal::SIGSTOP)?;
    let told = tab.shows("The control plane does not answer").await;
    fleet.signal("global-cp", Signal::SIGCONT)?;
    told?;

    // A request without the access key, as from another website in the browser, must be rejected.
    let stranger = TestHttpClient::new(HttpTarget::Tcp(
        base.trim_start_matches("http://").trim_end_matches("/gui/").parse()?,
    ));
    let refused = stranger.get("/config").await?;
    anyhow::ensure!(refused.status == 403, "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gui_stays_readable_with_300_services_in_five_zones() {
    let Some((bin, driver)) = programs() else { return };
    let dir = tempfile::tempdir().unwrap();
    if let Err(error) = Box::pin(large_mesh(dir.path(), bin, &driver)).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

/// Real control planes and simulated sidecars. In each zone, half of the calls to `svc-1` fail, and `svc-0` has no proxy that is connected.
async fn large_mesh(dir: &Path, bin: &Path, driver: &Path) -> anyhow::Result<()> {
    let size = ZoneSize {
        proxies: 59,
        services: 60,
        callers: 0,
        by_name: false,
    };
    let mut federation = MultiZoneDeployment::start(bin, dir, crate::address()).await?;
    federation.global.make_mesh().await?;
    let reports = Arc::new(TrafficReportControl::default());
    let mut zones = Vec::new();
    for name in ["east", "west", "north", "south", "on-premises"] {
        let zone_cp = federation.zone(name, json!({})).await?;
        zone_cp.wait_for_mesh().await?;
        let mut sidecars = SimulatedSidecarFleet::in_zone(&zone_cp, name)?;
        sidecars.prepare(&zone_cp, size).await?;
        sidecars.connect();
        sidecars.report(size, &reports);
        zones.push((zone_cp, sidecars));
    }
    let global = &federation.global;
    let (fleet, api) = (global.fleet(), (global.ip, port::API).into());
    let token = fleet.dir().join("global-cp/admin-user-token");
    let address = browser::serve(fleet, "gui", &bin.join("ursactl"), api, &global.ca_file(), &token).await?;
    let (base, _) = address.split_once("#key").context("no key")?;
    let tab = BrowserTab::open(fleet, driver).await?;
    tab.visit(&address).await?;
    tab.shows("svc-1 in").await?;

    // Save the screenshots in the build folder, next to the folder of the programs.
    let pictures = bin.with_file_name("gui");
    for (page, text) in PAGES {
        tab.visit(&format!("{base}#/{page}")).await?;
        tab.shows(text).await?;
        tab.check_layout(&pictures, if page.is_empty() { "overview" } else { page }).await?;
    }
    tab.visit(&format!("{base}#/_kri/kri_msvc_default_west__svc-1_")).await?;
    for text in ["50%", "svc-12", "In the last 15 minutes:"] {
        tab.shows(text).await?;
    }
    tab.check_layout(&pictures, "service").await?;

    map::stays_bounded(&tab, base, &pictures).await?;
    roll_out(&tab, base, &pictures).await?;

    // Check keyboard navigation. The user can skip the menu and the alarms with one key each. The table of calls between services must be
    // reachable even with 300 services.
    tab.visit(&format!("{base}#/traffic")).await?;
    tab.run("location.reload()").await?;
    tab.shows("svc-1 in").await?;
    tab.shows("In the last 15 minutes:").await?;
    let headline = tab.run("return document.querySelector('.headline').textContent").await?;
    anyhow::ensure!(!headline.to_string().contains("All is well"), "{headline}");
    let first = tab.press(TAB).await?;
    anyhow::ensure!(first == "Skip to content", "the first stop is {first:?}");
    tab.press(ENTER).await?;
    for _ in 0..60 {
        let stop = tab.press(TAB).await?;
        if stop.starts_with("Skip") && stop.ends_with("alarms") {
            tab.press(ENTER).await?;
        }
        if tab.run("return document.activeElement.closest('tbody a') !== null").await? == true {
            return Ok(());
        }
    }
    anyhow::bail!("60 stops of the keyboard do not reach the table of edges")
}

/// A user previews the plan of a change, rolls it out in waves, pauses it and rolls it back.
async fn roll_out(tab: &BrowserTab, base: &str, pictures: &Path) -> anyhow::Result<()> {
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "7s"}}}]);
    let timeout = json!({"type": "MeshTimeout", "mesh": "default", "name": "a-shorter-timeout", "spec": {"to": to}});
    tab.visit(&format!("{base}#/apply")).await?;
    tab.shows("Show what proxies would get").await?;
    tab.write("//textarea", &timeout.to_string()).await?;
    tab.click("//button[.='Show what proxies would get']").await?;
    tab.shows("Zone west: 59 of").await?;
    tab.click("//details[1]/summary").await?;
    tab.shows("+ \"7s\"").await?;
    tab.check_layout(pictures, "plan").await?;
    tab.write("//input[@name='waves']", "east 50%; east; west,north").await?;
    tab.click("//button[.='Roll out']").await?;
    for text in ["wave 1 of 4 (east 50%)", "next step in 5 min", "calls, failed"] {
        tab.shows(text).await?;
    }
    tab.check_layout(pictures, "rollouts").await?;
    // The rollout's name links to its own page, which has the same buttons and the full diff.
    tab.click("//h3/a").await?;
    for text in ["Rollout a-shorter-timeout", "requestTimeout: 7s", "Promote…"] {
        tab.shows(text).await?;
    }
    for (button, text) in [
        ("Promote…", "Promote now"),
        ("Promote now", "wave 2 of 4"),
        ("Pause", "paused in wave 2"),
        ("Roll back", "aborted in wave 2"),
    ] {
        tab.click(&format!("//button[.='{button}']")).await?;
        tab.shows(text).await?;
    }
    Ok(())
}
