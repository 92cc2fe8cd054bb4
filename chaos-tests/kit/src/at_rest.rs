//! The two assertions with which every test with real Envoys ends: each connected proxy runs what was built for it, and the revision of
//! each control plane stands still.
//!
//! The first one finds a proxy that silently keeps an old configuration, and the second one an endless loop of writes. A fixture calls
//! [`check`] when it shuts down. One that just gets dropped holds an [`TeardownAssertions`], so that no test can forget the assertions.
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::{LocalBoxFuture, try_join_all};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout_at};

use crate::patience;

/// The revisions must stand still for this long. A loop in which each write causes the next one takes milliseconds for a round.
const QUIET: Duration = Duration::from_millis(300);
/// Envoy's gauges of the listeners and clusters that it has accepted, but cannot use yet. Source: Envoy's documentation, "Listener
/// manager" and "Cluster manager" in "Statistics".
const WARMING: [&str; 2] = ["listener_manager.total_listeners_warming", "cluster_manager.warming_clusters"];

/// A control plane, as [`check`] asks it.
pub trait InspectedControlPlane: Sync {
    /// Returns the revision of the store if every connected proxy runs what was built for it. Otherwise the error describes those that
    /// lag, or why the control plane does not answer.
    fn revision_in_effect(&self) -> LocalBoxFuture<'_, Result<u64, String>>;
}

/// Returns the path of Envoy's admin socket in the work folder of a proxy.
pub fn admin_socket(work_dir: &Path) -> PathBuf {
    work_dir.join("kuma-envoy-admin.sock")
}

/// Waits until the mesh is at rest: no proxy lags at one of `planes`, no Envoy behind `admin_sockets` has a warming listener or cluster,
/// and no revision has changed for 300 ms.
///
/// # Errors
/// If the mesh has not come to rest by [`patience::deadline`]. The error describes the last state.
pub async fn check(planes: &[&dyn InspectedControlPlane], admin_sockets: &[PathBuf]) -> Result<(), String> {
    check_for(QUIET, planes, admin_sockets).await
}

/// Waits as [`check`] does, until no revision has changed for `quiet`.
///
/// # Errors
/// If the mesh has not come to rest by [`patience::deadline`].
pub async fn check_for(quiet: Duration, planes: &[&dyn InspectedControlPlane], admin_sockets: &[PathBuf]) -> Result<(), String> {
    let revisions = async || try_join_all(planes.iter().map(|plane| plane.revision_in_effect())).await;
    let is_at_rest = async || {
        let before = revisions().await?;
        try_join_all(admin_sockets.iter().map(|socket| is_warm(socket))).await?;
        if !planes.is_empty() {
            sleep(quiet).await;
        }
        match revisions().await? {
            after if after == before => Ok(()),
            after => Err(format!(
                "the revisions do not stand still: they went from {before:?} to {after:?} in {quiet:?}"
            )),
        }
    };
    let (end, mut last) = (
        Instant::now() + patience::deadline(),
        "a control plane or an Envoy does not answer".to_owned(),
    );
    while Instant::now() < end {
        match timeout_at(end, is_at_rest()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(state)) => last = state,
            Err(_) => break,
        }
        sleep(quiet / 6).await;
    }
    Err(format!("the mesh does not come to rest: {last}"))
}

/// Asks Envoy itself, so that the answer does not depend on the control plane's records.
async fn is_warm(socket: &Path) -> Result<(), String> {
    let read = async {
        let (mut stream, mut page) = (UnixStream::connect(socket).await?, String::new());
        let request = "GET /stats?filter=_warming$%7Cwarming_clusters$ HTTP/1.1\r\nhost: admin\r\nconnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut page).await.map(|_| page)
    };
    let page = read
        .await
        .map_err(|error| format!("the Envoy at {} does not answer: {error}", socket.display()))?;
    for gauge in WARMING {
        let value = page.lines().find_map(|line| line.strip_prefix(gauge)?.strip_prefix(": "));
        if value != Some("0") {
            return Err(format!(
                "{gauge} is {} in the Envoy at {}",
                value.unwrap_or("missing"),
                socket.display()
            ));
        }
    }
    Ok(())
}

