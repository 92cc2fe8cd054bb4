//! The only sidecars of a caller and of its service are replaced by hot restarts, under calls and open streams.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS};
use ursa_runtime::hot_restart::{self, HotRestartOutcome};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::CallSpec;

use super::held::{GRPC, TCP, WEBSOCKET};
use super::{Bed, policies, put};

/// Makes a new Envoy die after it has closed the admin interface of the old one.
const DIES: &str = "[ $# = 1 ] || set -- \"$@\" --config-yaml '{static_resources: {clusters: [{name: twice}, {name: twice}]}}'";

/// The Envoys that were started below a folder with hot restarts. Dropping it kills them, and their programs then end too.
struct Envoys(PathBuf);

impl Envoys {
    fn of(&self, proxy: &str) -> Vec<Pid> {
        crate::processes_with("--socket-path", &self.0.join(proxy))
    }
}

impl Drop for Envoys {
    fn drop(&mut self) {
        for envoy in self.of("") {
            let _gone = kill(envoy, Signal::SIGKILL);
        }
    }
}

/// Installs a program at `path` that runs these lines of shell, and then the real Envoy.
fn install(path: &Path, real: &Path, lines: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, format!("#!/bin/bash\n{lines}\nexec '{}' \"$@\"\n", real.display())).unwrap();
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::rename(new, path).unwrap();
}

async fn restart(bed: &Bed, proxy: &str) -> HotRestartOutcome {
    let folder = bed.clouds.paths.data.join(proxy);
    tokio::task::spawn_blocking(move || hot_restart::request(&folder)).await.unwrap()
}

#[tokio::test]
async fn hot_restart_fails_no_call_and_closes_no_stream_until_a_permission_is_lost() {
    let data = tempfile::tempdir().unwrap();
    let envoys = Envoys(data.path().to_owned());
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    let installed = data.path().join("envoy");
    let real = std::mem::replace(&mut clouds.paths.envoy, installed.clone());
    install(&installed, &real, "");
    clouds.proxy_environment.push(("KUMA_DATAPLANE_DRAIN_TIME", "2s".into()));
    clouds.sidecar_flags.push("--hot-restart=1h");
    let (mut bed, _servers) = Bed::start(clouds).await;
    bed.change(&put(&policies::allow("more", &["a", "b"])), &[]).await;
    let mut calls = Vec::new();
    for (_, protocol, _) in PORTS {
        let caller = async || bed.clouds.caller(BackendDestination::West, protocol).await.unwrap();
        for caller in [caller().await, caller().await.reuse_connections()] {
            calls.push((protocol, caller.call_steadily(CallSpec::default(), Duration::from_millis(20))));
        }
    }

    install(&installed, &real, "[ $1 != --hot-restart-version ] || exec echo 12.1");
    let outcome = restart(&bed, "backend-1").await;
    assert!(
        matches!(&outcome, HotRestartOutcome::Impossible(why) if why.contains("12.1")),
        "{outcome:?}"
    );
    install(&installed, &real, DIES);
    let outcome = restart(&bed, "backend-1").await;
    assert!(
        matches!(&outcome, HotRestartOutcome::Failed(why) if why.contains("twice")),
        "{outcome:?}"
    );
    install(&installed, &real, "");
    // More restarts than two processes with one name may make within a minute.
    for proxy in ["frontend"].into_iter().chain(["backend-1"; 4]) {
        let outcome = restart(&bed, proxy).await;
        assert!(matches!(outcome, HotRestartOutcome::Done(_)), "{proxy}: {outcome:?}");
    }
    bed.expect_closed(&[], "hot restarts").await;
    bed.change_without_zone(&put(&policies::allow("more", &["a", "b", "c"])), &[]).await;
    for (protocol, calls) in calls {
        let outcomes = calls.stop().await;
        let failed = Vec::from_iter(outcomes.iter().filter(|outcome| !outcome.is_ok()));
        assert!(
            failed.is_empty() && outcomes.len() > 20,
            "{protocol:?}, of {}: {failed:?}",
            outcomes.len()
        );
    }

    bed.post("wait=55s", &put(&policies::allow("more", &["a"]))).await;
    bed.expect_closed(&[WEBSOCKET, GRPC, TCP], "a caller loses its permission").await;
    for proxy in ["backend-1", "frontend"] {
        wait::for_state("the old Envoys end", async || envoys.of(proxy), |all| all.len() == 1).await;
    }
    bed.reopen().await;
    assert!(!bed.clouds.log("west").contains("another proxy calls itself"));
}

#[tokio::test]
async fn check_names_a_sidecar_that_measures_no_latency_after_a_failed_hot_restart() {
    let data = tempfile::tempdir().unwrap();
    let _envoys = Envoys(data.path().to_owned());
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    let installed = data.path().join("envoy");
    let real = std::mem::replace(&mut clouds.paths.envoy, installed.clone());
    install(&installed, &real, "");
    clouds.sidecar_flags.push("--hot-restart=1h");
    let (bed, _servers) = Bed::start(clouds).await;
    // The first Envoy ends before it has disturbed the old one.
    for (proxy, lines) in [("backend-1", "[ $# = 1 ] || exit 1"), ("frontend", DIES)] {
        install(&installed, &real, lines);
        assert!(matches!(restart(&bed, proxy).await, HotRestartOutcome::Failed(_)), "{proxy}");
    }
    let check = async || {
        let (_, text) = bed.clouds.ursactl(&["check"]).await.unwrap();
        Vec::from_iter(text.split_whitespace()).join(" ")
    };
    let slowly = |what| wait::ConditionWaiter::new(what).max_pause(Duration::from_secs(2));
    slowly("check warns")
        .for_state(&check, |text| text.contains("raise no alarm: frontend"))
        .await;
    install(&installed, &real, "");
    assert!(matches!(restart(&bed, "frontend").await, HotRestartOutcome::Done(_)));
    slowly("the warning ends")
        .for_state(&check, |text| !text.contains("measure no latency"))
        .await;
}
