//! Schedules the probes of ingresses and evaluates their results, as a pure state machine.
//!
//! An ingress counts as unreachable (silent) after [`MISSES`] failed probes in a row, and as
//! reachable again after one success. At most [`AT_ONCE`] probes run at a time (property test
//! below).

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use tokio::time::Instant;
use ursa_runtime::backoff;
use ursa_zone_world::addresses::{IngressKey, UnreachableIngresses};

/// Maximum interval between probes of a zone ingress. Half of the interval is random jitter, so that the zones do not all probe at the same
/// moment.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// Probe interval after a failure, while the ingress does not yet count as unreachable.
const AGAIN: Duration = Duration::from_secs(1);
/// Failed probes in a row after which an ingress is unreachable. One failure may be a lost packet, or an ingress that was just replaced.
const MISSES: u32 = 3;
/// Maximum number of concurrent probes.
pub(super) const AT_ONCE: usize = 100;

/// An ingress of another zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ingress {
    pub zone: Arc<str>,
    /// The second address of a dual-stack ingress: IPv6 if the main address is IPv4, and the other way round.
    pub other: Option<IpAddr>,
    /// The ingress' own address and port, if this zone reaches it through an HTTP proxy.
    pub behind_proxy: Option<(String, u32)>,
}

/// Ingresses by socket address.
pub(super) type Ingresses = BTreeMap<IngressKey, Ingress>;

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// Sets the ingresses to probe.
    Wanted(Ingresses),
    /// A probe of this ingress succeeded.
    Answered(IngressKey),
    Missed(IngressKey),
    /// The time that [`Probes::next`] returned has been reached, so a probe is due.
    Due,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Start a probe. It must end with [`Event::Answered`] or [`Event::Missed`].
    Probe(IngressKey, Ingress),
    FellSilent(IngressKey, Ingress),
    AnswersAgain(IngressKey, Ingress),
}

#[derive(Debug)]
struct Known {
    ingress: Ingress,
    misses: u32,
    /// When the ingress is probed next. It is `None` while a probe is running.
    due: Option<Instant>,
}

impl Known {
    fn is_silent(&self) -> bool {
        self.misses >= MISSES
    }
}

/// The probe schedule and the results for each ingress, as a pure state machine.
#[derive(Debug, Default)]
pub(super) struct Probes {
    known: BTreeMap<IngressKey, Known>,
    under_way: usize,
}

impl Probes {
    /// Applies an event, and returns what the caller must do. `random` is a number from 0 to 1, for the jitter.
    pub(super) fn handle(&mut self, event: Event, now: Instant, random: f64) -> Vec<Action> {
        match event {
            Event::Wanted(wanted) => {
                self.want(wanted, now, random);
                Vec::new()
            }
            Event::Answered(key) => self.ended(&key, true, now, random),
            Event::Missed(key) => self.ended(&key, false, now, random),
            Event::Due => self.begin(now),
        }
    }

    /// Returns when the next probe is due, or `None` if none is due before another event.
    pub(super) fn next(&self) -> Option<Instant> {
        let due = || self.known.values().filter_map(|known| known.due).min();
        (self.under_way < AT_ONCE).then(due).flatten()
    }

    pub(super) fn silent(&self) -> UnreachableIngresses {
        let silent = self.known.iter().filter(|(_, known)| known.is_silent());
        silent.map(|(key, _)| key.clone()).collect()
    }

