//! Reads what the admission of an object must know about meshes. It asks the cluster, because a standby Pod has no store.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kube::{
    Api, Client, ResourceExt,
    api::{DynamicObject, ListParams},
};
use serde::Deserialize;
use ursa_backend::validation::denials;
use ursa_model::{Kind, Resource, kind::mesh_identity::MeshIdentity, labels};
use ursa_policy::identity;
use ursa_runtime::{error::ErrorChain, lease::within};

use super::{Refusal, Request};
use crate::{
    gateway_api::spec,
    objects::{self, Group, Installation},
};

/// Maximum wait for a list. It is shorter than the webhook's timeout, after which the API server accepts the object.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The facts about meshes that one request needs. Most requests need none.
#[derive(Default)]
pub(super) struct Meshes {
    /// The meshes of the zone, if the request moves an object to another mesh.
    pub(super) existing: BTreeSet<String>,
    /// Whether the request deletes a Mesh that has proxies.
    pub(super) deletes_used: bool,
    /// Whether the request denies a caller in a mesh without identities.
    pub(super) denies_without_identity: bool,
}

/// Lists the objects of a kind in all namespaces.
async fn list(client: &Client, group: Group, kind: Kind, params: ListParams) -> Result<Vec<DynamicObject>, Refusal> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &group.resource(kind));
    let why = match within(TIMEOUT, api.list(&params)).await {
        Ok(Ok(list)) => return Ok(list.items),
        // Kuma's CRDs are gone at the end of a move.
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Ok(Vec::new()),
        Ok(Err(error)) => ErrorChain(&error).to_string(),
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
                meshes.deletes_used =
                    labels::is_label_value(key.name()) && !list(client, place.group, Kind::Dataplane, of_mesh).await?.is_empty();
            }
            (Some(kind), Some(old), Some(new)) if objects::mesh(kind, old) != objects::mesh(kind, new) => {
                let all = list(client, place.group, Kind::Mesh, ListParams::default()).await?;
                let keys = all.iter().filter_map(|mesh| objects::key(Kind::Mesh, mesh, place).ok().flatten());
                meshes.existing = keys.map(|key| key.name().to_owned()).collect();
            }
            _ => {}
        }
        meshes.denies_without_identity = denies_without_identity(client, request, place).await?;
        Ok(meshes)
    }
}

/// Returns the resource of an object, with its status.
fn resource(kind: Kind, object: &DynamicObject, place: &Installation) -> Option<Resource> {
    let put = objects::read(kind, object, place).ok()??.put;
    let mut resource = Resource::unstored(put.key, put.labels, put.spec);
    resource.status = object.data.get("status").cloned().map(Into::into);
    Some(resource)
}

async fn denies_without_identity(client: &Client, request: &Request, place: &Installation) -> Result<bool, Refusal> {
    let kind = Kind::MeshTrafficPermission;
    let read = |object: &Option<DynamicObject>| {
        let own = object
            .as_ref()
            .filter(|object| request.kind.kind == kind.name() && !objects::is_copy(kind, object, place));
        resource(kind, own?, place)
    };
    let Some(new) = read(&request.object).filter(|new| denials::names_new_caller(new, read(&request.old_object).as_ref())) else {
        return Ok(false);
    };
    let all = |kind| list(client, place.group, kind, ListParams::default());
    let identities = all(Kind::MeshIdentity).await?;
    let has_identity = identities.iter().any(|one| objects::mesh(Kind::MeshIdentity, one) == new.mesh());
    let trusts = if has_identity { Vec::new() } else { all(Kind::MeshTrust).await? };
    let trusts = trusts.iter().filter_map(|trust| resource(Kind::MeshTrust, trust, place));
    let trusts = Vec::from_iter(trusts.filter(|trust| trust.mesh() == new.mesh()).map(Arc::new));
    Ok(!identity::are_used(has_identity, &trusts))
}

/// The part of a Mesh of Kuma 2 that turns on mutual TLS.
#[derive(Default, Deserialize)]
struct KumaMesh {
    mtls: Option<KumaMtls>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KumaMtls {
    enabled_backend: Option<String>,
}

/// Refuses a Pod that moves from a mesh with mutual TLS before the zone has that mesh's identity. Its sidecar would let everybody in, or
/// Kuma's sidecars would not trust it.
pub(super) async fn require_identity_of_kuma(client: &Client, mesh: &str) -> Result<(), Refusal> {
    let all = |group, kind| list(client, group, kind, ListParams::default().match_any());
    let is_of_mesh = |identity: &&DynamicObject| objects::mesh(Kind::MeshIdentity, identity) == mesh;
    let own = all(Group::BesideKuma, Kind::MeshIdentity).await?;
    let own = Vec::from_iter(own.iter().filter(is_of_mesh));
    if own.iter().any(|identity| spec::<MeshIdentity>(identity).has_kuma_form()) {
        return Ok(());
    }
    let has_mtls = |one: &DynamicObject| {
        let backend = spec::<KumaMesh>(one).mtls.and_then(|mtls| mtls.enabled_backend);
        backend.is_some_and(|name| !name.is_empty())
    };
    let meshes = all(Group::Usual, Kind::Mesh).await?;
    let identities = all(Group::Usual, Kind::MeshIdentity).await?;
    let is_missing = match identities.iter().find(is_of_mesh) {
        Some(_) => own.is_empty(),
        None => meshes.iter().any(|one| one.name_any() == mesh && has_mtls(one)),
    };
    match is_missing {
        true => Err(Refusal::invalid(format!(
            "Kuma's mesh {mesh} has mutual TLS, and Ursa lacks its MeshIdentity: first apply the resources that `ursactl migrate` writes"
        ))),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use ursa_model::kuma_tags;

    use super::*;
    use crate::watch::tests::client;

    #[tokio::test]
    async fn pod_may_leave_kumas_mtls_only_for_a_mesh_with_identities() {
        let list = |items: Value| (200, json!({"metadata": {}, "items": items}).to_string());
        let one = |mesh: &str, spec: Value| list(json!([{"metadata": {"name": mesh, "labels": {labels::MESH: mesh}}, "spec": spec}]));
        let converted = |mesh| one(mesh, json!({"spiffeID": {"path": kuma_tags::PATH}}));
        let (none, plain) = (|| list(json!([])), || one("shop", json!({})));
        let mtls = || one("shop", json!({"mtls": {"enabledBackend": "ca"}}));
        let failed = |code: u16| (code, json!({"status": "Failure", "code": code}).to_string());
        // The answers are Ursa's identities, Kuma's meshes, and Kuma's identities.
        for (answers, refusal) in [
            ([converted("shop"), mtls(), none()], None),
            ([converted("bank"), mtls(), none()], Some(422)),
            ([plain(), mtls(), failed(404)], Some(422)),
            ([none(), plain(), plain()], Some(422)),
            ([plain(), plain(), plain()], None),
            ([none(), plain(), none()], None),
            ([none(), failed(404), failed(404)], None),
            ([none(), failed(403), none()], Some(503)),
        ] {
            let result = require_identity_of_kuma(&client(answers.to_vec()), "shop").await;
            assert_eq!(result.err().map(|refusal| refusal.code), refusal, "{answers:?}");
        }
    }
}
