//! Counts the instructions that the workers of both sidecars need for a call, with Valgrind's Callgrind.
//! Source: <https://valgrind.org/docs/manual/cl-manual.html>, and its description of the profile's format.
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use tokio::process::Command;
use tower::{Service as _, ServiceExt as _};
use ursa_harness::clouds::TestMeshPaths;
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_test_kit::workloads::CallSpec;

use super::scenarios::error;
use super::testbed::{BalancedCaller, Balancer, Testbed};

/// The calls that are counted, after as many that let LuaJIT compile the script.
const CALLS: u32 = 1000;
const BOUND: MeasurementBound = MeasurementBound::strict(1.1);

pub(super) async fn measure(mut paths: TestMeshPaths, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Instructions for a call");
    if Command::new("valgrind").arg("--version").output().await.is_err() {
        report.skip("instructions for a call", "install valgrind");
        return Ok(());
    }
    let (profiles, wrapper) = (paths.data.join("profiles"), paths.data.join("envoy"));
    std::fs::create_dir(&profiles)?;
    std::os::unix::fs::symlink(&paths.envoy, paths.data.join("real-envoy"))?;
    std::fs::write(&wrapper, include_str!("callgrind.sh"))?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    paths.envoy = wrapper;
    let mut testbed = Box::pin(Testbed::start(paths, false, 2, 1)).await?;
    let mut envoys = Vec::new();
    for name in ["client-1", "backend-1", "backend-2"] {
        envoys.extend(testbed.mesh.envoy_pids(name)?);
    }
    // Envoy would take minutes to start with instrumentation.
    command(&envoys, &["instrumentation", "on"]).await?;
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

/// Returns the instructions since the last call of this function. It leaves out the main threads, which serve no calls.
async fn take_instructions(envoys: &[i32], profiles: &Path) -> anyhow::Result<f64> {
    command(envoys, &["dump"]).await?;
    let mut sum = 0.0;
    for entry in profiles.read_dir()? {
        let path = entry?.path();
        let profile = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
        let field = |name: &str| profile.lines().find_map(|line| line.strip_prefix(name));
        if let Some(total) = field("totals: ").filter(|_| field("thread: ") != Some("1")) {
            sum += total.parse::<f64>().with_context(|| format!("cannot read {}", path.display()))?;
        }
        std::fs::remove_file(path)?;
    }
    Ok(sum)
}

/// Sends a monitor command to each Callgrind. The environment is empty, as for the proxies, because it decides the names of their pipes.
async fn command(envoys: &[i32], words: &[&str]) -> anyhow::Result<()> {
    for pid in envoys {
        let mut vgdb = Command::new("vgdb");
        let output = vgdb.arg(format!("--pid={pid}")).args(words).env_clear().output().await?;
        anyhow::ensure!(output.status.success(), "vgdb: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
