//! Reads Kuma 2's three forms of permission into one type, in rising precedence.
//! Source: Kuma 2.14, `pkg/plugins/policies/core/matchers/dataplane.go` and `pkg/core/policy/connection_matcher.go`.
use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::kind::caller::SpiffeIdMatchType;
use ursa_model::kind::mesh_traffic_permission::{PermissionConf, PermissionMatch, PermissionRule};
use ursa_model::kuma_tags::SERVICE;
use ursa_model::{Kind, Labels, labels};

use crate::fields::{list, take};
use crate::mesh::{KumaMeshInput, KumaMtlsMode};
use crate::model::{ConversionOutput, ConversionStatus, KumaResource};

/// The value by which a TrafficPermission selects every value of a tag.
pub(super) const ANY: &str = "*";

/// The forms of permission. At a port, Kuma obeys only the last form that selects it.
/// Source: Kuma 2.14, `Apply` in `pkg/plugins/policies/meshtrafficpermission/plugin/v1alpha1/plugin.go`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Form {
    /// One destination of a TrafficPermission. Only the most specific one counts.
    Sources,
    /// A MeshTrafficPermission with `from`. The last entry that matches the caller decides.
    From,
    /// A MeshTrafficPermission with `rules`, in which a denial wins. A MeshIdentity counts as one without rules.
    Rules,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum Action {
    #[serde(alias = "ALLOW")]
    Allow,
    #[serde(alias = "ALLOW_WITH_SHADOW_DENY")]
    AllowWithShadowDeny,
    #[serde(alias = "DENY", alias = "DenyWithShadowAllow", alias = "DENY_WITH_SHADOW_ALLOW")]
    Deny,
}

/// The action for the callers whose certificate has all these tags.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub tags: Labels,
    pub action: Action,
}

/// The kinds of target, in rising precedence. Source: Kuma 2.14, `api/common/v1alpha1/targetref.go`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) enum TargetKind {
    #[default]
    Mesh,
    Dataplane,
    MeshSubset,
    MeshGateway,
    MeshService,
    MeshServiceSubset,
}

/// The precedence among permissions of one form. Earlier fields weigh more.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The numbers of all tags and of exact tags in a TrafficPermission's destination.
    tags: (usize, usize),
    created: Option<i128>,
    pub kind: TargetKind,
    by_name: bool,
    has_section: bool,
    origin: u8,
    in_namespace: bool,
    name: Reverse<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Permission<'a> {
    pub old: &'a KumaResource,
    pub form: Form,
    pub rank: Rank,
    /// The tags that an inbound must have.
    pub tags: Labels,
    /// The labels that its Dataplane must have. They include the policy's zone and namespace.
    pub labels: Labels,
    pub section: Option<String>,
    /// Whether the permission can select no inbound. It may still select an ExternalService.
    pub selects_no_port: bool,
    pub entries: Vec<Entry>,
    /// Whether an entry denies some callers, and not everybody.
    pub denies_by_tags: bool,
    pub rules: Vec<PermissionConf>,
    /// Whether the target is of kind Dataplane, and has neither a name nor labels.
    is_bare: bool,
}

impl<'a> Permission<'a> {
    fn new(old: &'a KumaResource, form: Form) -> Self {
        Self {
            old,
            form,
            rank: Rank::default(),
            tags: Labels::new(),
            labels: Labels::new(),
            section: None,
            selects_no_port: false,
            entries: Vec::new(),
            denies_by_tags: false,
            rules: Vec::new(),
            is_bare: false,
        }
    }

    /// Iterates over the tags and labels of the target.
    pub fn conditions(&self) -> impl Iterator<Item = (&String, &String)> {
        self.tags.iter().chain(&self.labels)
    }

