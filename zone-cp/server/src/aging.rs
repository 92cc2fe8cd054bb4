//! Warns about a CA that has passed half of its lifetime: at the first check after that, and then once a day.

use std::collections::BTreeMap;

use time::{Duration, OffsetDateTime};
use ursa_pki::trust::Fingerprint;
use ursa_state::events::{Reason, Report, Subject};
use ursa_zone_world::{authority::Authority, world::World};

/// The time of the last warning for each CA.
#[derive(Debug, Default)]
pub struct Aging(BTreeMap<Fingerprint, OffsetDateTime>);

impl Aging {
    /// The warnings that are due.
    pub fn look(&mut self, world: &World, now: OffsetDateTime) -> Vec<Report> {
        self.0.retain(|_, warned| now - *warned < Duration::DAY);
        let mut reports = Vec::new();
        for (mesh, identity) in world
            .meshes
            .values()
            .flat_map(|mesh| mesh.identities.iter().map(move |identity| (mesh, identity)))
        {
            let Authority::Ready(ca) = mesh.authority(identity) else { continue };
            let (begin, end) = ca.validity();
            // The zone renews a CA of Vault or cert-manager itself, at half of its life.
            let unsigned = world.inputs.unsigned.get(&identity.resource.key);
            let is_renewed = unsigned.is_none() && identity.spec.signed_ca().is_some();
            if now - begin < end - now || is_renewed || self.0.contains_key(&ca.fingerprint()) {
                continue;
            }
            self.0.insert(ca.fingerprint(), now);
            let advice = match (unsigned, identity.spec.generates_ca()) {
                (Some(why), _) => format!("the zone cannot renew it: {why}"),
                (None, true) => format!(
                    "replace it with `ursactl ca rotate {} --mesh {}`",
                    identity.resource.display_name(),
                    mesh.mesh
                ),
                (None, false) => "replace it with a new certificate and key".to_owned(),
            };
            let message = format!("its CA has passed half of its life, and expires at {}: {advice}", ca.end());
            reports.push(Report::new(Reason::CaAging, Subject::from(&identity.resource.key), message));
        }
        reports
    }
}
