//! Writes derived resources and proxies' Dataplanes to the zone's store. A rejected write is reported, because it would otherwise be retried and fail
//! unnoticed.

use futures::future::BoxFuture;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use ursa_model::{Kind, ResourceKey};
use ursa_plane::ControlPlane;
use ursa_state::{
    ApplyOutcome, Changeset, WriteOpError, WriteOpResult,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
};

/// Stores a changeset of derived resources.
pub trait ChangesetProposer: Send + Sync + 'static {
    fn propose(&self, set: Changeset) -> BoxFuture<'static, Result<ApplyOutcome, String>>;
}

/// Proposes changesets to the zone's store, and reports rejected resources by an event and a metric.
pub(crate) struct ToStore {
    plane: ControlPlane,
    events: EventRecorder,
    refused: Counter,
}

impl ToStore {
    pub(crate) fn new(plane: ControlPlane, events: EventRecorder, registry: &mut Registry) -> Self {
        let refused = Counter::default();
        registry.register(
            "derived_resources_not_stored",
            "Rejected attempts to store one of this zone's own resources",
            refused.clone(),
        );
        Self { plane, events, refused }
    }
}

impl ChangesetProposer for ToStore {
    fn propose(&self, set: Changeset) -> BoxFuture<'static, Result<ApplyOutcome, String>> {
        let (plane, events, refused) = (self.plane.clone(), self.events.clone(), self.refused.clone());
        Box::pin(async move {
            let keys: Vec<ResourceKey> = set.ops.iter().map(|op| op.key().clone()).collect();
            let answer = plane.propose_everywhere(set).await.map_err(|e| e.to_string());
            let (count, reports) = not_stored(&keys, &answer);
            refused.inc_by(count);
            reports.into_iter().for_each(|report| events.record(report));
            answer
        })
    }
}

/// Returns the number of resources that were not stored, and events with the reasons. If the whole
/// changeset failed, there is only one event.
fn not_stored(keys: &[ResourceKey], answer: &Result<ApplyOutcome, String>) -> (u64, Vec<NewEvent>) {
    let report =
        |subject: EventSubject, why: &str| NewEvent::new(EventReason::ResourceNotStored, subject, format!("it could not be stored: {why}"));
    match (answer, keys) {
        (Err(why), [key]) => (1, vec![report(EventSubject::from(key), why)]),
        (Err(why), _) => {
            let about = EventSubject::named(keys.first().map_or(Kind::MeshService, ResourceKey::kind), "", "");
            (u64::try_from(keys.len()).unwrap_or(u64::MAX), vec![report(about, why)])
        }
        (Ok(applied), _) => {
            let refused = keys.iter().zip(&applied.results).filter_map(|(key, result)| match result {
                // A concurrent write won. The resource is derived again from the new state.
                WriteOpResult::Refused(WriteOpError::Conflict { .. }) => None,
                WriteOpResult::Refused(why) => Some(report(EventSubject::from(key), &why.to_string())),
                _ => None,
            });
            let reports: Vec<NewEvent> = refused.collect();
            (u64::try_from(reports.len()).unwrap_or(u64::MAX), reports)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_write_is_reported_once_and_counted_each_time() {
        let key = |name: &str| ResourceKey::new(Kind::MeshService, "default", name).unwrap();
        let keys = [key("a"), key("b")];
        let (count, reports) = not_stored(&keys, &Err("it is too large".into()));
        assert_eq!((count, reports.len()), (2, 1));
        assert!(reports[0].message.ends_with("too large"), "{}", reports[0].message);
        let answer = |results| {
            Ok(ApplyOutcome {
                results,
                ..ApplyOutcome::default()
            })
        };
        let refused = WriteOpResult::Refused(WriteOpError::Missing(key("b")));
        let (count, reports) = not_stored(&keys, &answer(vec![WriteOpResult::Deleted(1), refused]));
        assert_eq!((count, reports.len()), (1, 1));
        assert_eq!(reports[0].subject, EventSubject::from(&key("b")));
        let (key, have, want) = (key("a"), 2, 1);
        let late = WriteOpResult::Refused(WriteOpError::Conflict { key, have, want });
        assert_eq!(not_stored(&keys, &answer(vec![late, WriteOpResult::Unchanged])), (0, Vec::new()));
    }
}
