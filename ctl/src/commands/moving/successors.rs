//! Rewrites the callers of a policy from the SPIFFE IDs of Kuma 2 to Ursa's default IDs. It does no I/O.
//!
//! Invariant: each list of callers matches the same proxies before and after. Otherwise the rewrite reports a conflict.
use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::{kuma_tags, labels};

use super::fields::TypedId;
use crate::resource::label;

/// The old and new SPIFFE IDs of a mesh.
pub(super) struct Successors {
    /// The start of each old ID, up to the slash after the trust domain.
    pub old_prefix: String,
    /// The new trust domain of each zone. An old ID named no zone, so it has a successor in each.
    pub domains: BTreeSet<String>,
    /// For each proxy, the paths of its old IDs and the path of its new ID.
    paths: BTreeSet<(Vec<String>, String)>,
    /// Sentences about proxies that a list tells apart now, and that get the same new ID.
    pub conflicts: BTreeSet<String>,
    /// The old IDs in policies that no proxy has.
    pub unknown: BTreeSet<String>,
}

impl Successors {
    pub(super) fn new(mesh: &str, dataplanes: &[&Value]) -> Self {
        let paths = dataplanes.iter().map(|proxy| {
            let new = match label(proxy, labels::ENV) {
                labels::KUBERNETES => format!(
                    "ns/{}/sa/{}",
                    label(proxy, labels::K8S_NAMESPACE),
                    label(proxy, labels::K8S_SERVICE_ACCOUNT)
                ),
                _ => format!("workload/{}", label(proxy, labels::WORKLOAD)),
            };
            let old = Vec::from_iter(kuma_tags::services(label(proxy, kuma_tags::LABEL)).map(str::to_owned));
            (if old.is_empty() { vec![new.clone()] } else { old }, new)
        });
        Self {
            old_prefix: format!("spiffe://{mesh}/"),
            domains: dataplanes
                .iter()
                .map(|proxy| format!("{mesh}.{}.mesh.local", label(proxy, labels::ZONE)))
                .collect(),
            paths: paths.collect(),
            conflicts: BTreeSet::new(),
            unknown: BTreeSet::new(),
        }
    }

    /// Adds the new IDs to each list of callers in a spec. With `drops_old`, it removes the old IDs that have successors, except from
    /// denials.
    pub(super) fn rewrite(&mut self, spec: &mut Value, drops_old: bool) {
        for (key, value) in spec.as_object_mut().into_iter().flatten() {
            match value {
                Value::Array(list) if list.iter().any(|entry| self.old_path(entry).is_some()) => {
                    *list = self.rewritten(list, key == "deny", drops_old);
                }
                Value::Array(list) => list.iter_mut().for_each(|item| self.rewrite(item, drops_old)),
                other => self.rewrite(other, drops_old),
            }
        }
    }

    fn old_path(&self, entry: &Value) -> Option<String> {
        id_of(entry).value.strip_prefix(self.old_prefix.as_str()).map(str::to_owned)
    }

    /// Whether an entry matches a proxy with these old paths. Only a denial sees more than the first one.
    fn matches(&self, entry: &Value, old: &[String], is_denial: bool) -> bool {
        let Some(wanted) = self.old_path(entry) else { return false };
        let mut seen = old.iter().take(if is_denial { usize::MAX } else { 1 });
        seen.any(|path| *path == wanted || (path.starts_with(&wanted) && id_of(entry).kind == "Prefix"))
    }

    fn rewritten(&mut self, list: &[Value], is_denial: bool, drops_old: bool) -> Vec<Value> {
        let (mut kept, mut added) = (Vec::new(), Vec::new());
        for entry in list {
            let (kind, paths) = match self.old_path(entry).as_deref() {
                None => ("", BTreeSet::new()),
                Some("") => ("Prefix", BTreeSet::from([String::new()])),
                Some(_) => ("Exact", self.new_paths(entry, list, is_denial)),
            };
            // An entry without a successor stays, because an empty list of `matches` means all callers.
            if paths.is_empty() || is_denial || !drops_old {
                kept.push(entry.clone());
            }
            for path in &paths {
                let ids = self
                    .domains
                    .iter()
                    .map(|domain| json!({"type": kind, "value": format!("spiffe://{domain}/{path}")}));
                added.extend(ids.map(|id| with_id(entry, id)));
            }
        }
        let mut present = BTreeSet::from_iter(kept.iter().map(Value::to_string));
        kept.extend(added.into_iter().filter(|entry| present.insert(entry.to_string())));
        kept
    }

