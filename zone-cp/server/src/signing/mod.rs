//! Gets the zone's CAs signed by Vault or cert-manager, stores them in Secrets, and renews them at
//! half of their lifetime. The zone issues proxy certificates itself, so proxies can join and
//! control planes can restart while the signer is unreachable.
//!
//! Invariant: a stored CA is replaced only by one that proxies will trust. If the root changes, the
//! old CA stays in use until the other zones have the new root, or until it is about to expire.

use std::{collections::BTreeMap, sync::Arc, task::Poll, time::Duration};

use futures::future::{self, BoxFuture};
use serde_json::json;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use tracing::info;
use ursa_model::{
    ResourceKey,
    kind::{
        mesh_identity::MeshIdentity,
        signed_ca::{CaSigner, SignedCaConfig},
    },
};
use ursa_pki::{CertificateAuthority, TrustDomain, ca::SigningRequest};
use ursa_policy::ParsedResource;
use ursa_runtime::{
    backoff::Backoff,
    lease::{self, Deadline},
};
use ursa_state::{GlobalRevision, StoreView, WriteOp, WritePrecondition};
use ursa_zone_kubernetes::CertManager;
use ursa_zone_world::{
    authority::CaState,
    identity,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::{
    derive::trust,
    dp::zone_acks::{OtherZoneAcks, ZoneAckSource},
};

pub mod vault;

/// Label on a CA's Secret that holds a hash of the settings with which the CA was requested. A second label, [`RENEW_AT`], holds the CA's
/// renewal time in seconds since the Unix epoch.
const SIGNED_FOR: &str = "ursa.io/signed-for";
const RENEW_AT: &str = "ursa.io/renew-at";
/// Shortest and longest pause after a failed request.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Minimum and maximum delay after the signer has issued an unusable certificate. The maximum is
/// long, because each retry issues another certificate.
const RETRY_UNUSABLE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));
/// Minimum delay between sending a signed CA to the store and the next signing request. It limits the request rate if the write fails, or
/// if the signer grants only very short lifetimes.
const PAUSE: Duration = Duration::from_secs(10);
/// Maximum wait for a new CA to become valid. cert-manager starts the validity period by its own
/// clock, which may be ahead.
const MAX_SKEW: Duration = Duration::from_secs(60);

/// Timeout of one query that asks whether the other zones have the new root certificate.
const ASK_ZONES: Duration = Duration::from_secs(10);
/// When `1 / LAST_PART` of the old CA's lifetime is left, the zone switches to the new CA, even if other zones do not trust the new root
/// certificate yet.
const LAST_PART: i32 = 8;

/// Asks a signer to sign a CA with this lifetime. Returns the new certificate and its issuer chain, in PEM.
pub type SignCaFn = Arc<dyn Fn(CaSigner, SigningRequest, Duration) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// Returns a [`SignCaFn`] that uses the zone's Vault or cert-manager.
pub fn signers(vault: Option<vault::VaultClient>, cert_manager: Option<CertManager>) -> SignCaFn {
    Arc::new(move |signer, request, lifetime| {
        let (vault, cert_manager) = (vault.clone(), cert_manager.clone());
        Box::pin(async move {
            match signer {
                CaSigner::Vault(issuer) => {
                    let vault = vault.ok_or("this zone control plane has no setting vault.address")?;
                    vault.sign(&issuer, &request, lifetime).await
                }
                CaSigner::CertManager(issuer) => {
                    let cert_manager = cert_manager.ok_or("cert-manager signs only for zones in Kubernetes")?;
                    let signed = cert_manager.sign(&issuer, &request.csr_pem, lifetime).await;
                    signed.map_err(|error| error.to_string())
                }
            }
        })
    })
}

/// A CA as the signer returned it, with its key.
struct Signed {
    ca: CertificateAuthority,
    pem: String,
}

/// Why a request gave no CA.
enum NotSigned {
    /// The signer issued nothing.
    Refused(String),
    Unusable(String),
}

