//! Finds the certificate authority (CA) of a MeshIdentity in this zone, and determines whether it can issue certificates and, if not, why.
//! This module does no I/O.
//!
//! Once an identity has issued a certificate, its proxies never fall back to plaintext. While the identity cannot issue, a proxy keeps its
//! current certificate, and a proxy without a certificate accepts no traffic. An identity that has never issued a certificate does not
//! affect any proxy ([`MeshSnapshot::identities_of`](crate::world::MeshSnapshot::identities_of)). Tests: `tests/it/build_security.rs`,
//! `tests/it/derive/authorities.rs`.
//!
//! A CA issues certificates only after a MeshTrust of its trust domain exists, so that the certificates are trusted. The control plane
//! creates the CA, the MeshTrust and the status in `derive/trust.rs`. The CA's validity is checked when it issues a certificate.
//!
//! Source: Kuma, `pkg/core/resources/apis/meshidentity/{status,providers/bundled}`.

use std::{fmt, sync::Arc};

use sha2::{Digest, Sha256};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        common::{DataSourceKind, SecureDataSource},
        mesh_identity::{MeshIdentity, ProvidedCa, ProviderType},
        mesh_trust::MeshTrust,
        secret::Secret,
    },
};
use ursa_pki::{CertificateAuthority, TrustBundle, TrustDomain, TrustedCa};
use ursa_policy::ParsedResource;
use ursa_state::StoreView;

use crate::{
    external_sources::{FileOrEnvContents, FileOrEnvSource},
    identity,
    services::is_local,
    trusted::MeshTrustRoots,
};

/// The state of an identity's certificate authority in this zone.
#[derive(Clone, Debug)]
pub enum CaState {
    /// The identity needs no CA, because it only assigns SPIFFE IDs and issues no certificates.
    NotNeeded,
    /// This zone is about to generate the CA, for this trust domain.
    Missing(TrustDomain),
    /// The CA can issue as soon as this zone has stored its MeshTrust.
    Untrusted(Arc<CertificateAuthority>),
    Ready(Arc<CertificateAuthority>),
    /// The zone has no CA: each proxy asks the SPIRE agent of its machine.
    Spire,
    Failed(IdentityFailure),
}

impl CaState {
    /// Whether the CA issues certificates, or is about to.
    pub fn can_issue(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Untrusted(_) | Self::Ready(_) | Self::Spire)
    }

    pub fn is_dormant(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.reason == IdentityFailure::DORMANT)
    }

    /// Whether two states are equivalent, both for proxies and for the issuer.
    pub fn same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::NotNeeded, Self::NotNeeded) | (Self::Spire, Self::Spire) => true,
            (Self::Missing(a), Self::Missing(b)) => a == b,
            (Self::Untrusted(a), Self::Untrusted(b)) | (Self::Ready(a), Self::Ready(b)) => Arc::ptr_eq(a, b),
            (Self::Failed(a), Self::Failed(b)) => a == b,
            _ => false,
        }
    }
}

/// The reason why a MeshIdentity cannot issue certificates. It appears in the identity's status and in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFailure {
    pub step: IdentitySetupStep,
    /// A machine-readable reason.
    pub reason: &'static str,
    pub message: String,
}

/// The setup step of an identity that failed. Each variant is named after the condition that reports it in the identity's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentitySetupStep {
    /// Getting a CA that can issue certificates.
    Provider,
    /// Creating this zone's MeshTrust for the CA.
    MeshTrustCreated,
    /// Finding the MeshTrust that the operator must create.
    DependenciesReady,
}

impl IdentityFailure {
    /// Failure reason that is reported until Vault or cert-manager has signed the identity's first CA.
    pub const NOT_SIGNED: &str = "CaNotSigned";
    /// Failure reason for a MeshIdentity whose provider an earlier release did not support. After the upgrade, such an identity stays
    /// inactive until its spec changes. See [`ResolvedIdentityCa::next`].
    pub const DORMANT: &str = "Dormant";

    pub fn provider(message: impl Into<String>) -> Self {
        Self {
            step: IdentitySetupStep::Provider,
            reason: "ProviderValidationError",
            message: message.into(),
        }
    }

    pub fn trust(message: impl Into<String>) -> Self {
        Self {
            step: IdentitySetupStep::MeshTrustCreated,
            reason: "MeshTrustCreationError",
            message: message.into(),
        }
    }
}

impl fmt::Display for IdentityFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// An identity's authority, with the inputs from which it was resolved.
#[derive(Clone, Debug)]
pub struct ResolvedIdentityCa {
    pub authority: CaState,
    identity: Arc<Resource>,
    found: LoadedCa,
    trusted: Arc<MeshTrustRoots>,
}

