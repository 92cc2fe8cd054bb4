//! Whole incidents, and a day without one. They take minutes, so `make test-long` runs them.
use nix::sys::signal::Signal;

use super::mesh::{OutageMesh, instance};

mod denials;
mod healthy_day;
mod life;
mod lost;

/// Runs `ursactl`, asserts whether it succeeds and that it prints `wanted`, and returns all that it has printed.
async fn expect(mesh: &OutageMesh, words: &str, succeeds: bool, wanted: &str) -> String {
    let (succeeded, output, notes) = mesh.clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
    let text = output + &notes;
    assert!(succeeded == succeeds && text.contains(wanted), "{words}: {succeeded}, {text}");
    text
}

async fn stop(mesh: &mut OutageMesh, program: &str, signal: Signal) {
    mesh.clouds.signal(program, signal).unwrap().wait().await.unwrap();
}

/// Replaces an instance of a service with one of the version `2.0`. `prepare` runs before the old instance leaves.
async fn deploy(mesh: &mut OutageMesh, service: &'static str, old: usize, prepare: impl Fn(&OutageMesh)) {
    mesh.clouds.sidecar_labels = vec![("version", "2.0")];
    mesh.add_service(service, 1).await;
    prepare(mesh);
    stop(mesh, &instance(service, old), Signal::SIGTERM).await;
}
