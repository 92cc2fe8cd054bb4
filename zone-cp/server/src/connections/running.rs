//! Records which revision each connected proxy runs, and finds the proxies that do not run a change.
//!
//! A proxy without a [`Lag`] runs the newest published revision. So a change costs nothing for the proxies that it does not affect.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use ursa_model::kind::dataplane_insight::LagCause;
use ursa_runtime::lease::within;
use ursa_state::GlobalRevision;
use ursa_zone_world::proxy::ProxyId;
use ursa_zone_xds::{machine::ConfigPendingReason, snapshot::XdsType};

use super::{ProxyConnection, ProxyRegistry, Stale, StreamRegistration};

/// A zone revision, with the newest global revision that it includes.
pub(crate) type Position = (u64, Option<GlobalRevision>);

/// Since when and why a proxy does not run its newest configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lag {
    /// The last revision that the proxy ran completely. `None` if it has run none since it connected.
    pub(crate) runs: Option<Position>,
    pub(crate) since: Instant,
    pub(crate) pending: ConfigPendingReason,
    /// Envoy's reasons, if it refuses a part of its configuration.
    pub(crate) refusal: Option<Arc<str>>,
}

impl Lag {
    /// Returns the lag of a proxy that has just connected.
    pub(crate) fn of_new_stream() -> Self {
        Self {
            runs: None,
            since: Instant::now(),
            pending: ConfigPendingReason::Snapshot,
            refusal: None,
        }
    }

    pub(crate) fn cause(&self) -> LagCause {
        match self.pending {
            ConfigPendingReason::Refusal => LagCause::Refused,
            ConfigPendingReason::Answer(_) => LagCause::NoAnswer,
            ConfigPendingReason::Snapshot
            | ConfigPendingReason::Subscription(_)
            | ConfigPendingReason::Endpoints(_)
            | ConfigPendingReason::Routes(_) => LagCause::HeldBack,
        }
    }

    /// Returns the cause as a sentence about the proxy.
    pub(crate) fn message(&self) -> String {
        match &self.pending {
            ConfigPendingReason::Refusal => self
                .refusal
                .as_deref()
                .unwrap_or("its Envoy refused a part of its configuration")
                .to_owned(),
            ConfigPendingReason::Answer(kind) => format!("its Envoy has not answered the update of its {}", kind.plural()),
            ConfigPendingReason::Snapshot => "its configuration has not been built yet".to_owned(),
            ConfigPendingReason::Subscription(XdsType::Listener) => {
                "its listeners are held back: its Envoy has not asked for them, because its clusters have not started".to_owned()
            }
            ConfigPendingReason::Subscription(kind) => {
                format!("its listeners are held back: its Envoy has not asked for its {}", kind.plural())
            }
            ConfigPendingReason::Endpoints(name) => {
                format!("its listeners are held back: its Envoy has not asked for the endpoints of {name}")
            }
            ConfigPendingReason::Routes(name) => format!("a listener is held back: it needs the routes {name}, which do not exist"),
        }
    }

    fn runs_revision(&self, zone_revision: u64) -> bool {
        self.runs.is_some_and(|(runs, _)| runs >= zone_revision)
    }
}

/// The revisions of one proxy's configuration, and its lag.
#[derive(Debug)]
pub(super) struct Running {
    /// Whether a published change still waits for the build of the proxy's configuration.
    pub(super) is_stale: bool,
    /// The zone revision that the configuration was last built from.
    built: u64,
    /// The zone revision of the last build that changed the configuration.
    changed: u64,
    lag: Option<Lag>,
}

impl Default for Running {
    fn default() -> Self {
        Self {
            is_stale: true,
            built: 0,
            changed: u64::MAX,
            lag: Some(Lag::of_new_stream()),
        }
    }
}

impl Running {
    fn is_built(&self, zone_revision: u64) -> bool {
        !self.is_stale || self.built >= zone_revision
    }

    /// Whether the proxy has yet to accept or refuse its newest configuration.
    fn is_behind(&self) -> bool {
        self.is_stale || self.lag.as_ref().is_some_and(|lag| lag.pending != ConfigPendingReason::Refusal)
    }

    /// Whether the configuration has changed after this zone revision, or may be about to.
    fn is_affected(&self, span: Span) -> bool {
        self.changed > span.after || !self.is_built(span.through)
    }

