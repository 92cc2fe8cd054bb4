//! Decides the steps of a CA rotation from what the zones report. No step depends on time.
//!
//! Invariants: A zone issues certificates with a new CA only after every proxy in every zone has accepted that CA's root certificate. Old
//! roots are removed only after every proxy has accepted its own certificate from a new CA. A zone that does not respond blocks the
//! rotation, unless a user has excluded that zone.

use std::sync::Arc;

use ursa_model::{
    Kind, Labels, Resource, ResourceKey,
    kind::ca_rotation::{CaRotation, CaRotationStep},
    labels,
};
use ursa_questions::survey::{CaSummary, IdentityCaStatus, ZoneCaStatus, ZoneReplies};
use ursa_state::{PutOp, StoreView, WriteOp, WritePrecondition};

use crate::relays::RelayByZone;

/// Returns the CA rotations that have not ended.
pub fn active(view: &StoreView) -> impl Iterator<Item = (&Arc<Resource>, CaRotation)> {
    let all = view
        .list(Kind::CaRotation)
        .filter_map(|stored| Some((stored, stored.spec::<CaRotation>().ok()?)));
    all.filter(|(_, rotation)| rotation.step.is_active())
}

/// Returns the store operation that writes a rotation. The operation fails if the stored rotation has changed since `view` was read.
pub fn put(key: &ResourceKey, rotation: &CaRotation, view: &StoreView) -> WriteOp {
    WriteOp::Put(PutOp {
        key: key.clone(),
        labels: labels::computed(
            labels::WritingControlPlane::Global,
            Kind::CaRotation,
            key.mesh(),
            key.name(),
            Labels::new(),
            None,
        ),
        spec: serde_json::to_value(rotation).unwrap_or_default(),
        status: None,
        owner: ResourceKey::mesh_itself(key.mesh()).ok(),
        expect: view
            .get(key)
            .map_or(WritePrecondition::Absent, |stored| WritePrecondition::Version(stored.version)),
    })
}

/// Returns one message for each zone that blocks the CA rotation, because the zone does not respond or has proxies that are offline or
/// reject their configuration, or because it is a hidden zone whose relay is left out. Each message names the flag that lets the rotation continue anyway.
pub fn obstacles(rotation: &CaRotation, survey: &ZoneReplies<ZoneCaStatus>, relays: &RelayByZone) -> Vec<String> {
    let missing = survey.missing.iter().filter(|missing| !rotation.without.contains(&missing.zone));
    let zones = missing.map(|missing| {
        format!(
            "zone {0} gives no answer ({1}); `--without {0}` goes on without it",
            missing.zone, missing.reason
        )
    });
    let with_offline = taking_part(rotation, survey).filter(|zone| zone.offline.count > 0 && !rotation.ignore_offline_proxies);
    let proxies = with_offline.map(|zone| {
        let (name, offline) = (&zone.zone, &zone.offline);
        format!("in zone {name}, {offline} is offline or refuses its configuration; `--ignore-offline-proxies` goes on without it")
    });
    // A relay that lacks the new root refuses the next tunnel of a hidden zone that uses its new CA.
    let keeps_ca = |zone: &String| rotation.without.contains(zone);
    let is_at_risk = |(zone, relay): &(&String, &String)| keeps_ca(relay) && !keeps_ca(zone) && !rotation.issuing.contains_key(*zone);
    let hidden = relays.iter().filter(is_at_risk).filter(|_| rotation.step != CaRotationStep::Retire);
    let hidden = hidden.map(|(zone, relay)| {
        format!("with a new CA, hidden zone {zone} could open no tunnel to its relay {relay}, which is left out; `--without {zone}` lets it keep its CA")
    });
    zones.chain(proxies).chain(hidden).collect()
}

fn taking_part<'a>(rotation: &CaRotation, survey: &'a ZoneReplies<ZoneCaStatus>) -> impl Iterator<Item = &'a ZoneCaStatus> {
    survey.zones.iter().filter(|zone| !rotation.without.contains(&zone.zone))
}

/// Returns the rotation's state after its next step.
///
/// # Errors
/// The rotation must wait. The message says what it waits for.
pub fn next(identity: &str, rotation: &CaRotation, survey: &ZoneReplies<ZoneCaStatus>, relays: &RelayByZone) -> Result<CaRotation, String> {
    if let Some(obstacle) = obstacles(rotation, survey, relays).into_iter().next() {
        return Err(obstacle);
    }
    let mut next = rotation.clone();
    let mut waiting = Vec::new();
    for zone in taking_part(rotation, survey) {
        let name = &zone.zone;
        if zone.behind.count > 0 {
            return Err(format!(
                "in zone {name}, {} has not accepted its newest configuration yet",
                zone.behind
            ));
        }
        // Skip a zone that has not received the MeshIdentity yet. That zone has no old CA to replace, and will create its first CA later.
        let Some(facts) = zone.identities.iter().find(|facts| facts.identity == identity && !facts.is_local) else {
            continue;
        };
        match new_ca(rotation, facts).map_err(|why| format!("zone {name} {why}"))? {
            Some(ca) if rotation.issuing.get(name) == Some(&ca.fingerprint) => {
                return Err(format!("zone {name} does not use its new CA yet"));
            }
            Some(ca) => waiting.push((name, ca)),
            None => {}
        }
    }
    if waiting.is_empty() {
        next.step = if rotation.step == CaRotationStep::Retire {
            CaRotationStep::Done
        } else {
            CaRotationStep::Retire
        };
        return Ok(next);
    }
    // Switch one zone to its new CA first. Each later step at most doubles the number of zones that have switched.
    waiting.truncate(rotation.issuing.len().max(1));
    for (name, ca) in waiting {
        if let Some(zone) = taking_part(rotation, survey).find(|zone| !zone.trusted.contains(&ca.fingerprint)) {
            return Err(match zone.zone == *name {
                true => format!("zone {name} does not trust its own new root yet"),
                false => format!("zone {} does not have the new root of zone {name} yet", zone.zone),
            });
        }
        next.issuing.insert(name.clone(), ca.fingerprint.clone());
    }
    next.step = CaRotationStep::Issue;
    Ok(next)
}

/// Returns a zone's new CA if the zone does not issue certificates with that CA yet. Returns `None` if the zone has finished the current
/// step. The error says what the zone still has to do.
fn new_ca<'a>(rotation: &CaRotation, facts: &'a IdentityCaStatus) -> Result<Option<&'a CaSummary>, String> {
    let is_new = |ca: &&CaSummary| ca.rotation.as_ref() == Some(&rotation.id);
    if let Some(problem) = &facts.problem {
        return Err(format!("cannot issue certificates: {problem}"));
    }
    match facts.ca.as_ref().filter(is_new) {
        Some(_) if facts.old_certificates > 0 => Err(format!(
            "still has {} proxies with a certificate of the old CA",
            facts.old_certificates
        )),
        Some(_) if rotation.step == CaRotationStep::Retire && facts.has_old_roots => Err("has not removed its old root yet".to_owned()),
        Some(_) => Ok(None),
        // This zone has no CA from this rotation, because it joined after all other zones had switched to their new CAs. It has nothing to
        // do.
        None if rotation.step == CaRotationStep::Retire => Ok(None),
        None => facts
            .next
            .as_ref()
            .filter(is_new)
            .map(Some)
            .ok_or_else(|| "has not made its new CA yet".to_owned()),
    }
}
