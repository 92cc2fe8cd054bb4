//! Builds the JSON Patch for a Pod. The patch names only what changes, so the Pod keeps the fields that this program's types do not have.

use json_patch::{AddOperation, MoveOperation, Patch, PatchOperation, RemoveOperation, jsonptr::PointerBuf};
use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde::Serialize;
use serde_json::json;

pub(crate) const LABELS: &str = "metadata/labels";
pub(super) const ANNOTATIONS: &str = "metadata/annotations";
pub(super) const INIT_CONTAINERS: &str = "spec/initContainers";
pub(super) const VOLUMES: &str = "spec/volumes";

/// The operations of a JSON Patch, in order. A path is a list of field names and indexes, separated by slashes.
#[derive(Default)]
pub(crate) struct Changes(Vec<PatchOperation>);

impl Changes {
    /// Sets a field, or inserts an item into a list.
    pub(crate) fn add(&mut self, path: &str, value: impl Serialize) {
        let (path, value) = (PointerBuf::from_tokens(path.split('/')), json!(value));
        self.0.push(PatchOperation::Add(AddOperation { path, value }));
    }

    /// Adds the items that a list lacks. `known` is `None` if the list does not exist.
    pub(super) fn append<T: Serialize + PartialEq>(&mut self, path: &str, known: Option<&[T]>, items: Vec<T>) {
        if known.is_none() && !items.is_empty() {
            return self.add(path, items);
        }
        for item in items.iter().filter(|item| !known.unwrap_or_default().contains(item)) {
            self.add(&format!("{path}/-"), item);
        }
    }

    /// Moves an item within a list.
    pub(super) fn move_item(&mut self, list: &str, from: usize, to: usize) {
        let [from, path] = [from, to].map(|index| PointerBuf::from_tokens(format!("{list}/{index}").split('/')));
        self.0.push(PatchOperation::Move(MoveOperation { from, path }));
    }

    pub(super) fn remove(&mut self, path: &str) {
        let path = PointerBuf::from_tokens(path.split('/'));
        self.0.push(PatchOperation::Remove(RemoveOperation { path }));
    }

    /// Returns the patch, or `None` if nothing changes.
    pub(crate) fn into_patch(self) -> Option<Patch> {
        (!self.0.is_empty()).then_some(Patch(self.0))
    }
}

/// Returns the Pod's application containers, each with its path.
pub(super) fn applications(spec: &PodSpec) -> impl Iterator<Item = (String, &Container)> {
    let all = spec.containers.iter().enumerate();
    all.map(|(index, container)| (format!("spec/containers/{index}"), container))
}

/// Returns the Pod's application containers and then its init containers, each with its path.
pub(super) fn all_containers(spec: &PodSpec) -> impl Iterator<Item = (String, &Container)> {
    let init = spec.init_containers.iter().flatten().enumerate();
    applications(spec).chain(init.map(|(index, container)| (format!("{INIT_CONTAINERS}/{index}"), container)))
}