    /// Returns why the proxy does not run the changes of `span`. `asked` is when the question came.
    fn lag(&self, span: Span, asked: Instant) -> Option<Lag> {
        // A new certificate or key changes a configuration without a new revision. It counts among "all changes so far".
        let lacks = |lag: &&Lag| !lag.runs_revision(span.through) || (span.after == 0 && lag.since <= asked);
        match self.lag.as_ref().filter(lacks).filter(|_| self.is_affected(span)) {
            Some(lag) => Some(lag.clone()),
            None if self.is_built(span.through) => None,
            None => Some(Lag {
                runs: Some((self.built, None)),
                ..Lag::of_new_stream()
            }),
        }
    }
}

/// The zone revisions of a change. With `after: 0`, it stands for all changes up to `through`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) after: u64,
    pub(crate) through: u64,
}

/// The connected proxies that a change affects, and those of them that do not run it.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) connected: usize,
    pub(crate) affected: usize,
    pub(crate) lagging: Vec<(ProxyId, Lag)>,
}

impl ProxyConnection {
    /// Whether the proxy is connected, and has yet to accept or refuse its newest configuration.
    pub(crate) fn is_behind(&self) -> bool {
        !self.state.ended.is_cancelled() && self.state.reached.borrow().running.is_behind()
    }

    /// Completes when the proxy is no longer [behind](Self::is_behind). Cancel-safe.
    pub(crate) async fn caught_up(&self) {
        let mut reached = self.state.reached.subscribe();
        tokio::select! {
            _ = reached.wait_for(|reached| !reached.running.is_behind()) => {}
            () = self.ended() => {}
        }
    }
}

impl ProxyRegistry {
    /// Records that the reconciler has nothing left to derive from this zone revision.
    pub(crate) fn derived(&self, zone_revision: u64) {
        self.0
            .derived
            .send_if_modified(|derived| std::mem::replace(derived, zone_revision) != zone_revision);
    }

    /// Waits up to `limit` until each proxy that the change affects runs it, refuses it, or has disconnected. The wait includes what the
    /// zone derives from the change, such as the certificates of a new MeshIdentity.
    pub(crate) async fn wait_until_run(&self, span: Span, asked: Instant, limit: Duration) {
        let all = async {
            // Neither wait can fail, because `self` owns the senders.
            let (mut derived, mut published) = (self.0.derived.subscribe(), self.0.published.subscribe());
            // A zone whose proxies come and go all the time always has something to derive, so this wait gets only a part of the time.
            let _is_derived = within(limit / 4, derived.wait_for(|derived| *derived >= span.through))
                .await
                .is_ok();
            let newest = published
                .wait_for(|(newest, _)| *newest >= span.through)
                .await
                .map(|newest| newest.0);
            let span = Span {
                through: newest.unwrap_or(span.through),
                ..span
            };
            let is_decided = |running: &Running| {
                running.is_built(span.through)
                    && running
                        .lag(span, asked)
                        .is_none_or(|lag| lag.pending == ConfigPendingReason::Refusal)
            };
            for connection in self.now().values() {
                let mut reached = connection.state.reached.subscribe();
                tokio::select! {
                    biased;
                    _ = reached.wait_for(|reached| is_decided(&reached.running)) => {}
                    () = connection.state.ended.cancelled() => {}
                }
            }
        };
        // After a timeout, `tally` names the proxies that are late.
        let _is_late = within(limit, all).await.is_err();
    }

    /// Counts the connected proxies that a change affects, and lists those that do not run it.
    pub(crate) fn tally(&self, span: Span, asked: Instant) -> Tally {
        // Until the change is published, nobody knows which proxies it affects.
        let published = self.published();
        let unpublished = (published.0 < span.through).then(|| Lag {
            runs: Some(published),
            ..Lag::of_new_stream()
        });
        let mut tally = Tally::default();
        for (proxy, connection) in self.now().iter() {
            let running = &connection.state.reached.borrow().running;
            let lag = running.lag(span, asked).or_else(|| unpublished.clone());
            tally.connected += 1;
            tally.affected += usize::from(lag.is_some() || running.is_affected(span));
            tally.lagging.extend(lag.map(|lag| (proxy.clone(), lag)));
        }
        tally
    }

    /// Returns the lag of each connected proxy that does not run its newest configuration.
    pub(crate) fn lags(&self) -> Vec<Lag> {
        let connected = self.now();
        let lags = connected
            .values()
            .filter_map(|connection| connection.state.reached.borrow().running.lag.clone());
        lags.collect()
    }
}

impl StreamRegistration {
    /// Records what the proxy runs. Its configuration is built from the zone revision `built`, and has last changed at `changed`.
    pub(crate) fn runs(&self, built: u64, changed: u64, lag: Option<Lag>) {
        self.state.reached.send_modify(|reached| {
            reached.running = Running {
                is_stale: *self.state.stale.lock() != Stale::Nothing,
                built,
                changed,
                lag,
            };
        });
    }
}