/// The data, besides the MeshIdentity itself, that is needed to find the identity's CA.
pub struct IdentityCaInputs<'a> {
    pub zone: &'a str,
    pub view: &'a StoreView,
    pub given: &'a FileOrEnvContents,
    pub trusts: &'a [Arc<ParsedResource<MeshTrust>>],
    /// The CA certificates of all `trusts`, merged by trust domain.
    pub trusted: &'a Arc<MeshTrustRoots>,
}

/// The result of loading a CA. It is cached until the certificate or key changes, because checking a key is slow.
#[derive(Clone, Debug)]
enum LoadedCa {
    /// The identity needs no CA, or none exists yet.
    Nothing,
    Failed(IdentityFailure),
    Loaded {
        /// SHA-256 of certificate and key, as they were read.
        digest: [u8; 32],
        loaded: Result<Arc<CertificateAuthority>, IdentityFailure>,
    },
}

impl ResolvedIdentityCa {
    /// Resolves an identity's authority. `old` is the previous result, which is reused if nothing changed.
    ///
    /// If an earlier release did not support the identity's provider, the identity stays inactive until its spec changes. Otherwise an
    /// upgrade could activate a SPIRE identity, which would block traffic to each selected proxy that has no SPIRE agent.
    pub fn next(identity: &ParsedResource<MeshIdentity>, around: &IdentityCaInputs<'_>, old: Option<&Self>) -> Self {
        let is_unchanged = |old: &Self| old.authority.is_dormant() && old.identity.spec == identity.resource.spec;
        let found = match old.is_none_or(is_unchanged) && identity::lacked_provider(&identity.resource) {
            true => LoadedCa::Failed(IdentityFailure {
                reason: IdentityFailure::DORMANT,
                ..IdentityFailure::provider(
                    "an earlier Ursa did not have its provider; to use it now, change its spec, or delete and apply it again",
                )
            }),
            false => LoadedCa::next(identity, around, old.map(|old| &old.found)),
        };
        if let Some(old) = old
            && Arc::ptr_eq(&old.identity, &identity.resource)
            && Arc::ptr_eq(&old.trusted, around.trusted)
            && old.found.same(&found)
        {
            return old.clone();
        }
        Self {
            authority: authority(identity, around, &found).unwrap_or_else(CaState::Failed),
            identity: identity.resource.clone(),
            trusted: around.trusted.clone(),
            found,
        }
    }
}

impl LoadedCa {
    fn next(identity: &ParsedResource<MeshIdentity>, around: &IdentityCaInputs<'_>, old: Option<&Self>) -> Self {
        let (certificate, key) = match material(identity, around) {
            Ok(Some(found)) => found,
            Ok(None) => return Self::Nothing,
            Err(failure) => return Self::Failed(failure),
        };
        // Hash the length too, so that the boundary between certificate and key is unambiguous.
        let length = certificate.len().to_be_bytes();
        let digest = Sha256::new().chain_update(length).chain_update(&certificate).chain_update(&key);
        let digest: [u8; 32] = digest.finalize().into();
        match old {
            Some(Self::Loaded { digest: before, loaded }) if *before == digest => Self::Loaded {
                digest,
                loaded: loaded.clone(),
            },
            _ => Self::Loaded {
                digest,
                loaded: CertificateAuthority::load(certificate, key)
                    .map(Arc::new)
                    .map_err(|why| IdentityFailure::provider(why.to_string())),
            },
        }
    }

    fn same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Nothing, Self::Nothing) => true,
            (Self::Failed(a), Self::Failed(b)) => a == b,
            (Self::Loaded { digest: a, .. }, Self::Loaded { digest: b, .. }) => a == b,
            _ => false,
        }
    }
}

/// A certificate chain and its key, as they were read.
type Material = (Vec<u8>, Vec<u8>);

/// Reads the certificate and key of an identity's CA. Returns `None` if the identity needs no CA, or if this zone has not generated the CA
/// yet.
fn material(identity: &ParsedResource<MeshIdentity>, around: &IdentityCaInputs<'_>) -> Result<Option<Material>, IdentityFailure> {
    let Some(provider) = &identity.spec.provider else { return Ok(None) };
    let bundled = match (provider.kind, &provider.bundled) {
        (ProviderType::Bundled, Some(bundled)) => bundled,
        (ProviderType::Bundled, None) => return Err(IdentityFailure::provider("provider.bundled is missing")),
        (ProviderType::Spire, _) => return Ok(None),
        (ProviderType::Extension, _) => return signed(identity, around.view).map(Some),
    };
    match &bundled.ca {
        Some(ca) => given(identity, ca, around).map(Some),
        None => generated(identity, around.view),
    }
}

