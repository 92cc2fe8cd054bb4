//! Tests the GUI's map, on the Overview and on its own page, with the demo's shop and real Envoys, and with 300 services.
//!
//! With `GUI_PICTURE=FILE`, the test of the shop also saves the picture of the README.

use std::path::Path;

use anyhow::Context as _;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use ursa_demo::{greet, shop};
use ursa_harness::browser::{self, BrowserTab, ENTER};
use ursa_harness::mesh::topology::{DemoTopology, port};
use ursa_harness::mesh::{DemoMesh, DemoOptions};
use ursa_harness::processes::ProcessFleet;

/// The maximum numbers of services and arrows on the map.
const LIMITS: (usize, usize) = (20, 28);
/// A script that returns the positions of the map's nodes.
const POSITIONS: &str = "return [...document.querySelectorAll('.node')].map((node) => node.getAttribute('transform'))";

/// Returns a script that lists the sorted texts of the elements that match a CSS selector.
fn texts(selector: &str) -> String {
    format!("return [...document.querySelectorAll('{selector}')].map((one) => one.textContent).sort()")
}

/// Waits until the sorted texts of the elements that match a CSS selector equal `wanted`.
pub(super) async fn has(tab: &BrowserTab, selector: &str, wanted: &[&str]) -> anyhow::Result<()> {
    tab.returns(&texts(selector), &json!(wanted)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_names_the_root_of_an_outage_in_the_shop() {
    let Some((bin, driver)) = super::programs() else { return };
    let Some(_) = crate::programs(&["dataplane", "zone-ingress"]) else {
        return;
    };
    let Some(envoy) = ursa_test_kit::envoy::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let options = DemoOptions {
        out: dir.path().to_owned(),
        resources: Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/demo"),
        bin: bin.to_owned(),
        envoy,
        check: false,
        nodes: 1,
        changes: 0,
        kills: 0,
        slack: 1,
    };
    if let Err(error) = Box::pin(outage(&options, &driver)).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

async fn outage(options: &DemoOptions, driver: &Path) -> anyhow::Result<()> {
    let mut demo = DemoMesh::prepare("map", DemoTopology::with_globals(options.nodes), options)?;
    let _shop = greet::start(&mut demo, options, greet::DemoVariant::Mesh).await?;
    let global = demo.topology.globals.first().context("no global control plane")?;
    let (ca, token) = (demo.places.ca_file(&global.name()), demo.places.admin_token_file(&global.name()));
    let dir = options.out.join("browser");
    std::fs::create_dir_all(&dir)?;
    let (fleet, ursactl) = (ProcessFleet::new(&dir)?, demo.places.program("ursactl"));
    let address = browser::serve(&fleet, "gui", &ursactl, (global.ip, port::API).into(), &ca, &token).await?;
    let pictures = options.bin.with_file_name("gui");
    let tab = BrowserTab::open(&fleet, driver).await?;
    tab.resize(1440, 1040).await?;
    tab.visit(&address).await?;
    tab.shows("Control plane").await?;
    // The first page has the map and the charts. It lacks the warnings from the demo's start, which are over.
    has(&tab, ".area text", &["east", "west"]).await?;
    tab.shows("In the last 15 minutes:").await?;
    let has_old_warning = "return document.body.innerText.includes('ConfigIncomplete')";
    tab.returns(has_old_warning, &json!(false)).await?;

    has(
        &tab,
        ".tabs a",
        &["Alarms", "History", "Overview", "Policies", "Services", "Traffic"],
    )
    .await?;
    tab.click("//nav/a[.='Traffic']").await?;
    has(&tab, ".pages a", &["Map", "Tap", "Traffic", "Why"]).await?;
    tab.click("//nav/a[.='Map']").await?;
    has(&tab, "h1", &["Map"]).await?;
    has(&tab, ".area text", &["east", "west"]).await?;
    has(
        &tab,
        ".node .name",
        &["backend", "cart", "catalog", "checkout", "db", "frontend", "pay", "web"],
    )
    .await?;
    tab.returns("return document.querySelectorAll('.arrow').length", &json!(6)).await?;
    has(&tab, ".node.bad .name", &[]).await?;
    let ways = "return [...new Set([...document.querySelectorAll('.way')].map((one) => one.textContent))].sort()";
    tab.returns(ways, &json!(["HTTP · mTLS", "TCP · mTLS", "gRPC · mTLS"])).await?;
    tab.shows("cannot see whether the queries in them work").await?;
    let before = tab.run(POSITIONS).await?;

    shop::set_outage(shop::DemoOutage::Pay, true).await?;
    // Check only the services that the map marks as failing. On a busy machine, it may also mark other services as slow.
    has(&tab, ".node.bad.root .name", &["pay"]).await?;
    has(&tab, ".node.bad.consequence .name", &["checkout"]).await?;
    tab.shows("ROOT CAUSE").await?;
    tab.shows(" wrong.").await?;
    let after = tab.run(POSITIONS).await?;
    let is_same_graph = before.as_array().map(Vec::len) == after.as_array().map(Vec::len);
    anyhow::ensure!(!is_same_graph || before == after, "the outage has moved nodes: {before} {after}");
    overview_shows_the_outage_once(&tab, &pictures).await?;
    tab.check_layout(&pictures, "map-outage").await?;
    fits_a_phone_and_zooms(&tab).await?;
    anyhow::ensure!(
        ursa_harness::mesh::final_checks::at_rest(&mut demo).await,
        "{:?}",
        demo.report.failures()
    );

    // Press Enter on the service that is marked as the root cause. The map must then show the whole call chain of that service.
    tab.run("document.querySelector('.node.bad.root').focus()").await?;
    tab.press(ENTER).await?;
    has(&tab, ".node .name", &["checkout", "pay", "web"]).await?;
    tab.returns("return location.hash", &json!("#/map/kri_msvc_default_west__pay_"))
        .await?;

    let is_linked =
        "return [...document.querySelectorAll('.lines a')].some((one) => one.textContent.startsWith('Calls to pay in west fail'))";
    tab.returns(is_linked, &json!(true)).await?;
    tab.click("//li/a[contains(., 'Calls to pay in west fail')]").await?;
    for text in [
        "Acknowledge",
        "In the last 15 minutes:",
        "No notification was sent: there is no receiver",
        "The call does not work: ",
        "got gRPC status INTERNAL",
    ] {
        tab.shows(text).await?;
    }
    tab.click("//button[.='Show the failing requests']").await?;
    tab.shows("gRPC 13").await?;
    tab.check_layout(&pictures, "incident").await?;
    tab.click("//a[.='All steps']").await?;
    let fields = "return [...document.querySelectorAll('main input')].map(({ value }) => value)";
    tab.returns(fields, &json!(["checkout", "pay"])).await?;
    acknowledge(&tab, &pictures).await?;
    tap(&tab, &pictures).await
}

/// Checks the first page during the outage of `pay`, and returns to the page Map.
async fn overview_shows_the_outage_once(tab: &BrowserTab, pictures: &Path) -> anyhow::Result<()> {
    tab.click("//nav/a[.='Overview']").await?;
    has(tab, "h1", &["Overview"]).await?;
    has(tab, ".node.bad.root .name", &["pay"]).await?;
    tab.shows("This also affects checkout in east").await?;
    tab.shows("In the last 15 minutes:").await?;
    let failures = "return [...document.querySelectorAll('.lines li')].map((one) => one.textContent.match(/Calls to (.*?) fail/)?.[1])
        .filter(Boolean)";
    tab.returns(failures, &json!(["pay in west"])).await?;
    if let Some(file) = std::env::var_os("GUI_PICTURE") {
        tab.resize(1280, 1040).await?;
        tab.run("document.documentElement.style.scrollbarWidth = 'none'").await?;
        tab.screenshot(Path::new(&file), "light").await?;
    }
    tab.check_layout(pictures, "overview-outage").await?;
    tab.click("//h2/a[.='Map']").await?;
    has(tab, "h1", &["Map"]).await?;
    has(tab, ".node.bad.root .name", &["pay"]).await
}

/// Taps the failing requests of a service, among which one has markup in its path.
async fn tap(tab: &BrowserTab, pictures: &Path) -> anyhow::Result<()> {
    tab.run("location.hash = '#/meshes/default/_tap/checkout/failed'").await?;
    tab.shows("checkout-1 in east").await?;
    let mut web = tokio::net::TcpStream::connect("127.0.1.64:20003").await?;
    web.write_all(b"GET /<i>x HTTP/1.1\r\nhost: checkout\r\n\r\n").await?;
    tab.shows("GET /<i>x").await?;
    tab.check_layout(pictures, "tap").await?;
    tab.click("//button[.='By caller']").await?;
    has(tab, "tbody code", &["web in east"]).await?;
    tab.check_layout(pictures, "tap-by-caller").await
}

/// Checks that the map needs neither smaller text nor more than 400 pixels, and that the buttons zoom it.
async fn fits_a_phone_and_zooms(tab: &BrowserTab) -> anyhow::Result<()> {
    let is_readable_and_fits = "const frame = document.querySelector('.map');
         return [frame.querySelector('svg').getScreenCTM().a >= 0.95, frame.scrollWidth <= frame.clientWidth]";
    tab.resize(400, 1400).await?;
    tab.returns(is_readable_and_fits, &json!([true, true])).await?;
    for _ in 0..2 {
        tab.click("//button[@aria-label='Zoom in']").await?;
    }
    tab.returns(is_readable_and_fits, &json!([true, false])).await?;
    tab.click("//button[.='Fit']").await?;
    tab.returns(is_readable_and_fits, &json!([true, true])).await?;
    tab.resize(1440, 1400).await
}

/// Acknowledges the outage on the page Alarms with a comment that must stay text, and undoes that on the page that notifications link to.
async fn acknowledge(tab: &BrowserTab, pictures: &Path) -> anyhow::Result<()> {
    let card = "//section[contains(h3, 'Calls to pay in west fail')]";
    tab.click("//nav/a[.='Alarms']").await?;
    tab.shows("This affects checkout").await?;
    tab.write(&format!("{card}//input"), super::MARKUP).await?;
    tab.click(&format!("{card}//button[.='Acknowledge']")).await?;
    tab.shows(&format!("by mesh-system:admin: {}", super::MARKUP)).await?;
    tab.check_layout(pictures, "alarms").await?;
    tab.click(&format!("{card}/h3/a")).await?;
    tab.shows("mesh-system:admin acknowledged it").await?;
    tab.click(&format!("{card}//button[.='Unacknowledge']")).await?;
    has(tab, ".acknowledgement b", &[]).await
}

/// Checks that each view of a mesh with 300 services keeps to [`LIMITS`], and says what it leaves out.
pub(super) async fn stays_bounded(tab: &BrowserTab, base: &str, pictures: &Path) -> anyhow::Result<()> {
    let (nodes, arrows) = LIMITS;
    let is_bounded = format!(
        "const count = (selector) => document.querySelectorAll(selector).length;
         return count('.node') > 1 && count('.node') <= {nodes} && count('.arrow') > 0 && count('.arrow') <= {arrows}"
    );
    for (view, text) in [
        ("busiest", "the busiest part"),
        ("kri_msvc_default_west__svc-1_", "one service and its neighbours"),
        ("", "the faults and their neighbours"),
    ] {
        tab.visit(&format!("{base}#/map/{view}")).await?;
        tab.shows(text).await?;
        tab.shows("It leaves out 2").await?;
        tab.returns(&is_bounded, &json!(true)).await?;
    }
    tab.check_layout(pictures, "map").await
}
