//! Keeps the precedence of policies. Kuma 2 ranks five kinds of targets that are all `Dataplane` in Ursa, where the name then decides.
//! So policies get numbered names where their own names would change the order. A change that no name can prevent is reported.
//! Source: Kuma 2.14, `SortByTargetRef` and `legacyBuildToRules` in `pkg/plugins/policies/core`.
use std::{cmp::Reverse, collections::BTreeMap};

use serde_json::{Value, json};
use ursa_model::{
    Kind,
    labels::{DISPLAY_NAME, K8S_NAMESPACE},
};
use ursa_policy::{defaults::initial_policies, select::PolicyRole};

use crate::{
    fields::{labels_of, leaves, list, list_mut, set, text},
    mesh::KumaMeshInput,
    model::{ConversionOutput, ConversionStatus, ConvertedResource},
};

/// The precedence of a policy in Kuma 2, apart from its name. The greater rank wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// False for a setting of the Mesh and for the older policies, which apply only if no other policy does.
    pub has_target_ref: bool,
    pub target_kind: usize,
    /// Whether the target names one Dataplane, and whether it names a section.
    pub narrowness: (bool, bool),
    pub is_of_zone: bool,
    pub role: PolicyRole,
}

/// A converted policy with its place in Kuma's order.
#[derive(Clone, Debug)]
pub(crate) struct RankedPolicy {
    pub new: ConvertedResource,
    pub rank: Rank,
    pub old_name: String,
    pub old_namespace: Option<String>,
    pub is_object: bool,
}

/// The precedence of a policy in Ursa, apart from its name: its target is a Dataplane, has a section, it is of a zone, and its role.
type UrsaRank = (bool, bool, bool, PolicyRole);

impl RankedPolicy {
    fn ursa_rank(&self) -> UrsaRank {
        let target = &self.new.spec["targetRef"];
        let role = if self.new.namespace.is_some() {
            self.rank.role
        } else {
            PolicyRole::System
        };
        (
            target["kind"] == "Dataplane",
            target["sectionName"].is_string(),
            self.is_object,
            role,
        )
    }
}

/// Gives the policies their final names, and adds them to the output.
pub(crate) fn finish(mesh: &KumaMeshInput, mut policies: Vec<RankedPolicy>, out: &mut ConversionOutput) {
    let initial: Vec<String> = initial_policies(&mesh.name, &[]).into_iter().map(|(_, name, _)| name).collect();
    let mut groups: BTreeMap<_, Vec<&mut RankedPolicy>> = BTreeMap::new();
    for policy in policies.iter_mut().filter(|policy| !initial.contains(&policy.new.name)) {
        groups.entry((policy.new.kind, policy.ursa_rank())).or_default().push(policy);
    }
    groups.into_values().for_each(|group| number(group, out));
    report_changes(mesh, &policies, &initial, out);
    follow_routes(&mut policies);
    out.resources.extend(policies.into_iter().map(|policy| policy.new));
}

/// Prefixes names, so that the winner in Kuma comes first in the alphabet. Policies whose names are already in order share a number.
fn number(mut group: Vec<&mut RankedPolicy>, out: &mut ConversionOutput) {
    group.sort_by_cached_key(|policy| (Reverse(policy.rank), policy.old_name.clone(), policy.new.name.clone()));
    let runs: Vec<_> = group
        .chunk_by_mut(|a, b| a.new.name < b.new.name || (a.new.name == b.new.name && a.rank == b.rank))
        .collect();
    let (count, width) = (runs.len(), runs.len().to_string().len());
    for (number, run) in (1..).zip(runs) {
        if count == 1 || (number == count && run.iter().all(|policy| policy.new.name.as_str() >= "a")) {
            continue;
        }
        for policy in run {
            policy.new.name = format!("{number:0width$}-{}", policy.new.name);
            out.note(
                policy.new.from,
                ConversionStatus::Same,
                format!("The name {} keeps its precedence.", policy.new.name),
            );
        }
    }
}

/// Updates the references to MeshHTTPRoutes whose names or namespaces have changed.
fn follow_routes(policies: &mut [RankedPolicy]) {
    let mut routes: BTreeMap<_, Vec<Value>> = BTreeMap::new();
    for route in policies.iter().filter(|policy| policy.new.kind == Kind::MeshHTTPRoute) {
        let labels = json!({DISPLAY_NAME: route.new.name, K8S_NAMESPACE: route.new.namespace});
        routes
            .entry((Some(route.old_name.clone()), route.old_namespace.clone()))
            .or_default()
            .push(labels);
    }
    for policy in policies.iter_mut().filter(|policy| policy.new.spec["to"].is_array()) {
        let mut items = Vec::new();
        for item in list_mut(&mut policy.new.spec, "/to") {
            let mut wanted = labels_of(&item["targetRef"]["labels"]);
            let key = (wanted.remove(DISPLAY_NAME), wanted.remove(K8S_NAMESPACE));
            match routes.get(&key).filter(|_| item["targetRef"]["kind"] == "MeshHTTPRoute") {
                None => items.push(item.take()),
                Some(all) => {
                    for labels in all {
                        set(item, "targetRef.labels", labels.clone());
                        items.push(item.clone());
                    }
                }
            }
        }
        set(&mut policy.new.spec, "to", items.into());
    }
}

/// An item of `to`, `from` or `rules`, or the whole spec of a policy that has none.
struct Item<'a> {
    policy: &'a RankedPolicy,
    index: usize,
    value: &'a Value,
}

