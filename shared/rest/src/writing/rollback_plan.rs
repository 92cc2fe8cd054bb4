//! Plans a rollback: the changes that bring resources back to their state at an earlier revision, as one new changeset.
//!
//! The plan lists the operations with their preconditions, and the resources that are skipped or rejected, with reasons. A version that
//! violates a newer rule is restored with a warning. A rollback always skips resources that another control plane owns. It skips token
//! signing keys and revocation lists unless the request names them.

use std::{borrow::Cow, collections::BTreeSet};

use ursa_backend::{keys::ADMIN_TOKEN, validation};
use ursa_model::{FieldViolations, Kind, Resource, ResourceKey, ZoneName};
use ursa_state::{PutOp, ResourceCatalog, ResourceChange, WriteOp, WritePrecondition};

use super::check;
use super::rules::{self, Document};
use crate::ApiContext;

/// A resource that differs from its earlier state, but that the rollback leaves unchanged. Includes the reason.
pub(crate) struct Skipped {
    pub(crate) key: ResourceKey,
    pub(crate) reason: String,
}

/// The plan of a rollback.
#[derive(Default)]
pub(crate) struct Plan {
    /// The operations. Puts come first, in key order, so that an owner is written before what it owns. Deletes follow in reverse key order.
    pub(crate) ops: Vec<WriteOp>,
    /// The change that the operations make to each resource, from its current state to its earlier state.
    pub(crate) changes: Vec<ResourceChange>,
    pub(crate) skipped: Vec<Skipped>,
    pub(crate) warnings: Vec<String>,
    /// All validation errors of the rollback. If there are any, none of its operations may be applied.
    pub(crate) found: FieldViolations,
}

/// Plans a rollback. In `differences`, `before` is the earlier state and `after` the present one. `named` says that the request names a single resource. Do
/// not call it on an async thread, because checking token keys blocks.
pub(crate) fn plan(
    api: &ApiContext,
    catalog: &ResourceCatalog,
    unknown_zones: &[ZoneName],
    differences: Vec<ResourceChange>,
    named: bool,
) -> Plan {
    let mut plan = Plan::default();
    // A mesh that is restored needs its signing keys, which were deleted together with it.
    let returning: BTreeSet<String> = differences
        .iter()
        .filter(|d| d.key.kind() == Kind::Mesh && d.after.is_none())
        .map(|d| d.key.name().to_owned())
        .collect();
    // The meshes that the rollback deletes. In `differences`, a Mesh comes before its resources, so the mesh is in this set before the loop
    // reaches them.
    let mut leaving = BTreeSet::new();
    let mut deletes = Vec::new();
    for ResourceChange {
        key,
        before: then,
        after: now,
    } in differences
    {
        let its_mesh_returns = now.is_none() && returning.contains(key.mesh());
        if let Some(reason) = skip_reason(api, &key, then.as_deref(), now.as_deref(), named || its_mesh_returns) {
            // Resources that are deleted together with their mesh need no delete operation of their own.
            match (named, leaving.contains(key.mesh())) {
                (_, true) => plan.changes.push(ResourceChange {
                    key,
                    before: now,
                    after: None,
                }),
                (true, false) => plan.found.add(key.to_string(), reason),
                (false, false) => plan.skipped.push(Skipped { key, reason }),
            }
            continue;
        }
        match &then {
            Some(then) => match put(api, then, now.as_deref(), &mut plan.warnings) {
                Ok(put) => plan.ops.push(WriteOp::Put(put)),
                Err(found) => plan.add_all(&key, found),
            },
            None => {
                plan.add_all(&key, check::unused(catalog, unknown_zones, &key));
                if key.kind() == Kind::Mesh {
                    leaving.insert(key.name().to_owned());
                }
                let version = now.as_ref().map_or(0, |now| now.version);
                let expect = WritePrecondition::Version(version);
                deletes.push(WriteOp::Delete { key: key.clone(), expect });
            }
        }
        plan.changes.push(ResourceChange {
            key,
            before: now,
            after: then,
        });
    }
    plan.check_owners(catalog);
    deletes.reverse();
    plan.ops.extend(deletes);
    plan
}

impl Plan {
    fn add_all(&mut self, key: &ResourceKey, found: FieldViolations) {
        for violation in found.0 {
            let field = match violation.field.as_str() {
                "" => key.to_string(),
                field => format!("{key}: {field}"),
            };
            self.found.add(field, violation.reason);
        }
    }

