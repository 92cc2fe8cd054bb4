//! Follows which revision a stream's Envoy runs, and reports a proxy that stays behind: in its DataplaneInsight, and by events.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::{info, warn};
use ursa_model::{
    Timestamp,
    kind::dataplane_insight::{BEHIND_AFTER, ConfigLag, LagCause},
};
use ursa_runtime::lease::Deadline;
use ursa_state::events::EventReason;
use ursa_zone_xds::machine::{AdsStateMachine, ConfigPendingReason};

use super::StreamTask;
use crate::connections::running::{Lag, Position};

/// Tracks the lag of one stream's Envoy.
#[derive(Debug)]
pub(super) struct LagTracker {
    lag: Option<Lag>,
    /// The revision at which the configuration was last up to date, before the newest build.
    pub(super) before_build: Option<Position>,
    /// The revision before the last build that changed the configuration.
    before_change: Option<Position>,
    /// The value of [`AdsStateMachine::changes`] at that build, and the build's zone revision.
    change: (u64, u64),
    /// The revision that Envoy will run once it accepts the endpoints that it was sent, and when they were sent.
    after_endpoints: Option<(Position, Instant)>,
    /// The message about Envoy's last refusal.
    pub(super) refusal: Option<Arc<str>>,
    /// Why the newest configuration lacks a modification of a MeshProxyPatch.
    failed_patch: Option<Arc<str>>,
    /// The cause for which the proxy is reported as behind.
    reported: Option<LagCause>,
}

impl Default for LagTracker {
    fn default() -> Self {
        Self {
            lag: Some(Lag::of_new_stream()),
            before_build: None,
            before_change: None,
            change: (0, u64::MAX),
            after_endpoints: None,
            refusal: None,
            failed_patch: None,
            reported: None,
        }
    }
}

impl LagTracker {
    /// Returns when the proxy will count as behind. `None` if it does not lag, or is already reported.
    pub(super) fn deadline(&self) -> Option<Deadline> {
        let lag = self.lag.as_ref().filter(|_| self.reported.is_none())?;
        Some(Deadline::at(lag.since + BEHIND_AFTER))
    }

    /// Records that endpoints were sent from the configuration at `built`.
    pub(super) fn endpoints_sent(&mut self, machine: &AdsStateMachine, built: Option<Position>) {
        self.after_endpoints = built
            .filter(|_| machine.awaits_only_endpoints())
            .map(|built| (built, Instant::now()));
    }

    /// Records that Envoy has accepted endpoints. If endpoints change all the time, the next update is due at once, and Envoy is never idle.
    /// It is not behind, because it keeps up.
    pub(super) fn endpoints_accepted(&mut self) {
        if let (Some((runs, since)), Some(lag)) = (self.after_endpoints.take(), &mut self.lag) {
            (lag.runs, lag.since) = (Some(runs), since);
        }
    }

    /// Updates the lag from the state of the stream. `built` is the zone revision of the newest configuration.
    fn update(&mut self, machine: &AdsStateMachine, built: u64, failed_patch: Option<&Arc<str>>) {
        // A patch that fails changes no resource, but its write must not count as in effect.
        if self.change.0 != machine.changes() || self.failed_patch.as_ref() != failed_patch {
            (self.change, self.before_change) = ((machine.changes(), built), self.before_build);
            self.failed_patch = failed_patch.cloned();
        }
        let earlier = self.lag.take().map(|lag| (lag.runs, lag.since));
        let of_envoy = machine.pending().map(|pending| {
            let refusal = self.refusal.clone().filter(|_| pending == ConfigPendingReason::Refusal);
            (pending, refusal)
        });
        let of_patch = failed_patch.map(|why| (ConfigPendingReason::Refusal, Some(why.clone())));
        self.lag = of_envoy.or(of_patch).map(|(pending, refusal)| {
            let (runs, since) = earlier.unwrap_or_else(|| (self.before_change, Instant::now()));
            Lag {
                runs,
                since,
                refusal,
                pending,
            }
        });
    }
}

