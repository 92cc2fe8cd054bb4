//! How the global's resources are sent to zones. Source: Kuma, `pkg/kds/context/context.go` (`DefaultContext`, `GlobalProvidedFilter`). Unlike Kuma,
//! Ursa sends a zone's MeshTrust to every other zone.
//!
//! Invariant: the secrets that a zone gets depend on their labels and on the zone's name, never on the version or features that it announces.
//! The one exception is an unlabelled signing key of 0.5 or earlier, which Kuma's zones get until the mesh has a key for each zone.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use serde_json::Value;
use ursa_backend::{keys, proxy_key};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin, capabilities, hash,
    kind::{
        config,
        secret::{self, Secret},
        zone::Zone,
    },
    labels::{ORIGIN, POLICY_ROLE},
    request_rules::OldZonePolicyFallback,
    role,
    share::{self, RolloutShare},
};
use ursa_pki::token::VerifyingKey;
use ursa_proto::kds::KumaResource;
use ursa_state::{ResourceCatalog, records::InternalRecordKind};

use super::{
    Draft, EncodedKdsResource, KdsMappingContext, KdsMappingError, Provenance, hashed_name, provenance_of, trust::TrustSyncDecision,
};
use crate::{
    auth::SIGNING_KEY_PREFIX,
    peer::{KdsPeerFeatures, ReleaseLine},
    restored,
};

/// Name prefix under which zones know the public half of a signing key.
const PUBLIC_KEY_PREFIX: &str = "zone-token-signing-public-key";
/// GlobalSecrets that are never sent.
const PRIVATE_SECRETS: [&str; 4] = ["envoy-admin-ca", "admin-user-token", "inter-cp-ca", "user-token-revocations"];
const PRIVATE_SECRET_PREFIXES: [&str; 2] = ["user-token-signing-key", keys::RECOVERY_KIT_PREFIX];
/// The protobuf encoding of `meshServices {mode: Exclusive}` in the Mesh of Kuma 2. `meshServices` is field 9, `mode` is field 1 of the
/// nested message, and `Exclusive` is the enum value 3.
const MESH_SERVICES_EXCLUSIVE: [u8; 4] = [9 << 3 | 2, 2, 1 << 3, 3];

pub(super) fn map(
    context: &KdsMappingContext<'_>,
    resource: &Resource,
    hash_suffix: bool,
    line: ReleaseLine,
) -> Result<Option<EncodedKdsResource>, KdsMappingError> {
    let provenance = provenance_of(resource);
    let Some(needs) = required_features(context, resource, provenance)? else {
        return Ok(None);
    };
    let kind = resource.kind();
    let mut labels: Labels = resource.labels.clone();
    labels.insert(ORIGIN.into(), ResourceOrigin::Global.as_str().into());
    let mut name = resource.name().to_owned();
    let mut public_key = Value::Null;
    if kind == Kind::GlobalSecret
        && let Some(rest) = name.strip_prefix(SIGNING_KEY_PREFIX)
    {
        public_key = public_half(resource)?;
        name = format!("{PUBLIC_KEY_PREFIX}{rest}");
    }
    // The public half keeps the name, so that zones verify the global's tokens with it.
    if proxy_key::is_named(&resource.key) {
        if matches!(line, ReleaseLine::Ursa(_)) || !proxy_key::is_unlabelled(&context.catalog.durable, resource.mesh()) {
            // Zones that had the private half may still know it, which is the meaning of this value.
            labels.entry(secret::PRIVATE_KEY.into()).or_insert_with(|| secret::IMPORTED.into());
        }
        if secret::is_withheld(&labels) {
            public_key = public_half(resource)?;
        }
    }
    // Kuma may store labels in Kubernetes, which allows no commas in them.
    if !matches!(line, ReleaseLine::Ursa(_)) {
        labels.remove(secret::ZONES);
    }
    if kind.descriptor().hashed && hash_suffix {
        name = hashed_name(resource.mesh(), &name, &mut labels);
    }
    // During a rollout to some of the proxies, both versions of a policy are sent. The new version has the usual name, so the old version
    // needs another name.
    if matches!(RolloutShare::of(resource), Some(RolloutShare::Out(_))) {
        name = hash::hashed(resource.mesh(), resource.display_name(), &[share::LABEL, &name]);
    }
    let from: Option<Arc<str>> = if provenance == Provenance::Zone {
        source_zone(resource).map(Into::into)
    } else {
        None
    };
    let mut spec = resource.spec.value();
    match capabilities::fallback(line.release(), kind, &spec) {
        OldZonePolicyFallback::Unchanged => {}
        OldZonePolicyFallback::Stricter(stricter) => spec = std::borrow::Cow::Owned(stricter),
        OldZonePolicyFallback::Withheld => return Ok(None),
    }
    let draft = Draft {
        source: resource,
        name,
        labels,
        spec: if public_key.is_null() { &spec } else { &public_key },
        status: None,
        from,
        needs,
        backup: restored::backup_of(&context.catalog.durable, resource),
    };
    draft.finish(|bytes| {
        if kind == Kind::Mesh && line == ReleaseLine::V2 {
            with_exclusive_mesh_services(&bytes)
        } else {
            Ok(bytes)
        }
    })
}

