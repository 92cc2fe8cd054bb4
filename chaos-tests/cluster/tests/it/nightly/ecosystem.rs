//! Follows `docs/guides/automate-a-canary.md` and `docs/operate/tracing.md` with the real Flagger, Argo Rollouts and OpenTelemetry Collector.
//!
//! A part of the ordinary application of `chaos-tests/cluster/first-hour` runs in east, in a namespace that is locked before the tools come.
//! The Pod `visitor` keeps calling it through Traefik, and the Pod `remote` from west. `chaos-tests/cluster/ecosystem` has the functions.
use super::first_hour::code_blocks;
use super::first_hour::steps::{AllowedCallFailures, CommandSteps};

/// The spans of one request, from the gateway in east to the application in west. Each is the parent of the next.
const TRACE: &str = "edge-ursa.shop in east > frontend.shop in east > frontend.shop > frontend.shop > frontend.shop in east > \
    orders.shop in west > orders.shop";

async fn calls(steps: &CommandSteps, step: &str, excused: AllowedCallFailures) {
    tokio::join!(steps.calls("visitor", step, excused), steps.calls("remote", step, excused));
}

async fn start_locked_application(steps: &CommandSteps) {
    steps.require("prepare_clusters").await;
    steps.require("ursactl install east west --set 'gateway.namespaces={shop}'").await;
    steps.require("ursactl add east/shop west/shop; start_application").await;
    steps.eventually("call_everything").await;
    steps.require("start_callers").await;
    steps.require("lock_when_ready").await;
    steps.run("report visitor; report remote").await;
}

/// Changes `cart` and `pay` at once, and waits for the decisions of Flagger and of Argo Rollouts.
async fn release(steps: &CommandSteps, version: &str, [canary, rollout]: [&str; 2]) {
    let by_flagger = format!("release_cart {version} # expect: cart has {canary}");
    let by_argo = format!("release_pay {version} # expect: pay is {rollout}");
    tokio::join!(steps.run(&by_flagger), steps.run(&by_argo));
}

/// Runs while the good canary has a weight.
async fn inspect_canary(steps: &CommandSteps) {
    steps.run("cookie_keeps_the_canary # expect: 10 of 10").await;
    steps.eventually("ursactl traffic cart-canary.shop # expect: frontend.shop").await;
    steps.run("ursactl traffic east/pay.shop:grpc # expect: remote.shop").await;
    steps.run("ursactl tap pay.shop:grpc --limit 1 --for 30s # expect: in east").await;
    steps.run("ursactl traffic frontend.shop # expect: cart-primary.shop").await;
    steps
        .run("ursactl describe meshservice cart-canary.shop # expect: cart-canary")
        .await;
    steps.refused("ursactl traffic pay.shpo # expect: Did you mean pay.shop?").await;
    steps.run("query_of_keda # expect: calls a second").await;
}

#[tokio::test]
#[ignore = "needs two empty clusters: make test-ecosystem"]
async fn release_and_tracing_tools_work_by_the_manual() {
    let steps = &CommandSteps::new("ecosystem/functions.sh");
    let guide = code_blocks("docs/guides/automate-a-canary.md", "sh");
    let [install_flagger, canary, rollout] = &guide[..] else {
        panic!("the guide has other blocks: {guide:#?}")
    };
    start_locked_application(steps).await;

    tokio::join!(steps.require(install_flagger), steps.require("install_argo_rollouts"));
    tokio::join!(steps.require(canary), steps.require(rollout), steps.run("imitate_argos_plugin"));
    calls(steps, "the tools take over", AllowedCallFailures::Nothing).await;

    tokio::join!(release(steps, "good", ["Succeeded", "Healthy"]), inspect_canary(steps));
    calls(steps, "a good release", AllowedCallFailures::Nothing).await;

    steps.run("date -u +%FT%TZ >failing-since").await;
    release(steps, "failing", ["Failed", "Degraded"]).await;
    steps.run("reasons # expect: advancement success").await;
    steps.run("reasons # expect: Metric \"success-rate\" assessed Failed").await;
    calls(steps, "a failing release", AllowedCallFailures::FailingRelease).await;
    steps.run("only_the_release_has_failed").await;

    steps.run("until_failures_leave_the_window").await;
    release(steps, "slow", ["Failed", "Degraded"]).await;
    steps.run("reasons # expect: advancement p99").await;
    steps.run("reasons # expect: Metric \"duration\" assessed Failed").await;
    calls(steps, "a slow release", AllowedCallFailures::Nothing).await;

    steps.require("start_tracing").await;
    steps.require(&code_blocks("docs/operate/tracing.md", "bash").concat()).await;
    steps.run(&format!("trace_one_request # expect: {TRACE}")).await;
    steps.assert_all_held();
}
