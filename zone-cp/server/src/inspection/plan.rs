//! Computes how planned changes would alter each proxy's configuration, and returns a [`ZoneChangePlan`].
//! Nothing is stored or served.
//!
//! Listeners, filters, routes and clusters are compared. Endpoints and certificates are not, because they
//! change all the time anyway. Each proxy is built with every service that it may call, even in
//! on-demand mode.
//!
//! A plan builds two configurations (before and after) for each group of proxies that get the same policies. It compares each pair of
//! resource versions only once.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use json_patch::PatchOperation;
use serde_json::Value;
use sha2::{Digest, Sha256};
use ursa_model::{Resource, labels::DISPLAY_NAME, share::RolloutShare};
use ursa_questions::{
    question::{DiagnosticQueryError, PlannedResource},
    survey::{FieldDifference, ProxyGroup, ResourceDifference, ZoneChangePlan},
};
use ursa_runtime::lease::Deadline;
use ursa_state::{PutOp, StoreView, WriteOp, WritePrecondition};
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};
use ursa_zone_xds::{
    ProxyConfigGenerator,
    snapshot::{ProxySnapshot, XdsResource, XdsType},
};

mod closes;

/// Time limit for computing how planned changes affect this zone's proxies. The global control plane waits 11 s for the result.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Maximum length of each list in a `ZoneChangePlan`: the proxy groups, the proxies and changed resources of one group, and the changed fields of
/// one resource.
const SHOWN: usize = 20;
/// Maximum length of a field's value in a `ZoneChangePlan`, in characters.
const VALUE: usize = 300;

type Hash = [u8; 32];

/// The difference between two versions of one xDS resource, as shown to the user, and a hash of the untruncated difference.
type Compared = Arc<(ResourceDifference, Hash)>;

/// Answers [`ursa_questions::question::DiagnosticQuery::Plan`]. This function blocks, so call it on a blocking thread.
pub(super) fn answer(
    generator: &dyn ProxyConfigGenerator,
    world: &ZoneSnapshot,
    view: &StoreView,
    changes: Vec<PlannedResource>,
) -> Result<ZoneChangePlan, DiagnosticQueryError> {
    let deadline = Deadline::after(TIME_LIMIT);
    let (planned, _) = view
        .preview(changes.into_iter().map(op).collect())
        .map_err(|(_, why)| DiagnosticQueryError::unanswered(why))?;
    let next = |world: &ZoneSnapshot, view| world.next(view, world.inputs.clone(), world.svids.clone(), &mut Vec::new());
    let before = next(world, view);
    let after = next(&before, &planned);
    let generators = [generator.scratch(), generator.scratch()];
    let mut plan = ZoneChangePlan {
        zone: world.zone.to_string(),
        proxies: before.meshes.values().map(|mesh| mesh.dataplanes.values().count()).sum(),
        closes_streams: true,
        ..ZoneChangePlan::default()
    };
    let mut comparer = Comparer::default();
    let mut groups: BTreeMap<Hash, (ProxyGroup, BTreeSet<String>)> = BTreeMap::new();
    for mesh in after.changes.keys() {
        for class in classes(&before, &after, mesh) {
            if deadline.has_passed() {
                return Err(DiagnosticQueryError::unanswered(format_args!(
                    "its proxies were not all compared within {TIME_LIMIT:?}"
                )));
            }
            let Some(first) = class.first() else { continue };
            let proxy = ProxyId::new(mesh, first.name());
            let build = |at: usize, world| {
                generators
                    .get(at)?
                    .generate(world, &proxy, None, None)
                    .map(|(snapshot, _)| snapshot)
            };
            let Some((group, hash)) = comparer.group(mesh, build(0, &before).as_ref(), build(1, &after).as_ref()) else {
                continue;
            };
            let (group, workloads) = groups.entry(hash).or_insert((group, BTreeSet::new()));
            let room = SHOWN.saturating_sub(group.proxies.len());
            group.proxies.extend(class.iter().take(room).map(|proxy| proxy.name().to_owned()));
            group.proxy_count += class.len();
            workloads.insert(first.workload().to_owned());
        }
    }
    plan.digest = hash(&groups.iter().map(|(hash, (_, workloads))| (hash, workloads)).collect::<Vec<_>>())
        .map(|byte| format!("{byte:02x}"))
        .concat();
    plan.groups = groups.into_values().map(|(group, _)| group).collect();
    let weight = |group: &ProxyGroup| (group.close_count > 0, group.proxy_count);
    plan.groups
        .sort_by(|a, b| weight(b).cmp(&weight(a)).then_with(|| a.proxies.cmp(&b.proxies)));
    (plan.changed, plan.group_count) = (plan.groups.iter().map(|group| group.proxy_count).sum(), plan.groups.len());
    plan.groups.truncate(SHOWN);
    Ok(plan)
}

fn op(PlannedResource { key, labels, spec }: PlannedResource) -> WriteOp {
    let Some(spec) = spec else { return WriteOp::delete(key) };
    WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    })
}

fn hash(value: &impl serde::Serialize) -> Hash {
    Sha256::digest(serde_json::to_vec(value).unwrap_or_default()).into()
}

