//! Probes the ingresses of other zones, so that a failed zone does not break calls from this one. The global cannot know this, because a zone works
//! without it.
//! In: the worlds, and which zones' endpoints the connected proxies have. Out: [`Silent`] for the next world, an event and a metric.
//! A probe opens a TCP connection to the address that proxies use, and sends nothing. `zone-cp/envoy/src/endpoints.rs` uses the result.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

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
use tokio::{net::TcpStream, sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use ursa_model::kind::mesh::OFFLINE_ZONES;
use ursa_runtime::{
    heartbeat,
    lease::{Deadline, within},
};
use ursa_state::events::{Reason, Recorder, Report, Subject};
use ursa_zone_world::{
    addresses::{Silent, Socket},
    changes::Topic,
    world::World,
};

use crate::connections::Connections;

mod probes;

use probes::{Action, Event, INTERVAL, Ingress, Ingresses, Probes};

/// Connect timeout of a probe.
const PATIENCE: Duration = Duration::from_secs(2);

/// The current set of unreachable ingresses ([`Silent`]). Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Reachability(watch::Sender<Arc<Silent>>);

impl Reachability {
    pub fn subscribe(&self) -> watch::Receiver<Arc<Silent>> {
        self.0.subscribe()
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
pub struct Prober {
    pub worlds: watch::Receiver<Arc<World>>,
    pub connections: Connections,
    pub reachability: Reachability,
    pub events: Recorder,
    pub metrics: IngressMetrics,
}

impl Prober {
    /// Runs until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut probes = Probes::default();
            let mut under_way = FuturesUnordered::new();
            let mut look = heartbeat::every_spread(INTERVAL, &cancel);
            loop {
                let next = probes.next();
                let event = tokio::select! {
                    biased;
                    goes_on = look.tick() => {
                        if !goes_on {
                            return;
                        }
                        self.look()
                    }
                    Some(ended) = under_way.next() => ended,
                    () = due(next) => Event::Due,
                };
                let is_look = matches!(event, Event::Wanted(_));
                // An ingress that stopped in an orderly way has withdrawn its address. It is gone, not unreachable.
                if matches!(event, Event::Missed(_)) {
                    probes.handle(self.look(), Instant::now(), rand::random());
                }
                for action in probes.handle(event, Instant::now(), rand::random()) {
                    match action {
                        Action::Probe(socket, ingress) => under_way.push(probe(socket, ingress)),
                        Action::FellSilent(socket, ingress) => self.tell(Reason::IngressSilent, &socket, &ingress),
                        Action::AnswersAgain(socket, ingress) => self.tell(Reason::IngressAnswers, &socket, &ingress),
                    }
                }
                let silent = probes.silent();
                let changed = self.reachability.0.send_if_modified(|before| {
                    let differs = **before != silent;
                    if differs {
                        *before = Arc::new(silent);
                    }
                    differs
                });
                if changed || is_look {
                    self.metrics.show(&probes);
                }
            }
        })
    }

    /// Returns the event with the ingresses to probe now.
    fn look(&self) -> Event {
        let world = self.worlds.borrow().clone();
        Event::Wanted(wanted(&world, &self.connections))
    }

    fn tell(&self, reason: Reason, socket: &Socket, ingress: &Ingress) {
        let zone = ingress.zone.as_ref();
        let message = match reason {
            Reason::IngressSilent => {
                warn!(other = zone, %socket, "an ingress of another zone does not answer");
                format!(
                    "its ingress {socket} does not answer the control plane of this zone; label {OFFLINE_ZONES} of a Mesh sets how its services are treated"
                )
            }
            _ => {
                info!(other = zone, %socket, "an ingress of another zone answers again");
                format!("its ingress {socket} answers again")
            }
        };
        self.events.record(Report::new(reason, Subject::zone(zone), message));
    }
}

async fn due(at: Option<Instant>) {
    match at {
        Some(at) => Deadline::at(at).passed().await,
        None => future::pending().await,
    }
}

/// The ingresses of the other zones whose services some connected proxy has endpoints for.
fn wanted(world: &World, connections: &Connections) -> Ingresses {
    let mut wanted = Ingresses::new();
    for (name, mesh) in &world.meshes {
        for address in mesh.addresses.iter() {
            let Some(zone) = address.resource.zone().filter(|zone| *zone != world.zone.as_str()) else {
                continue;
            };
            let Some(socket) = mesh
                .socket(&address.spec.address, address.spec.port)
                .filter(|s| can_be_probed(s.ip))
            else {
                continue;
            };
            if connections.is_read(name, &Topic::Ingresses(zone.into())) {
                let other = mesh.names.other(&address.spec.address);
                wanted.entry(socket).or_insert_with(|| Ingress { zone: zone.into(), other });
            }
        }
    }
    wanted
}

/// Whether an address may be probed. Link-local addresses are excluded: clouds serve instance metadata there, and another zone must not make this
/// control plane connect to it.
fn can_be_probed(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => !(ip.is_link_local() || ip.is_multicast() || ip.is_broadcast()),
        IpAddr::V6(ip) => !(ip.is_unicast_link_local() || ip.is_multicast()),
    }
}

/// Whether one of an ingress' addresses accepts a connection.
async fn probe(socket: Socket, ingress: Ingress) -> Event {
    let addresses = [Some(socket.ip), ingress.other.filter(|ip| can_be_probed(*ip))];
    let connect = |ip: IpAddr| -> BoxFuture<'static, io::Result<TcpStream>> { Box::pin(TcpStream::connect((ip, socket.port))) };
    let any = future::select_ok(addresses.into_iter().flatten().map(connect));
    match within(PATIENCE, any).await {
        Ok(Ok(_)) => Event::Answered(socket),
        Ok(Err(_)) | Err(_) => Event::Missed(socket),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_makes_it_ask_at_an_address_of_one_link() {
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
