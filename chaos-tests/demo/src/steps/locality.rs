//! A step of the calls-by-name demo: a policy spreads calls evenly over the backends of all zones. Without the policy, callers
//! use their own zone.
use std::collections::BTreeMap;
use std::time::Duration;

use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, echo_reply};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use crate::resolve::resolve;

const CALLS: u32 = 100;
/// Round robin across zones counts as switched off after this many consecutive responses from the caller's own zone.
const IN_A_ROW: u32 = 10;

/// Applies and deletes a round-robin policy, and checks which zones answer the calls to `name`. `name` is the hostname of a service with
/// backends in two zones.
///
/// # Errors
/// If applying or deleting the policy has no effect.
pub async fn run(demo: &mut DemoMesh, name: &str) -> anyhow::Result<()> {
    demo.report
        .step(&format!("3. Round robin across zones: a MeshLoadBalancingStrategy for {name}"));
    let api = TestHttpClient::new(HttpTarget::Tcp(resolve(name).await?));
    demo.apply("names/mesh-load-balancing-strategy.yaml").await?;
    let took = wait_for(&api, "west", 1).await?;
    demo.report.did("the first answer from zone west", took);
    let mut zones = BTreeMap::<String, u32>::new();
    for _ in 0..CALLS {
        let answered = echo_reply(&api.get("/").await?).map_err(anyhow::Error::msg)?;
        *zones.entry(answered.zone).or_default() += 1;
    }
    // Round robin gives each zone half of the calls, give or take one or two.
    let in_turn = ["east", "west"]
        .iter()
        .all(|&zone| zones.get(zone).is_some_and(|&n| n >= CALLS * 2 / 5));
    demo.report.check(
        "the backends of both zones answer in turn",
        in_turn,
        format!("{zones:?} of {CALLS}"),
    );
    let global = demo.global()?;
    let (counted, _) = wait_through(
        "the traffic shows the zones that the calls went to",
        WAIT_TIMEOUT,
        POLL,
        async || {
            let traffic = global.get_json("/traffic?to=kri_mzsvc_default___backend_&window=120s").await?;
            let counted = &traffic["edges"][0]["zones"];
            let has_all = zones
                .iter()
                .all(|(zone, calls)| counted[zone]["calls"].as_u64() >= Some((*calls).into()));
            Ok(PollOutcome::when(has_all, counted.to_string(), || traffic.to_string()))
        },
    )
    .await?;
    demo.report.fact("the traffic shows the zones that the calls went to", counted);
    global
        .delete("/meshes/default/meshloadbalancingstrategies/all-zones-alike")
        .await?
        .success()?;
    let took = wait_for(&api, "east", IN_A_ROW).await?;
    demo.report.did("without the policy, the caller's zone answers again", took);
    Ok(())
}

/// Waits until `in_a_row` answers in a row come from `zone`. Returns how long that took.
async fn wait_for(api: &TestHttpClient, zone: &str, in_a_row: u32) -> anyhow::Result<Duration> {
    let ((), took) = wait_through(&format!("{in_a_row} answers from {zone}"), WAIT_TIMEOUT, POLL, async || {
        for _ in 0..in_a_row {
            let answered = echo_reply(&api.get("/").await?).map_err(anyhow::Error::msg)?;
            if answered.zone != zone {
                return Ok(PollOutcome::NotYet(format!("{} answered", answered.instance)));
            }
        }
        Ok(PollOutcome::Ready(()))
    })
    .await?;
    Ok(took)
}
