//! Keeps an exchange with a control plane going while Envoy runs: [`super::questions`] and [`super::traffic`]. When it ends, the next control plane is
//! called; after all of them, there is a pause.
use std::error::Error;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use ursa_runtime::error::Chain;
use ursa_runtime::lease::within;
use ursa_runtime::{Backoff, CancellationToken};

use super::client::{Client, Failure, Session};
use crate::admin::Admin;
use crate::readiness::Phase;

/// TCP and TLS.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// Pauses after all control planes refused, as a stock one does, which has no such route.
const PAUSE_REFUSED: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// What a proxy and a control plane tell each other over one connection.
pub(super) trait Exchange: Send {
    /// Why a connection is given up.
    type Interruption: Error + From<Failure> + Send + 'static;
    /// For the log.
    const NAME: &'static str;
    /// Shortest and longest pause after a failure.
    const PAUSE: (Duration, Duration);

    /// Goes on until the connection does not work any more. Resets `pause` after each success.
    fn talk(&mut self, session: Session, admin: &Admin, pause: &mut Backoff) -> impl Future<Output = Self::Interruption> + Send;

    /// Whether the control plane has said no, so that it is no use to ask again soon.
    fn is_refusal(interruption: &Self::Interruption) -> bool;
}

/// Runs the exchange from the moment that Envoy runs until `cancel`. No loss of the control plane ends it.
pub(super) async fn run<E: Exchange>(mut exchange: E, client: Client, mut phases: watch::Receiver<Phase>, cancel: CancellationToken) {
    let rounds = async {
        let running = phases
            .wait_for(|phase| matches!(phase, Phase::Running(_)))
            .await
            .map(|phase| phase.clone());
        let Ok(Phase::Running(admin)) = running else { return };
        let (mut soon, mut late) = (Backoff::new(E::PAUSE.0, E::PAUSE.1), Backoff::new(PAUSE_REFUSED.0, PAUSE_REFUSED.1));
        loop {
            let mut refused = true;
            for control_plane in client.control_planes_of_envoy() {
                let connected = within(CONNECT_DEADLINE, client.connect(control_plane)).await;
                let interruption = match connected.unwrap_or(Err(Failure::Timeout(CONNECT_DEADLINE))) {
                    Ok(session) => exchange.talk(session, &admin, &mut soon).await,
                    Err(failure) => failure.into(),
                };
                refused &= E::is_refusal(&interruption);
                // Nobody waits for this, and other ways tell what is wrong with the control plane.
                debug!(%control_plane, exchange = E::NAME, error = %Chain(&interruption), "the connection is given up");
            }
            let pause = if refused { &mut late } else { &mut soon };
            if !pause.wait(&cancel).await {
                return;
            }
        }
    };
    cancel.run_until_cancelled(rounds).await;
}
