//! Answers which connected proxies do not run a change. It finds the zone revisions that hold the change, and asks the connection registry.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use ursa_model::{
    Resource,
    kind::{dataplane_insight::LagCause, mesh_identity::MeshIdentityStatus},
    labels,
};
use ursa_questions::{
    in_effect::{FailedIdentity, LaggingProxy, MAX_LISTED, MAX_WAIT, RevisionPair, ZonePropagation},
    survey::ProxySample,
};
use ursa_state::{GlobalRevision, HistoryId, RevisionChanges, StoreView};
use ursa_zone_world::{
    proxy::ProxyId,
    services::is_local,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::connections::{
    ProxyRegistry,
    running::{Position, Span, Tally},
};

/// Answers [`ursa_questions::question::DiagnosticQuery::InEffect`]. `view` must contain the change.
pub(super) async fn answer(
    world: &ZoneSnapshot,
    view: &StoreView,
    connections: &ProxyRegistry,
    change: Option<GlobalRevision>,
    wait: Duration,
) -> ZonePropagation {
    let (span, asked) = (span(view, world.zone.as_str(), change), Instant::now());
    if !wait.is_zero() {
        connections.wait_until_run(span, asked, wait.min(MAX_WAIT)).await;
    }
    // Read the revision first: every proxy that the tally does not list runs at least this one.
    let published = connections.published();
    let Tally {
        connected,
        affected,
        mut lagging,
    } = connections.tally(span, asked);
    lagging.sort_by_key(|(_, lag)| lag.cause() != LagCause::Refused);
    let listed = lagging.iter().take(MAX_LISTED).map(|(proxy, lag)| LaggingProxy {
        mesh: proxy.mesh.to_string(),
        name: proxy.name.to_string(),
        runs: lag.runs.map(revisions).unwrap_or_default(),
        cause: lag.cause(),
        message: lag.message(),
        seconds: lag.since.elapsed().as_secs(),
        began_with_change: lag.runs.is_some_and(|(runs, _)| runs >= span.after),
    });
    let streams = connections.now();
    let registered = world.meshes.values().flat_map(|mesh| mesh.dataplanes.values());
    let own = registered.filter(|proxy| !labels::is_stand_in(&proxy.resource.labels));
    let offline = own.filter(|proxy| !streams.contains_key(&ProxyId::new(proxy.resource.mesh(), proxy.resource.name())));
    ZonePropagation {
        zone: world.zone.to_string(),
        runs: revisions(published),
        connected,
        affected,
        lagging: listed.collect(),
        lagging_count: lagging.len(),
        offline: ProxySample::at_most(MAX_LISTED, offline.map(|proxy| proxy.resource.name())),
        failed_identities: failed_identities(&connections.meshes()),
    }
}

/// Returns the MeshIdentities whose status says that they are not ready.
fn failed_identities(meshes: &[Arc<MeshSnapshot>]) -> Vec<FailedIdentity> {
    let failure = |identity: &Resource| {
        let mut conditions = identity.status::<MeshIdentityStatus>().ok()?.conditions.into_iter();
        Some(FailedIdentity {
            mesh: identity.mesh().to_owned(),
            name: identity.display_name().to_owned(),
            reason: conditions.find(|condition| condition.status == "False")?.message,
        })
    };
    let identities = meshes.iter().flat_map(|mesh| mesh.identities.iter());
    let issuers = identities.filter(|identity| identity.spec.provider.is_some());
    issuers
        .filter_map(|identity| failure(&identity.resource))
        .take(MAX_LISTED)
        .collect()
}

/// Converts a position for users. A zone with pending deletions may record the history id 0 in place of the global's, and its global
/// revision is then not known.
pub(crate) fn revisions((zone_revision, global): Position) -> RevisionPair {
    RevisionPair {
        revision: global
            .filter(|global| global.history != HistoryId::default())
            .map(|global| global.revision),
        zone_revision: Some(zone_revision),
    }
}

/// Returns the zone revisions that hold a change. If the zone's recent history does not tell, it returns all revisions so far.
fn span(view: &StoreView, zone: &str, change: Option<GlobalRevision>) -> Span {
    let found = change.and_then(|change| match change.history == view.history_id() {
        true => Some(Span {
            after: change.revision.saturating_sub(1),
            through: change.revision.min(view.revision()),
        }),
        false => synced_span(view, zone, change),
    });
    found.unwrap_or(Span {
        after: 0,
        through: view.revision(),
    })
}

/// Returns the zone revisions in which zone sync has stored a revision of the global control plane. Zone sync may need several changesets
/// for it, and records the global revision with the last one. The zone's own writes may lie between them.
fn synced_span(view: &StoreView, zone: &str, change: GlobalRevision) -> Option<Span> {
    let recorded = |set: &RevisionChanges| set.global.filter(|at| at.history == change.history).map(|at| at.revision);
    let recent: Vec<&RevisionChanges> = view.changes_since(view.floor()).ok()?.map(|set| &**set).collect();
    let previous = recent
        .iter()
        .rposition(|set| recorded(set).is_some_and(|at| at < change.revision))?;
    let later = recent.get(previous + 1..)?;
    let count = later
        .iter()
        .position(|set| recorded(set).is_some())
        .map_or(later.len(), |last| last + 1);
    let is_foreign = |resource: &Resource| !is_local(resource) || resource.zone().is_some_and(|of| of != zone);
    let is_synced = |set: &&&RevisionChanges| {
        let mut resources = set.changes.iter().filter_map(|one| one.after.as_deref().or(one.before.as_deref()));
        resources.any(|resource| set.global.is_some() || is_foreign(resource))
    };
    let synced: Vec<u64> = later.iter().take(count).filter(is_synced).map(|set| set.revision).collect();
    Some(match (synced.first(), synced.last()) {
        (Some(first), Some(last)) => Span {
            after: first.saturating_sub(1),
            through: *last,
        },
        // The change has nothing for this zone.
        _ => Span {
            after: u64::MAX,
            through: 0,
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, Labels, ResourceKey, Timestamp};
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

    use super::*;

    fn global(revision: u64) -> GlobalRevision {
        GlobalRevision {
            history: HistoryId(0xa),
            revision,
        }
    }

    #[test]
    fn global_revision_maps_to_a_span_of_zone_revisions() {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(0xb) });
        // From revision 2 on: the origin of the written resource, if there is one, and the recorded global revision.
        let sets = [
            (Some("global"), Some(10)),
            (Some("zone"), None),
            (Some("global"), None),
            (Some("zone"), None),
            (Some("global"), None),
            (None, Some(11)),
            (Some("zone"), None),
            (None, Some(12)),
            (Some("global"), Some(15)),
            (Some("zone"), None),
        ];
        for (revision, (origin, recorded)) in (2_u64..).zip(sets) {
            let put = origin.map(|origin| {
                let key = ResourceKey::new(Kind::Mesh, "", &format!("m{revision}")).unwrap();
                WriteOp::Put(PutOp {
                    key,
                    labels: Labels::from([("kuma.io/origin".to_owned(), origin.to_owned())]),
                    spec: json!({}),
                    status: None,
                    owner: None,
                    expect: WritePrecondition::default(),
                })
            });
            let mut set = Changeset::each(RequestId(revision.into()), Timestamp(revision), Vec::from_iter(put));
            set.global = recorded.map(global);
            state.apply(revision, &StoreCommand::Change(set));
        }
        let span = |change| {
            let Span { after, through } = span(state.view(), "east", change);
            (after, through)
        };
        assert_eq!(span(Some(global(11))), (3, 6));
        assert_eq!(span(Some(global(14))), (9, 10), "it came together with a later one");
        assert_eq!(
            [12, 16].map(|at| span(Some(global(at)))),
            [(u64::MAX, 0); 2],
            "nothing for this zone"
        );
        assert_eq!([Some(global(10)), None].map(span), [(0, 11); 2], "not known, so everything");
        assert_eq!(span(Some(state.view().at_global())), (10, 11), "the zone's own revision");
    }
}
