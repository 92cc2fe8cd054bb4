//! A policy of any kind, with the parts that all kinds have in common. It is parsed once and shared.
//!
//! Configurations stay JSON, as they are stored and merged. The code that applies a kind parses the merged configuration as that kind's type. So
//! nothing in this crate has to change for a new kind of policy.

use std::{borrow::Borrow, collections::BTreeMap, sync::Arc};

use serde::Deserialize;
use serde_json::Value;
use ursa_model::{
    Kind, Kri, Resource,
    kind::{
        ALL,
        caller::CallerMatch,
        common::TargetRef,
        mesh_traffic_permission::{AUDIT, DENY_IN_ALL_ZONES, PermissionConf},
    },
};

/// A policy, parsed.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedPolicy {
    pub resource: Arc<Resource>,
    /// The proxies that the policy applies to. `None` means the whole mesh.
    pub target: Option<TargetRef>,
    pub to: Vec<OutboundPolicyItem>,
    pub rules: Vec<InboundPolicyItem>,
    /// The configuration for the proxy as a whole.
    pub conf: Option<Arc<Value>>,
    /// Why the spec cannot be read. Only a policy that guards ports is kept in this state. It has no rules, and its ports refuse everybody.
    pub unreadable: Option<String>,
    /// Whether the policy may make Envoy read the labels of the endpoints that it calls.
    pub reads_endpoint_labels: bool,
}

/// The texts by which a policy reads the labels of an endpoint: a predicate of MeshRetry, and three commands of Envoy's formats for logs and
/// headers. Source: Envoy, `docs/root/configuration/observability/access_log/usage.rst`.
const ENDPOINT_LABEL_READERS: [&str; 4] = [
    "OmitHostsWithTags",
    "UPSTREAM_METADATA",
    "METADATA(UPSTREAM_HOST",
    "upstream_host_metadata",
];

fn names_endpoint_labels(value: &Value) -> bool {
    match value {
        Value::String(text) => ENDPOINT_LABEL_READERS.iter().any(|reader| text.contains(reader)),
        Value::Array(items) => items.iter().any(names_endpoint_labels),
        Value::Object(fields) => fields.values().any(names_endpoint_labels),
        _ => false,
    }
}

/// The kinds of policy that decide who gets in. To skip one of them could let a denied caller in.
pub const GUARD_KINDS: [Kind; 2] = [Kind::MeshTrafficPermission, Kind::MeshJWT];

/// An item of `to`: the configuration for requests to a destination.
#[derive(Clone, Debug, PartialEq)]
pub struct OutboundPolicyItem {
    pub target: TargetRef,
    pub conf: Arc<Value>,
}

/// An item of `rules`: the configuration for inbound traffic.
#[derive(Clone, Debug, PartialEq)]
pub struct InboundPolicyItem {
    /// The item applies to callers that match any of these. Empty means all traffic.
    pub matches: Vec<CallerMatch>,
    pub conf: Arc<Value>,
}

impl ParsedPolicy {
    /// Reads a stored policy.
    ///
    /// # Errors
    /// The stored spec does not match the kind's schema.
    pub fn parse(resource: Arc<Resource>) -> Result<Self, serde_json::Error> {
        let spec = &*resource.spec.value();
        (resource.kind().descriptor().readable)(spec)?;
        let items = |list: &str| spec.get(list).and_then(Value::as_array).into_iter().flatten();
        let target = spec.get("targetRef").map(Option::<TargetRef>::deserialize).transpose()?.flatten();
        let to = items("to").map(OutboundPolicyItem::read).collect::<Result<_, _>>()?;
        // Kuma 2's `from` items apply to all inbound traffic.
        let mut rules: Vec<_> = items("rules")
            .chain(items("from"))
            .map(InboundPolicyItem::read)
            .collect::<Result<_, _>>()?;
        if resource.kind() == Kind::MeshTrafficPermission && resource.label(DENY_IN_ALL_ZONES) == Some("true") {
            rules.iter_mut().try_for_each(InboundPolicyItem::deny_in_all_zones)?;
        }
        let is_about_proxy = resource.kind().descriptor().policy.is_some_and(|policy| policy.proxy);
        let conf = spec.get("default").filter(|_| is_about_proxy).cloned().map(Arc::new);
        Ok(Self {
            reads_endpoint_labels: resource.kind() == Kind::MeshProxyPatch || names_endpoint_labels(spec),
            target,
            to,
            rules,
            conf,
            resource,
            unreadable: None,
        })
    }

