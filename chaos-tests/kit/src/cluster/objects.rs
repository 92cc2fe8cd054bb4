//! Waits for objects of a cluster.
use std::fmt::Debug;

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Resource};
use serde::{Serialize, de::DeserializeOwned};

use super::polling::{CommandFailure, wait};

/// Waits until the object `name` exists and `accept` holds for it, and returns it.
pub async fn wait_for<K>(api: &Api<K>, name: &str, what: &str, mut accept: impl FnMut(&K) -> bool) -> K
where
    K: Resource + Clone + Debug + Serialize + DeserializeOwned,
{
    let check = async || {
        let object = api.get(name).await?;
        if accept(&object) { Ok(object) } else { Err(describe(vec![object])) }
    };
    wait(&format!("{name}: {what}")).until(check).await
}

/// Waits until `accept` holds for the objects that the label `selector` selects, and returns them. An empty selector selects all.
pub async fn wait_for_list<K>(api: &Api<K>, selector: &str, what: &str, mut accept: impl FnMut(&[K]) -> bool) -> Vec<K>
where
    K: Resource + Clone + Debug + Serialize + DeserializeOwned,
{
    let check = async || {
        let objects = api.list(&ListParams::default().labels(selector)).await?.items;
        if accept(&objects) { Ok(objects) } else { Err(describe(objects)) }
    };
    wait(what).until(check).await
}

/// Returns whether the Pod's condition `kind`, such as `Ready`, is true. Returns `None` if the Pod lacks that condition.
pub fn condition(pod: &Pod, kind: &str) -> Option<bool> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    Some(conditions.find(|condition| condition.type_ == kind)?.status == "True")
}

fn describe<K: Resource + Serialize>(mut objects: Vec<K>) -> CommandFailure {
    for object in &mut objects {
        object.meta_mut().managed_fields = None;
    }
    CommandFailure(serde_json::to_string(&objects).expect("an object is JSON"))
}
