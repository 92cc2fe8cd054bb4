//! Tests how the GUI shows incidents. `incidents.js` supplies the alarms, because real ones of this age and variety would take an hour.

use std::path::Path;

use serde_json::json;
use ursa_harness::browser::BrowserTab;
use ursa_harness::processes::ProcessFleet;
use ursa_test_kit::network;

use super::{MARKUP, map::has};

/// Selects the button of the time range that the charts show.
const RANGE: &str = "#timeline [aria-pressed=true]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incident_is_listed_once_and_has_its_change_and_notifications() {
    let Some((bin, driver)) = super::programs() else { return };
    let dir = tempfile::tempdir().unwrap();
    let fleet = ProcessFleet::new(dir.path()).unwrap();
    if let Err(error) = Box::pin(scenario(&fleet, dir.path(), bin, &driver)).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().join("logs").display());
    }
}

async fn scenario(fleet: &ProcessFleet, dir: &Path, bin: &Path, driver: &Path) -> anyhow::Result<()> {
    let settings = json!({"kds": {"address": network::next_address()}});
    let global = super::start(fleet, dir, bin, "global-cp", settings).await?;
    let pictures = bin.with_file_name("gui");
    let tab = BrowserTab::open(fleet, driver).await?;
    tab.visit(&global.address).await?;
    tab.shows("No proxy has reported a call").await?;
    has(&tab, RANGE, &["15 minutes"]).await?;

    let script = format!("const markup = {};\n{}", json!(MARKUP), include_str!("incidents.js"));
    tab.run(&script).await?;
    let titles = [
        "Calls from report to cart are denied",
        "Calls to cart fail: 100%",
        "Calls to pay fail: 100%",
    ];
    has(&tab, ".incidents b", &titles).await?;
    let affected = ["This also affects checkout in east", "This also affects db in east"];
    has(&tab, ".affected", &affected).await?;
    // Only the ingress of zone north has no alarm, so only its finding is listed and counted.
    has(&tab, ".lines:not(.incidents) .badge", &["failed"]).await?;
    tab.shows("Other zones cannot call zone north").await?;
    has(&tab, ".headline strong", &["3 things are wrong."]).await?;
    has(&tab, RANGE, &["hour"]).await?;
    tab.check_layout(&pictures, "overview-incidents").await?;

    // The incident began 40 minutes ago. A shorter range that the user chose on another page must not hide its start.
    tab.click("//button[.='5 minutes']").await?;
    has(&tab, RANGE, &["5 minutes"]).await?;
    tab.click("//a[.='Calls to cart fail: 100%']").await?;
    has(&tab, "h1", &["Incident"]).await?;
    has(&tab, RANGE, &["hour"]).await?;
    let first = "return document.querySelector('.story li > :last-child')?.textContent";
    let cause = format!("Probably the cause: revision 7 of zone east (MeshTimeout {MARKUP})");
    tab.returns(first, &json!(cause)).await?;
    tab.shows("A notification was sent to chat").await?;
    tab.shows(&format!("Notifications do not reach pager: {MARKUP}")).await?;
    tab.check_layout(&pictures, "incident-timeline").await
}