    pub fn denials(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.action == Action::Deny)
    }

    fn require(&mut self, key: &str, value: &str) {
        let contradicts = self.conditions().any(|(have, other)| have == key && other != value);
        self.selects_no_port |= contradicts;
        self.labels.insert(key.to_owned(), value.to_owned());
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Reference {
    kind: TargetKind,
    name: Option<String>,
    namespace: Option<String>,
    tags: Option<Labels>,
    labels: Option<Labels>,
    section_name: Option<String>,
    proxy_types: Option<Vec<String>>,
    /// Kuma does not read this field.
    #[serde(rename = "mesh")]
    _mesh: Option<String>,
}

impl Reference {
    /// Returns the tags that the reference stands for.
    fn tags(&self, old: &KumaResource, out: &mut ConversionOutput) -> Result<Labels, String> {
        use TargetKind::{Dataplane, Mesh, MeshService, MeshServiceSubset, MeshSubset};
        let mut tags = self.tags.clone().unwrap_or_default();
        let has_labels = self.labels.as_ref().is_some_and(|labels| !labels.is_empty());
        if matches!(self.kind, Mesh | Dataplane | MeshService) && !tags.is_empty() {
            return Err(format!("a targetRef of kind {:?} has no tags", self.kind));
        }
        if has_labels && (matches!(self.kind, Mesh | MeshSubset) || self.name.is_some()) {
            return Err(format!("this targetRef of kind {:?} cannot have labels", self.kind));
        }
        if self.kind == MeshSubset && self.name.is_some() {
            return Err("a targetRef of kind MeshSubset has no name".into());
        }
        if matches!(self.kind, MeshService | MeshServiceSubset) {
            let name = self.name.clone().unwrap_or_default();
            if name.is_empty() || self.namespace.is_some() || self.section_name.is_some() {
                let text = format!(
                    "In a permission, Kuma ignores the labels, namespace and sectionName of a MeshService, and looks for the tag \
                     {SERVICE}: {name:?}. The new permission does the same."
                );
                out.note(old.id, ConversionStatus::Changed, text);
            }
            if tags.insert(SERVICE.to_owned(), name.clone()).is_some_and(|other| other != name) {
                return Err("a targetRef names two services".into());
            }
        }
        if tags.values().any(|value| value == ANY) {
            return Err("Kuma 2.14 refuses \"*\" in a targetRef; the kind Mesh means everybody".into());
        }
        Ok(tags)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PolicySpec {
    target_ref: Option<Reference>,
    from: Option<Vec<FromItem>>,
    rules: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct FromItem {
    target_ref: Reference,
    default: FromConf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FromConf {
    action: Action,
}

#[derive(Deserialize)]
struct SourcesSpec {
    sources: Vec<Selector>,
    destinations: Vec<Selector>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Selector {
    #[serde(rename = "match")]
    tags: Labels,
}

/// Iterates over the MeshIdentities that issue certificates.
pub(super) fn identities(mesh: &KumaMeshInput) -> impl Iterator<Item = &KumaResource> {
    mesh.of_kind("MeshIdentity").filter(|old| old.spec["provider"].is_object())
}

/// Returns the services that only ExternalServices have.
fn external_services(mesh: &KumaMeshInput) -> BTreeSet<&str> {
    let all = BTreeSet::from_iter(mesh.of_kind("ExternalService").filter_map(|old| old.spec["tags"][SERVICE].as_str()));
    &all - &mesh.proxies.iter().flat_map(|proxy| proxy.services()).collect()
}

/// Reads the permissions that Kuma obeys, and reports the others.
pub(super) fn read<'a>(mesh: &'a KumaMeshInput, out: &mut ConversionOutput) -> Vec<Permission<'a>> {
    let mut all = Vec::new();
    let has_old_ids = !matches!(mesh.mtls, KumaMtlsMode::Off) && identities(mesh).next().is_none();
    for old in &mesh.resources {
        let read = match old.kind.as_str() {
            "TrafficPermission" => of_sources(old),
            "MeshTrafficPermission" if old.labels.get(labels::EFFECT).is_some_and(|effect| effect == "shadow") => {
                let text = "It is left out, because a shadow policy has no effect. To convert it, remove its label kuma.io/effect.";
                out.note(old.id, ConversionStatus::Changed, text);
                continue;
            }
            "MeshTrafficPermission" if list(&old.spec["from"]).iter().any(|item| !has_action(item)) => {
                let may_deny = old.spec.to_string().to_lowercase().contains("deny");
                let text = "An item of `from` lacks `default.action`, so Kuma refuses it too. Add that, or remove the document.";
                out.note(
                    old.id,
                    if may_deny {
                        ConversionStatus::Unsafe
                    } else {
                        ConversionStatus::ByHand
                    },
                    text,
                );
                continue;
            }
            "MeshTrafficPermission" => of_policy(old, has_old_ids, out).map(|permission| vec![permission]),
            _ => continue,
        };
        match read {
            Ok(read) if matches!(mesh.mtls, KumaMtlsMode::Identity) && read.iter().any(|permission| permission.form != Form::Rules) => {
                let text = "It is left out. In Kuma, a proxy with a MeshIdentity obeys only permissions with `rules`.";
                out.note(old.id, ConversionStatus::Changed, text);
            }
            Ok(read) => all.extend(read),
            Err(why) => {
                let text = format!("It cannot be read, so the callers that it keeps out are unknown: {why}. Correct or remove it.");
                out.note(old.id, ConversionStatus::Unsafe, text);
            }
        }
    }
    if all.iter().any(|permission| permission.form != Form::Rules) {
        all.extend(identities(mesh).filter_map(|old| of_identity(old, out)));
    }
    rank_bare_targets(&mut all, out);
    if all
        .iter()
        .any(|permission| permission.form == Form::Sources && permission.rank.created.is_none())
    {
        all.iter_mut().for_each(|permission| permission.rank.created = None);
    }
    let external = external_services(mesh);
    for permission in &mut all {
        permission.selects_no_port |= permission
            .tags
            .get(SERVICE)
            .is_some_and(|service| external.contains(service.as_str()));
        // Every inbound has a service.
        permission.tags.retain(|key, value| key != SERVICE || value != ANY);
    }
    all.sort_by(|a, b| (a.form, &a.rank).cmp(&(b.form, &b.rank)));
    all
}

/// Whether an item of `from` has an action in any spelling that Kuma may read.
fn has_action(item: &Value) -> bool {
    !take(&mut item.clone(), "default.action").is_null()
}

fn of_sources(old: &KumaResource) -> Result<Vec<Permission<'_>>, String> {
    let spec = SourcesSpec::deserialize(&old.spec).map_err(|error| error.to_string())?;
    if spec.destinations.is_empty()
        || spec
            .sources
            .iter()
            .chain(&spec.destinations)
            .any(|selector| selector.tags.is_empty())
    {
        return Err("it needs a destination, and each `match` needs a tag".into());
    }
    let entries = Vec::from_iter(spec.sources.into_iter().map(|source| Entry {
        tags: source.tags.into_iter().filter(|(_, value)| value != ANY).collect(),
        action: Action::Allow,
    }));
    let created = old
        .created
        .as_deref()
        .and_then(|text| time::OffsetDateTime::parse(text, &time::format_description::well_known::Rfc3339).ok());
    let of_destination = |Selector { tags }| Permission {
        rank: Rank {
            tags: (tags.len(), tags.values().filter(|value| *value != ANY).count()),
            created: created.map(time::OffsetDateTime::unix_timestamp_nanos),
            ..Rank::default()
        },
        tags,
        entries: entries.clone(),
        ..Permission::new(old, Form::Sources)
    };
    Ok(spec.destinations.into_iter().map(of_destination).collect())
}

fn of_policy<'a>(old: &'a KumaResource, has_old_ids: bool, out: &mut ConversionOutput) -> Result<Permission<'a>, String> {
    let spec = PolicySpec::deserialize(&old.spec).map_err(|error| error.to_string())?;
    let (from, rules) = (spec.from.unwrap_or_default(), spec.rules.unwrap_or_default());
    if from.is_empty() == rules.is_empty() {
        return Err("it needs either `from` or `rules`".into());
    }
    let mut permission = Permission::new(old, if from.is_empty() { Form::Rules } else { Form::From });
    if from.is_empty() {
        permission.rules = of_rules(old, &rules, has_old_ids, out)?;
    }
    for FromItem { target_ref, default } in from {
        if matches!(target_ref.kind, TargetKind::Dataplane | TargetKind::MeshGateway) {
            return Err(format!("`from` cannot have the kind {:?}", target_ref.kind));
        }
        let tags = target_ref.tags(old, out)?;
        permission.denies_by_tags |= default.action == Action::Deny && !tags.is_empty();
        permission.entries.push(Entry {
            tags,
            action: default.action,
        });
    }
    set_target(&mut permission, spec.target_ref.unwrap_or_default(), out)?;
    if permission.selects_no_port {
        let text = "It selects no port in Kuma: its target is a gateway, or lies outside of its own namespace or zone.";
        out.note(old.id, ConversionStatus::Changed, text);
    }
    Ok(permission)
}

fn set_target(permission: &mut Permission<'_>, target: Reference, out: &mut ConversionOutput) -> Result<(), String> {
    let old = permission.old;
    let origin = old.labels.get(labels::ORIGIN).map(String::as_str);
    let zone = old.zone.as_deref().filter(|_| origin != Some("global"));
    permission.tags = target.tags(old, out)?;
    let types = target.proxy_types.unwrap_or_default();
    permission.selects_no_port =
        target.kind == TargetKind::MeshGateway || !(types.is_empty() || types.iter().any(|kind| kind == "Sidecar"));
    let is_dataplane = target.kind == TargetKind::Dataplane;
    if is_dataplane {
        permission.is_bare = target.name.is_none() && target.labels.is_none();
        permission.selects_no_port |= permission.is_bare && target.namespace.is_some();
        permission.labels = target.labels.unwrap_or_default();
        permission.section = target.section_name.filter(|section| !section.is_empty());
    }
    if let Some(name) = target.name.as_ref().filter(|_| is_dataplane) {
        permission.require(labels::DISPLAY_NAME, name);
        let namespace = target.namespace.as_ref().or(old.namespace.as_ref());
        permission.require(labels::K8S_NAMESPACE, namespace.map_or("", String::as_str));
        // A name is looked up in the policy's own zone. A policy of the global control plane has none.
        permission.selects_no_port |= origin.map_or(old.created.is_some(), |origin| origin == "global");
    }
    for (key, value) in [(labels::K8S_NAMESPACE, old.namespace.as_deref()), (labels::ZONE, zone)] {
        if let Some(value) = value {
            permission.require(key, value);
        }
    }
    permission.rank = Rank {
        kind: target.kind,
        by_name: is_dataplane && target.name.is_some(),
        has_section: permission.section.is_some(),
        origin: match origin {
            Some("global") => 0,
            None if old.namespace.is_none() && zone.is_none() => 1,
            _ => 2,
        },
        in_namespace: old.namespace.is_some(),
        name: Reverse(old.name.clone()),
        ..Rank::default()
    };
    Ok(())
}

fn of_rules(old: &KumaResource, rules: &[Value], has_old_ids: bool, out: &mut ConversionOutput) -> Result<Vec<PermissionConf>, String> {
    if let Err(violations) = Kind::MeshTrafficPermission.written(&json!({ "rules": rules })) {
        return Err(violations.to_string());
    }
    let prefix = format!("spiffe://{}/", old.mesh);
    // Kuma compares an exact ID with all URIs of the certificate, joined by commas. A certificate of `mtls` has at least two.
    let never_matched = |entry: &PermissionMatch| {
        let id = entry
            .spiffe_id
            .as_ref()
            .filter(|id| has_old_ids && id.kind == SpiffeIdMatchType::Exact);
        id.and_then(|id| id.value.strip_prefix(&prefix))
            .is_some_and(|path| !path.contains('/'))
    };
    let mut confs = Vec::new();
    for rule in rules {
        let mut conf = PermissionRule::deserialize(rule).map_err(|error| error.to_string())?.default;
        if conf
            .deny
            .iter()
            .filter_map(|entry| entry.sni.as_ref())
            .any(|sni| !sni.value.starts_with("sni."))
        {
            return Err("it denies an SNI of Kuma 2, which Ursa's proxies do not send".into());
        }
        for list in [&mut conf.allow, &mut conf.allow_with_shadow_deny] {
            for id in list
                .iter()
                .filter(|entry| never_matched(entry))
                .filter_map(|entry| entry.spiffe_id.as_ref())
            {
                let text = format!(
                    "The entry for {} is left out. In Kuma, an exact ID matches no certificate of `mtls`. Add it if that caller should get in.",
                    id.value
                );
                out.note(old.id, ConversionStatus::Changed, text);
            }
            list.retain(|entry| !never_matched(entry));
        }
        confs.extend(Some(conf).filter(|conf| *conf != PermissionConf::default()));
    }
    Ok(confs)
}

fn of_identity<'a>(old: &'a KumaResource, out: &mut ConversionOutput) -> Option<Permission<'a>> {
    let selector = old.spec["selector"].get("dataplane")?;
    let text = "Its proxies obey only permissions with `rules`, and the lists that replace `from` and TrafficPermissions lack their IDs. \
                Allow these IDs where they call other proxies.";
    out.note(old.id, ConversionStatus::ByHand, text);
    Some(Permission {
        labels: Labels::deserialize(&selector["matchLabels"]).unwrap_or_default(),
        ..Permission::new(old, Form::Rules)
    })
}

/// Kuma ranks a Dataplane's name above labels, and a target with neither equal to both. With all three, there is no order.
fn rank_bare_targets(all: &mut [Permission<'_>], out: &mut ConversionOutput) {
    let ranked = all
        .iter_mut()
        .filter(|permission| permission.form == Form::From && permission.rank.kind == TargetKind::Dataplane);
    let (bare, others): (Vec<_>, Vec<_>) = ranked.partition(|permission| permission.is_bare);
    let has = |by_name: bool| others.iter().any(|permission| permission.rank.by_name == by_name);
    let (has_names, has_labels) = (has(true), has(false));
    let denies = bare.iter().chain(&others).any(|permission| permission.denials().next().is_some());
    for permission in bare {
        permission.rank.by_name = has_names && !has_labels;
        if has_names && has_labels && denies {
            let text = "Kuma has no fixed order for it and the permissions that select Dataplanes by name. Add `labels` to its target.";
            out.note(permission.old.id, ConversionStatus::Unsafe, text);
        }
    }
}
