//! Between steps 3 and 4: a rate limit for one caller, and a global rate limit across both zones. The Envoys answer 429 when a limit is reached, and
//! 200 again when the policy is deleted.
use std::sync::Arc;

use anyhow::Context;
use futures::future::join;
use http::StatusCode;
use ursa_harness::client::{ConnectionMode, TestHttpClient, TimedResponse};
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, describe, echo_reply};
use ursa_harness::processes::metrics::ScrapedMetrics;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan};

/// Number of requests per hour that the rate limit for one caller allows.
const SHARE: u32 = 5;
/// Requests that the global rate limit allows in all zones together.
const TOGETHER: u64 = 100;

/// Checks both rate limits.
///
/// # Errors
/// If applying or deleting a policy has no effect.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    of_a_caller(demo).await?;
    of_all_zones(demo).await
}

async fn of_a_caller(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report
        .step("A rate limit: the backend in west accepts 5 requests an hour from the frontend");
    let api = TestHttpClient::new(demo.call().target);
    let mut passed = 0_u32;
    demo.apply("mesh-rate-limit.yaml").await?;
    let (limited, took) = wait_through("429 for the frontend", WAIT_TIMEOUT, POLL, async || {
        // Call without a pause, so that the requests use up the limit.
        loop {
            let answer = api.get("/").await?;
            match answer.status {
                StatusCode::OK => passed += 1,
                StatusCode::TOO_MANY_REQUESTS => return Ok(PollOutcome::Ready(answer)),
                _ => return Ok(PollOutcome::NotYet(describe(&answer))),
            }
        }
    })
    .await?;
    demo.report.did("the first request above the rate is refused", took);
    let by_policy = limited.headers.get("retry-after").is_some_and(|value| value == "3600");
    demo.report.check(
        "the first requests pass, then it is 429 with the policy's header",
        passed >= SHARE && by_policy,
        format!("{passed} passed; {}", describe(&limited)),
    );
    demo.global()?
        .delete("/meshes/default/meshratelimits/spare-backend")
        .await?
        .success()?;
    passes_again(&api).await
}

async fn passes_again(api: &TestHttpClient) -> anyhow::Result<()> {
    wait_through("200 again without the policy", WAIT_TIMEOUT, POLL, async || {
        let answer = api.get("/").await?;
        Ok(PollOutcome::when(answer.status == StatusCode::OK, (), || describe(&answer)))
    })
    .await?;
    Ok(())
}

/// Tests the global rate limit. Calls the backends of both zones concurrently until both answer 429. The total number of allowed calls must
/// equal the policy's limit.
async fn of_all_zones(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report
        .step("A global rate limit without Redis: both zones together accept 100 requests a day");
    demo.apply("mesh-global-rate-limit.yaml").await?;
    let (west, east) = (demo.call(), demo.call().with("x-canary", "yes"));
    let (mut passed, mut refused) = ([0, 0], 0);
    let (_, took) = wait_through("429 from both zones", WAIT_TIMEOUT, POLL, async || {
        let (of_west, of_east) = join(calls(&west), calls(&east)).await;
        for (passed, (ok, _)) in passed.iter_mut().zip([of_west, of_east]) {
            *passed += ok;
        }
        refused += of_west.1 + of_east.1;
        let still = of_west.0 + of_east.0;
        Ok(PollOutcome::when(still == 0, (), || format!("{still} calls passed")))
    })
    .await?;
    demo.report.did("both zones refuse", took);
    let mut counted = 0.0;
    for zone in &demo.topology.zones {
        let scraped = demo.diagnostics(zone.ip).get("/metrics").await?;
        counted += ScrapedMetrics::parse(&scraped.text())
            .sum("global_rate_limit_requests_total")
            .context("the zone control plane counts no requests")?;
    }
    #[allow(clippy::cast_precision_loss, reason = "some hundred")]
    let together = counted - refused as f64;
    demo.report.check(
        "both zones together accept exactly the policy's limit",
        (together - TOGETHER as f64).abs() < 0.5,
        format!("{together} of {TOGETHER}; {refused} were refused"),
    );
    demo.report.check(
        "each zone accepts some requests",
        passed.iter().all(|passed| *passed > 0),
        format!("west {}, east {}", passed[0], passed[1]),
    );
    demo.global()?
        .delete("/meshes/default/meshglobalratelimits/backend-everywhere")
        .await?
        .success()?;
    passes_again(&TestHttpClient::new(west.target)).await
}

/// Sends 40 calls. Returns how many passed and how many were refused.
async fn calls(template: &RequestTemplate) -> (u64, u64) {
    let judge = |answer: &TimedResponse| match answer.status {
        StatusCode::TOO_MANY_REQUESTS => Ok("refused".to_owned()),
        _ => echo_reply(answer).map(|_| "passed".to_owned()),
    };
    let plan = LoadPlan {
        name: "both zones".into(),
        template: template.clone(),
        rate: 200,
        mode: ConnectionMode::KeptAlive,
        judge: Arc::new(judge),
    };
    let outcome = LoadGenerator::exactly(plan, 40).await;
    let of = |label: &str| outcome.counts.get(label).copied().unwrap_or_default();
    (of("passed"), of("refused"))
}
