//! The rules that apply to a proxy's requests to a destination. Resolves `to` items to resources, merges them per resource, and looks them up.
//! Source: Kuma, `pkg/plugins/policies/core/rules/{outbound,resolve}`.
//!
//! Merging happens when rules are built: the mesh-wide configuration is folded into every rule for a service or route. A lookup merges nothing; it
//! returns the most specific rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri, Resource,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_gateway::ROUTE_ORDER,
    },
    labels::K8S_NAMESPACE,
};

use crate::{
    destinations::DestinationIndex,
    merge::{merge_confs, merge_rules},
    order::PolicyRank,
    policy::{OutboundPolicyItem, ParsedPolicy, PolicyIndex},
    select::PolicyRole,
    text,
    typed::{self, ParsedConfCache, TypedPolicyConf},
};

/// Where a piece of configuration comes from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RuleOrigin {
    #[serde(serialize_with = "text::kri")]
    pub policy: Kri,
    /// Index in the policy's `to` or `rules`.
    pub rule_index: usize,
}

/// Merged configuration for one resource or one section of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OutboundResourceRule {
    /// The merged configuration. For routes it is `{"rules": […]}`, as in a `to` item, with the highest-precedence rule first.
    pub conf: Arc<Value>,
    /// The policy items that were merged into this rule, in rising precedence.
    pub origins: Vec<RuleOrigin>,
    /// Only for route policies: the origin of each route rule in `conf`. The origin is the highest-precedence policy that has a rule with
    /// the same `matches`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub of_rules: Vec<RuleOrigin>,
    #[serde(skip)]
    typed: ParsedConfCache,
}

impl OutboundResourceRule {
    /// Parses the configuration into `C`, the Rust type for this policy kind. Validation ensures that this succeeds.
    pub fn conf<C: TypedPolicyConf>(&self) -> Option<C> {
        self.typed.get(|| typed::read(&self.conf))
    }
}

/// The outbound rules of one policy kind, for each resource that a `to` item targets.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct OutboundResourceRules {
    #[serde(serialize_with = "text::kri")]
    mesh: Kri,
    #[serde(serialize_with = "text::kri_keys")]
    rules: BTreeMap<Kri, OutboundResourceRule>,
}

impl OutboundResourceRules {
    /// Returns the most specific rule for a destination. It tries the destination's section, then the whole destination, then the mesh.
    pub fn get(&self, destination: &Kri) -> Option<&OutboundResourceRule> {
        self.exactly(destination).or_else(|| self.rules.get(&self.mesh))
    }

    /// Like [`Self::get`], but a rule for the route takes precedence over one for the destination.
    pub fn get_for_route(&self, route: &Kri, destination: &Kri) -> Option<&OutboundResourceRule> {
        self.exactly(route).or_else(|| self.get(destination))
    }

    /// The rule for a destination, without falling back to the mesh-wide rule.
    pub fn exactly(&self, kri: &Kri) -> Option<&OutboundResourceRule> {
        self.rules.get(kri).or_else(|| {
            if kri.section.is_empty() {
                None
            } else {
                self.rules.get(&kri.clone().with_section(""))
            }
        })
    }

    /// All rules, by KRI.
    pub fn iter(&self) -> impl Iterator<Item = (&Kri, &OutboundResourceRule)> {
        self.rules.iter()
    }
}

/// The resources that the targets of `to` items can resolve to.
pub(crate) struct Resolver<'a> {
    pub(crate) mesh: &'a str,
    pub(crate) destinations: &'a DestinationIndex,
    /// All policies of the mesh, including those that do not apply to the proxy, because a route may be a target.
    pub(crate) policies: &'a PolicyIndex,
}

/// KRI of a Mesh itself.
fn mesh_kri(mesh: &str) -> Kri {
    Kri {
        short: Kind::Mesh.descriptor().short.into(),
        name: mesh.into(),
        ..Kri::default()
    }
}

impl Resolver<'_> {
    /// Returns the KRIs of the resources that a `to` item targets, including the section if the target has one. The section must be a
    /// port's name, or the number of an unnamed port. Otherwise the item targets nothing.
    ///
    /// A producer policy configures the proxies of all namespaces and zones, so it targets only resources of its own namespace.
    fn resolve(&self, policy: &Resource, target: &TargetRef) -> BTreeSet<Kri> {
        let home = policy
            .label(K8S_NAMESPACE)
            .filter(|_| PolicyRole::of(policy) == PolicyRole::Producer);
        let may_target = |resource: &Resource| home.is_none() || resource.label(K8S_NAMESPACE) == home;
        if target.kind == TargetKind::Mesh {
            return home.is_none().then(|| mesh_kri(self.mesh)).into_iter().collect();
        }
        let (Some(kind), Some(wanted)) = (target.kind.kind(), target.labels.as_ref()) else {
            return BTreeSet::new();
        };
        let section = target.section_name.as_deref().unwrap_or_default();
        let policies = self
            .policies
            .of(kind)
            .iter()
            .filter(|p| p.resource.matches_labels(wanted) && may_target(&p.resource))
            .map(|p| p.kri().with_section(if kind == Kind::MeshGateway { section } else { "" }));
        let destinations = self
            .destinations
            .with_labels(kind, wanted)
            .filter(|d| may_target(d.resource()))
            .filter(|d| section.is_empty() || d.ports().iter().any(|p| p.section() == section))
            .map(|d| d.kri().with_section(section));
        policies.chain(destinations).collect()
    }
}

