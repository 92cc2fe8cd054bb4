//! Probes the ingresses of other zones, so that a failed zone does not break calls from this zone. The global control plane cannot tell
//! whether a zone has failed, because a zone keeps working without the global control plane. The inputs are the `ZoneSnapshot`s, and the
//! zones in which connected proxies have endpoints. The outputs are [`UnreachableIngresses`] and [`DistanceByZone`] for the next snapshot, an
//! event and a metric. A probe opens a TCP connection to the address that proxies use, and sends nothing. If a zone is reachable only
//! through a relay zone, the probe also goes through the tunnel from the relay to that zone. `zone-cp/envoy/src/endpoints/remote.rs` uses
//! the result.

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc, time::Duration};

use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream::FuturesUnordered,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use ursa_model::{kind::mesh::OFFLINE_ZONES, relay};
use ursa_runtime::{
    heartbeat,
    lease::{Deadline, within},
    outbound::TcpConnector,
    tls::client_hello,
};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};
use ursa_zone_world::{
    addresses::{DistanceByZone, IngressKey, UnreachableIngresses, ZoneDistance, authority},
    changes::ConfigDependencyKey,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::connections::ProxyRegistry;

mod distances;
mod probes;

use distances::ZoneDistances;
use probes::{AT_ONCE, Action, Event, INTERVAL, Ingress, Ingresses, Probes};

/// Connect timeout of a probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The unreachable ingresses of other zones, and the distance to each zone.
#[derive(Clone, Debug, Default)]
pub struct ProbeResults {
    pub silent: Arc<UnreachableIngresses>,
    pub distances: Arc<DistanceByZone>,
}

/// Publishes the [`ProbeResults`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct IngressReachability(watch::Sender<ProbeResults>);

impl IngressReachability {
    pub fn subscribe(&self) -> watch::Receiver<ProbeResults> {
        self.0.subscribe()
    }

    /// Publishes new probe results, and returns whether they changed. If `silent` or `distances` is unchanged, its existing `Arc` is kept.
    fn publish(&self, silent: UnreachableIngresses, distances: DistanceByZone) -> bool {
        fn update<T: PartialEq>(known: &mut Arc<T>, now: T) -> bool {
            let differs = **known != now;
            if differs {
                *known = Arc::new(now);
            }
            differs
        }
        self.0
            .send_if_modified(|known| update(&mut known.silent, silent) | update(&mut known.distances, distances))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ZoneLabel {
    zone_name: String,
}

/// A gauge of unreachable ingresses by zone. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct IngressMetrics(Family<ZoneLabel, Gauge>);

impl IngressMetrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "zone_ingresses_silent",
            "Ingresses of another zone that do not answer this one",
            self.0.clone(),
        );
    }

    fn show(&self, probes: &Probes) {
        self.0.clear();
        for (ingress, is_silent) in probes.all() {
            let label = ZoneLabel {
                zone_name: ingress.zone.to_string(),
            };
            self.0.get_or_create(&label).inc_by(i64::from(is_silent));
        }
    }
}

/// The task that probes the ingresses of other zones, and publishes the unreachable ones.
pub struct IngressProber {
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub connections: ProxyRegistry,
    pub reachability: IngressReachability,
    pub events: EventRecorder,
    pub metrics: IngressMetrics,
}

