//! Reads what the validation of an object must know about meshes. It asks the cluster, because a standby Pod has no store.

use std::{collections::BTreeSet, time::Duration};

use kube::{
    Api, Client,
    api::{DynamicObject, ListParams},
};
use ursa_model::{Kind, labels};
use ursa_runtime::{error::Chain, lease::within};

use super::{Refusal, Request};
use crate::objects::{self, Installation};

/// Maximum wait for a list. It is shorter than the webhook's timeout, after which the API server accepts the object.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The facts about meshes that one request needs. Most requests need none.
#[derive(Default)]
pub(super) struct Meshes {
    /// The meshes of the zone, if the request moves an object to another mesh.
    pub(super) existing: BTreeSet<String>,
    /// Whether the request deletes a Mesh that has proxies.
    pub(super) deletes_used: bool,
}

async fn list(client: &Client, kind: Kind, params: ListParams) -> Result<Vec<DynamicObject>, Refusal> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &objects::api_resource(kind));
    let why = match within(TIMEOUT, api.list(&params)).await {
        Ok(Ok(list)) => return Ok(list.items),
        Ok(Err(error)) => Chain(&error).to_string(),
        Err(late) => late.to_string(),
    };
    Err(Refusal::unavailable(format!(
        "cannot list the objects of kind {kind}; try again: {why}"
    )))
}

impl Meshes {
    pub(super) async fn read(client: &Client, request: &Request, place: &Installation) -> Result<Self, Refusal> {
        let mut meshes = Self::default();
        match (request.kind.kind.parse::<Kind>().ok(), &request.old_object, &request.object) {
            (Some(Kind::Mesh), Some(old), None) => {
                let Some(key) = objects::key(Kind::Mesh, old, place).ok().flatten() else {
                    return Ok(meshes);
                };
                let of_mesh = ListParams::default().labels(&format!("{}={}", labels::MESH, key.name())).limit(1);
                meshes.deletes_used = labels::is_label_value(key.name()) && !list(client, Kind::Dataplane, of_mesh).await?.is_empty();
            }
            (Some(kind), Some(old), Some(new)) if objects::mesh(kind, old) != objects::mesh(kind, new) => {
                let all = list(client, Kind::Mesh, ListParams::default()).await?;
                let keys = all.iter().filter_map(|mesh| objects::key(Kind::Mesh, mesh, place).ok().flatten());
                meshes.existing = keys.map(|key| key.name().to_owned()).collect();
            }
            _ => {}
        }
        Ok(meshes)
    }
}
