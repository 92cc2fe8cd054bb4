//! What is made of objects of the cluster: the labels by which it is recognised, and how it is stored. What the zone's store does not take is told, for
//! it would be tried again without anybody's notice.

use std::{collections::BTreeMap, sync::Arc};

use tracing::warn;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp,
    labels::{self, OF_CLUSTER, Site, computed, is_label_value},
};
use ursa_plane::Plane;
use ursa_state::{
    Changeset, Op, OpResult, Put, RequestId, View,
    events::{Reason, Recorder, Report},
    pieces,
};

use super::{inject::INJECTION, objects::Place};

/// Largest changeset, as for derived resources.
const MAX_ENTRY: usize = 2 * 1024 * 1024;

/// Labels of what is made from an object of a namespace.
pub(super) fn labels_of(kind: Kind, mesh: &str, name: &str, namespace: &str, own: &Labels, more: &[(&str, &str)], place: &Place) -> Labels {
    let mut given: Labels = own
        .iter()
        .filter(|(_, value)| is_label_value(value))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    given.remove(INJECTION);
    let fixed = [
        (labels::MESH, mesh),
        (labels::ENV, "kubernetes"),
        (labels::ZONE, &place.zone),
        (labels::K8S_NAMESPACE, namespace),
        (labels::MANAGED_BY, OF_CLUSTER),
    ];
    given.extend(
        fixed
            .iter()
            .chain(more)
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
    );
    let listeners = (kind == Kind::Dataplane).then_some((false, false));
    computed(Site::Zone(&place.zone), kind, mesh, name, given, listeners)
}

/// It was made of a Pod or Service here.
pub(super) fn is_ours(resource: &Resource, place: &Place) -> bool {
    resource.label(labels::MANAGED_BY) == Some(OF_CLUSTER) && resource.zone() == Some(&place.zone)
}

/// What turns the resources that were made into those that are wanted.
pub(super) fn changes<'a>(view: &View, made: impl Iterator<Item = &'a Arc<Resource>>, wanted: impl Iterator<Item = &'a Put>) -> Vec<Op> {
    let wanted: BTreeMap<&ResourceKey, &Put> = wanted.map(|put| (&put.key, put)).collect();
    let gone = made
        .filter(|stored| !wanted.contains_key(&stored.key))
        .map(|stored| Op::delete(stored.key.clone()));
    let differs = |put: &&&Put| {
        view.get(&put.key)
            .is_none_or(|stored| stored.labels != put.labels || stored.spec != put.spec)
    };
    gone.chain(wanted.values().filter(differs).map(|put| Op::Put((*put).clone())))
        .collect()
}

/// `false`: try again.
pub(super) async fn store(plane: &Plane, events: &Recorder, ops: &[Op]) -> bool {
    let mut is_done = true;
    for part in pieces(ops.iter().cloned(), MAX_ENTRY) {
        let keys: Vec<ResourceKey> = part.iter().map(|op| op.key().clone()).collect();
        let set = Changeset::each(RequestId(rand::random()), Timestamp::now(), part);
        match plane.store.propose(set).await {
            Ok(applied) => {
                for (key, result) in keys.iter().zip(applied.results) {
                    if let OpResult::Refused(why) = result {
                        warn!(%key, %why, "it is not in the mesh yet");
                        let message = format!("it is not in the mesh yet: {why}");
                        events.record(Report::new(Reason::ResourceNotStored, key.into(), message));
                    }
                }
            }
            Err(error) => {
                warn!(%error, "what the objects of the cluster are in the mesh could not be stored");
                is_done = false;
            }
        }
    }
    is_done
}
