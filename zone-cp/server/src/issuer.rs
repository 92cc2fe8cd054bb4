//! Issues a certificate to every connected proxy that a MeshIdentity selects, and renews the certificate after a sixth of its lifetime.
//! Each update checks only the proxies that a change affects or whose certificate is due for renewal.
//!
//! A proxy loses its certificate only when no MeshIdentity provides one for it any more. The proxy keeps its certificate while its
//! MeshIdentity is temporarily unable to issue, and while a new CA is still being distributed. Private keys exist only in memory, so new
//! certificates are issued after this control plane restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use rand::RngExt;
use time::OffsetDateTime;
use tracing::info;
use ursa_model::kuma_tags;
use ursa_pki::{CertificateAuthority, SpiffeId, ca::MAX_RENEW_JITTER, subject::ProxySubject, trust::CertFingerprint};
use ursa_policy::identity::{WorkloadNames, tags_of};
use ursa_zone_world::{
    authority::CaState,
    identity,
    proxy::{IssuedSvid, ProxyId, SvidsByProxy},
    world::ZoneSnapshot,
};

/// Delay before a failed renewal is retried.
const RETRY: time::Duration = time::Duration::seconds(30);
/// Delay before proxies get certificates from a new CA. Other proxies and zones receive the new CA's MeshTrust slightly later than this
/// control plane does, and would reject those certificates until then.
const SPREAD: time::Duration = time::Duration::seconds(10);
/// Minimum time between issuing and renewing a certificate, even if its CA is about to expire.
const MIN_RENEWAL: time::Duration = time::Duration::seconds(1);

/// The inputs of a certificate. It is reissued when any of them changes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Basis {
    /// KRI of the MeshIdentity.
    identity: String,
    spiffe_id: SpiffeId,
    /// The other services and the tags, in a certificate of Kuma 2's form.
    further_uris: Vec<String>,
    subject: ProxySubject,
    ca: CertFingerprint,
    expiry: Duration,
}

#[derive(Debug)]
struct Entry {
    basis: Basis,
    svid: Arc<IssuedSvid>,
    renew_at: OffsetDateTime,
}

impl Entry {
    /// Whether the certificate is valid now and not due for renewal. If the clock was set back, its validity period may not have begun yet.
    fn is_good(&self, now: OffsetDateTime) -> bool {
        self.renew_at > now && self.is_valid(now)
    }

    fn is_valid(&self, now: OffsetDateTime) -> bool {
        (self.svid.not_before..self.svid.not_after).contains(&now.unix_timestamp())
    }
}

/// The certificate that a proxy should have.
enum DesiredSvid {
    /// No identity issues a certificate for the proxy.
    Nothing,
    /// The proxy keeps its current certificate, because its identity cannot issue one now.
    Same,
    Certificate(Basis, Arc<CertificateAuthority>),
}

/// Issues and renews the certificates of the connected proxies.
#[derive(Debug, Default)]
pub struct CertificateIssuer {
    /// When this process first saw each CA ready to issue.
    known_since: BTreeMap<CertFingerprint, OffsetDateTime>,
    issued: BTreeMap<ProxyId, Entry>,
    /// The proxies with a certificate, sorted by renewal time.
    due: BTreeSet<(OffsetDateTime, ProxyId)>,
    svids: Arc<SvidsByProxy>,
    /// Why proxies have no certificate, or no new one.
    problems: BTreeMap<ProxyId, String>,
    /// Certificates issued since start.
    pub total: u64,
}

impl CertificateIssuer {
    /// Certificates issued so far, by proxy.
    pub fn svids(&self) -> Arc<SvidsByProxy> {
        self.svids.clone()
    }