    /// Checks the owner of each restored resource. The owner must exist or be restored too, and the rollback must not delete it.
    fn check_owners(&mut self, catalog: &ResourceCatalog) {
        let of = |operation: fn(&ResourceChange) -> bool| -> BTreeSet<ResourceKey> {
            self.changes.iter().filter(|c| operation(c)).map(|c| c.key.clone()).collect()
        };
        let (back, gone) = (of(|c| c.after.is_some()), of(|c| c.after.is_none()));
        let owned = self
            .changes
            .iter()
            .filter_map(|c| Some((&c.key, c.after.as_ref()?.owner.as_ref()?)));
        let missing: Vec<(String, String)> = owned
            .filter(|(_, owner)| gone.contains(owner) || (catalog.get(owner).is_none() && !back.contains(owner)))
            .map(|(key, owner)| {
                (
                    key.to_string(),
                    format!("{owner}, to which it belongs, is not there: roll that back as well"),
                )
            })
            .collect();
        for (key, reason) in missing {
            self.found.add(key, reason);
        }
    }
}

/// Why a resource is skipped.
fn skip_reason(
    api: &ApiContext,
    key: &ResourceKey,
    then: Option<&Resource>,
    now: Option<&Resource>,
    credentials_too: bool,
) -> Option<String> {
    if matches!(key.kind(), Kind::Rollout | Kind::CaRotation) {
        return Some("it is not rolled back: end a running one with `ursactl rollout abort` or `ursactl ca abort`".to_owned());
    }
    if api.is_read_only(key.kind()) {
        return Some("resources of this type belong to another control plane and can only be read here".to_owned());
    }
    let ours = |resource: &Resource| rules::check_owned(&api.site, resource).is_empty();
    if !then.is_none_or(ours) || !now.is_none_or(ours) {
        return Some("it belongs to another control plane and can only be changed there".to_owned());
    }
    if key.kind() == Kind::GlobalSecret && key.name().starts_with(ursa_backend::keys::RECOVERY_KIT_PREFIX) {
        return Some("a zone keeps it up to date".to_owned());
    }
    if !credentials_too && is_credential(key) {
        return Some("tokens depend on it: to roll it back, name it explicitly".to_owned());
    }
    None
}

/// Whether the key names a credential: a token signing key, a revocation list or an enrolment. Rolling credentials back together with other
/// resources could lock out all users, or make a revoked token valid again.
fn is_credential(key: &ResourceKey) -> bool {
    key.kind() == Kind::Enrolment
        || ursa_backend::keys::is_revocation_list(key)
        || validation::token_family(key.kind(), key.mesh(), key.name()).is_some()
        || (key.kind() == Kind::GlobalSecret && key.name() == ADMIN_TOKEN)
}

/// Builds the write that restores a resource to its earlier state `then`. Fails if this release cannot read that state.
fn put(api: &ApiContext, then: &Resource, now: Option<&Resource>, warnings: &mut Vec<String>) -> Result<PutOp, FieldViolations> {
    let (kind, mesh, name) = (then.kind(), then.mesh(), then.name());
    let mut document: Cow<'_, Document> = Cow::Owned(Document::of(then));
    let mut findings = validation::validate(&document.candidate(kind, mesh, name));
    let tolerated = check::tolerate(then, &mut document, &mut findings);
    warnings.extend(tolerated.iter().map(|warning| format!("{}: {warning}", then.key)));
    let mut labels = check::document(&api.site, kind, mesh, name, &document, now, findings).map_err(|refused| refused.found)?;
    // A secret cannot be taken back from a zone, so a rollback does not remove the labels that limit it.
    if let Some(now) = now.filter(|_| matches!(kind, Kind::Secret | Kind::GlobalSecret)) {
        let kept = ursa_model::labels::table::keep_omitted(kind, &now.labels, &mut labels);
        warnings.extend(kept.iter().map(|key| format!("{}: keeps its label {key}", then.key)));
    }
    Ok(PutOp {
        key: then.key.clone(),
        labels,
        spec: document.into_owned().spec,
        status: None,
        owner: then.owner.clone(),
        expect: now.map_or(WritePrecondition::Absent, |now| WritePrecondition::Version(now.version)),
    })
}