impl IngressProber {
    /// Runs until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut probes, mut distances) = (Probes::default(), ZoneDistances::default());
            let (mut under_way, mut first_probes) = (FuturesUnordered::<Probe>::new(), FuturesUnordered::<Probe>::new());
            let mut look = heartbeat::every_spread(INTERVAL, &cancel);
            let mut worlds = self.worlds.clone();
            worlds.mark_changed();
            let mut known_meshes = Vec::new();
            loop {
                let next = probes.next();
                let event = tokio::select! {
                    biased;
                    goes_on = look.tick() => {
                        if !goes_on {
                            return;
                        }
                        first_probes.extend(self.measure_new_zones(&mut distances, first_probes.len()));
                        self.targets_event()
                    }
                    Some((socket, zone, round_trip)) = under_way.next() => match round_trip {
                        Some(round_trip) => {
                            distances.measured(&zone, round_trip, Instant::now());
                            Event::Answered(socket)
                        }
                        None => Event::Missed(socket),
                    },
                    Some((_, zone, round_trip)) = first_probes.next() => {
                        distances.measured(&zone, round_trip.unwrap_or_default(), Instant::now());
                        Event::Due
                    }
                    () = due(next) => Event::Due,
                    Ok(()) = worlds.changed() => {
                        let meshes: Vec<_> = spanning(&worlds.borrow()).map(|mesh| (mesh.addresses.clone(), mesh.names.clone())).collect();
                        let is_same = |(a, b): (&(Arc<_>, Arc<_>), &(Arc<_>, Arc<_>))| Arc::ptr_eq(&a.0, &b.0) && Arc::ptr_eq(&a.1, &b.1);
                        if meshes.len() != known_meshes.len() || !meshes.iter().zip(&known_meshes).all(is_same) {
                            first_probes.extend(self.measure_new_zones(&mut distances, first_probes.len()));
                        }
                        known_meshes = meshes;
                        continue;
                    }
                };
                let is_look = matches!(event, Event::Wanted(_));
                // Refresh the ingress list before counting the failure. An ingress that stopped
                // gracefully has withdrawn its address, and must not be reported as unreachable.
                if matches!(event, Event::Missed(_)) {
                    probes.handle(self.targets_event(), Instant::now(), rand::random());
                }
                for action in probes.handle(event, Instant::now(), rand::random()) {
                    match action {
                        Action::Probe(socket, ingress) => under_way.push(probe(socket, ingress)),
                        Action::FellSilent(socket, ingress) => self.record_event(EventReason::IngressSilent, &socket, &ingress),
                        Action::AnswersAgain(socket, ingress) => self.record_event(EventReason::IngressAnswers, &socket, &ingress),
                    }
                }
                let changed = self.reachability.publish(probes.silent(), distances.far_zones());
                if changed || is_look {
                    self.metrics.show(&probes);
                }
            }
        })
    }

    /// Starts one probe for each zone whose network distance (round-trip time) is not known yet, so that the first call to that zone has
    /// the right timeouts. `running` is the number of such probes in progress.
    fn measure_new_zones(&self, distances: &mut ZoneDistances, running: usize) -> Vec<Probe> {
        let world = self.worlds.borrow().clone();
        let all = spanning(&world).flat_map(ingresses_of);
        let all: Vec<_> = all.filter(|(_, ingress)| *ingress.zone != *world.zone.as_str()).collect();
        let zones: BTreeSet<_> = all.iter().map(|(_, ingress)| ingress.zone.clone()).collect();
        distances.retain(|zone| zones.contains(zone));
        let new = all.into_iter().filter(|(_, ingress)| distances.add(&ingress.zone, Instant::now()));
        let new = new.take(AT_ONCE.saturating_sub(running));
        new.map(|(socket, ingress)| probe(socket, ingress)).collect()
    }

    /// Returns the event with the ingresses to probe now.
    fn targets_event(&self) -> Event {
        let world = self.worlds.borrow().clone();
        Event::Wanted(wanted(&world, &self.connections))
    }

    fn record_event(&self, reason: EventReason, key: &IngressKey, ingress: &Ingress) {
        let (zone, socket) = (ingress.zone.as_ref(), &key.socket);
        let message = match reason {
            EventReason::IngressSilent if key.hidden_zone.is_some() => {
                warn!(other = zone, %socket, "a hidden zone does not respond through its relay");
                format!("it does not answer through its relay at {socket}; the log of its ingress says why no tunnel is open")
            }
            EventReason::IngressSilent => {
                warn!(other = zone, %socket, "an ingress of another zone does not respond");
                format!(
                    "its ingress {socket} does not answer the control plane of this zone; label {OFFLINE_ZONES} of a Mesh sets how its services are treated"
                )
            }
            _ => {
                info!(other = zone, %socket, "an ingress of another zone responds again");
                format!("its ingress {socket} answers again")
            }
        };
        self.events.record(NewEvent::new(reason, EventSubject::zone(zone), message));
    }
}

async fn due(at: Option<Instant>) {
    match at {
        Some(at) => Deadline::at(at).passed().await,
        None => future::pending().await,
    }
}

/// Returns the ingresses to probe: those of the zones in which a connected proxy has endpoints.
fn wanted(world: &ZoneSnapshot, connections: &ProxyRegistry) -> Ingresses {
    let mut wanted = Ingresses::new();
    for (name, mesh) in &world.meshes {
        for (socket, ingress) in ingresses_of(mesh) {
            // A zone that is reachable only through a relay zone also probes its own ingress through that relay. This detects a missing
            // tunnel before any call fails.
            if ingress.zone == mesh.zone || connections.is_read(name, &ConfigDependencyKey::Ingresses(ingress.zone.clone())) {
                wanted.entry(socket).or_insert(ingress);
            }
        }
    }
    wanted
}

