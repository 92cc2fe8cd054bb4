//! Finds the hazards of identities: a write that takes them from proxies, permissions in a mesh without them, and one SPIFFE ID for the Pods of
//! several namespaces.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::mesh_identity::MeshIdentity,
    labels::{ENV, K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, KUBERNETES, WORKLOAD},
    template,
};
use ursa_policy::{ParsedResource, access::PermissionLists, identity};
use ursa_state::{ResourceCatalog, WriteOp};

use super::survey::{MeshCheckCache, Proxy, is_known_in};
use crate::{CheckFinding, CheckStatus, listed};

pub(super) type Identity = Arc<ParsedResource<MeshIdentity>>;

/// Returns the identity that issues a proxy's certificate.
pub(super) fn issuer<'a>(identities: &'a [Identity], proxy: &Proxy) -> Option<&'a Identity> {
    let zone = proxy.resource.zone().unwrap_or_default();
    let of_zone = identities.iter().filter(|identity| is_known_in(&identity.resource, zone));
    identity::selecting(of_zone, &proxy.without_spec()).into_iter().next()
}

pub(super) fn has_identity(identities: &[Identity], proxy: &Proxy) -> bool {
    issuer(identities, proxy).is_some()
}

/// Whether these identities give a certificate to every proxy that can exist, so that no Dataplane has to be read.
fn covers_all(identities: &[Identity]) -> bool {
    let selects_all = |identity: &Identity| {
        let selector = identity.spec.selector.as_ref().and_then(|selector| selector.dataplane.as_ref());
        identity.resource.zone().is_none() && selector.is_some_and(|selector| selector.match_labels.is_empty())
    };
    identities.iter().any(selects_all) && identities.iter().all(|identity| identity.spec.provider.is_some())
}

/// Returns the mesh's identities after a resource was written or deleted.
fn replace(identities: &mut Vec<Identity>, key: &ResourceKey, new: Option<Resource>) {
    identities.retain(|stored| stored.resource.key != *key);
    identities.extend(new.and_then(|new| ParsedResource::parse(Arc::new(new)).ok()).map(Arc::new));
}

/// Returns a finding for each mesh in which the operations of one write delete the last MeshIdentity, leave proxies without an identity,
/// or close ports.
pub fn of_changes(ops: &[WriteOp], catalog: &ResourceCatalog) -> Vec<CheckFinding> {
    let of_identities = || ops.iter().filter(|op| op.key().kind() == Kind::MeshIdentity);
    let deciding = [Kind::MeshIdentity, Kind::MeshTrafficPermission, Kind::MeshTLS];
    let keys = ops.iter().map(WriteOp::key).filter(|key| deciding.contains(&key.kind()));
    let mut meshes: BTreeSet<&str> = keys.map(ResourceKey::mesh).collect();
    for op in ops
        .iter()
        .filter(|op| matches!(op, WriteOp::Delete { key, .. } if key.kind() == Kind::Mesh))
    {
        meshes.remove(op.key().name());
    }
    let finding = |mesh: &str| {
        let survey = MeshCheckCache::new(catalog, mesh);
        let before = survey.identities();
        let mut after = before.to_vec();
        for op in of_identities().filter(|op| op.key().mesh() == mesh) {
            let new = match op {
                WriteOp::Put(put) => Some(Resource::unstored(put.key.clone(), put.labels.clone(), put.spec.clone())),
                WriteOp::Delete { .. } => None,
            };
            replace(&mut after, op.key(), new);
        }
        if after.is_empty() && before.is_empty() || covers_all(&after) {
            return None;
        }
        let losing = survey
            .proxies()
            .iter()
            .filter(|proxy| !has_identity(&after, proxy) && has_identity(before, proxy));
        let losing: BTreeSet<String> = losing
            .map(|proxy| survey.placed(proxy.resource.workload(), &proxy.resource))
            .collect();
        let mut written = catalog.clone();
        if let Ok((view, _)) = catalog.durable.preview(ops.to_vec()) {
            written.durable = view;
        }
        let closing = &MeshCheckCache::new(&written, mesh).closed_with(&after) - &survey.closed_with(before);
        let effect = match (after.is_empty() && !before.is_empty(), losing.is_empty(), closing.is_empty()) {
            (true, ..) => format!(
                "this leaves mesh {mesh} without a MeshIdentity. Its proxies accept every caller in plain text, whatever the permissions allow, \
                 and calls between zones fail"
            ),
            (false, _, false) => format!(
                "this leaves ports of mesh {mesh} without a certificate: {}. They refuse every connection, because a permission selects them",
                listed(closing)
            ),
            (false, false, true) => format!(
                "this leaves proxies of mesh {mesh} without a MeshIdentity: {}. They use plain text, and calls between zones fail",
                listed(losing)
            ),
            (false, true, true) => return None,
        };
        Some(CheckFinding::new(
            CheckStatus::Warning,
            effect,
            "If you did not mean that, apply a MeshIdentity that selects them, or undo the change with `ursactl rollback`",
        ))
    };
    meshes.into_iter().filter_map(finding).collect()
}

