//! Says whether a client runs its newest snapshot, and what is missing if it does not.
//!
//! An ACK alone does not prove that a listener is active: Envoy keeps a new listener warming until it has the listener's filters, routes and
//! secrets, and a new cluster until it has the endpoints. Envoy subscribes to these before it ACKs. So the listeners are active once every
//! subscription is served and every response is accepted. Source: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>,
//! "Resource warming".

use super::AdsStateMachine;
use crate::snapshot::{ProxySnapshot, XdsName, XdsType};

/// The reason why a client does not run its newest snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigPendingReason {
    /// There is no snapshot yet.
    Snapshot,
    /// The client has neither accepted nor rejected a response of this type.
    Answer(XdsType),
    /// The client has rejected a resource. It keeps the earlier version, or runs a fallback.
    Refusal,
    /// The client has not subscribed to this type.
    Subscription(XdsType),
    /// Listeners and routes are held back, because the client has not asked for these endpoints.
    Endpoints(XdsName),
    /// A listener is warming, because it has asked for these routes, which the snapshot does not have.
    Routes(XdsName),
}

impl AdsStateMachine {
    /// Returns a number that grows with each snapshot that changes a resource.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns what keeps the client from running its newest snapshot, or `None` if it runs all of it.
    pub fn pending(&self) -> Option<ConfigPendingReason> {
        let Some(snapshot) = &self.snapshot else {
            return Some(ConfigPendingReason::Snapshot);
        };
        if let Some((kind, _)) = self.types.iter().find(|(_, state)| state.in_flight.is_some()) {
            return Some(ConfigPendingReason::Answer(*kind));
        }
        if self.refuses() || self.runs_fallback() {
            return Some(ConfigPendingReason::Refusal);
        }
        let mut wildcards = [XdsType::Cluster, XdsType::Listener].into_iter();
        if let Some(kind) = wildcards.find(|kind| !self.types[kind].subscribed) {
            return Some(ConfigPendingReason::Subscription(kind));
        }
        if !self.runs_all() {
            let unasked = self.types[&XdsType::Endpoint].untold(snapshot.of(XdsType::Endpoint)).next();
            return Some(
                unasked
                    .cloned()
                    .map_or(ConfigPendingReason::Subscription(XdsType::Endpoint), ConfigPendingReason::Endpoints),
            );
        }
        self.absent_routes(snapshot).cloned().map(ConfigPendingReason::Routes)
    }

    /// Whether the client will run the newest snapshot as soon as it accepts the endpoints that it was sent. The tables of an ingress may be
    /// one response behind.
    pub fn awaits_only_endpoints(&self) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        let endpoints = &self.types[&XdsType::Endpoint];
        let mut others = XdsType::ALL.into_iter().filter(|kind| *kind != XdsType::Endpoint);
        endpoints.is_idle_after_answer(snapshot.of(XdsType::Endpoint))
            && self.types[&XdsType::Listener].subscribed
            && others.all(|kind| self.is_settled(kind, snapshot) || (kind == XdsType::Filter && self.lacks_only_tables(snapshot)))
            && !XdsType::ALL.into_iter().any(|kind| self.refuses_any(kind, snapshot))
            && !self.runs_fallback()
            && !self.closing.is_under_way()
            && self.absent_routes(snapshot).is_none()
    }

    /// Whether all filters that the client lacks or has not answered are tables of an ingress. A table names no cluster, so it need not wait
    /// for a pause in the changes of endpoints.
    pub(super) fn lacks_only_tables(&self, snapshot: &ProxySnapshot) -> bool {
        let filters = &self.types[&XdsType::Filter];
        let unanswered = filters
            .in_flight
            .iter()
            .flat_map(|response| response.sent.iter().map(|(name, _)| name));
        let mut names = unanswered.chain(filters.lacking(snapshot.of(XdsType::Filter))).peekable();
        names.peek().is_some() && names.all(|name| name.ends_with(crate::names::TABLE))
    }

    fn runs_fallback(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| self.refusals.replaces_any(newest))
    }

    /// Returns the name of routes that the client waits for in vain. Envoy ignores the answer that they do not exist, and keeps their
    /// listener warming. Source: Envoy, `RdsRouteConfigSubscription::onConfigUpdate` in `source/common/rds/rds_route_config_subscription.cc`.
    fn absent_routes(&self, snapshot: &ProxySnapshot) -> Option<&XdsName> {
        let routes = &self.types[&XdsType::Route];
        let mut names = routes.known.differing().map(|(name, _)| name);
        names.find(|name| routes.known.get(name) == Some(None) && !snapshot.of(XdsType::Route).contains_key(name))
    }
}
