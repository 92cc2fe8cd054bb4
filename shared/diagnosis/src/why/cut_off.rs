//! Says what a proxy can still do without its control plane. A proxy that is disconnected or lost keeps its configuration, and calls on
//! until its certificate expires. A denial or the revocation of its token stops it earlier.

use std::{collections::BTreeSet, sync::Arc};

use ursa_api::tokens::TokenInfo;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp, kind::dataplane::Dataplane, labels};
use ursa_policy::ParsedResource;

use super::{
    CallFinding, CallStep,
    mesh::{MeshDiagnosisState, Security, listed},
};
use crate::evidence;

type Proxy = ParsedResource<Dataplane>;

/// Time after the removal of a key in which a proxy may still get a certificate, in milliseconds.
const LAST_CERTIFICATE_MS: u64 = 60_000;

/// Returns the command that shuts a proxy's workload out.
fn deny_command(proxy: &Resource) -> String {
    let mesh = if proxy.mesh() == "default" {
        String::new()
    } else {
        format!(" --mesh {}", proxy.mesh())
    };
    format!("`ursactl deny {}{mesh}`", evidence::caller(proxy))
}

/// Returns the finding for a caller that is not connected, but whose certificate may still be valid. `message` says what has happened.
/// Returns `None` if the caller has no such certificate.
pub(super) fn may_still_call(
    state: &MeshDiagnosisState<'_>,
    proxy: &Arc<ParsedResource<Dataplane>>,
    message: &str,
    advice: &str,
) -> Option<CallFinding> {
    let lost = state.lost_at(&proxy.resource);
    let expiry = lost.map_or_else(|| state.certificate_expiry(&proxy.resource), |lost| state.latest_expiry(lost));
    let until = match (state.security(proxy), expiry) {
        (Security::None, _) if lost.is_some() => String::new(),
        (Security::Certificate(_), None) => String::new(),
        (Security::Certificate(_), Some(expiry)) if expiry > state.now => {
            let bound = if lost.is_some() { " at the latest" } else { "" };
            format!(" until its certificate expires, at {}{bound}", expiry.rfc3339())
        }
        _ => return None,
    };
    Some(CallFinding::unknown(
        CallStep::Caller,
        format!("{message}. If its sidecar still runs and its token is not revoked, it can make calls{until}"),
        format!(
            "{advice}. To stop its calls, revoke its token. {} stops all instances of its workload",
            deny_command(&proxy.resource)
        ),
    ))
}

/// Returns the commands that shut these proxies out, as advice.
fn deny_advice(state: &MeshDiagnosisState<'_>, proxies: &[&Proxy]) -> String {
    let commands = BTreeSet::from_iter(proxies.iter().map(|proxy| deny_command(&proxy.resource)));
    let stop = match commands.is_empty() {
        true => format!("`ursactl deny WORKLOAD --not-running --mesh {}`", state.mesh),
        false => listed(&commands),
    };
    format!("To stop the calls now, run {stop}. That also stops the workload's other instances")
}

/// Returns the warning for removed signing keys. Their tokens' certificates stay valid, because a refusal would stop the whole mesh.
pub fn after_key_removal(state: &MeshDiagnosisState<'_>) -> String {
    let until = match state.latest_expiry(Timestamp(state.now.0 + LAST_CERTIFICATE_MS)) {
        Some(bound) => format!("until its certificate expires, at {} at the latest", bound.rfc3339()),
        None => "for as long as it runs".to_owned(),
    };
    format!("a proxy can still make calls {until}. To stop one now, run `ursactl token revoke` for its token")
}

/// What the revocation of a proxy's token does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevocationEffect {
    /// The paths of the SPIFFE IDs that the token may have got. It is empty if they are not known.
    pub paths: BTreeSet<String>,
    /// Why a holder of the token can still make calls, if it can.
    pub warning: Option<String>,
}

/// Returns what the revocation of a proxy's token does.
pub fn after_revocation(state: &MeshDiagnosisState<'_>, token: &TokenInfo) -> RevocationEffect {
    let proxies = || {
        state
            .proxies
            .iter()
            .chain(state.lost.iter().map(|(proxy, _)| proxy))
            .map(|proxy| &**proxy)
    };
    let is_holder = |proxy: &&Proxy| {
        let proxy = &proxy.resource;
        let namespace = proxy.label(labels::K8S_NAMESPACE).map(|namespace| format!(".{namespace}"));
        let name = format!("{}{}", proxy.display_name(), namespace.unwrap_or_default());
        let in_zone = format!("{name} in {}", proxy.zone().unwrap_or_default());
        let mut holders = token
            .used_by
            .names
            .iter()
            .chain([&token.holder])
            .filter(|holder| !holder.is_empty());
        holders.any(|holder| *holder == name || *holder == in_zone || holder == proxy.workload())
    };
    let mut holders = Vec::from_iter(proxies().filter(is_holder));
    if holders.is_empty() && !token.workload.is_empty() {
        holders.extend(proxies().filter(|proxy| proxy.resource.workload() == token.workload));
    }
    let absent = absent_holder(state, token).filter(|_| holders.is_empty());
    // A token without a holder fits every proxy, so those that use it now do not show what it has got before.
    let possible = holders.iter().copied().chain(&absent).filter(|_| !token.holder.is_empty());
    let zones = BTreeSet::from_iter(proxies().chain(&absent).map(|proxy| state.zone(&proxy.resource)));
    let ids = possible.flat_map(|proxy| zones.iter().flat_map(move |zone| state.spiffe_ids(proxy, zone)));
    let path = |id: String| Some(format!("/{}", id.splitn(4, '/').nth(3)?));
    let has_own_certificate = |proxy: &&Proxy| state.security(proxy) != Security::None && !state.has_spire_identity(proxy);
    let older = state.older_zones();
    let why = if state.latest_expiry(state.now).is_none() && holders.is_empty() || !holders.iter().all(has_own_certificate) {
        Some("a proxy that has no certificate from its zone, as with SPIRE, can still make calls for as long as it runs".to_owned())
    } else {
        (!older.is_empty()).then(|| {
            format!(
                "calls from and to {} work until the certificate expires, because only zones of Ursa 0.8 or later revoke certificates",
                listed(older)
            )
        })
    };
    RevocationEffect {
        paths: ids.filter_map(path).collect(),
        warning: why.map(|why| format!("{why}. {}", deny_advice(state, &holders))),
    }
}

/// Returns a proxy of the token's workload on a machine. Returns `None` for a token without a workload, and for one whose name has a
/// namespace, as that of a Pod has.
fn absent_holder(state: &MeshDiagnosisState<'_>, token: &TokenInfo) -> Option<Proxy> {
    let is_of_machine = !token.workload.is_empty() && !token.holder.contains('.');
    let key = ResourceKey::new(Kind::Dataplane, state.mesh, &token.holder)
        .ok()
        .filter(|_| is_of_machine)?;
    let own = [(labels::WORKLOAD, token.workload.as_str()), (labels::ENV, labels::UNIVERSAL)];
    let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Some(ParsedResource {
        resource: Arc::new(Resource::unstored(key, own.into(), serde_json::Value::Null)),
        spec: Dataplane::default(),
    })
}
