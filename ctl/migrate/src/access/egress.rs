//! Computes who may call external services, and writes the permissions of the egress.
//! Source: Kuma 2.14, `configureEgress` in `pkg/plugins/policies/meshtrafficpermission/plugin/v1alpha1/plugin.go`,
//! `pkg/plugins/policies/core/matchers/egress.go` and `pkg/core/permissions/matcher.go`.
use std::collections::HashMap;

use serde::Deserialize;
use ursa_model::kind::caller::{SniMatch, SniMatchType};
use ursa_model::kuma_tags::SERVICE;
use ursa_model::{Kind, Labels, Resource, ResourceKey, labels};

use super::before::KumaAccess;
use super::index::Set;
use super::lists::{Lists, allow};
use super::permission::{Form, TargetKind, identities};
use super::ports::{has_tags, value};
use crate::fields::take_bool;
use crate::mesh::{KumaMeshInput, KumaMtlsMode};
use crate::model::{ConversionOutput, ConversionStatus, ConvertedResource, KumaResource};

/// A MeshExternalService of Ursa, with the callers that Kuma lets through to it.
pub(super) struct External<'a> {
    pub old: &'a KumaResource,
    pub sni: Option<String>,
    pub allowed: Set,
}

/// Returns the labels that select every egress.
pub(super) fn selector() -> Labels {
    [(labels::LISTENER_ZONE_EGRESS.to_owned(), "enabled".to_owned())].into()
}

fn has_routing(mesh: &KumaMeshInput, field: &str) -> bool {
    mesh.of_kind("Mesh")
        .any(|old| take_bool(&mut old.spec.clone(), &format!("routing.{field}")) == Some(true))
}

fn forbids_by_default(mesh: &KumaMeshInput) -> bool {
    has_routing(mesh, "defaultForbidMeshExternalServiceAccess")
}

/// Whether permissions for the whole mesh must leave the egress out. In Ursa, they would open or close every external service.
pub(super) fn is_apart(mesh: &KumaMeshInput) -> bool {
    let has_external = mesh.resources.iter().any(|old| old.kind.ends_with("ExternalService"));
    forbids_by_default(mesh) || has_external
}

/// Keeps a target from selecting an egress by accident.
pub(super) fn leave_out(target: &mut Labels) {
    let of_every_proxy = [labels::ZONE, labels::K8S_NAMESPACE, labels::ENV, labels::ORIGIN, labels::MESH];
    if target
        .iter()
        .all(|(key, value)| value.is_empty() || of_every_proxy.contains(&key.as_str()))
    {
        target.insert(labels::LISTENER_ZONE_EGRESS.to_owned(), String::new());
    }
}

