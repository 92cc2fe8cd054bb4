//! Migrates the stored resources of earlier releases. All migrations stay here for good, because data of 0.1 must open without the
//! releases in between. A value that zones can read in the safe way needs none.
//!
//! | data of | migration |
//! |---|---|
//! | 0.1 to 0.3 | An untouched initial MeshRetry gets the conditions of a new mesh, so that it delivers no POST twice. |
//! | 0.1 to 0.5 | A mesh whose zones have shared its key of proxy tokens gets a new key, unless a zone may run Kuma. Old tokens stay valid. |
//!
//! Invariants:
//! - The leader commits a migration as a changeset, once all nodes support [`LEVEL`].
//! - A migration ends its own condition, which no new mesh meets. So it needs no marker, and runs again on a restored backup.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tracing::{info, warn};
use ursa_backend::{
    ApiBackend, CONTROL_PLANE, ControlPlaneMode, ReadFreshness, defaults,
    proxy_key::{self, ProxyTokenKey},
    revocations,
};
use ursa_diagnosis::check::retries;
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    kind::{
        mesh::INITIAL_LABELS,
        secret::{GLOBAL_ONLY, PRIVATE_KEY},
        zone_insight::ZoneInsight,
    },
};
use ursa_pki::token::TokenSecretFamily;
use ursa_runtime::{CancellationToken, heartbeat, tasks::TaskExitPolicy};
use ursa_state::{Changeset, PutOp, RequestId, ResourceCatalog, StoreView, WriteOp, WritePrecondition};

use crate::{ControlPlane, ControlPlaneProcess};

/// The feature level that all nodes must support.
const LEVEL: u32 = 4;
/// The interval between checks while a migration waits for a leader, a node or a zone.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl ControlPlaneProcess {
    /// Spawns the task that migrates the stored resources. Call it at a control plane that owns its meshes, and keeps them in its own store.
    pub fn migrate(&self, site: ControlPlaneMode) {
        let plane = self.plane.clone();
        self.tasks.spawn("migrations", TaskExitPolicy::Ignore, |cancel| async move {
            cancel.run_until_cancelled(Box::pin(run(&plane, &site, &cancel))).await;
        });
    }
}

/// Runs until no migration is left.
async fn run(plane: &ControlPlane, site: &ControlPlaneMode, cancel: &CancellationToken) {
    let mut ticker = heartbeat::every(POLL_INTERVAL, cancel);
    loop {
        match pass(plane, site).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => warn!(error = %format!("{error:#}"), "cannot migrate the stored resources: trying again"),
        }
        if !ticker.tick().await {
            return;
        }
    }
}

/// Commits the migrations of one mesh after the other, as far as they are due. Returns whether none was left.
async fn pass(plane: &ControlPlane, site: &ControlPlaneMode) -> Result<bool> {
    let Ok(catalog) = plane.catalog(ReadFreshness::Linearizable).await else {
        return Ok(false);
    };
    let meshes = catalog.durable.list(Kind::Mesh);
    let is_left = |mesh: &Resource| retry_policy(&catalog.durable, mesh).is_some() || shares_key(&catalog.durable, site, mesh);
    let left = Vec::from_iter(meshes.filter(|mesh| is_left(mesh)).cloned());
    drop(catalog);
    for mesh in &left {
        let Some((catalog, _)) = plane.lead().await.filter(|_| all_nodes_can(plane)) else {
            break;
        };
        let ops = of_mesh(&catalog, site, mesh).await?;
        if ops.is_empty() {
            continue;
        }
        let mut set = Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp::now(), ops);
        set.actor = CONTROL_PLANE.into();
        // If a user has changed one of the resources meanwhile, the store rejects the changeset, and the next pass decides again.
        let applied = plane.propose_to_store(set).await?;
        if applied.rejected.is_none() {
            info!(
                mesh = mesh.name(),
                revision = applied.revision,
                "migrated the resources of an earlier release"
            );
        }
    }
    Ok(left.is_empty())
}

fn all_nodes_can(plane: &ControlPlane) -> bool {
    plane.store.peers().is_none_or(|peers| {
        let status = peers.status();
        let level = |node: u64| status.get(&node).and_then(|peer| Some(peer.levels?.max));
        peers.others().into_iter().all(|node| level(node) >= Some(LEVEL))
    })
}

/// Returns the writes that are due for one mesh.
async fn of_mesh(catalog: &ResourceCatalog, site: &ControlPlaneMode, mesh: &Resource) -> Result<Vec<WriteOp>> {
    let mut ops = Vec::from_iter(retry_policy(&catalog.durable, mesh));
    if shares_key(&catalog.durable, site, mesh) && all_zones_run_ursa(catalog) {
        ops.push(withheld_key(catalog, mesh.name()).await?);
        // The zones keep this copy, so that the key's tokens outlive a restore.
        let ledger = revocations::ledger_after(catalog, &ops, 0).await;
        ops.extend(ledger.inspect_err(|error| warn!(%error, "the zones keep no copy of the new signing key: make a backup")));
    }
    Ok(ops)
}

/// Returns the write that updates the initial MeshRetry of a mesh, if it repeats every method, and nobody has changed it.
fn retry_policy(view: &StoreView, mesh: &Resource) -> Option<WriteOp> {
    let key = ResourceKey::new(Kind::MeshRetry, mesh.name(), &format!("mesh-retry-all-{}", mesh.name())).ok()?;
    // A mesh with all initial labels is newer, so its user has written such a policy.
    let is_old = INITIAL_LABELS.iter().any(|(label, _)| mesh.label(label).is_none());
    let stored = view
        .get(&key)
        .filter(|stored| is_old && stored.mod_revision == mesh.create_revision)?;
    let spec: Value = retries::without_repeated_posts(&stored.spec.value())?;
    Some(WriteOp::Put(PutOp {
        key,
        labels: stored.labels.clone(),
        spec,
        status: None,
        owner: stored.owner.clone(),
        expect: WritePrecondition::Version(stored.version),
    }))
}