/// Returns the meshes that have a MeshMultiZoneService. Only these services have timeouts that depend on the network distance to other
/// zones.
fn spanning(world: &ZoneSnapshot) -> impl Iterator<Item = &MeshSnapshot> {
    let meshes = world.meshes.values().map(|mesh| -> &MeshSnapshot { mesh });
    meshes.filter(|mesh| !mesh.multi_zone_services.is_empty())
}

/// Returns the zone ingresses of a mesh that may be probed. These are the ingresses of other zones, and also this zone's own if this zone
/// is reachable only through a relay zone.
fn ingresses_of(mesh: &MeshSnapshot) -> Vec<(IngressKey, Ingress)> {
    let mut all = Vec::new();
    for address in mesh.addresses.iter() {
        let is_probed = |zone: &&str| **zone != *mesh.zone || mesh.relays.relay_of(zone).is_some();
        let Some(zone) = address.resource.zone().filter(is_probed) else {
            continue;
        };
        let sockets = mesh.ingress_sockets(&address.spec.address, address.spec.port).into_iter();
        let allowed = sockets.filter(|(socket, _)| can_be_probed(socket.ip));
        let ingress = |other| Ingress {
            zone: zone.into(),
            other,
            behind_proxy: (!mesh.relays.forward_ports.is_empty()).then(|| (address.spec.address.clone(), address.spec.port)),
        };
        all.extend(allowed.map(|(socket, other)| (mesh.ingress_key(zone, &socket), ingress(other))));
    }
    all
}

/// Whether an address may be probed. Link-local addresses are excluded: clouds serve instance metadata there, and another zone must not make this
/// control plane connect to it.
fn can_be_probed(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => !(ip.is_link_local() || ip.is_multicast() || ip.is_broadcast()),
        IpAddr::V6(ip) => !(ip.is_unicast_link_local() || ip.is_multicast()),
    }
}

/// A running probe. It yields the ingress, its zone, and the round trip if the ingress answers.
type Probe = BoxFuture<'static, (IngressKey, Arc<str>, Option<Duration>)>;

fn probe(key: IngressKey, ingress: Ingress) -> Probe {
    Box::pin(async move {
        let once = async || within(CONNECT_TIMEOUT, Box::pin(round_trip(&key, &ingress))).await.ok()?.ok();
        let mut took = once().await;
        // Measure a slow ingress twice, because a lost packet or a busy machine may have caused the delay.
        if let Some(first) = took.filter(|first| ZoneDistance::of(*first) > ZoneDistance::Region) {
            took = Some(first.min(once().await.unwrap_or(first)));
        }
        (key, ingress.zone, took)
    })
}

/// Measures how long a zone ingress takes to accept a connection at any of its addresses. For a zone behind a relay zone, it measures how
/// long that zone takes to respond through the relay.
async fn round_trip(key: &IngressKey, ingress: &Ingress) -> io::Result<Duration> {
    let began = Instant::now();
    // If the ingress is behind an HTTP proxy, connect through that proxy. `key.socket` is useless for the probe in this case: it belongs to
    // this zone's own ingress, which accepts every connection.
    if let (Some((host, port)), None) = (&ingress.behind_proxy, &key.hidden_zone) {
        if host.parse().is_ok_and(|ip| !can_be_probed(ip)) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        TcpConnector::from_environment().connect_to(&authority(host, *port)).await?;
        return Ok(began.elapsed());
    }
    let addresses = [Some(key.socket.ip), ingress.other.filter(|ip| can_be_probed(*ip))];
    let connect = |ip: IpAddr| -> BoxFuture<'static, io::Result<TcpStream>> { Box::pin(TcpStream::connect((ip, key.socket.port))) };
    let connecting = future::select_ok(addresses.into_iter().flatten().map(connect));
    let (mut connection, _) = connecting.await?;
    let Some(zone) = &key.hidden_zone else { return Ok(began.elapsed()) };
    let hello = client_hello(&relay::probe_sni(zone)).ok_or(io::ErrorKind::InvalidInput)?;
    let began = Instant::now();
    connection.write_all(&hello).await?;
    connection.read_u8().await.map(|_| began.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_and_multicast_addresses_are_never_probed() {
        let asked = |ip: &str| can_be_probed(ip.parse().unwrap());
        assert!(["127.0.2.2", "10.0.0.1", "2001:db8::1", "fd00::1"].into_iter().all(asked));
        let never = [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::1",
            "224.0.0.1",
            "ff02::1",
            "255.255.255.255",
        ];
        assert!(!never.into_iter().any(asked));
    }
}
