//! A control plane's store in memory, for tests: `ursa_state` without log and Raft. Also compiled into the tests in `tests/`.
#![allow(dead_code, reason = "each test crate uses a part of it")]

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use futures::future::BoxFuture;
use serde_json::Value;
use tokio::sync::{RwLock, watch};
use ursa_model::{Kind, Labels, Resource, ResourceKey, Timestamp, labels};
use ursa_state::{
    ApplyOutcome, Changeset, ChangesetMode, ControlPlaneRole, GlobalRevision, HistoryId, ObservedStateStore, PutOp, RequestId,
    ResourceCatalog, StoreCommand, StoreState, StoreView, WriteOp,
};

/// Both tiers of one control plane.
#[derive(Clone)]
pub struct InMemoryResourceStores {
    pub role: ControlPlaneRole,
    state: Arc<Mutex<(StoreState, u64)>>,
    views: watch::Sender<StoreView>,
    pub observed: ObservedStateStore,
    /// A lock that pauses the store. Nothing is stored while a test holds it for writing.
    pub gate: Arc<RwLock<()>>,
    pub failing: Arc<AtomicBool>,
}

pub fn key(kind: Kind, mesh: &str, name: &str) -> ResourceKey {
    ResourceKey::new(kind, mesh, name).unwrap()
}

pub fn labels_of(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

/// Returns the labels that a write at `site` would compute for this key.
pub fn labels_written_at(site: labels::WritingControlPlane<'_>, key: &ResourceKey) -> Labels {
    labels::computed(site, key.kind(), key.mesh(), key.name(), Labels::new(), None)
}

pub fn put_op(key: ResourceKey, labels: Labels, spec: Value) -> WriteOp {
    WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status: None,
        owner: None,
        expect: Default::default(),
    })
}

/// Builds a changeset of independent ops, as zone sync does.
pub fn each(ops: Vec<WriteOp>, global: Option<GlobalRevision>) -> Changeset {
    Changeset {
        mode: ChangesetMode::Each,
        ops,
        global,
        at: Timestamp(1),
        ..Changeset::default()
    }
}

impl InMemoryResourceStores {
    pub fn new(role: ControlPlaneRole, history: u128) -> Self {
        let mut state = StoreState::default();
        state.apply(
            1,
            &StoreCommand::Init {
                history: HistoryId(history),
            },
        );
        let views = watch::Sender::new(state.view().clone());
        Self {
            role,
            state: Arc::new(Mutex::new((state, 1))),
            views,
            observed: ObservedStateStore::default(),
            gate: Arc::default(),
            failing: Arc::default(),
        }
    }

    pub fn change(&self, set: Changeset) -> ApplyOutcome {
        let mut guard = self.state.lock().unwrap();
        let (state, index) = &mut *guard;
        *index += 1;
        let applied = state.apply(*index, &StoreCommand::Change(set));
        self.views.send_replace(state.view().clone());
        applied
    }

    pub fn ops(&self, ops: Vec<WriteOp>) -> ApplyOutcome {
        let id = RequestId(0);
        self.change(Changeset::atomic(id, Timestamp(1), ops))
    }

    /// Stores a resource with the labels that it would get if a user wrote it at `site`.
    pub fn put(&self, site: labels::WritingControlPlane<'_>, kind: Kind, mesh: &str, name: &str, spec: Value) {
        let key = key(kind, mesh, name);
        let labels = labels_written_at(site, &key);
        self.put_with(key, labels, spec);
    }

    pub fn put_with(&self, key: ResourceKey, labels: Labels, spec: Value) {
        let applied = self.ops(vec![put_op(key, labels, spec)]);
        assert!(applied.rejected.is_none(), "{applied:?}");
    }

    pub fn delete(&self, kind: Kind, mesh: &str, name: &str) {
        self.ops(vec![WriteOp::delete(key(kind, mesh, name))]);
    }

    pub fn view(&self) -> StoreView {
        self.views.borrow().clone()
    }

    pub fn views(&self) -> watch::Receiver<StoreView> {
        self.views.subscribe()
    }

    pub fn catalog(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable: self.view(),
            observed: self.observed.view(),
        }
    }

    pub fn get(&self, kind: Kind, mesh: &str, name: &str) -> Option<Arc<Resource>> {
        self.catalog().get(&key(kind, mesh, name)).cloned()
    }

    /// Stores a changeset like a [`crate::ports::ChangesetSink`]. Waits while the test holds `gate`.
    pub fn store(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, String>> {
        Box::pin(async move {
            let _open = self.gate.read().await;
            if self.failing.load(Ordering::SeqCst) {
                return Err("the store fails, as the test wants".to_owned());
            }
            Ok(self.change(set))
        })
    }
}