impl StreamTask<'_> {
    /// Records in the connection registry what Envoy runs, and reports when the proxy falls behind or catches up.
    pub(super) fn publish_lag(&mut self) {
        if let Some(built) = &self.built {
            self.lag
                .update(&self.machine, built.snapshot.zone_revision, built.snapshot.failed_patch.as_ref());
            self.registration
                .runs(self.progress.revision, self.lag.change.1, self.lag.lag.clone());
        }
        let behind = self.lag.lag.as_ref().filter(|lag| lag.since.elapsed() >= BEHIND_AFTER);
        match (behind, self.lag.reported) {
            (None, None) => {}
            // Each retry of a refused listener is unanswered for a moment. That is no new cause.
            (Some(lag), Some(reported)) if lag.cause() == reported || lag.cause() == LagCause::NoAnswer => {}
            (Some(lag), _) => {
                let (cause, message) = (lag.cause(), lag.message());
                warn!(cause = cause.words(), message, "the proxy does not run its newest configuration");
                let text = format!("it does not run its newest configuration ({}): {message}", cause.words());
                self.server.record_event(self.proxy, EventReason::ProxyBehind, text);
                let age = u64::try_from(lag.since.elapsed().as_millis()).unwrap_or(u64::MAX);
                let since = Timestamp(Timestamp::now().0.saturating_sub(age)).rfc3339();
                self.server.insights.behind(self.proxy, Some(ConfigLag { since, cause, message }));
                self.lag.reported = Some(cause);
            }
            (None, Some(_)) => {
                info!("the proxy has caught up");
                let text = "it runs its newest configuration again".to_owned();
                self.server.record_event(self.proxy, EventReason::ProxyCaughtUp, text);
                self.server.insights.behind(self.proxy, None);
                self.lag.reported = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ursa_proto::discovery::DeltaDiscoveryRequest;
    use ursa_zone_xds::{
        machine::{AdsAction, AdsEvent},
        snapshot::{ProxySnapshot, XdsResource, XdsType},
    };

    use super::*;

    /// A stream whose configuration has only the endpoints `a`.
    #[derive(Default)]
    struct Stream {
        machine: AdsStateMachine,
        tracker: LagTracker,
        revision: u64,
        unanswered: Vec<DeltaDiscoveryRequest>,
    }

    impl Stream {
        fn handle(&mut self, event: AdsEvent) {
            for action in self.machine.handle(event) {
                let AdsAction::Send { kind, response, .. } = action else { continue };
                if kind == XdsType::Endpoint {
                    self.tracker.endpoints_sent(&self.machine, Some((self.revision, None)));
                }
                self.unanswered.push(DeltaDiscoveryRequest {
                    type_url: kind.type_url().into(),
                    response_nonce: response.head.nonce,
                    ..DeltaDiscoveryRequest::default()
                });
            }
            self.tracker.update(&self.machine, self.revision, None);
        }

        fn change(&mut self) {
            self.tracker.before_build = (self.revision > 0).then_some((self.revision, None));
            self.revision += 1;
            let endpoints = XdsResource::new(XdsType::Endpoint, "a", self.revision.to_string().into(), Vec::new());
            self.handle(AdsEvent::Snapshot(Arc::new(ProxySnapshot {
                resources: [(XdsType::Endpoint, [("a", endpoints)].into_iter().collect())].into(),
                ..ProxySnapshot::default()
            })));
        }

        fn accept(&mut self) {
            let answer = self.unanswered.remove(0);
            if answer.type_url == XdsType::Endpoint.type_url() {
                self.tracker.endpoints_accepted();
            }
            self.handle(AdsEvent::Request(answer));
        }

        /// Returns the zone revision that Envoy runs, and whether it is behind. Returns `None` if it does not lag.
        fn state(&self) -> Option<(Option<u64>, bool)> {
            let runs = self.tracker.lag.as_ref()?.runs;
            Some((runs.map(|runs| runs.0), self.tracker.deadline()?.has_passed()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_envoy_lags_but_one_following_constant_changes_does_not() {
        let mut stream = Stream {
            machine: AdsStateMachine::new(),
            ..Stream::default()
        };
        stream.change();
        assert_eq!(stream.state(), Some((None, false)));
        for (kind, names) in [
            (XdsType::Cluster, vec![]),
            (XdsType::Endpoint, vec!["a".to_owned()]),
            (XdsType::Listener, vec![]),
        ] {
            stream.handle(AdsEvent::Request(DeltaDiscoveryRequest {
                type_url: kind.type_url().into(),
                resource_names_subscribe: names,
                ..DeltaDiscoveryRequest::default()
            }));
            stream.accept();
        }
        assert_eq!(stream.state(), None);
        stream.change();
        for accepted in 2..30 {
            tokio::time::advance(Duration::from_secs(1)).await;
            stream.change();
            stream.accept();
            assert_eq!(stream.state(), Some((Some(accepted), false)));
        }
        stream.change();
        tokio::time::advance(BEHIND_AFTER).await;
        assert_eq!(stream.state(), Some((Some(29), true)));
        (0..2).for_each(|_| stream.accept());
        assert_eq!(stream.state(), None);

        let Stream { machine, tracker, .. } = &mut stream;
        tracker.update(machine, 40, Some(&"no such path".into()));
        let lag = tracker.lag.as_ref().unwrap();
        assert_eq!((lag.cause(), lag.message()), (LagCause::Refused, "no such path".to_owned()));
        assert_eq!(tracker.change.1, 40, "a patch that fails is a change that Envoy does not run");
        tracker.update(machine, 41, None);
        assert_eq!(tracker.lag, None);
    }
}
