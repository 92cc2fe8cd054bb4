//! Says what a proxy can still do without its control plane. A proxy that is disconnected, lost or revoked keeps its configuration, and
//! calls on until its certificate expires. Only a denial stops it earlier.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{Resource, Timestamp, kind::dataplane::Dataplane};
use ursa_policy::ParsedResource;

use super::{
    CallFinding, CallStep,
    mesh::{MeshDiagnosisState, Security, listed},
};
use crate::evidence;

/// Time after a revocation in which a proxy may still get a certificate, in milliseconds.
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
        format!("{message}. If its sidecar still runs, it can make calls{until}"),
        format!("{advice}. To stop its calls, run {}", deny_command(&proxy.resource)),
    ))
}

/// Returns the warning for revoked proxy tokens: until when their holders can still call, and how to stop that. `is_holder` selects the
/// proxies that have used them.
pub fn after_revocation(state: &MeshDiagnosisState<'_>, is_holder: impl Fn(&Resource) -> bool) -> String {
    let lost = state.lost.iter().map(|(proxy, _)| proxy);
    let holders = Vec::from_iter(
        state
            .proxies
            .iter()
            .chain(lost)
            .map(|proxy| &*proxy.resource)
            .filter(|proxy| is_holder(proxy)),
    );
    let commands = BTreeSet::from_iter(holders.iter().map(|proxy| deny_command(proxy)));
    let stop = match commands.is_empty() {
        true => format!("`ursactl deny WORKLOAD --not-running --mesh {}`", state.mesh),
        false => listed(&commands),
    };
    let stop = format!("To stop the calls now, run {stop}. That also stops the workload's other instances");
    let Some(bound) = state.latest_expiry(Timestamp(state.now.0 + LAST_CERTIFICATE_MS)) else {
        return format!(
            "a proxy that runs can still make calls for as long as it runs, because it needs no certificate of its zone. {stop}"
        );
    };
    let known = holders.iter().filter_map(|proxy| state.certificate_expiry(proxy)).max();
    let until = match known.filter(|expiry| *expiry > state.now) {
        Some(known) => format!(
            "{}. A copy of the token may have got one that lasts until {}",
            known.rfc3339(),
            bound.max(known).rfc3339()
        ),
        None => format!("{} at the latest", bound.rfc3339()),
    };
    format!("a proxy can still make calls until its certificate expires, at {until}. {stop}")
}
