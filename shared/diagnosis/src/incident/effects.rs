//! Decides whether the change of one resource can cause the calls that an alarm reports. It compares what has changed with how the calls end.
//! A kind that is not named here, such as MeshAccessLog or MeshTrace, breaks no call.

use std::{collections::BTreeSet, time::Duration};

use serde_json::Value;
use ursa_model::{
    Kind, Kri, Resource,
    duration::GoDuration,
    kind::mesh_service::{MeshService, ServiceState, UnmeshedEndpoints},
};
use ursa_state::StoreView;
use ursa_traffic::{Reason, alarms::TrafficAlarm, detector};

use crate::evidence::callee;

/// Seconds by which the known start of an alarm can precede its first bad call.
const START_MARGIN: u64 = 20;
/// Retries and health checks hide only the failures of some instances, so losing them cannot fail more than this share of the calls.
const MAX_MASKED_SHARE: f64 = 0.8;
/// The latency baseline covers this many milliseconds. Deleting a younger policy only brings back what was usual.
const BASELINE: u64 = 3600 * 1000;
/// The fields that say to what a policy applies. If one changes, all of the policy is new to some calls, and gone for others.
const SELECTORS: [&str; 3] = ["/targetRef", "/matches", "/labels/"];
/// The filter of a MeshHTTPRoute that edits the request's headers.
const REQUEST_HEADERS: &str = "/requestHeaderModifier";
/// The timeouts that apply without any MeshTimeout, in seconds.
const BUILT_IN_TIMEOUTS: [(&str, u64); 2] = [("/requestTimeout", 15), ("/connectionTimeout", 5)];
/// The kinds that can cut calls off, but can neither make an instance unready nor send calls to another service.
const SPARE_INSTANCES: [Kind; 7] = [
    Kind::MeshTLS,
    Kind::MeshJWT,
    Kind::MeshRateLimit,
    Kind::MeshGlobalRateLimit,
    Kind::MeshTimeout,
    Kind::MeshCircuitBreaker,
    Kind::MeshHealthCheck,
];

/// The values of a resource, each with its path. The paths have no list indexes.
type Fields = BTreeSet<(String, String)>;

fn fields(resource: Option<&Resource>) -> Fields {
    fn add(path: &str, value: &Value, all: &mut Fields) {
        match value {
            // Keep an entry of a permission whole, because one more condition makes it another entry.
            Value::Object(map) if !path.ends_with("/allow") && !path.ends_with("/deny") && !map.is_empty() => {
                for (key, value) in map {
                    add(&format!("{path}/{}", key.replace("allowWithShadowDeny", "allow")), value, all);
                }
            }
            Value::Array(items) => items.iter().for_each(|item| add(path, item, all)),
            Value::String(text) => drop(all.insert((path.to_owned(), text.clone()))),
            other => drop(all.insert((path.to_owned(), other.to_string()))),
        }
    }
    let mut all = Fields::new();
    if let Some(resource) = resource.filter(|resource| !ursa_policy::select::is_shadow(resource)) {
        add("", &resource.spec.value(), &mut all);
    }
    all
}

/// The difference between two versions of a resource.
struct Difference {
    added: Fields,
    removed: Fields,
    /// All fields of the newer version.
    now: Fields,
}

impl Difference {
    /// Returns `None` if the versions have the same effect.
    fn of(before: Option<&Resource>, after: Option<&Resource>) -> Option<Self> {
        let (old, now) = (fields(before), fields(after));
        let mut changed = old.symmetric_difference(&now).peekable();
        let is_reordered = !now.is_empty() && old == now && before.zip(after).is_some_and(|(a, b)| a.spec.value() != b.spec.value());
        if changed.peek().is_none() && !is_reordered {
            return None;
        }
        // If the same values have only changed places, it is not known which calls got which.
        let is_moved = is_reordered || changed.any(|(path, _)| SELECTORS.iter().any(|selector| path.contains(selector)));
        let (added, removed) = match is_moved {
            true => (now.clone(), old),
            false => (&now - &old, &old - &now),
        };
        Some(Self { added, removed, now })
    }

    fn touches(&self, field: &str) -> bool {
        has(&self.added, field) || has(&self.removed, field)
    }