    /// Returns the new paths of the proxies that an entry of `list` matches, and records what has no equal.
    fn new_paths(&mut self, entry: &Value, list: &[Value], is_denial: bool) -> BTreeSet<String> {
        let id = id_of(entry).value;
        let matched = self.paths.iter().filter(|(old, _)| self.matches(entry, old, is_denial));
        let paths = BTreeSet::from_iter(matched.map(|(_, new)| new.clone()));
        if !self.paths.iter().any(|(old, _)| self.matches(entry, old, true)) {
            self.unknown.insert(id.clone());
        }
        for (old, new) in self.paths.iter().filter(|(_, new)| paths.contains(new)) {
            let is_equal =
                |other: &Value| self.matches(other, old, is_denial) && with_id(other, Value::Null) == with_id(entry, Value::Null);
            if !list.iter().any(is_equal) {
                self.conflicts.insert(format!(
                    "a policy tells {id} from {}, but both would become /{new}",
                    old.join(" and ")
                ));
            }
        }
        paths
    }
}

/// Returns the SPIFFE ID of an entry in a list of callers. It is empty for the entries of other lists.
fn id_of(entry: &Value) -> TypedId {
    entry
        .get("spiffeID")
        .and_then(|id| TypedId::deserialize(id).ok())
        .unwrap_or_default()
}

/// Returns an entry with another SPIFFE ID, and with its other conditions, such as a path.
fn with_id(entry: &Value, id: Value) -> Value {
    let mut fields = entry.as_object().cloned().unwrap_or_default();
    fields.insert("spiffeID".into(), id);
    fields.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mesh() -> Successors {
        let proxies = [("web", "web"), ("db db_admin", "db"), ("a", "shared"), ("b", "shared")].map(|(services, workload)| {
            let tags = kuma_tags::encode(services.split(' ').map(|service| (kuma_tags::SERVICE, service)));
            json!({"labels": {kuma_tags::LABEL: tags, labels::WORKLOAD: workload, labels::ZONE: "east"}})
        });
        Successors::new("m", &Vec::from_iter(&proxies))
    }

    /// Builds a spec with one list. `OLD/` and `NEW/` stand for the trust domains, and an ID that ends in a slash is a prefix.
    fn spec(list: &str, ids: &str) -> Value {
        let entries = ids.split(' ').map(|id| {
            let value = id.replace("OLD", "spiffe://m").replace("NEW", "spiffe://m.east.mesh.local");
            json!({"spiffeID": {"type": if id.ends_with('/') { "Prefix" } else { "Exact" }, "value": value}, "method": "GET"})
        });
        json!({"rules": [{"default": {list: Vec::from_iter(entries)}}]})
    }

    #[test]
    fn permission_lists_match_the_same_proxies_at_each_migration_step() {
        for (list, before, between, after) in [
            ("allow", "OLD/web", "OLD/web NEW/workload/web", "NEW/workload/web"),
            ("allow", "OLD/ spiffe://x/y", "OLD/ spiffe://x/y NEW/", "spiffe://x/y NEW/"),
            ("allow", "OLD/a OLD/b", "OLD/a OLD/b NEW/workload/shared", "NEW/workload/shared"),
            ("allow", "OLD/db_admin", "OLD/db_admin", "OLD/db_admin"),
            (
                "deny",
                "OLD/db_admin",
                "OLD/db_admin NEW/workload/db",
                "OLD/db_admin NEW/workload/db",
            ),
        ] {
            let (mut mesh, mut policy) = (mesh(), spec(list, before));
            for (drops_old, expected) in [(false, between), (false, between), (true, after), (true, after)] {
                mesh.rewrite(&mut policy, drops_old);
                assert_eq!(policy, spec(list, expected));
            }
            assert!(mesh.conflicts.is_empty() && mesh.unknown.is_empty(), "{before}");
        }
    }

    #[test]
    fn shared_id_with_different_rights_and_an_absent_caller_are_reported() {
        let mut mesh = mesh();
        mesh.rewrite(&mut spec("allow", "OLD/a OLD/job"), false);
        assert_eq!(
            Vec::from_iter(mesh.conflicts),
            ["a policy tells spiffe://m/a from b, but both would become /workload/shared"]
        );
        assert_eq!(Vec::from_iter(mesh.unknown), ["spiffe://m/job"]);
    }
}
