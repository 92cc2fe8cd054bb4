//! Decides whether a zone may start in a cluster that has Kuma, and ends its time beside Kuma. Users follow
//! `docs/guides/migrate-a-cluster.md`.
//!
//! Kuma and Ursa have CRDs of the same names. With the setting `beside_kuma`, the zone therefore keeps its objects in
//! [`Group::BesideKuma`]. The first active Pod without that setting copies them to the usual group, before it serves any proxy.
//!
//! A namespace moves by the label [`MOVED`], and keeps Kuma's own label, without which Kuma deletes its MeshServices
//! (`controllers/meshservice_controller.go`). Ursa's webhook comes first, and Kuma skips a Pod that has a sidecar
//! (`webhooks/injector/precheck.go`). Each control plane makes Dataplanes for the Pods of both.
//!
//! Invariant: a zone that is refused has written nothing. A zone that has run without the setting is never refused without it.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::APIResource,
};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::json;
use tracing::{info, warn};
use ursa_runtime::{Backoff, error::ErrorChain, lease::Deadline};

use crate::{
    Config, MANAGER, authority,
    objects::{self, Group, STATE},
};

/// The label of a namespace whose new Pods get Ursa's sidecar in place of Kuma's.
pub(crate) const MOVED: &str = "ursa.io/moved";
/// The ConfigMap that exists while the zone's objects are in [`Group::BesideKuma`].
const MARKER: &str = "ursa-zone-beside-kuma";
/// The entry of [`MARKER`] that says that copying has begun. From then on, the objects must not change.
const COPYING: &str = "copying";
/// A ConfigMap that Kuma keeps in its own namespace (`pkg/core/config/manager/manager.go`).
const OF_KUMA: &str = "kuma-cluster-id";
/// Maximum number of concurrent writes.
const PARALLEL: usize = 16;

/// Why a zone must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "this cluster has Kuma's CRDs, and the zone would overwrite Kuma's objects: set the chart value besideKuma=true, or remove Kuma and its CRDs. See docs/guides/migrate-a-cluster.md"
    )]
    KumaIsInstalled,
    #[error("this is Kuma's namespace, and the zone would overwrite Kuma's Secrets: install it in another namespace")]
    NamespaceOfKuma,
    #[error("this zone keeps its objects in the group kuma.io already, and would lose them: set the chart value besideKuma=false")]
    InUsualGroup,
}

/// Repeats a step until the API server has answered all its requests.
async fn retry<T, F: Future<Output = Result<T, Error>>>(what: &str, step: impl Fn() -> F) -> T {
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
    loop {
        match step().await {
            Ok(result) => return result,
            Err(error) => warn!(error = %ErrorChain(&error), "cannot {what}: trying again"),
        }
        Deadline::after(backoff.next_delay()).passed().await;
    }
}

/// Returns the kinds of a group that the cluster has. Every account may ask this.
async fn kinds(client: &Client, group: Group) -> Result<Vec<APIResource>, Error> {
    if client
        .list_api_groups()
        .await?
        .groups
        .iter()
        .all(|known| known.name != group.name())
    {
        return Ok(Vec::new());
    }
    Ok(client.list_api_group_resources(&group.api_version()).await?.resources)
}

/// Whether the CRDs that both projects have are Kuma's. Other CRDs that Kuma has left behind do not count. Only Kuma has
/// DataplaneInsights and a cluster-scoped MeshGateway, and only Ursa has MeshJWTs.
fn are_of_kuma(kinds: &[APIResource]) -> bool {
    let find = |kind: &str| kinds.iter().find(|known| known.kind == kind);
    find("MeshGateway").is_some_and(|gateway| !gateway.namespaced)
        || (find("Dataplane").is_some() && find("DataplaneInsight").is_some() && find("MeshJWT").is_none())
}

/// Checks that the setting `beside_kuma` fits the cluster. Call it before a new Pod writes anything.
pub(crate) async fn admit(client: &Client, config: &Config) -> Result<(), Refusal> {
    retry("look for Kuma in the cluster", || try_admit(client, config)).await
}

