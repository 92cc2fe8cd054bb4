//! Warns of a CA that has passed half of its life: at the first look after that, and then once a day.

use std::collections::BTreeMap;

use time::{Duration, OffsetDateTime};
use ursa_pki::trust::Fingerprint;
use ursa_state::events::{Reason, Report, Subject};
use ursa_zone_world::{authority::Authority, world::World};

/// When each CA was last warned of.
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
            if now - begin < end - now || self.0.contains_key(&ca.fingerprint()) {
                continue;
            }
            self.0.insert(ca.fingerprint(), now);
            let advice = match identity.spec.generates_ca() {
                true => format!("`ursactl ca rotate {} --mesh {}`", identity.resource.display_name(), mesh.mesh),
                false => "a new certificate and key".to_owned(),
            };
            let message = format!(
                "its CA has passed half of its life, and ends at {}: replace it with {advice}",
                ca.end()
            );
            reports.push(Report::new(Reason::CaAging, Subject::from(&identity.resource.key), message));
        }
        reports
    }
}
