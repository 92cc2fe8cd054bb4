//! Explains a call to a host outside of the mesh, about which the caller's MeshPassthrough decides.

use std::net::IpAddr;

use ursa_model::{
    Kind, ResourceKey,
    kind::{
        dataplane::Dataplane,
        mesh,
        mesh_passthrough::{PassthroughConf, PassthroughMatch, PassthroughMatchType, PassthroughMode, PassthroughProtocol, parse_network},
    },
    labels,
    proxy_faults::CAPTURES_ALL,
};
use ursa_policy::ParsedResource;
use ursa_traffic::{CalledServicePort, TrafficEdge, outcome::PASSTHROUGH};

use super::{
    CallFinding, CallProxyPair, CallStep,
    mesh::{MeshDiagnosisState, listed},
    name::ParsedName,
};
use crate::evidence;

/// The host that the user asks about.
struct Host {
    name: String,
    address: Option<IpAddr>,
    port: u32,
    /// `None` if the user named no scheme.
    is_tls: Option<bool>,
}

/// Whether an entry of a MeshPassthrough names this address, or a network that has it.
pub(crate) fn has_address(entry: &PassthroughMatch, address: IpAddr) -> bool {
    let Some((network, bits)) = parse_network(&entry.value) else {
        return entry.value.parse() == Ok(address);
    };
    match (network, address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

impl Host {
    fn parse(text: &str) -> Option<Self> {
        let ParsedName { kind: None, host, port } = ParsedName::parse(text) else {
            return None;
        };
        Some(Self {
            address: host.trim_matches(['[', ']']).parse().ok(),
            name: host,
            port: port.map_or(Some(443), |port| port.parse().ok())?,
            is_tls: match text.split_once("://") {
                Some(("https" | "wss", _)) => Some(true),
                Some(("http" | "ws", _)) => Some(false),
                _ => None,
            },
        })
    }

    /// Whether an entry allows the call. `None` if that depends on the address of a name.
    fn is_allowed_by(&self, entry: &PassthroughMatch) -> Option<bool> {
        let differs = |is_tls| {
            if is_tls {
                entry.protocol.is_http()
            } else {
                entry.protocol == PassthroughProtocol::Tls
            }
        };
        if entry.port.is_some_and(|port| port != self.port) || self.is_tls.is_some_and(differs) {
            return Some(false);
        }
        let value = entry.value.trim_end_matches('.').to_ascii_lowercase();
        Some(match entry.kind {
            PassthroughMatchType::Domain => value.strip_prefix('*').map_or(value == self.name, |end| self.name.ends_with(end)),
            PassthroughMatchType::IP | PassthroughMatchType::CIDR => has_address(entry, self.address?),
        })
    }

    /// Whether the host cannot be a misspelt service. A private address or a name such as `shop.prod` counts only if an entry names it.
    fn is_outside(&self, state: &MeshDiagnosisState<'_>, is_named: bool) -> bool {
        let labels = Vec::from_iter(self.name.split('.'));
        let mut namespaces = state.proxies.iter().filter_map(|proxy| proxy.resource.label(labels::K8S_NAMESPACE));
        // A Pod of a headless Service has the name `POD.SERVICE.NAMESPACE`.
        let mut services = state
            .picture
            .destinations
            .iter()
            .map(|one| ursa_rollout::service_name(one.resource()));
        let is_pod = labels.len() == 3 && self.name.rsplit_once('.').is_some_and(|(pod, _)| services.any(|name| name == pod));
        match (self.address, &labels[..]) {
            (Some(address), _) if address.is_loopback() => false,
            _ if is_named || is_pod => is_named,
            // The virtual IPs of services begin at 240.0.0.0.
            (Some(IpAddr::V4(address)), _) => !address.is_private() && address.octets()[0] < 240,
            (Some(IpAddr::V6(address)), _) => !address.is_unique_local(),
            (None, [] | [_] | [.., "local" | "svc"]) => false,
            (None, [.., last]) => (labels.len() > 2 || self.is_tls == Some(true)) && !namespaces.any(|namespace| namespace == *last),
        }
    }
}

/// Returns the finding about a name that is no service, and the ends of the call if the sidecar lets it through. Returns `None` if the
/// name is more likely a misspelt service.
pub(super) fn explain(
    state: &MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    text: &str,
) -> Option<(CallFinding, Option<CallProxyPair>)> {
    let (host, matched) = (Host::parse(text)?, state.matched(caller));
    let rule = matched.proxy.get(&Kind::MeshPassthrough);
    let conf: Option<PassthroughConf> = rule.and_then(|rule| rule.conf());
    let entries = conf.as_ref().and_then(|conf| conf.append_match.as_deref()).unwrap_or_default();
    let allowing = entries.iter().find(|entry| host.is_allowed_by(entry) == Some(true));
    // A Pod may have a public address, as in IPv6 clusters.
    let is_pod = host
        .address
        .is_some_and(|address| super::pod::find(state, caller, address, None).is_some());
    if is_pod || !host.is_outside(state, allowing.is_some_and(|entry| entry.value != "*")) {
        return None;
    }
    let (name, title) = (caller.resource.display_name(), format!("{}:{}", host.name, host.port));
    let message = |rest: &str| format!("{title} is outside of the mesh, and {rest}");
    if caller.resource.label(labels::K8S_NAMESPACE).is_none() && caller.resource.label(CAPTURES_ALL.0).is_none() {
        let rest = format!("{name} does not report that such calls pass its sidecar");
        let advice = "Ursa sees them with a MeshExternalService, or after `dataplane transparent-proxy install --capture-all`";
        return Some((CallFinding::unknown(CallStep::Name, message(&rest), advice), None));
    }
    let policies = listed(rule.iter().flat_map(|rule| &rule.origins).map(|origin| &origin.policy.name));
    let stored = ResourceKey::mesh_itself(state.mesh).ok().and_then(|key| state.catalog.get(&key));
    let advice = "Allow it in `appendMatch` of a MeshPassthrough, or write a MeshExternalService";
    let blocked = |rest: String| CallFinding::failed(CallStep::Permission, message(&rest), advice);
    let finding = match (conf.as_ref().map(PassthroughConf::mode), allowing) {
        (None, _) if stored.is_some_and(|stored| mesh::is_closed(&stored.labels)) => {
            blocked(format!("the Mesh has the label {}: closed", mesh::OUTBOUND))
        }
        (None, _) => CallFinding::ok(CallStep::Permission, message(&format!("no MeshPassthrough limits {name}"))),
        (Some(PassthroughMode::All), _) | (Some(PassthroughMode::Matched), Some(_)) => {
            CallFinding::ok(CallStep::Permission, message(&format!("MeshPassthrough {policies} allows it")))
        }
        (Some(PassthroughMode::Matched), None) if entries.iter().any(|entry| host.is_allowed_by(entry).is_none()) => {
            let rest = format!("MeshPassthrough {policies} allows this port only at some addresses");
            CallFinding::unknown(CallStep::Permission, message(&rest), "Ask again with the host's address")
        }
        (Some(_), _) => blocked(format!("MeshPassthrough {policies} does not allow it")),
    };
    // Requests count for the entry that allows them.
    let of_entry = |entry: &PassthroughMatch| {
        format!(
            "{}:{}",
            entry.value,
            entry.port.map_or_else(|| "*".to_owned(), |port| port.to_string())
        )
    };
    let counted_as = allowing.filter(|entry| entry.protocol.is_http()).map_or(title, of_entry);
    let ends = (!finding.has_failed()).then(|| CallProxyPair {
        caller: caller.resource.clone(),
        cluster: PASSTHROUGH.to_owned(),
        backends: Vec::new(),
        called: None,
        edge: TrafficEdge {
            mesh: state.mesh.to_owned(),
            from: evidence::caller(&caller.resource),
            to: CalledServicePort::host(counted_as),
        },
        timeouts: String::new(),
        limits: String::new(),
        names_path: false,
        is_tcp: false,
    });
    Some((finding, ends))
}