/// Makes the assertions in a fixture's `drop`, unless the test has said why it ends otherwise.
#[derive(Debug, Default)]
pub struct TeardownAssertions {
    exception: OnceLock<&'static str>,
}

impl TeardownAssertions {
    /// Leaves out the assertions, for a test that ends with a refused configuration or in the middle of a fault on purpose.
    pub fn not_at_rest(&self, reason: &'static str) {
        self.exception.get_or_init(|| reason);
    }

    /// Runs `check`, which calls [`check`], and blocks until it ends. It does nothing in a test that has failed already.
    ///
    /// `check` runs on a thread of its own. A control plane inside the test's process needs a runtime with several threads meanwhile.
    ///
    /// # Panics
    /// If `check` fails.
    pub fn assert(&self, check: impl AsyncFnOnce() -> Result<(), String> + Send) {
        if self.exception.get().is_some() || std::thread::panicking() {
            return;
        }
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime starts").block_on(check())
        };
        match std::thread::scope(|scope| scope.spawn(run).join()) {
            Ok(result) => result.unwrap_or_else(|problem| panic!("at the end of the test, {problem}")),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A control plane that answers the n-th question with the function's result for n.
    struct Scripted(AtomicU64, fn(u64) -> Result<u64, String>);

    impl InspectedControlPlane for Scripted {
        fn revision_in_effect(&self) -> LocalBoxFuture<'_, Result<u64, String>> {
            Box::pin(async { self.1(self.0.fetch_add(1, Ordering::Relaxed)) })
        }
    }

    async fn verdict(script: fn(u64) -> Result<u64, String>) -> Result<(), String> {
        check(&[&Scripted(AtomicU64::new(0), script)], &[]).await
    }

    #[tokio::test(start_paused = true)]
    async fn mesh_must_converge_before_the_deadline() {
        assert_eq!(
            verdict(|n| if n < 5 { Err("lags".to_owned()) } else { Ok(n.min(20)) }).await,
            Ok(())
        );
        let frozen = verdict(|_| Err("web-1 lags".to_owned())).await;
        assert_eq!(frozen.unwrap_err(), "the mesh does not come to rest: web-1 lags");
        assert!(verdict(Ok).await.unwrap_err().contains("the revisions do not stand still"));
    }

    #[tokio::test]
    async fn envoy_is_warm_only_if_it_shows_both_gauges_at_zero() {
        let socket = std::env::temp_dir().join(format!("ursa-at-rest-{}.sock", std::process::id()));
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let verdict = async |page: String| {
            let answer = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 512]).await.unwrap() > 0);
                stream.write_all(page.as_bytes()).await.unwrap();
            };
            tokio::join!(is_warm(&socket), answer).0
        };
        let [listeners, clusters] = WARMING;
        assert_eq!(verdict(format!("{clusters}: 0\n{listeners}: 0\n")).await, Ok(()));
        let warming = verdict(format!("{clusters}: 0\n{listeners}: 2\n")).await;
        assert!(warming.unwrap_err().contains("total_listeners_warming is 2"));
        assert!(
            verdict(format!("{listeners}: 0\n"))
                .await
                .unwrap_err()
                .contains("warming_clusters is missing")
        );
        std::fs::remove_file(&socket).unwrap();
    }

    #[tokio::test]
    #[should_panic(expected = "at the end of the test, web-2 lags")]
    async fn unconverged_mesh_fails_the_test_unless_excused() {
        let excused = TeardownAssertions::default();
        excused.not_at_rest("the test ends with a refused listener");
        excused.assert(async || Err("web-1 lags".to_owned()));
        TeardownAssertions::default().assert(async || Err("web-2 lags".to_owned()));
    }
}