impl Item<'_> {
    /// Whether both items can apply to one call, and set a field to different values.
    fn conflicts(&self, other: &Self) -> bool {
        let overlap = |a: &Value, b: &Value| {
            let agree = |a: &Value, b: &Value| a.is_null() || b.is_null() || a == b;
            let mut labels = a["labels"].as_object().into_iter().flatten();
            (a["kind"] == "Mesh" || b["kind"] == "Mesh" || agree(&a["kind"], &b["kind"]))
                && ["sectionName", "proxyTypes"].iter().all(|field| agree(&a[field], &b[field]))
                && labels.all(|(key, value)| agree(value, &b["labels"][key]))
        };
        if !overlap(&self.policy.new.spec["targetRef"], &other.policy.new.spec["targetRef"])
            || !overlap(&self.value["targetRef"], &other.value["targetRef"])
        {
            return false;
        }
        let own: BTreeMap<String, &Value> = leaves(self.value, "").into_iter().collect();
        let is_setting = |path: &str| path.starts_with("default") || path == "rules";
        leaves(other.value, "")
            .iter()
            .any(|(path, value)| is_setting(path) && own.get(path).is_some_and(|own| own != value))
    }

    /// Returns the key that decides between items of equal rank in Kuma. The greater key wins.
    fn tie(&self) -> (Reverse<&str>, usize) {
        (Reverse(self.policy.old_name.as_str()), self.index)
    }
}

/// Finds the items that may apply to the same proxies as another item, so that not all pairs are compared.
struct ItemIndex<'a> {
    all: &'a [Item<'a>],
    /// The items by the key and the value of a label in their policy's target. The value is empty if the target lacks the label.
    by_label: BTreeMap<String, BTreeMap<&'a str, Vec<&'a Item<'a>>>>,
}

impl<'a> ItemIndex<'a> {
    fn near(&mut self, other: &Item<'_>) -> Vec<&'a Item<'a>> {
        let (all, labels) = (self.all, labels_of(&other.policy.new.spec["targetRef"]["labels"]));
        for key in labels.keys() {
            let by_value = self.by_label.entry(key.clone()).or_default();
            if by_value.is_empty() {
                for item in all {
                    by_value
                        .entry(text(&item.policy.new.spec["targetRef"]["labels"][key]))
                        .or_default()
                        .push(item);
                }
            }
        }
        let lists = labels
            .iter()
            .map(|(key, value)| [value.as_str(), ""].map(|value| self.by_label.get(key).and_then(|by_value| by_value.get(value))));
        match lists.min_by_key(|lists| lists.iter().flatten().map(|list| list.len()).sum::<usize>()) {
            Some(lists) => lists.into_iter().flatten().flatten().copied().collect(),
            None => all.iter().collect(),
        }
    }
}

fn report_changes(mesh: &KumaMeshInput, policies: &[RankedPolicy], initial: &[String], out: &mut ConversionOutput) {
    let mut classes: BTreeMap<_, Vec<Item<'_>>> = BTreeMap::new();
    for policy in policies {
        let spec = &policy.new.spec;
        for (is_outbound, items) in [
            (true, list(&spec["to"])),
            (false, list(&spec["from"])),
            (false, list(&spec["rules"])),
            (false, std::slice::from_ref(spec)),
        ] {
            for (index, value) in items
                .iter()
                .enumerate()
                .filter(|(_, value)| is_outbound || value["default"].is_object())
            {
                let is_narrow = if is_outbound {
                    value["targetRef"]["kind"] != "Mesh"
                } else {
                    value["matches"].is_array()
                };
                // For calls to a service tag, Kuma ignores how narrow an item is, except in the older policies.
                let kuma = (
                    policy.rank,
                    is_narrow
                        && is_outbound
                        && (mesh.is_exclusive || !policy.rank.has_target_ref || value["targetRef"]["kind"] == "MeshHTTPRoute"),
                );
                let ursa = (
                    is_narrow && !is_outbound,
                    is_narrow || !initial.contains(&policy.new.name),
                    policy.ursa_rank(),
                    is_narrow,
                );
                classes
                    .entry(((policy.new.kind, is_outbound), kuma, ursa))
                    .or_default()
                    .push(Item { policy, index, value });
            }
        }
    }
    for ((subject, kuma, ursa), winners) in &classes {
        for ((_, other_kuma, _), losers) in classes
            .iter()
            .filter(|((other, other_kuma, other_ursa), _)| other == subject && other_ursa < ursa && other_kuma >= kuma)
        {
            let mut losers = ItemIndex {
                all: losers,
                by_label: BTreeMap::new(),
            };
            for winner in winners {
                let Some(loser) = losers
                    .near(winner)
                    .into_iter()
                    .find(|loser| (other_kuma > kuma || loser.tie() > winner.tie()) && loser.conflicts(winner))
                else {
                    continue;
                };
                let verdict = if ConversionStatus::of_lost(subject.0.name()) == ConversionStatus::Unsafe {
                    ConversionStatus::Unsafe
                } else {
                    ConversionStatus::Changed
                };
                let name = &loser.policy.old_name;
                out.note(
                    winner.policy.new.from,
                    verdict,
                    format!(
                        "Where both apply, it now wins over {name}, which won in Kuma. If that is wrong, remove the fields that both set."
                    ),
                );
            }
        }
    }
}