/// Returns the external services among `converted`. With a MeshIdentity there are none, because permissions with `rules` guard the egress.
pub(super) fn externals<'a>(before: &KumaAccess<'a>, converted: &[ConvertedResource], out: &mut ConversionOutput) -> Vec<External<'a>> {
    let mesh = before.mesh;
    let has_identity = identities(mesh).next().is_some();
    let is_unknown = matches!(mesh.mtls, KumaMtlsMode::Unknown);
    let has_egress = is_unknown || (has_routing(mesh, "zoneEgress") && !matches!(mesh.mtls, KumaMtlsMode::Off));
    let is_forbidden = is_unknown || forbids_by_default(mesh);
    // Without an egress, only TrafficPermissions count, and only beside TrafficRoutes. Files may lack the default route.
    let has = |kind: &'static str| mesh.of_kind(kind).next().is_some();
    let sidecars_check = has("TrafficPermission") && (has("TrafficRoute") || !mesh.is_complete);
    let mut by_name = HashMap::<String, Set>::new();
    for old in mesh.of_kind("ExternalService").filter(|_| has_egress || sidecars_check) {
        let tags = Labels::deserialize(&old.spec["tags"]).unwrap_or_default();
        let candidates = before.conditions.compatible(SERVICE, value(&tags, SERVICE));
        let selecting = Vec::from_iter(candidates.ones().filter(|place| {
            let permission = &before.permissions[*place];
            let counts = permission.form == Form::Sources || has_egress;
            counts && !matches!(permission.rank.kind, TargetKind::Dataplane | TargetKind::MeshGateway) && has_tags(&tags, &permission.tags)
        }));
        // Kuma's egress does not read `rules`, but such a permission still turns TrafficPermissions off.
        let form = |place: &usize| before.permissions[*place].form;
        let counting = selecting.last().map(|top| form(top).min(Form::From));
        let selecting = Vec::from_iter(selecting.iter().copied().filter(|place| Some(form(place)) == counting));
        let rights = before.rights_by(&selecting);
        for place in &rights.deciding {
            let text = "Its callers of external services are in the permissions of the egress, whose names end in `-egress`.";
            out.note(before.permissions[*place].old.id, ConversionStatus::Same, text);
        }
        let all = by_name
            .entry(mesh.name_of(value(&tags, SERVICE)))
            .or_insert_with(|| before.callers.tags.all());
        all.intersect_with(&rights.allowed);
    }
    let by_id: HashMap<_, _> = mesh.resources.iter().map(|old| (old.id, old)).collect();
    let mut found = Vec::new();
    for new in converted
        .iter()
        .filter(|new| new.kind == Kind::MeshExternalService && new.mesh == mesh.name)
    {
        let Some(&old) = by_id.get(&new.from) else { continue };
        if has_identity {
            if has_routing(mesh, "zoneEgress") && (is_forbidden || old.kind == "ExternalService") {
                let text = "Kuma's ZoneEgress ignores permissions with `rules`, but Ursa's egress obeys them, so more callers may reach it. \
                            Leave it out of the input, and write it and its permission yourself.";
                out.note(old.id, ConversionStatus::Unsafe, text);
            }
            out.note(
                old.id,
                ConversionStatus::Changed,
                "Only callers that a permission with `rules` allows at the egress reach it.",
            );
            continue;
        }
        let (everybody, nobody) = (before.callers.tags.all(), before.callers.tags.none());
        let allowed = match old.kind.as_str() {
            "ExternalService" if has_egress || sidecars_check => {
                let service = old.spec["tags"][SERVICE].as_str().unwrap_or_default();
                by_name.get(&mesh.name_of(service)).cloned().unwrap_or(nobody)
            }
            "MeshExternalService" if is_forbidden => nobody,
            _ => everybody,
        };
        if allowed.is_clear() && !mesh.is_complete {
            let text =
                "Nothing in the input allows a call to it. Add its Mesh and permissions to the input, or allow its callers at the egress.";
            out.note(old.id, ConversionStatus::Changed, text);
        }
        found.push(External {
            old,
            sni: sni(new),
            allowed,
        });
    }
    found
}

/// Returns the SNI that the service has as a resource of the global control plane.
fn sni(new: &ConvertedResource) -> Option<String> {
    let key = ResourceKey::new(new.kind, &new.mesh, &new.name).ok()?;
    let port = new.spec["match"]["port"].as_u64()?;
    ursa_model::sni::sni(&Resource::unstored(key, Labels::new(), new.spec.clone()), &port.to_string())
}

pub(super) fn add_lists(before: &KumaAccess<'_>, externals: &[External<'_>], lists: &mut Lists, out: &mut ConversionOutput) {
    let callers = &before.callers;
    let is_known = !matches!(before.mesh.mtls, KumaMtlsMode::Unknown);
    let is_open = is_known && !forbids_by_default(before.mesh) && externals.iter().all(|external| external.allowed.is_full());
    for External { old, sni, allowed } in externals.iter().take(if is_open { 1 } else { usize::MAX }) {
        let listed = if allowed.is_full() {
            allowed.clone()
        } else {
            callers.listed(allowed, allowed)
        };
        let mut rule = allow(callers, &listed, &callers.tags.none());
        if rule.allow.is_empty() {
            continue;
        }
        if !is_open {
            let Some(sni) = sni else {
                out.note(
                    old.id,
                    ConversionStatus::ByHand,
                    "Its name gives no valid SNI. Rename it, and allow its callers at the egress.",
                );
                continue;
            };
            for entry in &mut rule.allow {
                entry.sni = Some(SniMatch {
                    kind: SniMatchType::Exact,
                    value: sni.clone(),
                });
            }
            let text = format!(
                "A new permission lists its callers at the egress, for the SNI {sni}. If you apply the service in a zone, replace that SNI by \
                 the one in the service's field `snis`."
            );
            out.note(
                old.id,
                if old.stays_object || old.zone.is_some() {
                    ConversionStatus::ByHand
                } else {
                    ConversionStatus::Changed
                },
                text,
            );
        }
        lists.entry((old.id, selector(), None)).or_default().push(rule);
    }
}
