//! After step 4: traffic statistics reveal a timeout policy that is too short. An alarm names the revision that caused the failures, and
//! clears after a rollback in the browser. The calls then continue for [`super::rollout`].
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::browser::{self, BrowserTab};
use ursa_harness::client::{ConnectionMode, TestHttpClient};
use ursa_harness::mesh::topology::port;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT};
use ursa_harness::processes::{PollOutcome, ProcessFleet, wait_through};
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan};

/// Calls per second.
const RATE: u32 = 25;
/// A call to this path takes 30 ms, which exceeds the timeout that this step sets on purpose.
const PATH: &str = "/?takes=30";
/// Time limit for each wait in this step. It is long because alarms first need two minutes of calls as a baseline. An alarm then fires
/// after about two minutes, and clears after about one minute.
const WAIT_LIMIT: Duration = Duration::from_secs(300);
/// Poll interval. The global control plane updates its numbers once a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time from the first counted calls between a caller and a service until the zone reports that pair (an edge) as new.
const EDGE_DELAY: Duration = Duration::from_secs(3);
/// The API path of the timeout policy that is too short on purpose.
const POLICY: &str = "/meshes/default/meshtimeouts/impatient-frontend";

/// Runs the alarm step and the rollout step under constant calls.
///
/// # Errors
/// If calls are not counted, or the alarm does not fire or clear.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("Traffic: a wrong timeout, and an alarm that names it");
    let mut template = demo.call();
    template.path = PATH.into();
    let load = LoadGenerator::start(LoadPlan {
        name: "calls that take 30 ms".into(),
        template,
        rate: RATE,
        mode: ConnectionMode::KeptAlive,
        // Accept every response, because the short timeout makes most of these calls fail on purpose.
        judge: Arc::new(|_| Ok("answered".to_owned())),
    });
    let found = async {
        find(demo).await?;
        super::rollout::run(demo).await
    }
    .await;
    load.stop().await;
    found
}

async fn find(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let global = demo.global()?;
    let (_, took) = wait_through(
        "the global control plane has the calls",
        WAIT_TIMEOUT * demo.slack,
        POLL_INTERVAL,
        async || {
            let traffic: Value = global.get("/traffic?service=backend&window=10s").await?.success()?.json()?;
            let rate = traffic["total"]["callsPerSecond"].as_f64().unwrap_or(0.0);
            Ok(PollOutcome::when(rate > f64::from(RATE) / 2.0, (), || traffic.to_string()))
        },
    )
    .await?;
    demo.report.did("the global control plane has counted the calls", took);
    let last_new_edge = Cell::new(Instant::now());
    let has_baseline = |answer: &Value| {
        if answer["newEdges"] != 0 {
            last_new_edge.set(Instant::now());
        }
        answer["newEdges"] == 0 && last_new_edge.get().elapsed() >= EDGE_DELAY
    };
    alarms(demo, &global, "the calls have a baseline", has_baseline).await?;
    alarms(demo, &global, "nothing is wrong", |answer| of_backend(answer).is_none()).await?;

    let (revision, _) = demo.apply("mesh-timeout.yaml").await?;
    let began = Instant::now();
    for (what, is_certain) in [("notice", false), ("alarm", true)] {
        let is_there = |answer: &Value| of_backend(answer).is_some_and(|alarm| !is_certain || alarm["certain"] == true);
        let (answer, _) = alarms(demo, &global, what, is_there).await?;
        demo.report.did(&format!("the {what} has appeared"), began.elapsed());
        let alarm = of_backend(&answer).context("no alarm")?;
        demo.report.check(
            &format!("the {what} names the revision of the wrong timeout"),
            names_revision(&alarm["cause"], revision),
            format!("revision {revision}: {alarm}"),
        );
    }
    // The frontend's calls go to the backend in west, and the route sends some of them to the backend in east. Alarms are evaluated
    // separately for each backend, so one alarm may fire before the other.
    let is_in_both = |answer: &Value| all_of_backend(answer).filter(|alarm| alarm["certain"] == true).count() == 2;
    let (answer, _) = alarms(demo, &global, "the backends of both zones have an alarm", is_in_both).await?;
    let causes: Vec<&Value> = all_of_backend(&answer).map(|alarm| &alarm["cause"]).collect();
    let fits = |cause: &&Value| names_revision(cause, revision) && cause["touched"] == 2 && cause["worse"] == 2;
    demo.report.check(
        "it explains the calls to both zones",
        causes.iter().all(fits),
        json!(causes).to_string(),
    );
    let (told, _) = wait_through("an event reports the alarm", WAIT_TIMEOUT * demo.slack, POLL_INTERVAL, async || {
        let events: Value = global.get("/events?reason=CallsFail&since=10m").await?.success()?.json()?;
        let told = events["items"][0]["message"].as_str().map(str::to_owned);
        Ok(told.map_or_else(|| PollOutcome::NotYet(events.to_string()), PollOutcome::Ready))
    })
    .await?;
    demo.report.check(
        "the event names a revision as the cause",
        told.contains("because of revision"),
        told,
    );

    match browser::driver() {
        Some(driver) => {
            let began = Instant::now();
            roll_back(demo, &driver).await.context("in the browser")?;
            demo.report.did(
                "the Traffic page shows the alarm, and its button rolls the change back",
                began.elapsed(),
            );
            let status = global.get(POLICY).await?.status;
            demo.report.check("the wrong timeout is gone", status == 404, status.to_string());
        }
        None => {
            demo.report
                .note(&format!("the API rolls the change back, because {}", browser::MISSING));
            global.delete(POLICY).await?.success()?;
        }
    }
    let (_, took) = alarms(demo, &global, "the alarm is over", |answer| of_backend(answer).is_none()).await?;
    demo.report.did("the alarm clears after the rollback", took);
    Ok(())
}

