//! Says when `apply` or `rollback` lifts a denial. A denial may be the answer to an emergency, so a pipeline must not undo it in silence.
use serde_json::Value;
use ursa_diagnosis::listed;
use ursa_model::Kind;
use ursa_model::kind::mesh_traffic_permission::{DENIAL, MeshTrafficPermission, PermissionMatch};

use crate::resource::{label, meta, spec};

/// Whether `ursactl deny` has made a resource.
pub(crate) fn is_denial(resource: &Value) -> bool {
    meta(resource).kind == Kind::MeshTrafficPermission.name() && !label(resource, DENIAL).is_empty()
}

fn denied(resource: &Value) -> Vec<PermissionMatch> {
    let rules = spec::<MeshTrafficPermission>(resource).into_iter().flat_map(|spec| spec.rules);
    rules.flat_map(|rule| rule.default.deny).collect()
}

/// Returns a warning if the `stored` resource has `deny` entries that its `next` version lacks. `None` as `next` means a deletion.
pub(crate) fn warning(stored: &Value, next: Option<&Value>) -> Option<String> {
    let kind = Kind::MeshTrafficPermission.name();
    let mut lifted = Some(stored).filter(|stored| meta(stored).kind == kind).map(denied)?;
    let kept = next.map(denied).unwrap_or_default();
    lifted.retain(|entry| !kept.contains(entry));
    let describe = |entry: &PermissionMatch| {
        let words = [
            entry.spiffe_id.as_ref().map(|id| id.value.clone()),
            entry.workload.as_ref().map(|name| format!("({name})")),
            entry.sni.as_ref().map(|sni| sni.value.clone()),
            Some(entry.requests()),
        ];
        Vec::from_iter(words.into_iter().flatten().filter(|word| !word.is_empty())).join(" ")
    };
    let name = meta(stored).name;
    (!lifted.is_empty()).then(|| {
        format!(
            "this lifts a denial: {kind} {name} no longer denies {}",
            listed(lifted.iter().map(describe))
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removed_deny_entry_gets_a_warning_and_a_kept_one_does_not() {
        let policy = |list: &str, ids: &[&str]| {
            let entries = Value::from_iter(ids.iter().map(|id| json!({"spiffeID": {"type": "Exact", "value": id}})));
            json!({"type": "MeshTrafficPermission", "name": "p", "spec": {"rules": [{"default": {list: entries}}]}})
        };
        let stored = policy("deny", &["spiffe://a/x", "spiffe://a/y"]);
        for (next, lifted) in [
            (None, Some("spiffe://a/x, spiffe://a/y")),
            (Some(policy("allow", &["spiffe://a/x"])), Some("spiffe://a/x, spiffe://a/y")),
            (Some(policy("deny", &["spiffe://a/x"])), Some("spiffe://a/y")),
            (Some(policy("deny", &["spiffe://a/z", "spiffe://a/y", "spiffe://a/x"])), None),
        ] {
            let found = warning(&stored, next.as_ref());
            assert_eq!(found.as_ref().and_then(|text| text.split("denies ").nth(1)), lifted);
        }
        assert_eq!(warning(&policy("allow", &["spiffe://a/x"]), None), None);
    }
}