#[cfg(test)]
mod tests {
    use ursa_zone_world::proxy::NewProxyStream;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(2);

    fn lag(runs: u64, pending: ConfigPendingReason) -> Option<Lag> {
        Some(Lag {
            runs: Some((runs, None)),
            pending,
            ..Lag::of_new_stream()
        })
    }

    /// Connects proxies that run revision 5.
    fn zone<const N: usize>(names: [&str; N]) -> (ProxyRegistry, [StreamRegistration; N]) {
        let connections = ProxyRegistry::default();
        let streams = names.map(|name| {
            connections
                .register(ProxyId::new("default", name), NewProxyStream::default())
                .unwrap()
        });
        streams.iter().for_each(|stream| build(stream, 5, 5, None));
        publish(&connections, 5, &[]);
        (connections, streams)
    }

    fn build(stream: &StreamRegistration, built: u64, changed: u64, lag: Option<Lag>) {
        stream.take_stale();
        stream.runs(built, changed, lag);
    }

    fn publish(connections: &ProxyRegistry, revision: u64, concerned: &[&StreamRegistration]) {
        concerned.iter().for_each(|stream| stream.state.concern(revision, Stale::All));
        connections.0.published.send_replace((revision, None));
        connections.derived(revision);
    }

    fn only(revision: u64) -> Span {
        Span {
            after: revision - 1,
            through: revision,
        }
    }

    fn tally(connections: &ProxyRegistry, span: Span) -> (usize, Vec<String>) {
        let tally = connections.tally(span, Instant::now());
        (
            tally.affected,
            tally.lagging.iter().map(|(proxy, _)| proxy.name.to_string()).collect(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn wait_counts_only_proxies_whose_configuration_changes() {
        let (connections, [changed, frozen, same, _other]) = zone(["changed", "frozen", "same", "other"]);
        publish(&connections, 6, &[&frozen]);
        build(&frozen, 6, 6, lag(5, ConfigPendingReason::Answer(XdsType::Listener)));
        assert_eq!(tally(&connections, only(7)).1.len(), 4, "it is not published yet");
        publish(&connections, 7, &[&changed, &frozen, &same]);
        assert_eq!(
            tally(&connections, only(7)).1,
            ["changed", "frozen", "same"],
            "they are not built yet"
        );
        build(&changed, 7, 7, lag(6, ConfigPendingReason::Answer(XdsType::Route)));
        build(&frozen, 7, 6, lag(5, ConfigPendingReason::Answer(XdsType::Listener)));
        build(&same, 7, 5, None);
        assert_eq!(tally(&connections, only(7)), (1, vec!["changed".to_owned()]));
        let began = Instant::now();
        tokio::join!(connections.wait_until_run(only(7), began, LIMIT), async {
            build(&changed, 7, 7, None)
        });
        assert_eq!((began.elapsed(), tally(&connections, only(7))), (Duration::ZERO, (1, vec![])));
        let all = Span { after: 0, through: 7 };
        connections.wait_until_run(all, began, LIMIT).await;
        assert_eq!((began.elapsed(), tally(&connections, all)), (LIMIT, (4, vec!["frozen".to_owned()])));
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_ends_the_wait_and_does_not_count_against_an_earlier_change() {
        let (connections, [web]) = zone(["web"]);
        publish(&connections, 6, &[&web]);
        build(&web, 6, 6, None);
        publish(&connections, 7, &[&web]);
        build(&web, 7, 7, lag(6, ConfigPendingReason::Refusal));
        let began = Instant::now();
        connections.wait_until_run(only(7), began, LIMIT).await;
        assert_eq!((began.elapsed(), tally(&connections, only(7)).1.len()), (Duration::ZERO, 1));
        assert_eq!(tally(&connections, only(6)), (1, vec![]));
        // The correction is not built yet, so the earlier refusal must not end the wait.
        publish(&connections, 8, &[&web]);
        connections.wait_until_run(only(8), began, LIMIT).await;
        assert_eq!(began.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn proxy_that_has_just_connected_lags_and_one_that_leaves_is_not_waited_for() {
        let (connections, []) = zone([]);
        let new = connections
            .register(ProxyId::new("default", "new"), NewProxyStream::default())
            .unwrap();
        assert_eq!(tally(&connections, only(3)).1, ["new"]);
        let began = Instant::now();
        tokio::join!(connections.wait_until_run(only(5), began, LIMIT), async { drop(new) });
        assert_eq!((began.elapsed(), tally(&connections, only(5))), (Duration::ZERO, (0, vec![])));
    }
}
