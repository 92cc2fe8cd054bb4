//! Sets the time of day of one node forward and back, at the leader and at a follower.
//!
//! Leadership, leases and deadlines use the monotonic clock, so the leader must not change. The timestamps of stored resources
//! must never go back.
use std::time::Duration;

use anyhow::Context as _;
use ursa_harness::faults::clock;
use ursa_harness::oracles::leadership::FaultInjectionAttempts;

use crate::scenarios::stage::ScenarioContext;

/// How long the clock stays wrong.
const LASTS: Duration = Duration::from_secs(3);
/// Clock jumps in seconds. They simulate a leap second, the correction of a clock that was wrong at startup, and a wrong time zone. The
/// clock is never set back by more than five minutes, which is the clock skew that tokens and certificates tolerate. A node that is further
/// behind would correctly reject this run's tokens and certificates.
const JUMPS: [i64; 4] = [1, -280, 60, 2 * 3600];
/// Range of the random jumps, in seconds.
pub const ANY: std::ops::Range<i64> = -290..4_000;

/// Runs every jump at a follower and at the leader, `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    for _ in 0..rounds {
        for seconds in JUMPS {
            for of_leader in [false, true] {
                jump(stage, seconds, of_leader).await?;
            }
        }
    }
    Ok(())
}

/// Shifts the clock of the leader or of a follower by `seconds`, and then restores it.
///
/// # Errors
/// If the cluster does not recover.
pub async fn jump(stage: &mut ScenarioContext<'_>, seconds: i64, of_leader: bool) -> anyhow::Result<()> {
    let shim = stage.demo.places.shim.clone().context("the nodes run without the shim")?;
    let mut tries = FaultInjectionAttempts::default();
    while tries.due() {
        let (leading, before) = stage.leader().await?;
        let (node, role) = if of_leader {
            (leading, "the leader")
        } else {
            (stage.another(leading.id)?, "the follower")
        };
        let what = format!("the clock of {role} {} jumps by {seconds} s and back", node.name());
        stage.demo.report.injected("clock", &what);
        clock::begin(&shim, &node.name(), seconds)?;
        stage.last(LASTS).await;
        let writes = stage.background.until_further(20).await;
        clock::end(&shim, &node.name())?;
        writes.with_context(|| what.clone())?;
        let after = stage.whole(&what).await?;
        stage.same_leader(&mut tries, before, after, &what);
    }
    Ok(())
}