    /// Stands in for a stored policy that [`Self::parse`] refuses. If its target cannot be read either, it selects all proxies.
    fn unreadable(resource: Arc<Resource>, why: String) -> Self {
        let target = resource
            .spec
            .value()
            .get("targetRef")
            .and_then(|target| TargetRef::deserialize(target).ok());
        Self {
            resource,
            target,
            to: Vec::new(),
            rules: Vec::new(),
            conf: None,
            unreadable: Some(why),
            reads_endpoint_labels: false,
        }
    }

    pub fn kind(&self) -> Kind {
        self.resource.kind()
    }

    /// Whether the policy covers the inbound or listener named `section`. It does if its target has this section name, or has no section
    /// name.
    pub fn includes(&self, section: &str) -> bool {
        let named = self.target.as_ref().and_then(|target| target.section_name.as_deref());
        named.is_none_or(|named| named.is_empty() || named == section)
    }

    /// Whether this is the permission by which `ursactl lock --audit` lets the callers in that the lock would refuse.
    pub fn is_audit(&self) -> bool {
        self.resource.label(AUDIT) == Some("true")
    }

    /// The policy's KRI, without section.
    pub fn kri(&self) -> Kri {
        Kri::of(&self.resource).unwrap_or_default()
    }
}

impl OutboundPolicyItem {
    fn read(item: &Value) -> Result<Self, serde_json::Error> {
        let target = TargetRef::deserialize(item.get("targetRef").unwrap_or(&Value::Null))?;
        let conf = match item.get("default") {
            Some(conf) => conf.clone(),
            // A route's `to` item has no `default` field. Its configuration is the item itself, without `targetRef`.
            None => {
                let mut conf = item.clone();
                if let Value::Object(fields) = &mut conf {
                    fields.remove("targetRef");
                }
                conf
            }
        };
        Ok(Self {
            target,
            conf: Arc::new(conf),
        })
    }
}

impl InboundPolicyItem {
    /// Lets each exact ID in the `deny` list of a permission match in every trust domain. The stored policy keeps the IDs of the zones
    /// that were known, so a zone of an earlier release or of Kuma still denies those.
    fn deny_in_all_zones(&mut self) -> Result<(), serde_json::Error> {
        let mut conf = PermissionConf::deserialize(&*self.conf)?;
        for id in conf.deny.iter_mut().filter_map(|entry| entry.spiffe_id.as_mut()) {
            if let Some(wider) = id.in_any_domain() {
                *id = wider;
            }
        }
        conf.deny.dedup();
        self.conf = Arc::new(serde_json::to_value(conf)?);
        Ok(())
    }

    fn read(item: &Value) -> Result<Self, serde_json::Error> {
        let matches = item.get("matches").map(Vec::deserialize).transpose()?.unwrap_or_default();
        let conf = item
            .get("default")
            .cloned()
            .unwrap_or_else(|| Value::Object(serde_json::Map::new()));
        Ok(Self {
            matches,
            conf: Arc::new(conf),
        })
    }
}

/// All policies of one mesh, grouped by kind. Each group keeps its input order. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct PolicyIndex(BTreeMap<Kind, Arc<Vec<Arc<ParsedPolicy>>>>);