    /// Whether the change of a MeshHTTPRoute does more than match requests and edit their headers.
    fn steers(&self) -> bool {
        let is_action = |path: &str| path.contains("/default/") && !path.contains("HeaderModifier") && !path.ends_with("/filters/type");
        self.added.iter().chain(&self.removed).any(|(path, _)| is_action(path))
    }
}

fn has(fields: &Fields, field: &str) -> bool {
    fields.iter().any(|(path, _)| path.contains(field))
}

/// An alarm, and the circumstances of a change that came just before it.
pub(super) struct Suspicion<'a> {
    pub(super) alarm: &'a TrafficAlarm,
    /// The present resources.
    pub(super) view: &'a StoreView,
    /// When the change reached the proxies, in seconds since 1970.
    pub(super) at: u64,
    /// The result of [`lacks_instances`] for the alarm.
    pub(super) lacks_instances: bool,
}

/// Whether an alarm's calls fail only because their service has no ready instance, with or without a sidecar.
pub(super) fn lacks_instances(alarm: &TrafficAlarm, view: &StoreView) -> bool {
    let is_called = |service: &Resource| {
        service.display_name() == alarm.service.name && Kri::of(service).is_some_and(|kri| callee(kri) == alarm.service)
    };
    let is_empty = |service: &Resource| {
        service
            .spec::<MeshService>()
            .is_ok_and(|spec| spec.state == ServiceState::Unavailable)
            && UnmeshedEndpoints::of(service).is_empty()
    };
    let mut services = view.list_in(Kind::MeshService, &alarm.mesh);
    !shows(alarm, |reason| reason != Reason::NoEndpoint) && services.any(|service| is_called(service) && is_empty(service))
}

/// Whether a tenth of an alarm's bad calls ended in this way. Also true if the proxies do not report how calls end.
fn shows(alarm: &TrafficAlarm, is_wanted: impl Fn(Reason) -> bool) -> bool {
    let is_own = |reason: Reason| reason.is_refusal() == (alarm.what == detector::AlarmKind::Refused);
    alarm.counts.calls_with(|reason| is_own(reason) && is_wanted(reason)) * 10 >= alarm.counts.calls_with(is_own)
}

