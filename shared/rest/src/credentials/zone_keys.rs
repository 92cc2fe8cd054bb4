//! The parts of a key rotation that concern zones: what they get of the keys of proxy tokens, and the end of one zone's own keys.

use ursa_api::tokens::{KeyRotation, KeyRotationStep, SigningKeySharing, TokenChange, TokenInfo, TokenKind};
use ursa_backend::{
    defaults,
    proxy_key::{self, ProxyTokenKey},
    proxy_signing,
};
use ursa_diagnosis::check::zone_secrets::kuma_zones;
use ursa_model::kind::secret::{GLOBAL_ONLY, PRIVATE_KEY, SHARED};
use ursa_pki::token::LEEWAY;
use ursa_state::WriteOp;

use crate::base::Error;
use crate::routing::RequestContext;

/// Refuses a `sharing` that would have no effect, or that would leave Kuma's zones without a key.
pub(super) fn check_sharing(call: &RequestContext, request: &KeyRotation) -> Result<(), Error> {
    let Some(sharing) = request.sharing else { return Ok(()) };
    if request.kind != TokenKind::Dataplane || request.step == KeyRotationStep::Finish || !call.api().site.is_global() {
        let why = "is only for a new key of the kind dataplane, at the global control plane";
        return Err(Error::invalid_field("Invalid request", "sharing", why));
    }
    match kuma_zones(&call.catalog) {
        Some(zones) if sharing == SigningKeySharing::PerZone && request.step == KeyRotationStep::Begin && !request.force => {
            Err(Error::conflict(format_args!(
                "no new proxy could join {zones}: Kuma needs the private key. Move to Ursa first, or add --force"
            )))
        }
        _ => Ok(()),
    }
}

/// Completes a rotation of proxy keys at the global control plane: labels the keys in `ops`, and says what happens in the zones.
pub(super) fn complete(call: &RequestContext, request: &KeyRotation, ops: &mut Vec<WriteOp>, change: &mut TokenChange) {
    if request.kind != TokenKind::Dataplane || !call.api().site.is_global() {
        return;
    }
    if request.step != KeyRotationStep::Begin {
        change.done += " Each zone removes its own old keys too, as soon as it is connected.";
        change.warnings.extend(kuma_zones(&call.catalog).map(|zones| {
            format!(
                "keys from before a zone joined stay valid in {zones}: there, delete the zone's own Secrets whose names contain \
                 dataplane-token-signing-key"
            )
        }));
    }
    let Some(sharing) = request.sharing else { return };
    let (value, done) = match sharing {
        SigningKeySharing::PerZone => (GLOBAL_ONLY, " Each zone now signs with its own key."),
        SigningKeySharing::ShareWithZones => (
            SHARED,
            " Every zone gets the private keys, and so can get the identities of all other zones.",
        ),
    };
    change.done += done;
    for op in ops.iter_mut().filter(|op| proxy_key::is_named(op.key())) {
        defaults::set_label(op, PRIVATE_KEY, value);
    }
    // Kuma needs the private half of the old keys too, to accept their tokens.
    if sharing == SigningKeySharing::ShareWithZones && request.step == KeyRotationStep::Begin {
        let old = ProxyTokenKey::all(&call.catalog.durable, &request.mesh);
        let withheld = old
            .iter()
            .filter(|key| key.secret.label(PRIVATE_KEY) != Some(SHARED) && !key.is_public());
        ops.extend(withheld.map(|key| proxy_signing::relabel(key.secret, PRIVATE_KEY, SHARED)));
    }
}

/// Whether a proxy's token is older than the newest key of its mesh. A key that a zone made before it joined can have the same number.
pub(super) fn predates_newest_key(call: &RequestContext, token: &TokenInfo) -> bool {
    let issued_ms = token
        .issued_at
        .saturating_add(LEEWAY.whole_seconds())
        .saturating_mul(1000)
        .unsigned_abs();
    let keys = ProxyTokenKey::all(&call.catalog.durable, &token.mesh);
    token.issued_at > 0 && keys.last().is_some_and(|newest| issued_ms < newest.secret.created.0)
}

/// Returns the operations that end a zone's own keys, or `None` if this control plane rotates the requested keys in the usual way.
pub(super) fn end_own(call: &RequestContext, request: &KeyRotation) -> Result<Option<(Vec<WriteOp>, TokenChange)>, Error> {
    let (site, keys) = (&call.api().site, ProxyTokenKey::all(&call.catalog.durable, &request.mesh));
    // A zone that has left its global control plane still has the public halves.
    let follows_global = site.is_federated() || keys.iter().any(|key| key.is_global() && key.is_public());
    if request.kind != TokenKind::Dataplane || site.is_global() || !follows_global {
        return Ok(None);
    }
    let own = keys.iter().filter(|key| !key.is_global());
    let ops: Vec<WriteOp> = own.map(|key| WriteOp::delete(key.secret.key.clone())).collect();
    let ask = "the global control plane has the keys of dataplane tokens: ask there";
    if ops.is_empty() {
        return Err(Error::conflict(ask));
    } else if request.step != KeyRotationStep::RevokeOld || request.leaked {
        return Err(Error::conflict(format_args!(
            "{ask}. Here, only --revoke-old ends this zone's own keys"
        )));
    }
    let change = TokenChange {
        done: "This zone's own keys are removed, and their tokens are refused. Tokens of the global control plane's keys stay valid."
            .into(),
        ..TokenChange::default()
    };
    Ok(Some((ops, change)))
}