/// Reads the alarm on the Traffic page and rolls the change back, as a user does. Screenshots go to the folder `gui` beside the programs' folder.
async fn roll_back(demo: &DemoMesh, driver: &Path) -> anyhow::Result<()> {
    // Run the browser in a separate `ProcessFleet` of processes, so that the demo does not check its log, and it stops when this function returns.
    let dir = demo.places.data.join("browser");
    std::fs::create_dir_all(&dir)?;
    let fleet = ProcessFleet::new(&dir)?;
    let global = demo.topology.globals.first().context("no global control plane")?;
    let (ca, token) = (demo.places.ca_file(&global.name()), demo.places.admin_token_file(&global.name()));
    let address = browser::serve(
        &fleet,
        "gui",
        &demo.places.program("ursactl"),
        (global.ip, port::API).into(),
        &ca,
        &token,
    )
    .await?;
    let tab = BrowserTab::open(&fleet, driver).await?;
    tab.visit(&address).await?;
    tab.shows("Traffic").await?;
    tab.click("//nav/a[.='Traffic']").await?;
    tab.shows("Pause").await?;
    let is_linked =
        "return [...document.querySelectorAll('.lines li:has(> a)')].some((one) => one.textContent.includes('impatient-frontend'))";
    tab.returns(is_linked, &true.into()).await?;
    tab.click("//li[contains(div, 'impatient-frontend')]/a").await?;
    for text in ["impatient-frontend", "the cause: revision", "Roll back…", "In the last 15 minutes:"] {
        tab.shows(text).await?;
    }
    tab.check_layout(&demo.places.bin.with_file_name("gui"), "alarm").await?;
    tab.click("//section[contains(@class,'case')]//button[.='Roll back…']").await?;
    tab.shows("This would delete 1 resource").await?;
    tab.click("//button[.='Roll back now']").await?;
    tab.shows("All connected zones have it").await
}

/// Whether an alarm's cause includes this revision of the global control plane.
fn names_revision(cause: &Value, revision: u64) -> bool {
    let range = cause["after"].as_u64().zip(cause["revision"].as_u64());
    range.is_some_and(|(after, newest)| after < revision && revision <= newest) && cause["zone"].is_null()
}

/// The alarms and notices about failed calls to the backend: at most one for each zone.
fn all_of_backend(answer: &Value) -> impl Iterator<Item = &Value> {
    let alarms = answer["alarms"].as_array().into_iter().flatten();
    alarms.filter(|alarm| alarm["service"]["name"] == "backend" && alarm["what"] == "failed")
}

/// The most urgent alarm or notice about failed calls to the backend.
fn of_backend(answer: &Value) -> Option<&Value> {
    all_of_backend(answer).next()
}

async fn alarms(demo: &DemoMesh, global: &TestHttpClient, what: &str, is: impl Fn(&Value) -> bool) -> anyhow::Result<(Value, Duration)> {
    wait_through(what, WAIT_LIMIT * demo.slack, POLL_INTERVAL, async || {
        let answer: Value = global.get("/traffic/alarms?service=backend").await?.success()?.json()?;
        // Wait until the response lists no zone as `missing`. A missing zone has not contributed its alarms or its new caller-to-service
        // pairs to the response.
        Ok(match answer["missing"] == json!([]) && is(&answer) {
            true => PollOutcome::Ready(answer),
            false => PollOutcome::NotYet(answer.to_string()),
        })
    })
    .await
}