impl Suspicion<'_> {
    /// Whether the change from `before` to `after` can cause the alarm's calls. `None` means that the resource does not exist.
    pub(super) fn can_cause(&self, before: Option<&Resource>, after: Option<&Resource>) -> bool {
        let (Some(resource), Some(difference)) = (after.or(before), Difference::of(before, after)) else {
            return false;
        };
        let service = &self.alarm.service;
        let is_own_mesh = [resource.mesh(), resource.name()][usize::from(resource.kind() == Kind::Mesh)] == self.alarm.mesh;
        if !is_own_mesh || self.lacks_instances && SPARE_INSTANCES.contains(&resource.kind()) {
            return false;
        }
        if self.alarm.what == detector::AlarmKind::Slow {
            let is_undoing = after.is_none() && resource.created.0 + BASELINE > self.at.saturating_mul(1000);
            return !is_undoing && slows(resource.kind(), &difference);
        }
        let is_called = before.is_some() && resource.display_name() == service.name;
        let has_tls_failures = self.alarm.counts.tls_failures > 0;
        let is_partial = self.alarm.what == detector::AlarmKind::Failed && self.alarm.share < MAX_MASKED_SHARE;
        // The calls worked just before this resource was created, and its deletion has only restored that state.
        let is_brief = after.is_none() && resource.created.0 / 1000 + START_MARGIN >= self.alarm.since;
        let Difference { added, removed, now } = &difference;
        match resource.kind() {
            Kind::MeshHTTPRoute | Kind::MeshTCPRoute | Kind::MeshGateway | Kind::MeshProxyPatch if is_brief => false,
            Kind::MeshHTTPRoute if !difference.steers() => {
                // Such a route may leave a path without a rule, or take a header away that the application needs.
                let takes_header = has(removed, REQUEST_HEADERS)
                    || ["/set", "/remove"]
                        .iter()
                        .any(|verb| has(added, &format!("{REQUEST_HEADERS}{verb}")));
                self.shows(|reason| reason.is_refusal() || matches!(reason, Reason::NoRoute | Reason::GrpcStatus(12)))
                    || takes_header && self.shows(|reason| matches!(reason, Reason::Status(_) | Reason::GrpcStatus(_)))
            }
            Kind::MeshHTTPRoute | Kind::MeshTCPRoute | Kind::MeshGateway | Kind::MeshProxyPatch => true,
            Kind::MeshLoadBalancingStrategy => difference.touches("/localityAwareness"),
            Kind::MeshTrafficPermission => {
                let is_stricter = has(added, "/deny") || has(removed, "/allow");
                let asks = has(added, "/externalAuth");
                (is_stricter || asks) && self.shows(|reason| is_forbidden(reason) || is_closed(reason))
                    || asks && self.shows(is_unavailable)
            }
            Kind::MeshJWT => !now.is_empty() && self.shows(|reason| is_forbidden(reason) || is_cut_off(reason)),
            Kind::MeshRateLimit | Kind::MeshGlobalRateLimit => {
                let is_limited = |reason| matches!(reason, Reason::Status(429) | Reason::GrpcStatus(8));
                let is_likely = |reason| is_closed(reason) || reason == Reason::GrpcStatus(14) || sets(now, "/status", reason);
                self.shows(is_limited) || !added.is_empty() && self.shows(is_likely) || has(added, "/tcp") && self.shows(is_cut_off)
            }
            Kind::MeshFaultInjection => {
                let is_injected = |reason| sets(now, "/httpStatus", reason) || injects_grpc(now, reason);
                has(added, "/abort") && self.shows(is_injected) || slows(Kind::MeshFaultInjection, &difference) && self.shows(is_late)
            }
            Kind::MeshTimeout => self.shortens_a_timeout(&difference),
            Kind::MeshRetry => is_partial || has(added, "/perTryTimeout") && self.shows(is_late),
            Kind::MeshCircuitBreaker => {
                let limits = difference.touches("/connectionLimits");
                limits && (self.shows(|reason| reason == Reason::Overflow) || !added.is_empty() && self.shows(is_cut_off))
                    || has(added, "/outlierDetection") && self.shows(|reason| reason == Reason::NoEndpoint)
                    || has(removed, "/outlierDetection") && is_partial
            }
            Kind::MeshHealthCheck => self.shows(|reason| reason == Reason::NoEndpoint) || !removed.is_empty() && is_partial,
            Kind::MeshTLS => has_tls_failures || self.shows(is_cut_off),
            Kind::MeshIdentity => has_tls_failures || self.shows(|reason| is_forbidden(reason) || is_cut_off(reason)),
            Kind::MeshTrust => has_tls_failures && !removed.is_empty(),
            Kind::MeshPassthrough => service.is_passthrough(),
            Kind::MeshExternalService => is_called,
            Kind::MeshService | Kind::MeshMultiZoneService => {
                let is_rewired = has(removed, "/ports") || difference.touches("/selector");
                // Other Pods or ports may have other permissions, or another application.
                is_called && is_rewired && self.shows(|reason| is_cut_off(reason) || is_forbidden(reason) || reason == Reason::Status(404))
            }
            _ => false,
        }
    }

    fn shows(&self, is_wanted: impl Fn(Reason) -> bool) -> bool {
        shows(self.alarm, is_wanted)
    }

    /// Whether the change made a timeout so short that it could expire before the alarm began.
    fn shortens_a_timeout(&self, Difference { added, removed, .. }: &Difference) -> bool {
        let elapsed = Duration::from_secs(self.alarm.since.saturating_sub(self.at) + START_MARGIN);
        let is_moved = SELECTORS.iter().any(|selector| has(added, selector));
        let shortens = |path: &str, new: Duration| {
            let is_as_short = |(old_path, old): (&str, Duration)| old_path == path && !old.is_zero() && old <= new;
            !new.is_zero() && new <= elapsed && (is_moved || !timeouts(removed).any(is_as_short))
        };
        // Without a field, the value of another policy or the built-in one applies.
        let uncovers = |path: &str| {
            let mut stored = self
                .view
                .list_in(Kind::MeshTimeout, &self.alarm.mesh)
                .map(|other| fields(Some(other)));
            let mut built_in = BUILT_IN_TIMEOUTS.iter().filter(|(field, _)| path.ends_with(field));
            let is_shorter = |new: Duration| {
                let mut old = timeouts(removed).filter(|(old_path, _)| *old_path == path);
                !new.is_zero() && new <= elapsed && old.any(|(_, old)| old.is_zero() || old > new)
            };
            built_in.any(|(_, seconds)| is_shorter(Duration::from_secs(*seconds)))
                || stored.any(|other| timeouts(&other).any(|(other_path, new)| other_path == path && is_shorter(new)))
        };
        let dropped = timeouts(removed).filter(|(path, _)| !has(added, path));
        let shortened = timeouts(added).filter(|(path, new)| shortens(path, *new));
        shortened
            .chain(dropped.filter(|(path, _)| uncovers(path)))
            .any(|(path, _)| match path.ends_with("/connectionTimeout") {
                true => self.shows(is_cut_off),
                false => self.shows(|reason| is_late(reason) && reason != Reason::Abandoned || is_closed(reason)),
            })
    }
}