/// Returns a finding if a mesh without identities has permissions for callers. A denial without effect is a failure.
pub(super) fn idle_permissions(survey: &MeshCheckCache) -> Option<CheckFinding> {
    if survey.uses_identities(survey.identities()) {
        return None;
    }
    let lists = Vec::from_iter(survey.policies(Kind::MeshTrafficPermission).iter().map(PermissionLists::of_policy));
    let denies = lists.iter().any(PermissionLists::deny_callers);
    lists.iter().any(PermissionLists::need_identity).then(|| {
        CheckFinding::new(
            if denies { CheckStatus::Failed } else { CheckStatus::Warning },
            format!(
                "Mesh {} has MeshTrafficPermissions, but no MeshIdentity, so its proxies accept every caller in plain text",
                survey.mesh
            ),
            "Apply a MeshIdentity. If one was deleted, `ursactl history` shows when, and `ursactl rollback` restores it",
        )
    })
}

/// Whether a path template can give one SPIFFE ID to Pods of two namespaces. A Pod's workload is its ServiceAccount, and a Pod chooses its own labels.
fn confuses_namespaces(path: &str) -> bool {
    let render = |(namespace, account): (&str, &str)| {
        let value = |name: &str| match name {
            "Namespace" | K8S_NAMESPACE => Some(namespace.to_owned()),
            "ServiceAccount" | "Workload" | K8S_SERVICE_ACCOUNT | WORKLOAD => Some(account.to_owned()),
            _ => Some("x".to_owned()),
        };
        template::render(path, value, value).ok()
    };
    // The last two pairs find a namespace and an account that are joined by a hyphen, or by nothing.
    let pairs = [(("a", "c"), ("b", "c")), (("a-a", "a"), ("a", "a-a")), (("aa", "a"), ("a", "aa"))];
    pairs
        .into_iter()
        .any(|(one, other)| render(one).is_some_and(|id| Some(id) == render(other)))
}

/// Returns a finding if a MeshIdentity issues the certificates of Pods, and a Pod of another namespace can get the same SPIFFE ID.
pub(super) fn shared_ids(resource: &Resource, survey: &MeshCheckCache) -> Option<CheckFinding> {
    let spec: MeshIdentity = resource.spec().ok()?;
    let path = identity::path_template(&spec).filter(|path| !spec.has_kuma_form() && confuses_namespaces(path))?;
    let wanted = &spec.selector.as_ref()?.dataplane.as_ref()?.match_labels;
    if wanted.contains_key(K8S_NAMESPACE) {
        return None;
    }
    let mut identities = survey.identities().to_vec();
    replace(&mut identities, &resource.key, Some(resource.clone()));
    let mut pods = survey
        .proxies()
        .iter()
        .filter(|proxy| proxy.resource.label(ENV) == Some(KUBERNETES));
    pods.find(|pod| issuer(&identities, pod).is_some_and(|issuer| issuer.resource.key == resource.key))?;
    Some(CheckFinding::new(
        CheckStatus::Warning,
        format!(
            "spec.spiffeID.path {path:?} can give Pods of different namespaces the same ID, so any namespace can get the permissions of another"
        ),
        "Remove the field, or put `/ns/{{ .Namespace }}/` into it. That changes the IDs of Pods, so first allow the new IDs in your permissions",
    ))
}
