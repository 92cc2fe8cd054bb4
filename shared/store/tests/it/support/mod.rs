//! What the store's unit tests and integration tests share: writes, a group of nodes, and a disk with hooks.
pub mod hooked;
pub mod nodes;
mod process_disk;

use serde_json::Value;
use ursa_model::ResourceKey;
use ursa_state::{Changeset, PutOp, RevisionChanges, StoreView, WriteOp, WritePrecondition};

use ursa_store::testing::changeset;
use ursa_store::{Error, Store};

pub fn key(name: &str) -> ResourceKey {
    ResourceKey::mesh_itself(name).unwrap()
}

pub fn put(name: &str, n: u64) -> WriteOp {
    put_expecting(name, n, WritePrecondition::Any)
}

pub fn put_expecting(name: &str, n: u64, expect: WritePrecondition) -> WriteOp {
    let spec = serde_json::json!({ "n": n, "text": "x".repeat(100) });
    WriteOp::Put(PutOp {
        key: key(name),
        labels: Default::default(),
        spec,
        status: None,
        owner: None,
        expect,
    })
}

pub fn set(name: &str, n: u64) -> Changeset {
    changeset(1_700_000_000_000 + n, vec![put(name, n)])
}

pub async fn write(store: &Store, name: &str, n: u64) -> Result<u64, Error> {
    store.propose(set(name, n)).await.map(|applied| applied.revision)
}

pub fn value(view: &StoreView, name: &str) -> Option<u64> {
    view.get(&key(name))
        .and_then(|resource| resource.spec.get("n").and_then(Value::as_u64))
}

/// Returns the complete content of a view, for comparisons.
pub fn picture(view: &StoreView) -> impl PartialEq + std::fmt::Debug + use<> {
    let resources: Vec<_> = view.iter().cloned().collect();
    let history: Vec<RevisionChanges> = view
        .changes_since(view.floor())
        .unwrap()
        .map(|changes| changes.as_ref().clone())
        .collect();
    (view.history_id(), view.revision(), view.floor(), view.time(), resources, history)
}