    /// Returns each ingress, and whether it is unreachable.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Ingress, bool)> {
        self.known.values().map(|known| (&known.ingress, known.is_silent()))
    }

    fn want(&mut self, wanted: Ingresses, now: Instant, random: f64) {
        self.known.retain(|key, _| wanted.contains_key(key));
        for (key, ingress) in wanted {
            let known = self.known.entry(key).or_insert_with(|| Known {
                ingress: ingress.clone(),
                misses: 0,
                due: Some(now + AGAIN.mul_f64(random)),
            });
            known.ingress = ingress;
        }
    }

    /// Starts the probes that are due, most overdue first.
    fn begin(&mut self, now: Instant) -> Vec<Action> {
        let due = self.known.iter_mut().filter_map(|(key, known)| Some((known.due?, key, known)));
        let mut due: Vec<_> = due.filter(|(at, _, _)| *at <= now).collect();
        due.sort_by_key(|(at, _, _)| *at);
        let begun = due.into_iter().take(AT_ONCE.saturating_sub(self.under_way)).map(|(_, key, known)| {
            known.due = None;
            Action::Probe(key.clone(), known.ingress.clone())
        });
        let begun: Vec<_> = begun.collect();
        self.under_way += begun.len();
        begun
    }

    fn ended(&mut self, key: &IngressKey, answered: bool, now: Instant, random: f64) -> Vec<Action> {
        self.under_way = self.under_way.saturating_sub(1);
        // The ingress may have been removed in the meantime.
        let Some(known) = self.known.get_mut(key) else {
            return Vec::new();
        };
        let was_silent = known.is_silent();
        known.misses = if answered { 0 } else { known.misses.saturating_add(1) };
        let step = if known.misses == 0 || known.is_silent() { INTERVAL } else { AGAIN };
        known.due = Some(now + backoff::delay(step, step, 0, random));
        match (was_silent, known.is_silent()) {
            (false, true) => vec![Action::FellSilent(key.clone(), known.ingress.clone())],
            (true, false) => vec![Action::AnswersAgain(key.clone(), known.ingress.clone())],
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use proptest::prelude::*;
    use ursa_zone_world::addresses::IpAndPort;

    use super::*;

    fn socket(port: u16) -> IngressKey {
        let ip = [127, 0, 0, 1].into();
        IpAndPort { ip, port }.into()
    }

    fn ingresses(ports: impl IntoIterator<Item = u16>) -> Ingresses {
        let ingress = Ingress {
            zone: "west".into(),
            other: None,
            behind_proxy: None,
        };
        ports.into_iter().map(|port| (socket(port), ingress.clone())).collect()
    }

    /// Advances time to the next probe, and ends it with the result `answered`. Returns the resulting actions.
    fn probe(probes: &mut Probes, now: &mut Instant, answered: bool) -> Vec<Action> {
        *now = probes.next().unwrap();
        let begun = probes.handle(Event::Due, *now, 0.5);
        let [Action::Probe(socket, _)] = begun.as_slice() else {
            panic!("{begun:?}")
        };
        let ended = if answered { Event::Answered } else { Event::Missed };
        probes.handle(ended(socket.clone()), *now, 0.5)
    }

    #[test]
    fn consecutive_misses_mark_an_ingress_down_until_one_response() {
        let (mut probes, mut now) = (Probes::default(), Instant::now());
        probes.handle(Event::Wanted(ingresses([1])), now, 0.5);
        for answered in [false, false, true, false, false] {
            assert_eq!(probe(&mut probes, &mut now, answered), []);
            assert!(probes.silent().is_empty());
        }
        assert!(matches!(probe(&mut probes, &mut now, false).as_slice(), [Action::FellSilent(..)]));
        assert_eq!(probe(&mut probes, &mut now, false), [], "it is told once");
        assert_eq!(probes.silent(), [socket(1)].into());
        assert!(matches!(probe(&mut probes, &mut now, true).as_slice(), [Action::AnswersAgain(..)]));
        assert!(probes.silent().is_empty());
    }

    #[test]
    fn removed_ingress_is_no_longer_probed() {
        let (mut probes, mut now) = (Probes::default(), Instant::now());
        probes.handle(Event::Wanted(ingresses([1])), now, 0.5);
        for _ in 0..MISSES {
            probe(&mut probes, &mut now, false);
        }
        probes.handle(Event::Wanted(Ingresses::new()), now, 0.5);
        assert!(probes.silent().is_empty() && probes.next().is_none());
    }

    proptest! {
        /// Each step changes the set of ingresses, ends the oldest running probe, or advances time.
        #[test]
        fn misses_are_counted_and_concurrent_probes_are_bounded(
            steps in prop::collection::vec((0..8_u8, 0..400_u16, any::<bool>(), 0.0..1.0_f64), 1..400),
        ) {
            let (mut probes, mut now) = (Probes::default(), Instant::now());
            let mut under_way = VecDeque::new();
            // The test's own count of consecutive failures per ingress.
            let mut misses: BTreeMap<IngressKey, u32> = BTreeMap::new();
            for (what, number, answered, random) in steps {
                let actions = match what {
                    0 => {
                        let wanted = ingresses(number..number + 150);
                        misses.retain(|socket, _| wanted.contains_key(socket));
                        wanted.keys().for_each(|socket| { misses.entry(socket.clone()).or_default(); });
                        probes.handle(Event::Wanted(wanted), now, random)
                    }
                    1..=5 => {
                        let Some(socket) = under_way.pop_front() else { continue };
                        if let Some(misses) = misses.get_mut(&socket) {
                            *misses = if answered { 0 } else { *misses + 1 };
                        }
                        let ended = if answered { Event::Answered } else { Event::Missed };
                        probes.handle(ended(socket), now, random)
                    }
                    _ => {
                        now = probes.next().map_or(now, |next| next.max(now));
                        probes.handle(Event::Due, now, random)
                    }
                };
                under_way.extend(actions.into_iter().filter_map(|action| match action {
                    Action::Probe(socket, _) => Some(socket),
                    _ => None,
                }));
                prop_assert!(under_way.len() <= AT_ONCE);
                let silent: BTreeSet<IngressKey> = misses.iter().filter(|(_, n)| **n >= MISSES).map(|(socket, _)| socket.clone()).collect();
                prop_assert_eq!(probes.silent(), silent);
                // Unless `AT_ONCE` probes are already running, every ingress is being probed or a next probe is scheduled.
                prop_assert!(under_way.len() == AT_ONCE || misses.keys().all(|s| under_way.contains(s)) || probes.next().is_some());
            }
        }
    }
}