enum State {
    /// Waiting until this deadline before the next request.
    Waiting(Deadline),
    Running(BoxFuture<'static, Result<Box<Signed>, NotSigned>>),
    /// The CA is signed, but not stored yet.
    Signed(Box<Signed>),
}

/// Whether the other zones have received a new root certificate yet.
enum RootSpread {
    Unknown,
    /// The zone is asking the global control plane whether all zones have the new root certificate. The query returns as soon as they do,
    /// or else after [`ASK_ZONES`].
    Asking(BoxFuture<'static, OtherZoneAcks>),
    Everywhere,
}

/// The work for one identity that needs a new CA.
struct Job {
    signed_for: String,
    state: State,
    backoff: Backoff,
    backoff_unusable: Backoff,
    failure: Option<String>,
    /// Whether the other zones have the root of the signed CA.
    root: RootSpread,
}

/// The zone's signing requests and their renewal schedule.
pub struct CaSigningJobs {
    sign: SignCaFn,
    other_zones: Option<Arc<dyn ZoneAckSource>>,
    jobs: BTreeMap<ResourceKey, Job>,
    /// When the next request or renewal is due.
    wake: Option<Deadline>,
    /// Whether the set of failed signing requests has changed since the last `ZoneSnapshot` was built.
    has_news: bool,
}

impl CaSigningJobs {
    pub fn new(sign: SignCaFn) -> Self {
        Self {
            sign,
            other_zones: None,
            jobs: BTreeMap::new(),
            wake: None,
            has_news: false,
        }
    }

    /// Sets the client that checks whether the other zones have a new root certificate. The zone waits for that before it uses a CA signed
    /// by the new root.
    pub fn waiting_for(self, other_zones: Option<Arc<dyn ZoneAckSource>>) -> Self {
        Self { other_zones, ..self }
    }

    /// Returns why the last request failed, for each identity with such a failure.
    pub fn failures(&self) -> BTreeMap<ResourceKey, String> {
        let failure = |(key, job): (&ResourceKey, &Job)| Some((key.clone(), job.failure.clone()?));
        self.jobs.iter().filter_map(failure).collect()
    }

    /// Starts the signing requests that are due. Returns the store operations that save the CAs that were signed since the last call.
    pub fn run_pass(&mut self, world: &ZoneSnapshot, view: &StoreView, now: OffsetDateTime) -> Vec<WriteOp> {
        let (mut before, mut ops, mut waits) = (std::mem::take(&mut self.jobs), Vec::new(), Vec::new());
        for mesh in world.meshes.values() {
            for need in mesh.identities.iter().filter_map(|identity| Need::of(world, mesh, identity)) {
                if let Some(left) = need.until_renewal(view, now) {
                    waits.push(left);
                    continue;
                }
                let key = &need.identity.resource.key;
                let job = before.remove(key).filter(|job| job.signed_for == need.signed_for);
                let mut job = job.unwrap_or_else(|| Job::new(&need));
                match self.other_zones.as_ref().filter(|_| job.waits_for_zones(&need, now)) {
                    Some(zones) => ops.extend(job.spread_root(&need, zones, view)),
                    None => ops.extend(job.advance(&need, &self.sign, now)),
                }
                if let State::Waiting(due) = &job.state {
                    waits.push(due.remaining());
                }
                self.jobs.insert(key.clone(), job);
            }
        }
        self.wake = waits.into_iter().min().map(Deadline::after);
        self.has_news = self.failures() != world.inputs.unsigned;
        ops
    }

    /// Completes when `run_pass` must be called again. It never completes if no MeshIdentity uses Vault or cert-manager. Cancel-safe.
    pub async fn changed(&mut self) {
        if std::mem::take(&mut self.has_news) {
            return;
        }
        let jobs = &mut self.jobs;
        let answered = future::poll_fn(|context| match jobs.values_mut().any(|job| job.poll(context)) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        });
        tokio::select! {
            () = answered => {}
            () = lease::passed(self.wake.as_ref()) => {}
        }
    }
}

impl Job {
    fn new(need: &Need<'_>) -> Self {
        Self {
            signed_for: need.signed_for.clone(),
            state: State::Waiting(Deadline::after(Duration::ZERO)),
            backoff: Backoff::new(RETRY.0, RETRY.1),
            backoff_unusable: Backoff::new(RETRY_UNUSABLE.0, RETRY_UNUSABLE.1),
            failure: None,
            root: RootSpread::Unknown,
        }
    }

