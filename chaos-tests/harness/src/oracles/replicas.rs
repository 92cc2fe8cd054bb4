//! Checks that all nodes have the same resources at the same revision. It compares one [`ReplicaContents`] for each node, which is read through that
//! node's REST API.
//!
//! Only copies of equal revisions are compared. A copy is valid only if all API responses that it was read from have the same revision.
//! Kinds that hold observed state (insights and Dataplanes) are left out, because Raft does not replicate them.
use std::collections::BTreeMap;

use anyhow::Context as _;
use serde_json::Value;

use crate::client::TestHttpClient;

/// Resources per page.
const PAGE: usize = 500;
/// Name suffixes of the kinds that hold observed state. The global control plane does not replicate these kinds with Raft.
const OBSERVED: [&str; 2] = ["Insight", "Dataplane"];

/// All replicated resources that one node stores at one revision, as read through its REST API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaContents {
    /// The revision at which the copy was read.
    pub revision: u64,
    /// The resources, by kind, mesh and name.
    pub resources: BTreeMap<String, Value>,
}

/// Reads a copy of a node's content. Returns `None` if a write happened during the read.
///
/// # Errors
/// If the node does not answer as expected.
pub async fn copy(api: &TestHttpClient) -> anyhow::Result<Option<ReplicaContents>> {
    let kinds = api.get_json("/_resources").await?;
    let kinds = kinds["resources"].as_array().context("no list of kinds")?;
    let mut copy: Option<ReplicaContents> = None;
    for kind in kinds {
        let (name, path) = (text(&kind["name"]), text(&kind["path"]));
        if OBSERVED.iter().any(|observed| name.ends_with(observed)) {
            continue;
        }
        let mut offset = 0;
        loop {
            let answer = api.get(&format!("/{path}?size={PAGE}&offset={offset}")).await?.success()?;
            let revision = answer.revision().context("an answer without a revision")?;
            let seen = copy.get_or_insert_with(|| ReplicaContents {
                revision,
                resources: BTreeMap::new(),
            });
            if seen.revision != revision {
                return Ok(None);
            }
            let page: Value = answer.json()?;
            for item in page["items"].as_array().into_iter().flatten() {
                let key = format!("{name} {}/{}", text(&item["mesh"]), text(&item["name"]));
                seen.resources.insert(key, item.clone());
            }
            if page["next"].is_null() {
                break;
            }
            offset += PAGE;
        }
    }
    Ok(Some(copy.context("no kind at all")?))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether all copies were read at the same store revision, so that their resources can be compared.
#[must_use]
pub fn comparable(copies: &[(String, ReplicaContents)]) -> bool {
    copies.windows(2).all(|pair| pair[0].1.revision == pair[1].1.revision)
}

/// Compares each node's copy of the resources with the first copy in `copies`, and describes the differences.
#[must_use]
pub fn differences(copies: &[(String, ReplicaContents)]) -> Vec<String> {
    let Some(((first, one), others)) = copies.split_first() else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (name, other) in others {
        for key in one
            .resources
            .keys()
            .chain(other.resources.keys().filter(|k| !one.resources.contains_key(*k)))
        {
            match (one.resources.get(key), other.resources.get(key)) {
                (a, b) if a == b => {}
                (Some(a), Some(b)) => found.push(format!("{key} is {a} at {first}, {b} at {name}")),
                (Some(_), None) => found.push(format!("{key} is at {first}, not at {name}")),
                (None, _) => found.push(format!("{key} is at {name}, not at {first}")),
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, revision: u64, resources: &[(&str, u64)]) -> (String, ReplicaContents) {
        let resources = resources.iter().map(|(key, value)| ((*key).to_owned(), json!(value))).collect();
        (name.to_owned(), ReplicaContents { revision, resources })
    }

    #[test]
    fn oracle_detects_differing_missing_and_extra_keys() {
        let same = [node("a", 7, &[("x", 1), ("y", 2)]), node("b", 7, &[("x", 1), ("y", 2)])];
        assert!(comparable(&same) && differences(&same).is_empty());
        assert!(!comparable(&[node("a", 7, &[]), node("b", 8, &[])]));
        let other = [
            node("a", 7, &[("x", 1), ("y", 2)]),
            same[1].clone(),
            node("c", 7, &[("x", 3), ("z", 2)]),
        ];
        assert_eq!(
            differences(&other),
            ["x is 1 at a, 3 at c", "y is at a, not at c", "z is at c, not at a"]
        );
    }
}
