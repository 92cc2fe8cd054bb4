//! Counts the instructions of Envoy's workers, with Valgrind's Callgrind.
//! Source: <https://valgrind.org/docs/manual/cl-manual.html>, and its description of the profile's format.
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tokio::process::Command;
use ursa_harness::clouds::TestMeshPaths;
use ursa_harness::report::ScenarioReport;

/// Makes the mesh's Envoys run under Callgrind, and returns the folder of the profiles. Without Valgrind, it reports a skipped step.
pub(super) async fn wrap_envoy(paths: &mut TestMeshPaths, report: &mut ScenarioReport) -> anyhow::Result<Option<PathBuf>> {
    report.step("Instructions for a call");
    if Command::new("valgrind").arg("--version").output().await.is_err() {
        report.skip("instructions for a call", "install valgrind");
        return Ok(None);
    }
    let (profiles, wrapper) = (paths.data.join("profiles"), paths.data.join("envoy"));
    std::fs::create_dir(&profiles)?;
    std::os::unix::fs::symlink(&paths.envoy, paths.data.join("real-envoy"))?;
    std::fs::write(&wrapper, include_str!("callgrind.sh"))?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    paths.envoy = wrapper;
    Ok(Some(profiles))
}

/// Begins to count. Envoy would take minutes to start with instrumentation.
pub(super) async fn begin(envoys: &[i32]) -> anyhow::Result<()> {
    command(envoys, &["instrumentation", "on"]).await
}

/// Returns the instructions since the last call of this function. It leaves out the main threads, which serve no calls.
pub(super) async fn take_instructions(envoys: &[i32], profiles: &Path) -> anyhow::Result<f64> {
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