    /// Updates all proxies: issues missing certificates, renews due ones, and forgets proxies that left.
    pub fn update<'a>(
        &mut self,
        world: &ZoneSnapshot,
        connected: impl Iterator<Item = &'a ProxyId>,
        now: OffsetDateTime,
        problems: &mut Vec<String>,
    ) {
        let connected: BTreeSet<ProxyId> = connected.cloned().collect();
        let all = connected.iter().chain(self.issued.keys()).cloned().collect();
        self.update_due(world, all, |proxy| connected.contains(proxy), now, problems);
    }

    /// Issues, renews or removes the certificates of the proxies in `touched`, which a change has affected, and of the proxies that are due
    /// for renewal. Returns the proxies whose certificate changed or was removed.
    pub fn update_due(
        &mut self,
        world: &ZoneSnapshot,
        mut touched: BTreeSet<ProxyId>,
        is_connected: impl Fn(&ProxyId) -> bool,
        now: OffsetDateTime,
        problems: &mut Vec<String>,
    ) -> BTreeSet<ProxyId> {
        self.notice(world, now);
        touched.extend(self.due.iter().take_while(|(at, _)| *at <= now).map(|(_, proxy)| proxy.clone()));
        let mut svids = self.svids.as_ref().clone();
        touched.retain(|proxy| {
            self.problems.remove(proxy);
            let before = self.issued.get(proxy).map(|entry| entry.svid.clone());
            if is_connected(proxy) {
                self.follow(world, proxy, now);
            } else {
                self.set(proxy, None);
            }
            let after = self.issued.get(proxy).map(|entry| entry.svid.clone());
            if before.as_ref().map(Arc::as_ptr) == after.as_ref().map(Arc::as_ptr) {
                return false;
            }
            match after {
                Some(svid) => svids.insert_mut(proxy.clone(), svid),
                None => drop(svids.remove_mut(proxy)),
            }
            true
        });
        if !touched.is_empty() {
            self.svids = Arc::new(svids);
        }
        problems.extend(self.problems.values().cloned());
        touched
    }

    /// Issues, renews or removes the certificate of one connected proxy, as `world` requires.
    fn follow(&mut self, world: &ZoneSnapshot, proxy: &ProxyId, now: OffsetDateTime) {
        let mut problems = Vec::new();
        let wanted = wanted(world, proxy, &mut problems);
        self.problems.extend(problems.pop().map(|problem| (proxy.clone(), problem)));
        let (basis, ca) = match wanted {
            DesiredSvid::Nothing => return self.set(proxy, None),
            DesiredSvid::Same => return self.postpone(proxy, now),
            DesiredSvid::Certificate(basis, ca) => (basis, ca),
        };
        if let Some(entry) = self.issued.get(proxy) {
            if entry.basis == basis && entry.is_good(now) {
                return;
            }
            let change_over = self.known_since.get(&basis.ca).map_or(now, |since| since.saturating_add(SPREAD));
            if entry.basis.ca != basis.ca && entry.is_valid(now) && now < change_over {
                return self.renew_at(proxy, change_over);
            }
        }
        // The root above the CA may be only in a MeshTrust.
        let bundle = world
            .mesh(&proxy.mesh)
            .and_then(|mesh| mesh.trusted.bundles.get(basis.spiffe_id.trust_domain().as_str()));
        let is_constrained = bundle.is_some_and(|bundle| bundle.certificates().iter().any(ursa_pki::ca::constrains_subjects));
        match issue(&basis, is_constrained || ca.constrains_subjects(), &ca, now) {
            Ok(entry) => {
                info!(%proxy, spiffe_id = %basis.spiffe_id, serial = %entry.svid.serial, renew_at = %entry.renew_at, "certificate issued");
                self.set(proxy, Some(entry));
                self.total += 1;
            }
            Err(err) => {
                self.problems
                    .insert(proxy.clone(), format!("{proxy}: cannot issue a certificate: {err}"));
                self.postpone(proxy, now);
            }
        }
    }

    fn set(&mut self, proxy: &ProxyId, entry: Option<Entry>) {
        if let Some(before) = self.issued.remove(proxy) {
            self.due.remove(&(before.renew_at, proxy.clone()));
        }
        if let Some(entry) = entry {
            self.due.insert((entry.renew_at, proxy.clone()));
            self.issued.insert(proxy.clone(), entry);
        }
    }

    fn renew_at(&mut self, proxy: &ProxyId, at: OffsetDateTime) {
        if let Some(entry) = self.issued.get_mut(proxy) {
            self.due.remove(&(entry.renew_at, proxy.clone()));
            entry.renew_at = at;
            self.due.insert((at, proxy.clone()));
        }
    }

    /// How long until the next certificate is due; `None` without certificates.
    pub fn next_renewal(&self, now: OffsetDateTime) -> Option<Duration> {
        let (next, _) = self.due.first()?;
        Some((*next - now).try_into().unwrap_or(Duration::ZERO))
    }

    /// Records the CAs that are ready to issue, and since when.
    fn notice(&mut self, world: &ZoneSnapshot, now: OffsetDateTime) {
        let known = world.meshes.values().flat_map(|mesh| mesh.authorities.values());
        let ready = known.filter_map(|known| match &known.authority {
            CaState::Ready(ca) => Some(ca.fingerprint()),
            _ => None,
        });
        self.known_since = ready.map(|ca| (ca, self.known_since.get(&ca).copied().unwrap_or(now))).collect();
    }

    /// Postpones a failed renewal. Otherwise the overdue certificate would wake the reconciler without end.
    fn postpone(&mut self, proxy: &ProxyId, now: OffsetDateTime) {
        if let Some(entry) = self.issued.get(proxy) {
            let at = entry.renew_at.max(now.saturating_add(RETRY));
            self.renew_at(proxy, at);
        }
    }
}

