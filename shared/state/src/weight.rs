//! Estimates the size of a resource in bytes, which is about the length of its JSON. The limits on stored data and on history use this size. The
//! result must be the same on every machine and in every version, because `apply` uses it to decide what to pack.

use ursa_model::{CompactJson, Labels, Resource, ResourceKey, json::length};

use crate::PutOp;

/// The size of a resource, in bytes.
pub fn of(resource: &Resource) -> u64 {
    names(&resource.key, &resource.labels) + resource.spec.length() + status(resource)
}

/// The size of a resource after this put, in bytes. A put without a status keeps the stored one.
pub fn after(put: &PutOp, stored: Option<&Resource>) -> u64 {
    names(&put.key, &put.labels) + length(&put.spec) + put.status.as_ref().map_or_else(|| stored.map_or(0, status), length)
}

fn names(key: &ResourceKey, labels: &Labels) -> u64 {
    let labels: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    (key.mesh().len() + key.name().len() + labels) as u64
}

fn status(resource: &Resource) -> u64 {
    resource.status.as_ref().map_or(0, CompactJson::length)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn weight_approximates_the_json_length() {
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
