//! Step 3: a canary release. Three routes are applied in turn. They send to the backend in zone east first 10 % of the calls, then all
//! calls, and then only the calls with a certain header.
//!
//! Constant traffic continues during all three changes, and no request fails.
use std::collections::BTreeMap;

use tokio::time::Instant;
use ursa_harness::client::{ConnectionMode, TestHttpClient, TimedResponse};
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, answered, echo_reply};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan, LoadStats};

/// Number of calls for each measurement of the traffic split. With a 10 % route to zone east, 100 calls are expected there, with a standard
/// deviation of 9.5.
const CALLS: u32 = 1000;
/// Calls per second during a measurement.
const RATE: u32 = 500;
/// Calls per second of the constant traffic.
const BACKGROUND: u32 = 100;
/// A route counts as active after this many consecutive responses from the expected zone. Only then does a measurement start.
const IN_A_ROW: u32 = 20;

/// Applies the three routes and checks where the calls go.
///
/// # Errors
/// If a change does not take effect in time.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("3. A canary: backend in west and in east");
    let background = LoadPlan {
        name: "background".into(),
        template: demo.call(),
        rate: BACKGROUND,
        mode: ConnectionMode::KeptAlive,
        judge: answered(),
    };
    let background = LoadGenerator::with_backlog(background, BACKGROUND as usize);
    let steps = changes(demo).await;
    let outcome = background.stop().await;
    steps?;
    demo.report
        .check("no call fails while the routes change", outcome.failed == 0, outcome.summary());
    Ok(())
}

async fn changes(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let call = demo.call();
    switch(demo, "mesh-http-route-90-10.yaml", &call, "east", 1).await?;
    let east = count(demo, "90/10", &call).await.get("east").copied().unwrap_or_default();
    // Allow five standard deviations, which gives a false alarm once in a million runs.
    demo.report.check(
        "90/10: about one call in ten goes east",
        (52..=148).contains(&east),
        format!("{east} of {CALLS}"),
    );

    switch(demo, "mesh-http-route-0-100.yaml", &call, "east", IN_A_ROW).await?;
    let counts = count(demo, "0/100", &call).await;
    demo.report.check(
        "0/100: every call goes east",
        counts == BTreeMap::from([("east".to_owned(), u64::from(CALLS))]),
        format!("{counts:?}"),
    );

    switch(demo, "mesh-http-route-header.yaml", &call, "west", IN_A_ROW).await?;
    let canary = demo.call().with("x-canary", "yes");
    let (with, without) = (count(demo, "x-canary: yes", &canary).await, count(demo, "no header", &call).await);
    let right = with.keys().eq(["east"]) && without.keys().eq(["west"]);
    demo.report.check(
        "by header: x-canary: yes goes east, the rest west",
        right,
        format!("with {with:?}, without {without:?}"),
    );
    Ok(())
}

/// Applies the route in `file`, and waits until `in_a_row` consecutive responses come from `zone`.
async fn switch(demo: &mut DemoMesh, file: &str, template: &RequestTemplate, zone: &str, in_a_row: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    demo.apply(file).await?;
    let (api, mut row) = (TestHttpClient::new(template.target.clone()), 0);
    wait_through(&format!("{file} takes effect"), WAIT_TIMEOUT, POLL, async || {
        while row < in_a_row {
            let answer: TimedResponse = api.get("/").await?;
            match echo_reply(&answer) {
                Ok(said) if said.zone == zone => row += 1,
                other => {
                    row = 0;
                    return Ok(PollOutcome::NotYet(format!("{other:?}")));
                }
            }
        }
        Ok(PollOutcome::Ready(()))
    })
    .await?;
    demo.report.did(&format!("{file} has taken effect"), start.elapsed());
    Ok(())
}

async fn count(demo: &mut DemoMesh, name: &str, template: &RequestTemplate) -> BTreeMap<String, u64> {
    let plan = LoadPlan {
        name: name.into(),
        template: template.clone(),
        rate: RATE,
        mode: ConnectionMode::KeptAlive,
        judge: answered(),
    };
    let start = Instant::now();
    let outcome: LoadStats = LoadGenerator::exactly(plan, CALLS).await;
    let counts = outcome
        .counts
        .iter()
        .map(|(zone, n)| format!("{zone} {n}"))
        .collect::<Vec<_>>()
        .join(", ");
    demo.report.did(&format!("{CALLS} calls, {name}: {counts}"), start.elapsed());
    if outcome.failed > 0 {
        demo.report.check(&format!("{name}: no call fails"), false, outcome.summary());
    }
    outcome.counts
}
