//! Applies a timeout policy that is too short, as a rollout. The policy reaches one zone, makes calls fail there, and is rolled back
//! automatically.
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::rollout::{ROLLOUTS, settled};

/// Starts the rollout and checks its rollback. The caller must keep sending frontend calls that take 30 ms.
///
/// # Errors
/// If the rollout is refused or does not end.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("A rollout of the wrong timeout is rolled back automatically");
    let (global, timeout) = (demo.global()?, demo.places.resource("mesh-timeout.yaml")?);
    let began = Instant::now();
    let request = json!({"name": "impatient", "waves": "east; west", "bake": "59s", "put": [timeout]});
    global.post(ROLLOUTS, &request).await?.success()?;
    let status = settled(&global, "impatient", WAIT_TIMEOUT * demo.slack).await?;
    demo.report.did("the rollout has ended", began.elapsed());
    let message = status["message"].as_str().unwrap_or_default();
    let is_back = status["phase"] == "TakenBack" && status["wave"] == 1 && message.contains("calls from frontend in east to backend");
    demo.report.check(
        "it was rolled back in its first wave, because of the frontend's calls",
        is_back,
        message,
    );
    let stored = global.get(&ursa_harness::mesh::programs::path_of(&timeout)?).await?.status;
    demo.report.check("the timeout was never stored", stored == 404, stored.to_string());
    let frontend = ursa_harness::client::TestHttpClient::new(demo.call().target);
    wait_through(
        "an event says why, and slow calls are answered again",
        WAIT_TIMEOUT * demo.slack,
        POLL,
        async || {
            let events: Value = global.get_json("/events?reason=RolloutTakenBack").await?;
            let status = frontend.get("/?takes=30").await?.status;
            Ok(PollOutcome::when(
                events["items"][0]["message"] == message && status == 200,
                (),
                || format!("{status}, {events}"),
            ))
        },
    )
    .await?;
    demo.report
        .did("an event says why, and slow calls are answered again", began.elapsed());
    Ok(())
}
