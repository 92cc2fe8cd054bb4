//! Tests the options of the mesh builder: distance, a hidden zone and an older version.
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::builder::{MeshComponent, port};
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::CallSpec;

use super::{builder, link};

const ROUND_TRIP_MS: u64 = 70;

#[tokio::test]
async fn calls_to_a_distant_hidden_zone_cross_both_links_of_its_relay() {
    let data = tempfile::tempdir().unwrap();
    let Some(builder) = builder(&data) else { return };
    let builder = builder.distance(link(ROUND_TRIP_MS)).hidden_zone("west", "hub");
    let mut clouds = builder.start().await.unwrap();
    clouds.start_zones().await.unwrap();
    clouds.start_ingress_in("hub", 1, &[]).await.unwrap();
    clouds.start_ingress_in("west", 2, &[]).await.unwrap();
    let _backend = clouds.start_backend(1).await.unwrap();
    for (_, protocol, _) in PORTS {
        let caller = clouds.caller(BackendDestination::West, protocol).await.unwrap();
        let began = Instant::now();
        let outcome = caller.call(CallSpec::default()).await;
        assert!(
            outcome.is_ok() && began.elapsed() >= Duration::from_millis(2 * ROUND_TRIP_MS),
            "{outcome:?}"
        );
    }
    let check = async || clouds.ursactl(&["check"]).await.unwrap().1;
    wait::for_state("`check` names the relay", check, |text| {
        text.contains("Hidden zone west is called through hub")
    })
    .await;
}

/// Returns the folder from which a running program was started.
fn folder_of(clouds: &TestMesh, name: &str) -> PathBuf {
    let command = std::fs::read_to_string(format!("/proc/{}/cmdline", clouds.pid(name).unwrap())).unwrap();
    Path::new(command.split('\0').next().unwrap()).parent().unwrap().to_owned()
}

/// `OLDER_PROGRAMS` names the folder of a real older version. Without it, a link to the built programs stands in.
#[tokio::test]
async fn only_the_named_parts_run_the_older_version_until_they_are_upgraded() {
    let data = tempfile::tempdir().unwrap();
    let Some(builder) = builder(&data) else { return };
    let (built, older) = (crate::programs(&[]).unwrap(), data.path().join("older"));
    let programs = std::env::var_os("OLDER_PROGRAMS").map_or_else(|| built.to_owned(), PathBuf::from);
    std::os::unix::fs::symlink(programs, &older).unwrap();
    let builder = builder
        .older(MeshComponent::Global, &older)
        .older(MeshComponent::zone("east"), &older);
    let mut clouds = builder.older(MeshComponent::proxies("west"), &older).start().await.unwrap();
    clouds.start_zones().await.unwrap();
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let _backend = clouds.start_backend(1).await.unwrap();
    for name in ["global-1", "east", "ingress-1", "backend-1"] {
        assert_eq!(folder_of(&clouds, name), older, "{name}");
    }
    for (_, protocol, _) in PORTS {
        clouds.caller(BackendDestination::West, protocol).await.unwrap();
    }

    clouds.use_built_programs(&MeshComponent::zone("east"));
    clouds.signal("east", Signal::SIGTERM).unwrap().wait().await.unwrap();
    clouds.start_zone("east", port::KDS, &[]).await.unwrap();
    for name in ["east", "west", "frontend"] {
        assert_eq!(folder_of(&clouds, name), built, "{name}");
    }
}