fn shares_key(view: &StoreView, site: &ControlPlaneMode, mesh: &Resource) -> bool {
    site.is_global() && proxy_key::is_unlabelled(view, mesh.name())
}

/// Whether no zone needs a private key of the global control plane. A zone whose version is unknown may run Kuma.
fn all_zones_run_ursa(catalog: &ResourceCatalog) -> bool {
    let release = |zone: &Resource| {
        let insight = catalog.get(&ResourceKey::new(Kind::ZoneInsight, "", zone.name()).ok()?)?;
        insight.spec::<ZoneInsight>().ok()?.release()
    };
    catalog.durable.list(Kind::Zone).all(|zone| release(zone).is_some())
}

/// Returns the write that begins a rotation to a key whose private half no zone gets.
async fn withheld_key(catalog: &ResourceCatalog, mesh: &str) -> Result<WriteOp> {
    let last = ProxyTokenKey::all(&catalog.durable, mesh).last().map_or(0, |key| key.serial);
    // After a restore, zones may bring back a later key with the next number. The time in seconds is a number that none of them has.
    let unused = catalog.durable.origin().map_or(0, |_| Timestamp::now().0 / 1000);
    let name = TokenSecretFamily::dataplane(mesh).key_name(last.saturating_add(1).max(unused));
    let pem = defaults::signing_keys(1).await?.pop().context("no key was made")?.private_pem();
    let mut op = defaults::set_secret(
        &ControlPlaneMode::Global,
        catalog,
        ResourceKey::new(Kind::Secret, mesh, &name)?,
        pem.as_bytes(),
    )?;
    defaults::set_label(&mut op, PRIVATE_KEY, GLOBAL_ONLY);
    Ok(op)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Labels, kind::secret::Secret};
    use ursa_pki::token::SigningKey;
    use ursa_state::{ControlPlaneRole, ObservedStateStore, observed::ObservedStateChange};

    use super::*;

    const RETRY: &str = "mesh-retry-all-m";

    fn put(kind: Kind, mesh: &str, name: &str, labels: Labels, spec: Value) -> WriteOp {
        WriteOp::Put(PutOp {
            key: ResourceKey::new(kind, mesh, name).unwrap(),
            labels,
            spec,
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })
    }

    fn retry(attempts: u8) -> WriteOp {
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": attempts}}}]);
        put(Kind::MeshRetry, "m", RETRY, Labels::new(), json!({"to": to}))
    }

    fn after(view: &StoreView, ops: Vec<WriteOp>) -> StoreView {
        view.preview(ops).unwrap().0
    }

    /// Returns the writes that are due for the mesh `m`, if the zone `east` has this insight.
    async fn due(durable: &StoreView, insight: Option<Value>) -> Vec<WriteOp> {
        let observed = ObservedStateStore::default();
        let change = |spec: Value| ObservedStateChange::Put {
            key: ResourceKey::new(Kind::ZoneInsight, "", "east").unwrap(),
            labels: Labels::new(),
            spec: spec.into(),
            status: None,
            owner: None,
        };
        observed.apply(Timestamp::default(), insight.map(change));
        let catalog = ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: durable.clone(),
            observed: observed.view(),
        };
        let mesh = durable.list(Kind::Mesh).next().unwrap();
        of_mesh(&catalog, &ControlPlaneMode::Global, mesh).await.unwrap()
    }

    #[tokio::test]
    async fn retry_policy_is_migrated_once_and_only_if_no_user_wrote_it() {
        let created = |labels| after(&StoreView::default(), vec![put(Kind::Mesh, "", "m", labels, json!({})), retry(5)]);
        let old = created(Labels::new());
        let migrated = after(&old, due(&old, None).await);
        let spec = migrated.list(Kind::MeshRetry).next().unwrap().spec.to_value();
        let http = &spec["to"][0]["default"]["http"];
        assert!(http["retryOn"].is_array() && http["numRetries"] == 5, "{spec}");
        let new = created(INITIAL_LABELS.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        for view in [after(&migrated, vec![retry(5)]), migrated, after(&old, vec![retry(3)]), new] {
            assert!(due(&view, None).await.is_empty());
        }
    }

    #[tokio::test]
    async fn shared_key_gets_one_successor_when_all_zones_are_known_to_run_ursa() {
        let key = json!(Secret::of(SigningKey::generate().unwrap().private_pem().as_bytes()));
        let stored = vec![
            put(Kind::Mesh, "", "m", Labels::new(), json!({})),
            put(Kind::Zone, "", "east", Labels::new(), json!({})),
            put(Kind::Secret, "m", "dataplane-token-signing-key-m-1", Labels::new(), key),
        ];
        let (old, ursa) = (after(&StoreView::default(), stored), json!({"ursaProgress": {}}));
        for unknown_or_kuma in [None, Some(json!({"subscriptions": [{}]}))] {
            assert!(due(&old, unknown_or_kuma).await.is_empty());
        }
        let migrated = after(&old, due(&old, Some(ursa.clone())).await);
        let keys = ProxyTokenKey::all(&migrated, "m");
        let labels = Vec::from_iter(keys.iter().map(|key| (key.serial, key.secret.label(PRIVATE_KEY))));
        assert_eq!(labels, [(1, None), (2, Some(GLOBAL_ONLY))]);
        assert!(due(&migrated, Some(ursa)).await.is_empty());
    }
}