/// Returns the features that a zone must support to receive the resource, or `None` if the resource is not sent to any zone.
fn required_features(
    context: &KdsMappingContext<'_>,
    resource: &Resource,
    provenance: Provenance,
) -> Result<Option<KdsPeerFeatures>, KdsMappingError> {
    let flags = resource.kind().descriptor().flags;
    let name = resource.name();
    match resource.kind() {
        // Every zone that supports drains accepts Configs of any name.
        Kind::Config
            if resource.origin() == Some(ResourceOrigin::Global)
                && InternalRecordKind::of(&resource.key).is_some_and(|kind| kind.rules().synced) =>
        {
            return Ok(Some(KdsPeerFeatures::ZONE_DRAINS));
        }
        Kind::Config if name != config::CLUSTER_ID => return Ok(None),
        Kind::GlobalSecret if PRIVATE_SECRETS.contains(&name) || PRIVATE_SECRET_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => {
            return Ok(None);
        }
        // The export of a zone has that zone's own signing keys. A copy would give them away, and replace those of other zones.
        Kind::Secret | Kind::GlobalSecret if name.starts_with(keys::KEPT_PREFIX) && name.contains("-token-signing-key") => return Ok(None),
        _ => {}
    }
    match provenance {
        Provenance::Unknown => Ok(None),
        Provenance::Global => Ok(flags.global_to_zones().then(KdsPeerFeatures::default)),
        // Send a zone's MeshTrust even while that zone is disabled, so that connections that are verified with its CAs keep working.
        Provenance::Zone if resource.kind() == Kind::MeshTrust => match context.trust.verdict(resource) {
            TrustSyncDecision::Passes => Ok(Some(KdsPeerFeatures::default())),
            TrustSyncDecision::Belongs { trust_domain, owner } => Err(KdsMappingError::Quarantined {
                key: resource.key.clone(),
                trust_domain,
                owner,
            }),
        },
        Provenance::Zone if !flags.across_zones() => Ok(None),
        Provenance::Zone if !source_zone(resource).is_some_and(|zone| is_enabled(context.catalog, zone)) => Ok(None),
        Provenance::Zone if resource.kind().descriptor().policy.is_some() => {
            let producer = resource.label(POLICY_ROLE) == Some(role::PRODUCER) && role::is_producer(resource);
            Ok(producer.then_some(KdsPeerFeatures::PRODUCER_POLICY_FLOW))
        }
        Provenance::Zone => Ok(Some(KdsPeerFeatures::default())),
    }
}

/// Returns the zone that a resource came from: the value of its zone label, or else the part of its name before the first dot. The fallback
/// is for zones without the `hash-suffix` feature, whose resources are stored as `<zone>.<name>`.
fn source_zone(resource: &Resource) -> Option<&str> {
    resource.zone().or_else(|| resource.name().split_once('.').map(|(zone, _)| zone))
}

/// Whether a zone is enabled. A Zone that is missing or cannot be read counts as enabled, as in Kuma.
pub(crate) fn is_enabled(catalog: &ResourceCatalog, zone: &str) -> bool {
    ResourceKey::new(Kind::Zone, "", zone)
        .ok()
        .and_then(|key| catalog.get(&key)?.spec::<Zone>().ok())
        .is_none_or(|z| z.is_enabled())
}

/// Returns the public key of a signing key, to send in place of the secret. A secret from which
/// no public key can be derived is not sent.
fn public_half(resource: &Resource) -> Result<Value, KdsMappingError> {
    let key = || {
        resource
            .spec::<Secret>()
            .ok()?
            .bytes()
            .and_then(|pem| VerifyingKey::parse(&pem).ok())
    };
    key()
        .and_then(|key| serde_json::to_value(Secret::of(key.to_pem().as_bytes())).ok())
        .ok_or_else(|| KdsMappingError::SigningKey { key: resource.key.clone() })
}

/// Appends `meshServices {mode: Exclusive}` (field 9) to an encoded Mesh. Appending is valid because protobuf fields may come in any order.
fn with_exclusive_mesh_services(bytes: &[u8]) -> Result<Bytes, String> {
    let mut resource = KumaResource::decode(bytes).map_err(|e| e.to_string())?;
    if let Some(spec) = resource.spec.as_mut() {
        spec.value = [spec.value.as_ref(), &MESH_SERVICES_EXCLUSIVE].concat().into();
    }
    Ok(resource.encode_to_vec().into())
}