async fn try_admit(client: &Client, config: &Config) -> Result<Result<(), Refusal>, Error> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &config.namespace);
    let maps = Api::<ConfigMap>::namespaced(client.clone(), &config.namespace);
    // Another replica writes the marker before the CA, so read them in the opposite order.
    let has_run = secrets.get_opt(authority::NAME).await?.is_some();
    let is_marked = maps.get_opt(MARKER).await?.is_some();
    let is_in_usual_group = has_run && !is_marked;
    if !config.beside_kuma {
        let is_refused = !is_in_usual_group && are_of_kuma(&kinds(client, Group::Usual).await?);
        return Ok(if is_refused { Err(Refusal::KumaIsInstalled) } else { Ok(()) });
    }
    if is_in_usual_group {
        return Ok(Err(Refusal::InUsualGroup));
    }
    if !is_marked {
        if maps.get_opt(OF_KUMA).await?.is_some() {
            return Ok(Err(Refusal::NamespaceOfKuma));
        }
        let marker = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": MARKER}});
        maps.patch(MARKER, &PatchParams::apply(MANAGER), &Patch::Apply(marker)).await?;
    }
    Ok(Ok(()))
}

/// Makes sure that the zone's objects are in this Pod's group. Call it when the Pod has become active, before it reads them.
pub(crate) async fn take_over(client: &Client, config: &Config) -> Result<(), Refusal> {
    retry("take over the zone's objects", || try_take_over(client, config)).await
}

async fn try_take_over(client: &Client, config: &Config) -> Result<Result<(), Refusal>, Error> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), &config.namespace);
    let marker = maps.get_opt(MARKER).await?;
    let is_copying = marker.map(|marker| marker.data.unwrap_or_default().contains_key(COPYING));
    match (config.beside_kuma, is_copying) {
        (false, None) | (true, Some(false)) => return Ok(Ok(())),
        (true, _) => return Ok(Err(Refusal::InUsualGroup)),
        (false, Some(_)) => {}
    }
    let begun = Patch::Merge(json!({"data": {COPYING: "true"}}));
    maps.patch(MARKER, &PatchParams::default(), &begun).await?;
    let kinds = kinds(client, Group::BesideKuma).await?;
    // Somebody has deleted the objects with their CRDs, so the global control plane must send everything again.
    if kinds.is_empty() && maps.get_opt(STATE).await?.is_some() {
        maps.delete(STATE, &DeleteParams::default()).await?;
    }
    for APIResource { kind, name, .. } in kinds {
        let from = Api::<DynamicObject>::all_with(client.clone(), &Group::BesideKuma.custom(&kind, &name));
        let (objects, to) = (from.list(&ListParams::default()).await?.items, Group::Usual.custom(&kind, &name));
        let writes = stream::iter(objects).map(|object| copy(client, &to, object));
        writes.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    }
    maps.delete(MARKER, &DeleteParams::default()).await?;
    info!("the zone's objects are now in the group kuma.io");
    Ok(Ok(()))
}

/// Writes an object as one of the type `to`. It replaces the copy of an interrupted attempt.
async fn copy(client: &Client, to: &ApiResource, object: DynamicObject) -> Result<(), Error> {
    let (name, params) = (object.name_any(), PostParams::default());
    let api: Api<DynamicObject> = match object.namespace() {
        Some(namespace) => Api::namespaced_with(client.clone(), &namespace, to),
        None => Api::all_with(client.clone(), to),
    };
    let mut new = DynamicObject::new(&name, to).data(object.data);
    (new.metadata.labels, new.metadata.annotations) = (object.metadata.labels, object.metadata.annotations);
    // A progress report names a generation of the old object.
    if let Some(fields) = new.data.as_object_mut() {
        fields.retain(|field, value| field != "status" || !objects::is_progress(value));
    }
    match api.create(&params, &new).await {
        Err(Error::Api(status)) if status.is_already_exists() => {
            new.metadata.resource_version = api.get(&name).await?.resource_version();
            api.replace(&name, &params, &new).await.map(drop)
        }
        created => created.map(drop),
    }
}

#[cfg(test)]
mod tests;
