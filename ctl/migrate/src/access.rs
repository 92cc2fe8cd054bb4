//! Converts permissions by computing who may call whom, because the same words would mean something else in Ursa.
//!
//! `before` computes each port's callers by Kuma's rules, and `lists` writes lists of their IDs. Then `after` evaluates the written
//! permissions, and `findings` reports each difference. A caller who gains access fails the conversion.
//!
//! Invariant: a service that the input lacks gains no access, as a caller or as a server. A listed ID stays allowed if its tags change.
use std::collections::{BTreeSet, HashMap};

use serde_json::json;
use ursa_model::kind::mesh_traffic_permission::{MAX_MATCHES, PermissionConf, PermissionMatch};
use ursa_model::{Kind, labels};

use self::before::KumaAccess;
use self::lists::Lists;
use crate::gateway::NewIds;
use crate::mesh::{KumaMeshInput, KumaMtlsMode, PolicyTarget};
use crate::model::{ConversionOutput, ConversionStatus, ConvertedResource, GENERAL};

mod after;
mod before;
mod callers;
mod egress;
mod findings;
mod gateways;
mod index;
mod lists;
mod permission;
mod ports;
mod prefixes;
mod targets;

/// Converts the permissions of a mesh. `out` must already have the mesh's MeshExternalServices.
pub(crate) fn convert(mesh: &KumaMeshInput, gateways: &NewIds, out: &mut ConversionOutput) {
    let mut own = ConversionOutput::default();
    let before = KumaAccess::new(mesh, &mut own);
    let externals = egress::externals(&before, &out.resources, &mut own);
    let mut lists = lists::compute(&before, &mut own);
    egress::add_lists(&before, &externals, &mut lists, &mut own);
    gateways::add_ids(&mut lists, gateways, &mut own);
    let of_callers = before.callers.all.iter().map(|caller| mesh.id(&caller.service));
    let known = of_callers.chain(gateways.values().flatten().cloned()).collect();
    prefixes::spell_out(&mut lists, &known, &mut own);
    let permissions = resources(mesh, lists);
    findings::explain_lists(&before, &mut own);
    match after::evaluate(&before, &externals, &permissions) {
        Ok(after) => findings::compare(&before, &externals, &after, &mut own),
        Err(why) => {
            let text = format!("The new permissions cannot be checked, because Ursa would refuse one: {why}");
            own.notes
                .extend(permissions.first().map(|new| (new.from, ConversionStatus::Unsafe, text)));
        }
    }
    if matches!(mesh.mtls, KumaMtlsMode::Off) {
        // Without mutual TLS, everybody gets in, before and after.
        own.notes
            .iter_mut()
            .for_each(|(_, verdict, _)| *verdict = ConversionStatus::ByHand.min(*verdict));
        for permission in &before.permissions {
            own.note(
                permission.old.id,
                ConversionStatus::Same,
                "It had no effect without `mtls`, and has none until the mesh gets a MeshIdentity.",
            );
        }
    } else if let Some(old) = mesh.of_kind("Mesh").find(|_| before.permissions.is_empty() && !mesh.is_complete) {
        let text = "The input has no permission, so Ursa refuses every call with mutual TLS. Kuma may have created the TrafficPermission \
                    allow-all by itself: look for it in an export.";
        own.note(old.id, ConversionStatus::Changed, text);
        out.calls_will_fail = true;
    } else {
        out.calls_will_fail = own.notes.iter().any(|(_, verdict, _)| *verdict == ConversionStatus::ByHand);
        if !mesh.is_complete && !before.permissions.is_empty() {
            let text =
                "The input is no export. The result is right only if Kuma has each of these permissions as it is written, and no other.";
            own.note(GENERAL, ConversionStatus::Changed, text);
        }
        for permission in before
            .permissions
            .iter()
            .filter(|one| mesh.is_complete && one.old.created.is_none())
        {
            let text = "It is not from the export. If Kuma lacks it, remove it, because its result changes who may call.";
            own.note(permission.old.id, ConversionStatus::Changed, text);
        }
    }
    let mut written = BTreeSet::new();
    out.notes.extend(own.notes.into_iter().filter(|note| written.insert(note.clone())));
    out.resources.extend(permissions);
}

