//! Decides whether a disconnected proxy outlasts its lease, because nothing else can take its calls. That can hold for the last instances
//! of a service, and for a zone's last ingresses and egresses.
//!
//! The zone does not see the calls from other zones. So such a proxy stays unless something shows that it is dead or not needed.

use std::{cell::OnceCell, collections::HashSet, time::Duration};

use tokio::time::Instant;
use ursa_model::{Kri, kind::dataplane::Dataplane};
use ursa_policy::ParsedResource;
use ursa_zone_world::{
    instances::takes_calls,
    phase::ProxyPhase,
    proxy::ProxyId,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::connections::{CallResult, ConnectedProxies, ProxyRegistry};

/// A proxy counts as dead when this zone's callers have not reached its services for this long.
const UNREACHABLE_FOR: Duration = Duration::from_secs(30);
/// How long a proxy without a MeshIdentity is kept without an answered call.
const WITHOUT_CERTIFICATE: Duration = Duration::from_secs(24 * 3600);

type Proxy = ParsedResource<Dataplane>;

/// Judges the disconnected proxies in one pass of the reconciler.
pub(super) struct LastInstances<'a> {
    world: &'a ZoneSnapshot,
    connected: &'a ConnectedProxies,
    registry: &'a ProxyRegistry,
    /// The addresses and ports of the connected proxies' inbounds.
    taken: OnceCell<HashSet<(&'a str, u32)>>,
}

fn sockets(proxy: &Proxy) -> impl Iterator<Item = (&str, u32)> {
    let networking = &proxy.spec.networking;
    networking.inbound.iter().map(|inbound| (networking.address.as_str(), inbound.port))
}

impl<'a> LastInstances<'a> {
    pub(super) fn new(world: &'a ZoneSnapshot, connected: &'a ConnectedProxies, registry: &'a ProxyRegistry) -> Self {
        Self {
            world,
            connected,
            registry,
            taken: OnceCell::new(),
        }
    }

    /// Whether the Dataplane of a proxy that has been disconnected `since` then must stay.
    pub(super) fn must_keep(&self, id: &ProxyId, since: Instant) -> bool {
        let Some((mesh, proxy)) = self.find(id) else { return false };
        if ProxyPhase::of(&proxy.resource) != ProxyPhase::Serving || !self.is_last(mesh, proxy) || self.has_lost_address(proxy) {
            return false;
        }
        let (mut last_sign, mut is_unreachable) = (since, false);
        for port in ports(mesh, proxy) {
            match self.registry.call_result(&port.to_string()) {
                Some(CallResult::Answered(at)) => last_sign = last_sign.max(at),
                Some(CallResult::Unreachable { first, last }) => is_unreachable |= first.max(since) + UNREACHABLE_FOR <= last,
                None => {}
            }
        }
        let identity = mesh.identities_of(proxy).first().copied();
        let lifetime = identity.map_or(WITHOUT_CERTIFICATE, |identity| identity.spec.certificate_lifetime());
        last_sign.elapsed()
            < if is_unreachable {
                UNREACHABLE_FOR
            } else {
                lifetime.max(UNREACHABLE_FOR)
            }
    }

    fn find(&self, id: &ProxyId) -> Option<(&'a MeshSnapshot, &'a Proxy)> {
        let mesh: &MeshSnapshot = self.world.mesh(&id.mesh)?;
        Some((mesh, mesh.dataplanes.get(&id.name)?.as_ref()))
    }

    /// Whether a proxy has a service, an ingress or an egress for which no connected proxy takes calls.
    fn is_last(&self, mesh: &MeshSnapshot, proxy: &Proxy) -> bool {
        let serves = |other: &Proxy| {
            ProxyPhase::of(&other.resource) == ProxyPhase::Serving
                && self.connected.contains_key(&ProxyId::new(&mesh.mesh, other.resource.name()))
        };
        let is_last_of = |has: fn((bool, bool)) -> bool| {
            let has = |proxy: &Proxy| has(proxy.spec.zone_listeners());
            has(proxy) && !mesh.dataplanes.values().any(|other| has(other) && serves(other))
        };
        let mut services = mesh.selection.services_of(proxy).filter_map(|name| mesh.selection.behind(name));
        let is_called = proxy.spec.networking.inbound.iter().any(|inbound| inbound.is_ready());
        is_called && services.any(|instances| !instances.iter().any(|other| serves(other) && takes_calls(other)))
            || is_last_of(|(ingress, _)| ingress)
            || is_last_of(|(_, egress)| egress)
    }

    /// Whether a connected proxy now has an address and port of this one. Without mutual TLS, it would answer this proxy's calls.
    fn has_lost_address(&self, proxy: &Proxy) -> bool {
        let connected = || self.connected.keys().filter_map(|id| self.find(id));
        let taken = self
            .taken
            .get_or_init(|| connected().flat_map(|(_, proxy)| sockets(proxy)).collect());
        sockets(proxy).any(|socket| taken.contains(&socket))
    }
}

/// Returns the KRIs of the ports under which callers report their calls to a proxy.
fn ports(mesh: &MeshSnapshot, proxy: &Proxy) -> Vec<Kri> {
    let mut ports = Vec::new();
    for service in mesh.selection.services_of(proxy).filter_map(|name| mesh.services.get(name)) {
        let spanning = mesh.multi_zone_services_of(&service.resource).map(|multi| multi.kri());
        for destination in spanning.chain([service.kri()]).filter_map(|kri| mesh.destinations.get(&kri)) {
            ports.extend(
                destination
                    .ports()
                    .iter()
                    .map(|port| destination.kri().with_section(port.section())),
            );
        }
    }
    ports
}