/// A `to` item with its policy and index.
struct Item<'a> {
    policy: &'a ParsedPolicy,
    index: usize,
    item: &'a OutboundPolicyItem,
}

impl Item<'_> {
    fn rank(&self) -> PolicyRank<'_> {
        PolicyRank::of_to(&self.policy.resource, self.policy.target.as_ref(), &self.item.target, self.index)
    }

    fn origin(&self) -> RuleOrigin {
        RuleOrigin {
            policy: self.policy.kri(),
            rule_index: self.index,
        }
    }
}

/// Merges the `to` items of the policies of one kind into one rule per targeted resource or port. A rule combines the items that target the
/// whole mesh, the resource, and the port.
pub(crate) fn build<'a>(
    kind: Kind,
    policies: impl IntoIterator<Item = &'a ParsedPolicy>,
    resolver: &Resolver<'_>,
) -> OutboundResourceRules {
    let of_policy = |policy: &'a ParsedPolicy| policy.to.iter().enumerate().map(move |(index, item)| Item { policy, index, item });
    let mut items: Vec<Item<'a>> = policies.into_iter().flat_map(of_policy).collect();
    items.sort_by(|a, b| a.rank().cmp(&b.rank()));

    let resolved: Vec<BTreeSet<Kri>> = items.iter().map(|i| resolver.resolve(&i.policy.resource, &i.item.target)).collect();
    let mut named: BTreeMap<&Kri, Vec<usize>> = BTreeMap::new();
    for (i, kris) in resolved.iter().enumerate() {
        for kri in kris {
            named.entry(kri).or_default().push(i);
        }
    }
    let mesh = mesh_kri(resolver.mesh);
    let nobody = Vec::new();
    let of = |kri: &Kri| named.get(kri).unwrap_or(&nobody);
    let is_routes = kind.descriptor().policy.is_some_and(|policy| policy.routes);
    let mut rules = BTreeMap::new();
    for kri in named.keys() {
        let mut relevant: BTreeSet<usize> = of(kri).iter().chain(of(&mesh)).copied().collect();
        if !kri.section.is_empty() {
            relevant.extend(of(&(*kri).clone().with_section("")));
        }
        let relevant: Vec<&Item<'_>> = relevant.into_iter().filter_map(|i| items.get(i)).collect();
        let merged = match is_routes {
            true if kri.short == Kind::MeshGateway.descriptor().short => Some(gateway_routes(relevant)),
            true => routes(&relevant),
            false => fields(&relevant),
        };
        rules.extend(merged.map(|rule| ((*kri).clone(), rule)));
    }
    OutboundResourceRules { mesh, rules }
}

/// Merges items field by field. The items must be in rising precedence.
fn fields(items: &[&Item<'_>]) -> Option<OutboundResourceRule> {
    Some(OutboundResourceRule {
        conf: merge_confs(items.iter().map(|i| &i.item.conf))?,
        origins: items.iter().map(|i| i.origin()).collect(),
        of_rules: Vec::new(),
        typed: ParsedConfCache::default(),
    })
}

/// Merges the route rules of items, combining rules with equal matches. The items must be in rising precedence.
fn routes(items: &[&Item<'_>]) -> Option<OutboundResourceRule> {
    let lists = items
        .iter()
        .map(|i| i.item.conf.get("rules").and_then(Value::as_array).map_or(&[][..], Vec::as_slice));
    let merged = merge_rules(lists);
    let of_rules = merged.iter().filter_map(|rule| Some(items.get(rule.list)?.origin())).collect();
    let rules: Vec<Value> = merged.into_iter().map(|merged| merged.rule).collect();
    Some(OutboundResourceRule {
        conf: Arc::new(json!({ "rules": rules })),
        origins: items.iter().map(|i| i.origin()).collect(),
        of_rules,
        typed: ParsedConfCache::default(),
    })
}

/// Concatenates the rules of gateway routes, with the highest precedence first. `items` must be in rising precedence. Each rule gets the `hostnames` of its
/// item. Rules are not merged, because equal matches may be for different hosts.
fn gateway_routes(mut items: Vec<&Item<'_>>) -> OutboundResourceRule {
    let origins = items.iter().map(|i| i.origin()).collect();
    items.reverse();
    items.sort_by_key(|i| i.policy.resource.label(ROUTE_ORDER));
    let (mut rules, mut of_rules) = (Vec::new(), Vec::new());
    for item in items {
        let conf = &item.item.conf;
        for mut rule in conf.get("rules").and_then(Value::as_array).into_iter().flatten().cloned() {
            if let (Some(fields), Some(hostnames)) = (rule.as_object_mut(), conf.get("hostnames")) {
                fields.insert("hostnames".into(), hostnames.clone());
            }
            rules.push(rule);
            of_rules.push(item.origin());
        }
    }
    OutboundResourceRule {
        conf: Arc::new(json!({ "rules": rules })),
        origins,
        of_rules,
        typed: ParsedConfCache::default(),
    }
}

#[cfg(test)]
mod tests;
