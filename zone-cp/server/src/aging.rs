//! Warns when a CA has passed half of its lifetime, or a gateway certificate expires soon. Each
//! warning is repeated once a day.

use std::collections::{BTreeMap, btree_map::Entry};

use time::{Duration, OffsetDateTime};
use ursa_model::ResourceKey;
use ursa_pki::{server::host_names, trust::CertFingerprint};
use ursa_state::events::{EventReason, EventSubject, NewEvent};
use ursa_zone_world::{authority::CaState, world::ZoneSnapshot};

/// A warning is raised when a gateway's certificate expires within this time. If automatic renewal works, this never happens: it replaces a
/// 90-day certificate when 30 days are left.
const WARN_BEFORE: Duration = Duration::days(14);

/// Remembers when each CA and each gateway certificate was last warned about.
#[derive(Debug, Default)]
pub struct CertExpiryWarnings {
    authorities: BTreeMap<CertFingerprint, OffsetDateTime>,
    certificates: BTreeMap<(ResourceKey, String, OffsetDateTime), OffsetDateTime>,
}

impl CertExpiryWarnings {
    /// Returns the warnings that are due now.
    pub fn due_warnings(&mut self, world: &ZoneSnapshot, now: OffsetDateTime) -> Vec<NewEvent> {
        let mut reports = self.old_authorities(world, now);
        reports.extend(self.expiring_certificates(world, now));
        reports
    }

    fn expiring_certificates(&mut self, world: &ZoneSnapshot, now: OffsetDateTime) -> Vec<NewEvent> {
        self.certificates.retain(|_, warned| now - *warned < Duration::DAY);
        let mut reports = Vec::new();
        for (name, gateway, certificate) in world.meshes.values().flat_map(|mesh| mesh.gateway_secrets.served()) {
            let end = certificate.not_after;
            if end - now > WARN_BEFORE {
                continue;
            }
            if let Entry::Vacant(due) = self.certificates.entry((gateway.clone(), name.to_owned(), end)) {
                due.insert(now);
                let verb = if end < now { "expired" } else { "expires" };
                let hosts = host_names(certificate.chain_pem.as_bytes());
                let host = hosts.first().map(|host| format!(" for {host}")).unwrap_or_default();
                let message = format!("the certificate{host} in Secret {name} {verb} at {}: renew it", certificate.end());
                reports.push(NewEvent::new(
                    EventReason::CertificateExpiring,
                    EventSubject::from(gateway),
                    message,
                ));
            }
        }
        reports
    }

    fn old_authorities(&mut self, world: &ZoneSnapshot, now: OffsetDateTime) -> Vec<NewEvent> {
        self.authorities.retain(|_, warned| now - *warned < Duration::DAY);
        let mut reports = Vec::new();
        for (mesh, identity) in world
            .meshes
            .values()
            .flat_map(|mesh| mesh.identities.iter().map(move |identity| (mesh, identity)))
        {
            let CaState::Ready(ca) = mesh.authority(identity) else { continue };
            let (begin, end) = ca.validity();
            // The zone automatically renews a CA from Vault or cert-manager at half of the CA's lifetime. For such a CA, warn only if the
            // renewal fails.
            let unsigned = world.inputs.unsigned.get(&identity.resource.key);
            let is_renewed = unsigned.is_none() && identity.spec.signed_ca().is_some();
            if now - begin < end - now || is_renewed || self.authorities.contains_key(&ca.fingerprint()) {
                continue;
            }
            self.authorities.insert(ca.fingerprint(), now);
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
            reports.push(NewEvent::new(
                EventReason::CaAging,
                EventSubject::from(&identity.resource.key),
                message,
            ));
        }
        reports
    }
}