/// The CA that Vault or cert-manager has signed for this zone.
fn signed(identity: &ParsedResource<MeshIdentity>, view: &StoreView) -> Result<Material, IdentityFailure> {
    let config = identity.spec.signed_ca().ok_or_else(|| IdentityFailure {
        reason: "ProviderNotFoundError",
        ..IdentityFailure::provider("its extension does not exist here; vault and certmanager do")
    })?;
    config.map_err(|found| IdentityFailure::provider(found.to_string()))?;
    let stored = identity::signed_ca_secret(identity).and_then(|key| view.get(&key)?.spec::<Secret>().ok()?.bytes());
    let pem = stored.ok_or_else(|| IdentityFailure {
        reason: IdentityFailure::NOT_SIGNED,
        ..IdentityFailure::provider("the zone's CA is not signed yet")
    })?;
    Ok((pem.clone(), pem))
}

/// Reads the CA that this zone generated. Returns `None` if there is none yet.
fn generated(identity: &ParsedResource<MeshIdentity>, view: &StoreView) -> Result<Option<Material>, IdentityFailure> {
    let (cert, key) = identity::ca_secret_names(identity);
    let secret = |name: &str| {
        view.get(&ResourceKey::new(Kind::Secret, identity.resource.mesh(), name).ok()?)
            .cloned()
    };
    let bytes = |name: &str| secret(name)?.spec::<Secret>().ok()?.bytes();
    match (bytes(&cert), bytes(&key)) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) if secret(&cert).is_none() && secret(&key).is_none() => Ok(None),
        // If only the certificate or only the key exists, do not generate the other part. The two would not match.
        _ => Err(IdentityFailure::provider(format!(
            "secrets {cert} and {key} are not a complete CA; restore them, or delete both for a new CA"
        ))),
    }
}

/// Reads the certificate and key of a CA that the operator supplied.
fn given(
    identity: &ParsedResource<MeshIdentity>,
    ca: &ProvidedCa,
    around: &IdentityCaInputs<'_>,
) -> Result<(Vec<u8>, Vec<u8>), IdentityFailure> {
    let read = |field: &str, source: &Option<SecureDataSource>| {
        source
            .as_ref()
            .ok_or_else(|| "it is missing".to_owned())
            .and_then(|source| content(source, identity.resource.mesh(), around.view, around.given))
            .map_err(|why| IdentityFailure {
                reason: "ProviderInitializationError",
                ..IdentityFailure::provider(format!("provider.bundled.ca.{field}: {why}"))
            })
    };
    Ok((read("certificate", &ca.certificate)?, read("privateKey", &ca.private_key)?))
}

/// Reads a data source for a resource of this mesh.
pub(crate) fn content(source: &SecureDataSource, mesh: &str, view: &StoreView, given: &FileOrEnvContents) -> Result<Vec<u8>, String> {
    match source.kind {
        DataSourceKind::InsecureInline => {
            let inline = source.insecure_inline.as_ref().ok_or("it is empty")?;
            Ok(inline.value.clone().into_bytes())
        }
        DataSourceKind::Secret => secret(source.secret_name().unwrap_or_default(), mesh, view),
        DataSourceKind::File | DataSourceKind::EnvVar => {
            let place = FileOrEnvSource::of(source).ok_or("it is empty")?;
            match given.get(&place) {
                Some(Ok(content)) => Ok(content.to_vec()),
                Some(Err(why)) => Err(format!("{place}: {why}")),
                None => Err(format!("{place}: it has not been read yet")),
            }
        }
    }
}

/// The content of a mesh's Secret.
pub(crate) fn secret(name: &str, mesh: &str, view: &StoreView) -> Result<Vec<u8>, String> {
    let key = ResourceKey::new(Kind::Secret, mesh, name).map_err(|why| format!("Secret {name:?}: {why}"))?;
    let secret = view.get(&key);
    let secret = secret.ok_or_else(|| format!("there is no Secret {name} in mesh {mesh}; make it, at the global or in this zone"))?;
    let data = secret.spec::<Secret>().ok().and_then(|secret| secret.bytes());
    data.ok_or_else(|| format!("Secret {name} has no data"))
}

