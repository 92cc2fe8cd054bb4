//! Tracks which xDS responses an Envoy has accepted or rejected, and when to resend a rejected listener. This module has no side effects
//! except for its timer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ursa_runtime::{backoff::Backoff, lease::Deadline};
use ursa_zone_xds::{
    machine::AdsStateMachine,
    snapshot::{ProxySnapshot, XdsType},
};

/// Minimum and maximum delay before a listener is sent again after Envoy rejected it because its port was in use. A timer is needed,
/// because nothing signals that another process has freed a port. Other updates of the proxy are not delayed.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Maximum number of resource names in an event.
const MAX_NAMES_SHOWN: usize = 5;

/// Formats a message about resources that Envoy rejected. It includes Envoy's own error text, unless that text could contain a private key.
pub(super) fn in_words(kind: XdsType, names: &[String], message: &str) -> String {
    let mut named = names
        .iter()
        .take(MAX_NAMES_SHOWN)
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    if names.len() > MAX_NAMES_SHOWN {
        named += ", ...";
    }
    match kind {
        XdsType::Secret => format!("its Envoy refused certificates or trust ({named}): the log of this control plane says why"),
        _ => format!("its Envoy refused {} ({named}): {message}", kind.plural()),
    }
}

/// Tracks which xDS responses one stream's Envoy has accepted, has rejected, or has not replied to yet.
#[derive(Debug)]
pub(super) struct Progress {
    /// The xDS types for which Envoy has not acknowledged or rejected the last response yet.
    pub(super) unanswered: BTreeSet<XdsType>,
    /// The xDS types for which Envoy has accepted at least one response, on this stream or an earlier one.
    pub(super) accepted: BTreeSet<XdsType>,
    pub(super) asked_for_secrets: bool,
    /// Whether Envoy had resources before this stream. It then subscribes to one type after the other, without a response in between.
    pub(super) is_resumed: bool,
    /// The newest zone revision that this stream has processed, including revisions that did not affect it.
    pub(super) revision: u64,
    /// Envoy's last rejection message, by type.
    pub(super) refusals: BTreeMap<XdsType, String>,
    backoff: Backoff,
    retry: Option<Deadline>,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            unanswered: BTreeSet::new(),
            accepted: BTreeSet::new(),
            asked_for_secrets: false,
            is_resumed: false,
            revision: 0,
            refusals: BTreeMap::new(),
            backoff: Backoff::new(RETRY.0, RETRY.1),
            retry: None,
        }
    }
}

impl Progress {
    /// Whether Envoy is ready for connections: it has accepted its listeners, and the filters, routes and secrets that they need. Envoy acknowledges
    /// an xDS response only after applying it, so the listeners are open by then.
    pub(super) fn listens(&self, snapshot: &ProxySnapshot, inbounds: &[String]) -> bool {
        self.has_all_types(snapshot)
            && (!self.asked_for_secrets || self.accepted.contains(&XdsType::Secret))
            && (inbounds.is_empty() || inbounds.iter().any(|name| snapshot.of(XdsType::Listener).contains_key(name)))
    }

    /// Whether Envoy has accepted listeners, filters and routes, as far as the snapshot has any.
    pub(super) fn has_all_types(&self, snapshot: &ProxySnapshot) -> bool {
        let has = |kind| snapshot.of(kind).is_empty() || self.accepted.contains(&kind);
        has(XdsType::Listener) && has(XdsType::Filter) && has(XdsType::Route)
    }

    /// Sets the retry timer while a listener cannot get its socket. The delay grows each time.
    pub(super) fn plan_retry(&mut self, machine: &AdsStateMachine) {
        if !machine.wants_retry() {
            self.retry = None;
        } else if self.retry.is_none() {
            self.retry = Some(Deadline::after(self.backoff.next_delay()));
        }
        if machine.runs_all() {
            self.backoff.reset();
            self.refusals.clear();
        }
    }

    /// Completes when it is time to try again. Cancel-safe.
    pub(super) async fn retry_is_due(&self) {
        match &self.retry {
            Some(at) => at.passed().await,
            None => std::future::pending().await,
        }
    }

    /// Clears the timer after a retry.
    pub(super) fn retried(&mut self) {
        self.retry = None;
    }

    /// Returns Envoy's reasons for rejecting part of its configuration.
    pub(super) fn refusal(&self) -> Arc<str> {
        let all = self.refusals.iter().map(|(kind, why)| format!("{}: {why}", kind.short()));
        all.collect::<Vec<_>>().join("; ").into()
    }
}