/// Builds a permission for each target. If an old document gives several, their names end in their targets.
fn resources(mesh: &KumaMeshInput, lists: Lists) -> Vec<ConvertedResource> {
    let by_id: HashMap<_, _> = mesh.resources.iter().map(|old| (old.id, old)).collect();
    let mut counts = HashMap::<_, usize>::new();
    lists.keys().for_each(|(id, ..)| *counts.entry(*id).or_default() += 1);
    let has_egress_apart = egress::is_apart(mesh);
    let has_identity = permission::identities(mesh).next().is_some();
    let mut all = Vec::new();
    for ((id, labels, section), rules) in lists {
        let Some(old) = by_id.get(&id) else { continue };
        let mut target = PolicyTarget { labels, section };
        let name = match (old.kind.ends_with("Permission"), counts.get(&id)) {
            (false, _) => format!("{}-egress", old.name),
            (true, Some(1)) => old.name.clone(),
            (true, _) => name_with(&old.name, &target),
        };
        // With a MeshIdentity, Kuma applies `rules` to an egress too.
        let guards_egress = has_identity && old.spec["rules"][0].is_object();
        if has_egress_apart && !guards_egress {
            egress::leave_out(&mut target.labels);
        }
        let rules = Vec::from_iter(rules.into_iter().flat_map(split).map(|rule| json!({ "default": rule })));
        let target_ref = if target == PolicyTarget::default() {
            json!({"kind": "Mesh"})
        } else {
            target.to_ref()
        };
        let mut new = ConvertedResource::beside(
            old,
            Kind::MeshTrafficPermission,
            &name,
            json!({"targetRef": target_ref, "rules": rules}),
        );
        new.namespace = old
            .namespace
            .clone()
            .filter(|own| old.stays_object && target.labels.get(labels::K8S_NAMESPACE) == Some(own));
        new.labels = old.labels.clone();
        new.labels.retain(|key, _| !key.contains("kuma.io/"));
        all.push(new);
    }
    all
}

fn name_with(name: &str, target: &PolicyTarget) -> String {
    let telling = target
        .labels
        .iter()
        .filter(|(key, _)| *key != labels::ZONE)
        .map(|(_, value)| value)
        .chain(&target.section);
    let words = telling
        .flat_map(|value| value.split(|c: char| !c.is_ascii_alphanumeric()))
        .filter(|word| !word.is_empty());
    let mut words = Vec::from_iter([name].into_iter().chain(words));
    words.dedup();
    let long = words.join("-").to_ascii_lowercase();
    String::from_iter(long.chars().take(name.len().max(56)))
        .trim_end_matches('-')
        .to_owned()
}

/// Splits a rule whose lists are longer than Ursa allows.
fn split(mut rule: PermissionConf) -> Vec<PermissionConf> {
    let mut rules = Vec::new();
    while rule != PermissionConf::default() {
        let rest = |list: &mut Vec<PermissionMatch>| list.split_off(list.len().min(MAX_MATCHES));
        let next = PermissionConf {
            deny: rest(&mut rule.deny),
            allow_with_shadow_deny: rest(&mut rule.allow_with_shadow_deny),
            allow: rest(&mut rule.allow),
            external_auth: None,
        };
        rules.push(std::mem::replace(&mut rule, next));
    }
    rules
}

/// A possible call between two proxies, and whether it gets in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallAccessDecision {
    pub caller: String,
    pub server: String,
    pub port: u16,
    /// Whether Kuma's policies allow the call.
    pub is_allowed: bool,
    /// Whether Kuma 2.14 lets the call in, as it does with some denied ones. `None` if the port has too many entries to tell.
    pub in_kuma: Option<bool>,
    /// Whether Ursa lets the call in.
    pub in_ursa: bool,
}

/// Lists each pair of a proxy and a port of `mesh`, for tests. Ursa's answer follows from the permissions in `converted`.
///
/// # Errors
/// Ursa would refuse one of these permissions.
pub fn calls(mesh: &KumaMeshInput, converted: &[ConvertedResource]) -> Result<Vec<CallAccessDecision>, String> {
    let before = KumaAccess::new(mesh, &mut ConversionOutput::default());
    let is_open = matches!(mesh.mtls, KumaMtlsMode::Off);
    let mut calls = Vec::new();
    for ((port, rights), after) in before
        .ports
        .all
        .iter()
        .zip(&before.rights)
        .zip(after::evaluate(&before, &[], converted)?)
    {
        let Some(server) = port.proxy else { continue };
        let admitted = after.admitted();
        for (place, caller) in before.callers.all.iter().enumerate() {
            calls.extend(caller.proxies.iter().map(|proxy| CallAccessDecision {
                caller: mesh.proxies[*proxy].name.clone(),
                server: mesh.proxies[server].name.clone(),
                port: port.number,
                is_allowed: is_open || rights.allowed.contains(place),
                in_kuma: rights.admitted.as_ref().map(|admitted| is_open || admitted.contains(place)),
                in_ursa: is_open || admitted.contains(place),
            }));
        }
    }
    Ok(calls)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ManifestFile, MigrationOptions};

    #[test]
    fn converted_permission_that_widens_access_fails_the_conversion() {
        let text = "type: TrafficPermission\nname: web\nsources: [{match: {kuma.io/service: web}}]\ndestinations: [{match: {kuma.io/service: db}}]";
        let mut migration = crate::convert(
            &[ManifestFile {
                path: "web.yaml".into(),
                text: text.into(),
            }],
            &MigrationOptions::default(),
        );
        migration.resources[0].spec["targetRef"] = json!({"kind": "Mesh"});
        let mut out = ConversionOutput::default();
        let before = KumaAccess::new(&migration.meshes[0], &mut out);
        findings::compare(
            &before,
            &[],
            &after::evaluate(&before, &[], &migration.resources).unwrap(),
            &mut out,
        );
        let is_gain = matches!(&out.notes[..], [(_, ConversionStatus::Unsafe, text)] if text.contains("Kuma refuses: web to web."));
        assert!(is_gain, "{:?}", out.notes);
    }
}