impl PolicyIndex {
    /// Builds the next set of policies, reusing the unchanged ones from `self`. `list` returns the resources of a kind in key order. An unreadable
    /// policy is added to `problems`. It is skipped, so that it does not affect the others, unless it is one of the [`GUARD_KINDS`].
    pub fn next<L>(&self, list: impl Fn(Kind) -> L, problems: &mut Vec<String>) -> Self
    where
        L: IntoIterator<Item: Borrow<Arc<Resource>>>,
    {
        let mut next = Self::default();
        for kind in ALL.iter().copied().filter(|kind| kind.descriptor().policy.is_some()) {
            next.set(kind, self.next_of(kind, list(kind), problems));
        }
        next
    }

    /// Does the work of [`Self::next`] for a single kind.
    pub fn next_of<L>(&self, kind: Kind, list: L, problems: &mut Vec<String>) -> Vec<Arc<ParsedPolicy>>
    where
        L: IntoIterator<Item: Borrow<Arc<Resource>>>,
    {
        let mut old = self.of(kind).iter().peekable();
        let mut next = Vec::with_capacity(old.len());
        for resource in list {
            let resource: &Arc<Resource> = resource.borrow();
            let is_same = |known: &&Arc<ParsedPolicy>| Arc::ptr_eq(&known.resource, resource);
            // Walk the old and the new list together. Both are in key order, and most of their items are the same.
            while !old.peek().is_some_and(is_same) && old.next_if(|known| known.resource.key <= resource.key).is_some() {}
            match old.next_if(is_same) {
                Some(known) => next.push(known.clone()),
                None => match ParsedPolicy::parse(resource.clone()) {
                    Ok(policy) => next.push(Arc::new(policy)),
                    Err(err) if GUARD_KINDS.contains(&kind) => {
                        next.push(Arc::new(ParsedPolicy::unreadable(resource.clone(), err.to_string())))
                    }
                    Err(err) => problems.push(format!("{} is left out: {err}", resource.key)),
                },
            }
        }
        problems.extend(next.iter().filter_map(|policy| {
            let (key, why) = (&policy.resource.key, policy.unreadable.as_ref()?);
            Some(format!(
                "{key} cannot be read, so the ports that it selects refuse everybody: {why}"
            ))
        }));
        next
    }

    /// Replaces the policies of one kind.
    pub fn set(&mut self, kind: Kind, policies: Vec<Arc<ParsedPolicy>>) {
        if policies.is_empty() {
            self.0.remove(&kind);
        } else {
            self.0.insert(kind, Arc::new(policies));
        }
    }

    pub fn push(&mut self, policy: Arc<ParsedPolicy>) {
        Arc::make_mut(self.0.entry(policy.kind()).or_default()).push(policy);
    }

    /// The policies of one kind.
    pub fn of(&self, kind: Kind) -> &[Arc<ParsedPolicy>] {
        self.0.get(&kind).map_or(&[], |policies| policies.as_slice())
    }

    /// Iterates over the policies of all kinds.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ParsedPolicy>> {
        self.0.values().flat_map(|policies| policies.iter())
    }

    /// Whether both sets hold the same policies, compared by pointer. Sets with different content never compare as the same.
    pub fn same(&self, other: &Self) -> bool {
        let same_list = |a: &Arc<Vec<Arc<ParsedPolicy>>>, b: &Arc<Vec<Arc<ParsedPolicy>>>| {
            Arc::ptr_eq(a, b) || (a.len() == b.len() && a.iter().zip(b.iter()).all(|(a, b)| Arc::ptr_eq(a, b)))
        };
        self.0.len() == other.0.len() && self.0.iter().zip(&other.0).all(|((a, x), (b, y))| a == b && same_list(x, y))
    }
}

impl FromIterator<Arc<ParsedPolicy>> for PolicyIndex {
    fn from_iter<I: IntoIterator<Item = Arc<ParsedPolicy>>>(all: I) -> Self {
        let mut out = Self::default();
        all.into_iter().for_each(|policy| out.push(policy));
        out
    }
}

#[cfg(test)]
mod tests;