/// Groups the Dataplanes of a mesh to which the same policies apply. The Dataplanes of a group differ only in their addresses and names. A
/// Dataplane that a policy selects by name is not grouped with others.
fn classes(before: &ZoneSnapshot, after: &ZoneSnapshot, mesh: &str) -> Vec<Vec<Arc<Resource>>> {
    let policies = || {
        [before, after]
            .into_iter()
            .filter_map(|world| world.mesh(mesh))
            .flat_map(|mesh| mesh.policies.iter())
    };
    let has_shares = policies().any(|policy| RolloutShare::of(&policy.resource).is_some());
    let named: BTreeSet<&String> = policies()
        .filter_map(|policy| policy.target.as_ref()?.labels.as_ref()?.get(DISPLAY_NAME))
        .collect();
    let mut classes: BTreeMap<Hash, Vec<Arc<Resource>>> = BTreeMap::new();
    for dataplane in before.mesh(mesh).into_iter().flat_map(|mesh| mesh.dataplanes.values()) {
        let resource = &dataplane.resource;
        let is_told_apart = |label: &str, value: &String| label != DISPLAY_NAME || has_shares || named.contains(&value);
        let labels: Vec<_> = resource
            .labels
            .iter()
            .filter(|(label, value)| is_told_apart(label, value))
            .collect();
        let spec = resource
            .spec
            .to_string()
            .replace(&format!("{:?}", dataplane.spec.networking.address), "");
        classes.entry(hash(&(labels, spec))).or_default().push(resource.clone());
    }
    classes.into_values().collect()
}

/// Compares resources, and caches the result for each pair of versions.
#[derive(Default)]
struct Comparer(HashMap<[Option<Arc<str>>; 2], Compared>);

impl Comparer {
    /// Returns the differences between two configurations as a `ProxyGroup`, or `None` if they are equal. The caller fills in the group's
    /// list of proxies.
    fn group(&mut self, mesh: &str, before: Option<&ProxySnapshot>, after: Option<&ProxySnapshot>) -> Option<(ProxyGroup, Hash)> {
        let mut all: Vec<Compared> = Vec::new();
        for kind in [XdsType::Listener, XdsType::Filter, XdsType::Route, XdsType::Cluster] {
            let sides = [before, after].map(|side| side.map(|snapshot| snapshot.of(kind)));
            let names: BTreeSet<_> = sides.iter().flatten().flat_map(|side| side.keys()).collect();
            for name in names {
                let resources = sides.map(|side| side?.get(name));
                // A version is a hash of type, name and content.
                let versions = resources.map(|resource| resource.map(|resource| resource.version.clone()));
                if versions[0] != versions[1] {
                    all.push(self.0.entry(versions).or_insert_with(|| compare(kind, name, resources)).clone());
                }
            }
        }
        // A guard's version also changes when only the list of its callers does.
        all.retain(|compared| compared.0.operation != "update" || compared.0.field_count > 0);
        let mut closes = before
            .zip(after)
            .map(|(before, after)| closes::between(before, after))
            .unwrap_or_default();
        let is_new = |warning: &&String| before.is_none_or(|before| !before.warnings.contains(warning));
        let warnings: Vec<String> = after
            .iter()
            .flat_map(|after| &after.warnings)
            .filter(is_new)
            .take(SHOWN)
            .cloned()
            .collect();
        if all.is_empty() && warnings.is_empty() && closes.is_empty() {
            return None;
        }
        let hash = hash(&(mesh, all.iter().map(|compared| compared.1).collect::<Vec<_>>(), &warnings, &closes));
        let close_count = closes.len();
        closes.truncate(SHOWN);
        let group = ProxyGroup {
            mesh: mesh.to_owned(),
            resources: all.iter().take(SHOWN).map(|compared| compared.0.clone()).collect(),
            resource_count: all.len(),
            warnings,
            closes,
            close_count,
            ..ProxyGroup::default()
        };
        Some((group, hash))
    }
}

fn compare(kind: XdsType, name: &str, resources: [Option<&XdsResource>; 2]) -> Compared {
    let message = kind.type_url().rsplit_once('/').map_or("", |(_, name)| name);
    let json = |resource: &XdsResource| super::config::redact_keys(kind, resource).unwrap_or_default();
    let (operation, mut fields) = match resources {
        [Some(before), Some(after)] => ("update", fields(&json(before), &json(after))),
        [None, _] => ("create", Vec::new()),
        [_, None] => ("delete", Vec::new()),
    };
    let (hash, field_count) = (hash(&(operation, message, name, &fields)), fields.len());
    fields.truncate(SHOWN);
    for value in fields.iter_mut().flat_map(|field| [&mut field.before, &mut field.after]).flatten() {
        if let Some((end, _)) = value.char_indices().nth(VALUE) {
            value.replace_range(end.., "…");
        }
    }
    let difference = ResourceDifference {
        operation: operation.to_owned(),
        kind: message.rsplit('.').next().unwrap_or_default().to_owned(),
        name: name.to_owned(),
        fields,
        field_count,
    };
    Arc::new((difference, hash))
}

fn fields(before: &Value, after: &Value) -> Vec<FieldDifference> {
    let field = |operation: PatchOperation| {
        let path = operation.path().to_string();
        let earlier = before.pointer(&path).map(Value::to_string);
        let (before, after) = match operation {
            PatchOperation::Add(add) => (None, Some(add.value.to_string())),
            PatchOperation::Replace(replace) => (earlier, Some(replace.value.to_string())),
            _ => (earlier, None),
        };
        FieldDifference { path, before, after }
    };
    json_patch::diff(before, after).0.into_iter().map(field).collect()
}