    /// Whether the zone must delay the switch to a newly signed CA. That is the case if other zones may lack the new CA's root certificate,
    /// and the old CA is still usable.
    fn waits_for_zones(&self, need: &Need<'_>, now: OffsetDateTime) -> bool {
        let (State::Signed(new), CaState::Ready(old)) = (&self.state, need.mesh.authority(need.identity)) else {
            return false;
        };
        let roots = |ca: &CertificateAuthority| ca.roots().iter().map(|root| root.to_pem()).collect::<Vec<_>>();
        let (begin, end) = old.validity();
        let is_new = roots(&new.ca).iter().any(|root| !roots(old).contains(root));
        let has_time = now < end - (end - begin) / LAST_PART && now < new.ca.not_after();
        need.config.creates_trust && is_new && has_time && !matches!(self.root, RootSpread::Everywhere)
    }

    /// Returns the store operation that adds a new root certificate to the zone's MeshTrust. Once the root is stored, this function starts
    /// to ask whether the other zones have it.
    fn spread_root(&mut self, need: &Need<'_>, zones: &Arc<dyn ZoneAckSource>, view: &StoreView) -> Option<WriteOp> {
        let State::Signed(signed) = &self.state else { return None };
        let publish = trust::publish(need.world, need.mesh, need.identity, &signed.ca);
        if let (None, RootSpread::Unknown) = (&publish, &self.root) {
            let zones = zones.clone();
            let own = GlobalRevision {
                history: view.history_id(),
                revision: view.revision(),
            };
            self.root = RootSpread::Asking(Box::pin(async move {
                let next = Deadline::after(ASK_ZONES);
                let answer = zones.have(own, ASK_ZONES).await;
                if !answer.confirmed {
                    next.passed().await;
                }
                answer
            }));
        }
        publish
    }

    fn advance(&mut self, need: &Need<'_>, sign: &SignCaFn, now: OffsetDateTime) -> Option<WriteOp> {
        let start = || State::Running(Box::pin(request(sign.clone(), need.config.clone(), need.domain.clone())));
        match &self.state {
            State::Waiting(due) if due.has_passed() => self.state = start(),
            // The signed CA expired while the zone waited for a MeshTrust with its root. Request a new one.
            State::Signed(signed) if signed.ca.not_after() <= now => self.state = start(),
            State::Waiting(_) | State::Running(_) => {}
            State::Signed(signed) => {
                self.failure = need.why_untrusted(&signed.ca);
                if self.failure.is_none() {
                    info!(identity = %need.identity.resource.key, until = signed.ca.end(), "certificate authority signed");
                    let put = need.put(signed);
                    (self.state, self.root) = (State::Waiting(Deadline::after(PAUSE)), RootSpread::Unknown);
                    return put;
                }
            }
        }
        None
    }