/// The content of a mesh's Secret as text, without a byte-order mark and without white space around it.
pub(crate) fn secret_text(name: &str, mesh: &str, view: &StoreView) -> Result<String, String> {
    let text = String::from_utf8(secret(name, mesh, view)?).map_err(|_| format!("Secret {name} is not UTF-8: save its file as UTF-8"))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

fn authority(identity: &ParsedResource<MeshIdentity>, around: &IdentityCaInputs<'_>, found: &LoadedCa) -> Result<CaState, IdentityFailure> {
    let Some(provider) = &identity.spec.provider else {
        return Ok(CaState::NotNeeded);
    };
    let ca = match found {
        LoadedCa::Failed(failure) => return Err(failure.clone()),
        LoadedCa::Nothing => None,
        LoadedCa::Loaded { loaded, .. } => Some(loaded.clone()?),
    };
    let domain = identity::trust_domain(identity, around.zone).map_err(|why| IdentityFailure::provider(why.to_string()))?;
    let allowed = match provider.kind {
        ProviderType::Spire => return Ok(CaState::Spire),
        ProviderType::Bundled => provider
            .bundled
            .as_ref()
            .is_some_and(|b| b.insecure_allow_self_signed == Some(true)),
        ProviderType::Extension => true,
    };
    if !allowed && ca.as_ref().is_none_or(|ca| ca.is_self_signed()) {
        return Err(IdentityFailure::provider(
            "self-signed certificates are not allowed: set provider.bundled.insecureAllowSelfSigned to true, or supply an intermediate CA",
        ));
    }
    let Some(ca) = ca else { return Ok(CaState::Missing(domain)) };
    // Refuse a change of the trust domain. It would make all certificates in use untrusted.
    let before = local_trust(around.trusts, identity).map(|trust| trust.spec.trust_domain.as_str());
    if let Some(other) = ca
        .trust_domain()
        .map(TrustDomain::as_str)
        .or(before)
        .filter(|other| *other != domain.as_str())
    {
        return Err(IdentityFailure::provider(format!(
            "its CA is of trust domain {other}, not {domain}; a trust domain cannot be changed, make another MeshIdentity"
        )));
    }
    if around
        .trusted
        .bundles
        .get(domain.as_str())
        .is_some_and(|bundle| ca.is_trusted_by(bundle))
    {
        return Ok(CaState::Ready(ca));
    }
    if !identity.spec.creates_trust() {
        return Err(IdentityFailure {
            step: IdentitySetupStep::DependenciesReady,
            reason: "NoMeshTrust",
            message: format!("no MeshTrust of trust domain {domain} has the root of its CA; make one, or set meshTrustCreation to Enabled"),
        });
    }
    if let Some(failure) = name_taken(around.trusts, identity) {
        return Err(failure);
    }
    if !ca.leads_to_root() {
        return Err(IdentityFailure::trust(
            "the certificates of its CA do not lead up to a self-signed one, which Envoy needs to verify peers: append the issuing \
             certificates, including the root",
        ));
    }
    if unpublished(around.trusts, &domain, &ca).is_empty() {
        return Err(IdentityFailure::trust(format!(
            "its MeshTrust has the root of its CA, but the trust domain {domain} has too many certificates for it to be used: remove some from its MeshTrusts"
        )));
    }
    Ok(CaState::Untrusted(ca))
}

/// Returns the MeshTrust that this zone created for an identity. Both have the same stored name.
pub fn local_trust<'a>(
    trusts: &'a [Arc<ParsedResource<MeshTrust>>],
    identity: &ParsedResource<MeshIdentity>,
) -> Option<&'a ParsedResource<MeshTrust>> {
    let trust = trusts.iter().find(|trust| trust.resource.name() == identity.resource.name())?;
    is_local(&trust.resource).then_some(trust)
}

/// Returns a failure if a MeshTrust from the global control plane has the name that this zone needs for its own MeshTrust. That happens if
/// a user created a global MeshTrust with the same name as the MeshIdentity. This zone must not change the global MeshTrust.
pub fn name_taken(trusts: &[Arc<ParsedResource<MeshTrust>>], identity: &ParsedResource<MeshIdentity>) -> Option<IdentityFailure> {
    let name = identity.resource.name();
    let taken = trusts.iter().find(|t| t.resource.name() == name && !is_local(&t.resource))?;
    Some(IdentityFailure::trust(format!(
        "MeshTrust {} of the global control plane has the name of the one that this zone makes; give that one another name, or add this zone's CA to it",
        taken.resource.display_name()
    )))
}

/// Returns the root certificates of `ca` that are not yet in any MeshTrust that this zone created for `domain`.
pub fn unpublished<'a>(
    trusts: &[Arc<ParsedResource<MeshTrust>>],
    domain: &TrustDomain,
    ca: &'a CertificateAuthority,
) -> Vec<&'a TrustedCa> {
    let own = trusts
        .iter()
        .filter(|t| is_local(&t.resource) && t.spec.trust_domain == domain.as_str());
    let published: Vec<TrustBundle> = own
        .flat_map(|t| t.spec.pems())
        .filter_map(|pem| TrustBundle::parse(pem).ok())
        .collect();
    let is_new = |root: &&TrustedCa| published.iter().all(|bundle| !bundle.contains(root.fingerprint()));
    ca.roots().iter().filter(is_new).collect()
}
