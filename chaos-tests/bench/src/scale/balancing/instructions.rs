//! Counts the instructions that the workers of both sidecars need for a call.
use tower::{Service as _, ServiceExt as _};
use ursa_harness::clouds::TestMeshPaths;
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_test_kit::workloads::CallSpec;

use super::scenarios::error;
use super::testbed::{BalancedCaller, Balancer, Testbed};
use crate::scale::callgrind::{self, take_instructions};

/// The calls that are counted, after as many that let LuaJIT compile the script.
const CALLS: u32 = 1000;
const BOUND: MeasurementBound = MeasurementBound::strict(1.1);

pub(super) async fn measure(mut paths: TestMeshPaths, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let Some(profiles) = callgrind::wrap_envoy(&mut paths, report).await? else {
        return Ok(());
    };
    let mut testbed = Box::pin(Testbed::start(paths, false, 2, 1)).await?;
    let mut envoys = Vec::new();
    for name in ["client-1", "backend-1", "backend-2"] {
        envoys.extend(testbed.mesh.envoy_pids(name)?);
    }
    callgrind::begin(&envoys).await?;
    let count = async |caller: &mut BalancedCaller| {
        call(caller).await?;
        take_instructions(&envoys, &profiles).await?;
        let good = call(caller).await?;
        anyhow::ensure!(good >= CALLS * 95 / 100, "only {good} of {CALLS} calls succeeded");
        anyhow::Ok(take_instructions(&envoys, &profiles).await? / f64::from(CALLS))
    };
    let mut plain = f64::NAN;
    for one in &mut testbed.contestants {
        match one.balancer {
            Balancer::RoundRobin => plain = count(&mut one.callers[0]).await?,
            Balancer::Adaptive => {
                let healthy = count(&mut one.callers[0]).await?;
                one.servers[0].fail(error(one.protocol));
                let avoiding = count(&mut one.callers[0]).await?;
                for (state, each) in [("all are healthy", healthy), ("one is avoided", avoiding)] {
                    let name = format!("{:?}: instructions while {state}, as a ratio to round robin", one.protocol);
                    report.judge(&name, each / plain, BOUND, &format!("{each:.0} against {plain:.0}"));
                }
            }
            Balancer::LeastRequest | Balancer::PeakEwma => {}
        }
    }
    Ok(())
}

/// Makes the calls one after another, and returns how many have succeeded.
async fn call(caller: &mut BalancedCaller) -> anyhow::Result<u32> {
    let mut good = 0;
    for _ in 0..CALLS {
        let call = caller.ready().await.map_err(anyhow::Error::from_boxed)?.call(CallSpec::default());
        good += u32::from(call.await.map_err(anyhow::Error::from_boxed)?.is_ok());
    }
    Ok(good)
}