fn wanted(world: &ZoneSnapshot, proxy: &ProxyId, problems: &mut Vec<String>) -> DesiredSvid {
    let Some(mesh) = world.mesh(&proxy.mesh) else {
        return DesiredSvid::Nothing;
    };
    let Some(dataplane) = mesh.dataplanes.get(&proxy.name) else {
        return DesiredSvid::Nothing;
    };
    let Some(chosen) = mesh.identities_of(dataplane).first().copied() else {
        return DesiredSvid::Nothing;
    };
    let ca = match mesh.authority(chosen) {
        CaState::NotNeeded | CaState::Spire => return DesiredSvid::Nothing,
        // Keep the current certificate for now. When the CA becomes ready, that change triggers another pass.
        CaState::Missing(_) | CaState::Untrusted(_) | CaState::Failed(_) => return DesiredSvid::Same,
        CaState::Ready(ca) => ca,
    };
    if !world.is_bound(&chosen.spec, &dataplane.resource) {
        problems.push(format!(
            "{proxy} gets no certificate of {}: its token is not bound to its workload; generate the token with --workload",
            chosen.resource.key
        ));
        return DesiredSvid::Nothing;
    }
    if let Some(tag) = world.lacking_tags(&chosen.spec, &dataplane.resource).first() {
        problems.push(format!(
            "{proxy} gets no certificate of {}: generate its token with --tag {tag}",
            chosen.resource.key
        ));
        // A new MeshIdentity must not take a running proxy's certificate away.
        return DesiredSvid::Same;
    }
    match identity::spiffe_id(chosen, world.zone.as_str(), dataplane) {
        Ok(spiffe_id) => DesiredSvid::Certificate(
            Basis {
                identity: chosen.kri().to_string(),
                further_uris: tags_of(&chosen.spec, &dataplane.resource.labels)
                    .map(|tags| kuma_tags::further_uris(tags, spiffe_id.trust_domain().as_str(), world.zone.as_str()))
                    .unwrap_or_default(),
                spiffe_id,
                subject: ProxySubject {
                    token: world.stream(proxy).and_then(|stream| stream.new.token),
                    workload: WorkloadNames::of(&dataplane.resource).map(|names| [names.workload, names.application]),
                },
                ca: ca.fingerprint(),
                expiry: chosen.spec.certificate_lifetime(),
            },
            ca.clone(),
        ),
        Err(why) => {
            problems.push(format!("{proxy}: {why}"));
            DesiredSvid::Same
        }
    }
}

/// Issues a certificate. If the CA `is_constrained`, the subject stays empty.
fn issue(basis: &Basis, is_constrained: bool, ca: &CertificateAuthority, now: OffsetDateTime) -> Result<Entry, ursa_pki::ca::Error> {
    let subject = if is_constrained { &ProxySubject::default() } else { &basis.subject };
    let svid = ca.issue_for(&basis.spiffe_id, &basis.further_uris, subject, basis.expiry, now)?;
    let jitter: f64 = rand::rng().random_range(-MAX_RENEW_JITTER..MAX_RENEW_JITTER);
    // Use the configured lifetime. A certificate that ends early, with its CA, gains nothing from more frequent renewals.
    let full_end = now.saturating_add(basis.expiry.try_into().unwrap_or(time::Duration::MAX));
    let renew_at = ursa_pki::ca::renew_at(now, full_end, jitter).min(svid.not_after);
    Ok(Entry {
        basis: basis.clone(),
        svid: Arc::new(IssuedSvid {
            secret_name: basis.identity.clone(),
            spiffe_id: basis.spiffe_id.to_string(),
            omits_workload: is_constrained && basis.subject.workload.is_some(),
            chain_pem: svid.cert_chain_pem,
            key_pem: svid.key_pem,
            serial: svid.serial,
            ca: basis.ca,
            not_before: svid.not_before.unix_timestamp(),
            not_after: svid.not_after.unix_timestamp(),
        }),
        renew_at: renew_at.max(now.saturating_add(MIN_RENEWAL)),
    })
}