    /// Whether the job's signing request has just finished, or its check that the other zones have the new root certificate.
    fn poll(&mut self, context: &mut std::task::Context<'_>) -> bool {
        if let RootSpread::Asking(asking) = &mut self.root
            && let Poll::Ready(others) = asking.as_mut().poll(context)
        {
            let why = others
                .reason
                .unwrap_or_else(|| format!("it has not reached {}", others.behind.join(", ")));
            (self.root, self.failure) = match others.confirmed {
                true => (RootSpread::Everywhere, None),
                false => (
                    RootSpread::Unknown,
                    Some(format!("the signer has a new root, which other zones must get first: {why}")),
                ),
            };
            return true;
        }
        let State::Running(running) = &mut self.state else { return false };
        let Poll::Ready(answer) = running.as_mut().poll(context) else {
            return false;
        };
        self.root = RootSpread::Unknown;
        let wait = |backoff: &mut Backoff| State::Waiting(Deadline::after(backoff.next_delay().max(RETRY.0)));
        (self.state, self.failure) = match answer {
            Ok(signed) => (State::Signed(signed), None),
            Err(NotSigned::Refused(why)) => (wait(&mut self.backoff), Some(why)),
            Err(NotSigned::Unusable(why)) => (wait(&mut self.backoff_unusable), Some(why)),
        };
        true
    }
}

async fn request(sign: SignCaFn, config: SignedCaConfig, domain: TrustDomain) -> Result<Box<Signed>, NotSigned> {
    let (request, key) = SigningRequest::new(&domain).map_err(|why| NotSigned::Refused(why.to_string()))?;
    let pem = format!(
        "{}\n{key}",
        sign(config.signer, request, config.lifetime).await.map_err(NotSigned::Refused)?
    );
    let unusable = |why| NotSigned::Unusable(format!("the signed CA cannot be used: {why}"));
    let ca = CertificateAuthority::load(&pem, &pem).map_err(unusable)?;
    if let Ok(early) = Duration::try_from(ca.validity().0 - OffsetDateTime::now_utc())
        && early <= MAX_SKEW
    {
        Deadline::after(early).passed().await;
    }
    ca.check_time(OffsetDateTime::now_utc()).map_err(unusable)?;
    Ok(Box::new(Signed { ca, pem }))
}

/// The CA that an identity asks for.
struct Need<'a> {
    world: &'a ZoneSnapshot,
    mesh: &'a MeshSnapshot,
    identity: &'a ParsedResource<MeshIdentity>,
    config: SignedCaConfig,
    domain: TrustDomain,
    secret: ResourceKey,
    signed_for: String,
}

impl<'a> Need<'a> {
    /// Returns the CA that an identity needs signed. An invalid identity needs none; its status names the mistake.
    fn of(world: &'a ZoneSnapshot, mesh: &'a MeshSnapshot, identity: &'a ParsedResource<MeshIdentity>) -> Option<Self> {
        let config = identity.spec.signed_ca()?.ok().filter(|_| !mesh.authority(identity).is_dormant())?;
        let domain = identity::trust_domain(identity, world.zone.as_str()).ok()?;
        let asked = json!([config.signer, config.lifetime.as_secs(), domain.as_str()]).to_string();
        Some(Self {
            world,
            mesh,
            identity,
            secret: identity::signed_ca_secret(identity)?,
            signed_for: Sha256::digest(asked).iter().take(8).map(|byte| format!("{byte:02x}")).collect(),
            config,
            domain,
        })
    }

    /// Returns the time until renewal, or `None` if a new CA is needed now.
    fn until_renewal(&self, view: &StoreView, now: OffsetDateTime) -> Option<Duration> {
        let stored = view
            .get(&self.secret)
            .filter(|stored| stored.label(SIGNED_FOR) == Some(&self.signed_for))?;
        let due = OffsetDateTime::from_unix_timestamp(stored.label(RENEW_AT)?.parse().ok()?).ok()?;
        (due - now).try_into().ok()
    }

    fn why_untrusted(&self, ca: &CertificateAuthority) -> Option<String> {
        let bundle = self.mesh.trusted.bundles.get(self.domain.as_str());
        let is_trusted = bundle.is_some_and(|bundle| ca.is_trusted_by(bundle)) || (self.config.creates_trust && ca.leads_to_root());
        (!is_trusted).then(|| {
            format!(
                "proxies would not trust the signed CA: make a MeshTrust of trust domain {} with the self-signed root above the signer",
                self.domain
            )
        })
    }

    fn put(&self, signed: &Signed) -> Option<WriteOp> {
        let (begin, end) = signed.ca.validity();
        let renew_at = begin.unix_timestamp().midpoint(end.unix_timestamp());
        let mut put = trust::secret(self.world, self.secret.clone(), signed.pem.as_bytes(), WritePrecondition::Any)?;
        put.labels.insert(SIGNED_FOR.to_owned(), self.signed_for.clone());
        put.labels.insert(RENEW_AT.to_owned(), renew_at.to_string());
        Some(WriteOp::Put(put))
    }
}
