//! Presents a zone as offline if it is connected to no node, with its last known resources and the time when they were last seen. Only the
//! view for readers is changed. The stored and replicated data stays as it is.

use std::{mem, sync::Arc};

use serde_json::Value;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};

use super::{ObservedReplicaOwner, ObservedStateView, ReplicaMeta, Zone, subscriptions};

/// Label on the resources of an offline zone. Its value is the time of the last observation, in the basic format of ISO 8601 (`20260131T120000Z`),
/// which is valid in a label.
pub const OBSERVED_AS_OF: &str = "ursa.io/observed-as-of";

/// Builds the views that readers see, in which disconnected zones and their proxies are marked as offline. A zone is disconnected if it has
/// no open stream to a running node. The result is cached per zone, and rebuilt only if the zone's [`ReplicaMeta`] (its version metadata) has
/// changed.
#[derive(Debug, Default)]
pub struct OfflineAwareViewBuilder {
    view: ObservedStateView,
    /// The cached result for each zone, sorted by zone name.
    zones: Vec<ShownZone>,
}

#[derive(Debug)]
struct ShownZone {
    zone: Zone,
    copy: ReplicaMeta,
    /// Pairs of a stored resource and its offline form. Empty while the zone is online.
    replaced: Vec<(Arc<Resource>, Arc<Resource>)>,
}

impl OfflineAwareViewBuilder {
    /// Returns `newest` with disconnected zones marked as offline. If an earlier call has already processed a newer view, returns that
    /// call's result instead.
    pub fn of(&mut self, newest: &ObservedStateView) -> ObservedStateView {
        if self.view.sequence >= newest.sequence {
            return self.view.clone();
        }
        let mut known = mem::take(&mut self.zones).into_iter().peekable();
        self.zones.reserve(newest.copies.size());
        for (zone, copy) in &newest.copies {
            // Skip zones that were deleted. Comparing pointers first saves most comparisons of names.
            while known.next_if(|old| !Arc::ptr_eq(&old.zone, zone) && old.zone < *zone).is_some() {}
            let same = known.next_if(|old| old.zone == *zone).filter(|old| old.copy == *copy);
            self.zones.push(same.unwrap_or_else(|| newest.shown_zone(zone, copy)));
        }
        self.view = newest.clone();
        for (stored, shown) in self.zones.iter().flat_map(|zone| &zone.replaced) {
            // Replace the resource only if it is still the stored one. Another zone may have written a resource with the same key since.
            if newest.get(&stored.key).is_some_and(|now| Arc::ptr_eq(now, stored)) {
                self.view.objects.insert_mut(shown.key.clone(), shown.clone());
            }
        }
        self.view.clone()
    }
}

impl ObservedStateView {
    fn shown_zone(&self, zone: &Zone, copy: &ReplicaMeta) -> ShownZone {
        let replace = |since| {
            self.of_zone(zone)
                .map(|stored| (stored.clone(), Arc::new(as_of(stored, since))))
                .collect()
        };
        ShownZone {
            zone: zone.clone(),
            copy: *copy,
            replaced: self.offline_since(zone, copy).map(replace).unwrap_or_default(),
        }
    }

    /// When the zone was last seen. `None` if it is online.
    fn offline_since(&self, zone: &str, copy: &ReplicaMeta) -> Option<Timestamp> {
        let insight = ResourceKey::new(Kind::ZoneInsight, "", zone).ok();
        let insight = insight.and_then(|key| self.objects.get(&key));
        let all = insight.map(|insight| subscriptions(insight)).unwrap_or_default();
        let open = all.iter().any(|subscription| subscription.is_open());
        let closed = || {
            all.iter()
                .filter_map(|s| Timestamp::parse_rfc3339(s.disconnect_time.as_ref()?))
                .max()
        };
        match copy.holder {
            ObservedReplicaOwner::Here | ObservedReplicaOwner::Node(_) if open => None,
            // `closed()` returns `None` for a zone that is still connecting for the first time. Such a zone is not marked as offline,
            // because it has no data that could be outdated.
            ObservedReplicaOwner::Here | ObservedReplicaOwner::Node(_) => closed(),
            ObservedReplicaOwner::Nobody if open => Some(copy.as_of),
            ObservedReplicaOwner::Nobody => Some(closed().unwrap_or(copy.as_of)),
        }
    }
}

fn as_of(resource: &Resource, since: Timestamp) -> Resource {
    let mut shown = resource.clone();
    let text = since.rfc3339();
    let basic: String = text
        .split('.')
        .next()
        .unwrap_or_default()
        .chars()
        .filter(|c| !matches!(c, '-' | ':' | 'Z'))
        .collect();
    shown.labels.insert(OBSERVED_AS_OF.to_owned(), format!("{basic}Z"));
    if matches!(resource.kind(), Kind::ZoneInsight | Kind::DataplaneInsight)
        && subscriptions(resource).iter().any(|s| s.disconnect_time.is_none())
    {
        let mut spec = resource.spec.to_value();
        let all = spec.get_mut("subscriptions").and_then(Value::as_array_mut);
        for subscription in all.into_iter().flatten().filter_map(Value::as_object_mut) {
            let open = subscription.get("disconnectTime").is_none_or(Value::is_null);
            if open {
                subscription.insert("disconnectTime".to_owned(), Value::String(text.clone()));
            }
        }
        shown.spec = spec.into();
    }
    shown
}
