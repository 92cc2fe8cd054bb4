//! Reads the parts of a resource, and converts it to the form that users write: YAML with type and name first, without the fields that the
//! control plane adds. A whole resource stays a JSON value, so that it keeps the fields that this version does not know.
use serde::{Deserialize, Serialize, Serializer, de::DeserializeOwned, ser::SerializeMap};
use serde_json::{Map, Value};
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::{Error, Result};
pub(crate) use ursa_model::labels::{DISPLAY_NAME, K8S_NAMESPACE as NAMESPACE, WORKLOAD, ZONE};
use ursa_model::{Labels, ResourceOrigin, labels};

/// Fields that the control plane adds to a resource. The control plane ignores these fields when a client writes them.
const ADDED: [&str; 5] = ["creationTime", "modificationTime", "kri", "snis", "status"];
/// Keys that are printed first, and keys that are printed last.
const FIRST: [&str; 4] = ["type", "mesh", "name", "labels"];
const LAST: [&str; 2] = ["spec", "status"];
/// A line width that prevents YAML's line folding, because folded text is hard to edit.
const NEVER_FOLDED: usize = 1_000_000;

/// The fields that every resource has. A missing field is empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata<'a> {
    #[serde(rename = "type")]
    pub kind: &'a str,
    pub mesh: &'a str,
    pub name: &'a str,
    pub kri: &'a str,
    pub creation_time: &'a str,
    pub modification_time: &'a str,
}

pub(crate) fn meta(resource: &Value) -> Metadata<'_> {
    Metadata::deserialize(resource).unwrap_or_default()
}

/// Whether the resources belong to more than one mesh. A resource without a mesh belongs to none.
pub(crate) fn are_in_several_meshes(resources: &[Value]) -> bool {
    let mut meshes = resources.iter().map(|one| meta(one).mesh).filter(|mesh| !mesh.is_empty());
    meshes.next().is_some_and(|first| meshes.any(|mesh| mesh != first))
}

/// Reads the status of a resource. Returns `None` if it is absent, or has a value that this version does not know.
pub(crate) fn status<T: DeserializeOwned>(resource: &Value) -> Option<T> {
    typed(resource.get("status")?).ok()
}

/// Reads the spec of a resource. Returns `None` if it is absent, or has a value that this version does not know.
pub(crate) fn spec<T: DeserializeOwned>(resource: &Value) -> Option<T> {
    typed(resource.get("spec")?).ok()
}

pub(crate) fn label<'a>(resource: &'a Value, name: &str) -> &'a str {
    resource["labels"][name].as_str().unwrap_or_default()
}

/// Formats each label of a resource as `name=value`.
pub(crate) fn labels(resource: &Value) -> Vec<String> {
    let labels: Labels = typed(&resource["labels"]).unwrap_or_default();
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Returns the name that a resource has in its own zone, or else its stored name.
pub(crate) fn display_name(resource: &Value) -> &str {
    match label(resource, DISPLAY_NAME) {
        "" => meta(resource).name,
        name => name,
    }
}

/// Returns the resource as a user would write it, without the fields that the control plane adds. The labels that it computes are
/// removed too, unless the resource passed as `beside` also has them. A zone label that a user wrote stays.
pub(crate) fn written(resource: &Value, beside: Option<&Value>) -> Value {
    let has_own_zone = label(resource, labels::ORIGIN) == ResourceOrigin::Global.as_str()
        && typed::<Labels>(&resource["labels"]).is_ok_and(|all| labels::has_handwritten_zone(&all));
    let mut resource = resource.clone();
    let Some(map) = resource.as_object_mut() else { return resource };
    for key in ADDED {
        map.remove(key);
    }
    if let Some(labels) = map.get_mut("labels").and_then(Value::as_object_mut) {
        let wanted = beside.and_then(|beside| beside.get("labels")).and_then(Value::as_object);
        let is_users = |name: &str| !labels::table::is_computed(name) || (has_own_zone && name == ZONE);
        labels.retain(|name, _| is_users(name) || wanted.is_some_and(|wanted| wanted.contains_key(name)));
        if labels.is_empty() {
            map.remove("labels");
        }
    }
    resource
}

/// Writes a map with the keys in the order in which people expect them.
struct Ordered<'a>(&'a Value);

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        let Value::Object(map) = self.0 else {
            return self.0.serialize(serializer);
        };
        let mut out = serializer.serialize_map(Some(map.len()))?;
        for key in in_order(map) {
            if let Some(value) = map.get(key) {
                out.serialize_entry(key, value)?;
            }
        }
        out.end()
    }
}

fn in_order(map: &Map<String, Value>) -> impl Iterator<Item = &str> {
    let known = |key: &str| FIRST.contains(&key) || LAST.contains(&key);
    let others = map.keys().map(String::as_str).filter(move |key| !known(key));
    FIRST.into_iter().chain(others).chain(LAST)
}

pub(crate) fn yaml(value: &Value) -> Result<String> {
    let options = serde_saphyr::ser_options! { folded_wrap_chars: NEVER_FOLDED };
    serde_saphyr::to_string_with_options(&Ordered(value), options).map_err(|error| Error::failed(format!("cannot write YAML: {error}")))
}

pub(crate) fn json(value: &Value) -> Result<String> {
    let text = serde_json::to_string_pretty(&Ordered(value)).map_err(|error| Error::failed(format!("cannot write JSON: {error}")))?;
    Ok(text + "\n")
}

/// Returns the name of a proxy's workload, as traffic and alarms have it.
pub(crate) fn reported_workload(proxy: &Value) -> &str {
    match label(proxy, ursa_model::labels::WORKLOAD_NAME) {
        "" => label(proxy, WORKLOAD),
        name => name,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_output_begins_with_type_and_name_and_round_trips() {
        let resource = json!({"spec": {"b": "yes", "a": [1, {"x": "1.0"}]}, "name": "x", "type": "T", "kri": "k", "data": "a\nb\n", "long": "w ".repeat(90)});
        let text = yaml(&resource).unwrap();
        let keys: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with([' ', '-']))
            .filter_map(|line| line.split(':').next())
            .collect();
        assert_eq!(keys, ["type", "name", "data", "kri", "long", "spec"], "{text}");
        assert_eq!(ursa_runtime::document::from_yaml(&text).unwrap(), resource);
        assert_eq!(serde_json::from_str::<Value>(&super::json(&resource).unwrap()).unwrap(), resource);
    }

    #[test]
    fn server_generated_fields_are_stripped() {
        let shown = json!({"type": "T", "name": "x", "kri": "k", "creationTime": "t", "labels": {"kuma.io/zone": "a", "team": "b"}});
        assert_eq!(written(&shown, None), json!({"type": "T", "name": "x", "labels": {"team": "b"}}));
        let beside = json!({"labels": {"kuma.io/zone": "c"}});
        assert_eq!(written(&shown, Some(&beside))["labels"], json!({"kuma.io/zone": "a", "team": "b"}));
        let bare = json!({"type": "T", "labels": {"kuma.io/zone": "a"}});
        assert_eq!(written(&bare, None), json!({"type": "T"}));
        let chosen = json!({"labels": {"kuma.io/effect": "shadow", "kuma.io/kds-sync": "disabled", "kuma.io/workload": "web"}});
        assert_eq!(written(&chosen, Some(&bare)), chosen);
        // `apply` must see that a file no longer has the zone label which a user wrote.
        let mistaken = json!({"labels": {"kuma.io/origin": "global", "kuma.io/zone": "a"}});
        assert_eq!(written(&mistaken, Some(&bare)), json!({"labels": {"kuma.io/zone": "a"}}));
    }
}