/// Whether a change of this kind can make calls slower.
fn slows(kind: Kind, difference: &Difference) -> bool {
    let added = &difference.added;
    match kind {
        Kind::MeshHTTPRoute => difference.steers(),
        Kind::MeshTCPRoute | Kind::MeshGateway | Kind::MeshProxyPatch => true,
        Kind::MeshLoadBalancingStrategy | Kind::MeshExternalService => true,
        Kind::MeshFaultInjection => has(added, "/delay") || has(added, "/responseBandwidth"),
        Kind::MeshTrafficPermission => has(added, "/externalAuth"),
        Kind::MeshCircuitBreaker => has(added, "/connectionLimits"),
        Kind::MeshRetry | Kind::MeshGlobalRateLimit => !added.is_empty(),
        _ => false,
    }
}

/// Returns the durations among the fields of a MeshTimeout.
fn timeouts(fields: &Fields) -> impl Iterator<Item = (&str, Duration)> {
    let of_rules = fields.iter().filter(|(path, _)| path.contains("/default/"));
    of_rules.filter_map(|(path, value)| Some((path.as_str(), value.parse::<GoDuration>().ok()?.0)))
}

/// Whether the field with this ending has the HTTP status of `reason`.
fn sets(fields: &Fields, field: &str, reason: Reason) -> bool {
    let mut statuses = fields.iter().filter(|(path, _)| path.ends_with(field));
    statuses.any(|(_, status)| status.parse().map(Reason::Status) == Ok(reason))
}

/// Whether a gRPC caller sees an injected HTTP status as `reason`.
/// Source: <https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md>.
fn injects_grpc(fields: &Fields, reason: Reason) -> bool {
    let mut statuses = fields.iter().filter(|(path, _)| path.ends_with("/httpStatus"));
    statuses.any(|(_, status)| {
        let code = match status.as_str() {
            "400" => 13,
            "401" => 16,
            "403" => 7,
            "404" => 12,
            "429" | "502" | "503" | "504" => 14,
            _ => 2,
        };
        reason == Reason::GrpcStatus(code)
    })
}

fn is_forbidden(reason: Reason) -> bool {
    matches!(reason, Reason::Status(401 | 403) | Reason::GrpcStatus(7 | 16))
}

fn is_closed(reason: Reason) -> bool {
    matches!(reason, Reason::Closed | Reason::BrokeOff)
}

/// Whether a called proxy answers in this way when it cannot forward a request.
pub(super) fn is_unavailable(reason: Reason) -> bool {
    matches!(reason, Reason::Status(503) | Reason::GrpcStatus(14))
}

/// Whether a call that ends in this way may never have reached the application.
fn is_cut_off(reason: Reason) -> bool {
    reason.is_undelivered() || is_closed(reason) || is_unavailable(reason)
}

fn is_late(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Timeout | Reason::Abandoned | Reason::Status(408 | 504) | Reason::GrpcStatus(4 | 14)
    )
}
