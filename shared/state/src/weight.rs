//! Estimates the size of a resource in bytes, which is about the length of its JSON. The limits on stored data and on history use this size. The
//! result must be the same on every machine and in every version, because `apply` uses it to decide what to pack.

use serde_json::Value;
use ursa_model::{Labels, Resource, ResourceKey, json::length};

/// The size of a resource with these parts, in bytes.
pub fn parts(key: &ResourceKey, labels: &Labels, spec: &Value, status: Option<&Value>) -> u64 {
    without_spec(key, labels, status) + length(spec)
}

fn without_spec(key: &ResourceKey, labels: &Labels, status: Option<&Value>) -> u64 {
    let labels: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    (key.mesh().len() + key.name().len() + labels) as u64 + status.map_or(0, length)
}

/// The size of a resource, in bytes.
pub fn of(resource: &Resource) -> u64 {
    without_spec(&resource.key, &resource.labels, resource.status.as_ref()) + resource.spec.length()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_counted_is_the_length_of_the_json() {
        for value in [
            json!({}),
            json!([]),
            json!({"a": 1, "b": [true, false, null, "text", {"c": -12.5}]}),
        ] {
            let (counted, real) = (length(&value), value.to_string().len() as u64);
            assert!(counted >= real && counted <= real + 8, "{counted} for {value}");
        }
    }
}
