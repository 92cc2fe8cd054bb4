//! The reconnect loop of [`super::admin_queries`] and [`super::traffic`]. When a connection fails, the loop tries the next control plane.
//! When all control planes have failed, the loop backs off.
use std::error::Error;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;
use ursa_runtime::{Backoff, CancellationToken};

use super::client::{ControlPlaneClient, RetryableFailure, Session};
use crate::admin::EnvoyAdminClient;
use crate::readiness::SupervisorPhase;

/// Timeout for the TCP and TLS handshakes.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// Minimum and maximum backoff after all control planes refused. Kuma's control plane always refuses, because it lacks these routes.
const PAUSE_REFUSED: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// A protocol that a proxy and a control plane speak over one connection.
pub(super) trait Exchange: Send {
    /// Why the connection ended.
    type Interruption: Error + From<RetryableFailure> + Send + 'static;
    /// Name of this protocol in log messages.
    const NAME: &'static str;
    /// Shortest and longest pause after a failure.
    const PAUSE: (Duration, Duration);

    /// Runs the protocol until the connection fails. Resets `pause` after each success.
    fn talk(&mut self, session: Session, admin: &EnvoyAdminClient, pause: &mut Backoff) -> impl Future<Output = Self::Interruption> + Send;

    /// Whether the control plane refused the request, so that an early retry is pointless.
    fn is_refusal(interruption: &Self::Interruption) -> bool;
}

/// Runs the protocol `exchange` from the time that Envoy starts until `cancel` fires. Reconnects whenever the connection to the control
/// plane is lost.
pub(super) async fn run<E: Exchange>(
    mut exchange: E,
    client: ControlPlaneClient,
    mut phases: watch::Receiver<SupervisorPhase>,
    cancel: CancellationToken,
) {
    let rounds = async {
        let running = phases
            .wait_for(|phase| matches!(phase, SupervisorPhase::Running(_)))
            .await
            .map(|phase| phase.clone());
        let Ok(SupervisorPhase::Running(admin)) = running else { return };
        let (mut soon, mut late) = (Backoff::new(E::PAUSE.0, E::PAUSE.1), Backoff::new(PAUSE_REFUSED.0, PAUSE_REFUSED.1));
        loop {
            let mut refused = true;
            for control_plane in client.control_planes_of_envoy() {
                let connected = within(CONNECT_DEADLINE, client.connect(control_plane)).await;
                let interruption = match connected.unwrap_or(Err(RetryableFailure::Timeout(CONNECT_DEADLINE))) {
                    Ok(session) => exchange.talk(session, &admin, &mut soon).await,
                    Err(failure) => failure.into(),
                };
                refused &= E::is_refusal(&interruption);
                // Log only at debug level: no caller depends on this connection, and other code reports problems with the control plane.
                debug!(%control_plane, exchange = E::NAME, error = %ErrorChain(&interruption), "the connection to the control plane ended");
            }
            let pause = if refused { &mut late } else { &mut soon };
            if !pause.wait(&cancel).await {
                return;
            }
        }
    };
    cancel.run_until_cancelled(rounds).await;
}
