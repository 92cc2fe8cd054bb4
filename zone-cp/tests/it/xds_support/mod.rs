//! A model of Envoy as a delta ADS client, and a simulated connection between that model and the server's ADS state machine. The connection
//! delivers one message at a time.

#![allow(clippy::unwrap_used)]

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex},
};

use proptest::prelude::*;
use prost::Message as _;
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, ErrorDetail};
use ursa_zone_xds::{
    machine::{AdsAction, AdsEvent, AdsReport, AdsStateMachine},
    response::AdsResponse,
    server::LazyAdsResponse as _,
    snapshot::{ProxySnapshot, SharedXdsResources, XdsName, XdsResource, XdsResourceSet, XdsType},
};

/// Converts a response of the state machine into the protobuf message that a client receives.
pub fn message(response: &AdsResponse) -> DeltaDiscoveryResponse {
    let mut message = response.head().clone();
    for resource in (0..).map_while(|at| response.resource(at)) {
        message.merge(resource).unwrap();
    }
    message
}

/// A test configuration, in which each resource has a version. Listener `l<i>` uses route `r<i>`,
/// and a route names clusters.
#[derive(Clone, Debug, Default)]
pub struct VersionedXdsConfig {
    pub clusters: BTreeMap<String, u8>,
    pub endpoints: BTreeMap<String, u8>,
    pub routes: BTreeMap<String, (BTreeSet<String>, u8)>,
    pub listeners: BTreeMap<String, u8>,
}

pub const KINDS: [XdsType; 4] = [XdsType::Cluster, XdsType::Endpoint, XdsType::Listener, XdsType::Route];

/// The model rejects every resource with this version.
pub const BAD: u8 = 3;

/// Maximum number of responses that may carry the same invalid resource before the server sends it in a response of its own. The tests use
/// 6 names per type. The limit allows for one response with all resources, three steps of binary search, and the endpoints that are resent
/// after a cluster.
const MAX_REJECTED_RESPONSES: usize = 10;

pub fn is_bad(content: &str) -> bool {
    content.ends_with(&format!("#{BAD}"))
}

fn clusters_of(route: &str) -> impl Iterator<Item = &str> {
    let (clusters, _) = route.split_once('#').unwrap();
    clusters.split(',').filter(|c| !c.is_empty())
}

pub fn snapshot(config: &VersionedXdsConfig, revision: u64) -> Arc<ProxySnapshot> {
    let resource = |kind, name: &str, text: String| XdsResource::new(kind, name, text.clone().into(), text.into_bytes());
    let mut snapshot = ProxySnapshot {
        zone_revision: revision,
        ..ProxySnapshot::default()
    };
    for (kind, versions) in [
        (XdsType::Cluster, &config.clusters),
        (XdsType::Endpoint, &config.endpoints),
        (XdsType::Listener, &config.listeners),
    ] {
        let numbers = versions.iter().map(|(n, v)| (n.clone(), resource(kind, n, format!("#{v}"))));
        snapshot.resources.insert(kind, half_in_common(kind, numbers));
    }
    let routes = config.routes.iter().map(|(n, (c, v))| {
        (
            n.clone(),
            resource(
                XdsType::Route,
                n,
                format!("{}#{v}", c.iter().cloned().collect::<Vec<_>>().join(",")),
            ),
        )
    });
    snapshot.resources.insert(XdsType::Route, half_in_common(XdsType::Route, routes));
    Arc::new(snapshot)
}

/// Builds resources in which the even-numbered ones are shared with other clients. Shared sets with equal content are the same `Arc`.
fn half_in_common(kind: XdsType, all: impl Iterator<Item = (String, XdsResource)>) -> XdsResourceSet {
    type Named = BTreeMap<XdsName, XdsResource>;
    type Content = (XdsType, Vec<(Arc<str>, Arc<str>)>);
    static KNOWN: Mutex<BTreeMap<Content, Arc<SharedXdsResources>>> = Mutex::new(BTreeMap::new());
    let named = all.map(|(name, resource)| (name.into(), resource));
    let (common, own): (Named, Named) = named.partition(|(name, _): &(XdsName, _)| name.ends_with(['0', '2', '4', '6', '8']));
    let versions = common.iter().map(|(name, resource)| (name.clone(), resource.version.clone()));
    let content = (kind, versions.collect());
    let common = KNOWN
        .lock()
        .unwrap()
        .entry(content)
        .or_insert_with(|| Arc::new(common.into()))
        .clone();
    XdsResourceSet::new(own, common)
}

/// How the model of Envoy reacts to a response that contains an invalid resource.
#[derive(Clone, Copy, Debug, Default)]
pub enum NackBehavior {
    /// Nothing in the response is accepted, as when a message cannot be decoded.
    #[default]
    Whole,
    /// All good resources are accepted, and the NACK names the bad ones. Envoy does this for clusters and listeners.
    Named,
    /// Nothing is accepted, and the NACK wrongly names the good resources. This checks that the state machine does not rely on the NACK's
    /// text.
    Lying,
}

/// A model of Envoy. It holds what it accepted, and behaves as Envoy 1.40 was observed to: it requests endpoints before it ACKs the clusters.
#[derive(Default)]
pub struct EnvoyModel {
    pub refusal: NackBehavior,
    /// Listeners whose sockets another process holds.
    pub busy: BTreeSet<String>,
    pub held: BTreeMap<XdsType, BTreeMap<String, String>>,
    pub asked: BTreeMap<XdsType, BTreeSet<String>>,
    /// The content of each resource that was rejected as the only resource in a response, by type and name.
    pub alone: BTreeMap<(XdsType, String), String>,
    /// Names of the clusters that were rejected on this stream while they were the only resource in a response. The rejected version stays
    /// rejected, even if the snapshot changes to another version and back.
    pub lacking: BTreeSet<String>,
    /// For each resource, its last received content and how many times in a row that content was received.
    pub came: BTreeMap<(XdsType, String), (String, usize)>,
    pub inbox: VecDeque<DeltaDiscoveryResponse>,
    pub outbox: VecDeque<DeltaDiscoveryRequest>,
    pub listeners_asked: bool,
}

impl EnvoyModel {
    pub fn request(kind: XdsType) -> DeltaDiscoveryRequest {
        DeltaDiscoveryRequest {
            type_url: kind.type_url().into(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    pub fn connect(&mut self) {
        self.inbox.clear();
        self.outbox.clear();
        // A new stream may resend content that was rejected on the previous stream.
        self.alone.clear();
        self.lacking.clear();
        self.came.clear();
        for kind in KINDS {
            let asked = self.asked.get(&kind).cloned().unwrap_or_default();
            let starts = kind == XdsType::Cluster || (kind == XdsType::Listener && self.listeners_asked) || !asked.is_empty();
            if !starts {
                continue;
            }
            let mut request = Self::request(kind);
            request.resource_names_subscribe = asked.into_iter().collect();
            request.initial_resource_versions = self.held.get(&kind).cloned().unwrap_or_default().into_iter().collect();
            self.outbox.push_back(request);
        }
    }

    pub fn subscribe(&mut self, kind: XdsType, wanted: BTreeSet<String>) {
        let asked = self.asked.entry(kind).or_default();
        let add: Vec<String> = wanted.difference(asked).cloned().collect();
        let drop: Vec<String> = asked.difference(&wanted).cloned().collect();
        if add.is_empty() && drop.is_empty() {
            return;
        }
        *asked = wanted;
        for name in &drop {
            self.held.entry(kind).or_default().remove(name);
            self.alone.remove(&(kind, name.clone()));
            self.came.remove(&(kind, name.clone()));
        }
        let mut request = Self::request(kind);
        request.resource_names_subscribe = add;
        request.resource_names_unsubscribe = drop;
        self.outbox.push_back(request);
    }

    pub fn step(&mut self) -> Result<(), TestCaseError> {
        let Some(response) = self.inbox.pop_front() else { return Ok(()) };
        let kind = XdsType::by_type_url(&response.type_url).unwrap();
        let versions: Vec<(String, String)> = response
            .resources
            .iter()
            .map(|r| {
                (
                    r.name.clone(),
                    String::from_utf8(r.resource.as_ref().unwrap().value.to_vec()).unwrap(),
                )
            })
            .collect();
        let mut answer = Self::request(kind);
        answer.response_nonce.clone_from(&response.nonce);
        for (name, version) in &versions {
            let key = (kind, name.clone());
            prop_assert!(
                self.alone.get(&key) != Some(version),
                "refused content came again: {key:?} {version}"
            );
            self.alone.remove(&key);
            let came = self.came.entry(key).or_default();
            *came = (version.clone(), if came.0 == *version { came.1 + 1 } else { 1 });
            prop_assert!(
                !is_bad(version) || came.1 <= MAX_REJECTED_RESPONSES,
                "{kind:?} {name} comes again and again"
            );
        }
        let (bad, good): (Vec<_>, Vec<_>) = versions.into_iter().partition(|(_, version)| is_bad(version));
        let is_busy = |name: &String| kind == XdsType::Listener && self.busy.contains(name);
        let (unbound_ones, good): (Vec<_>, Vec<_>) = good.into_iter().partition(|(name, _)| is_busy(name));
        if let ([(name, version)], [], []) = (bad.as_slice(), good.as_slice(), unbound_ones.as_slice()) {
            self.alone.insert((kind, name.clone()), version.clone());
            if kind == XdsType::Cluster {
                self.lacking.insert(name.clone());
            }
        }
        let unbound = |(name, _): &(String, String)| format!("{name}: cannot bind '127.0.0.1:80': Address already in use");
        let unbound: Vec<String> = unbound_ones.iter().map(unbound).collect();
        if !bad.is_empty() || !unbound.is_empty() {
            let names = |list: &[(String, String)]| list.iter().map(|(n, _)| format!("{n}: bad")).collect::<Vec<_>>().join(", ");
            let message = match self.refusal {
                // Envoy binds sockets only after it has decoded the message, so it accepts the other listeners.
                _ if bad.is_empty() => format!("Error adding/updating listener(s) {}", unbound.join("\n")),
                NackBehavior::Whole => "Proto constraint validation failed".into(),
                NackBehavior::Named => format!("Error adding/updating {}\n{}", names(&bad), unbound.join("\n")),
                NackBehavior::Lying => format!("Error adding/updating {}", names(&good)),
            };
            answer.error_detail = Some(ErrorDetail { code: 13, message });
        }
        if bad.is_empty() || matches!(self.refusal, NackBehavior::Named) {
            for (name, version) in good {
                // Ignore a resource that Envoy unsubscribed from while the response was in transit.
                let unasked = !kind.is_wildcard() && !self.asked.get(&kind).is_some_and(|a| a.contains(&name));
                if unasked {
                    continue;
                }
                if kind == XdsType::Route {
                    for cluster in clusters_of(&version) {
                        let held = self.held.get(&XdsType::Cluster).is_some_and(|c| c.contains_key(cluster));
                        let refused = self.lacking.contains(cluster);
                        prop_assert!(held || refused, "route {name} names cluster {cluster} that is not there");
                    }
                }
                self.held.entry(kind).or_default().insert(name, version);
            }
            for name in &response.removed_resources {
                if kind == XdsType::Cluster {
                    for (route, content) in self.held.get(&XdsType::Route).into_iter().flatten() {
                        prop_assert!(
                            !clusters_of(content).any(|c| c == name),
                            "cluster {name} is taken from under route {route}"
                        );
                    }
                }
                self.held.entry(kind).or_default().remove(name);
            }
        }
        if kind == XdsType::Cluster {
            let clusters = self.held.get(&kind).map(|c| c.keys().cloned().collect()).unwrap_or_default();
            self.subscribe(XdsType::Endpoint, clusters);
        }
        self.outbox.push_back(answer);
        if kind == XdsType::Cluster && !self.listeners_asked {
            self.listeners_asked = true;
            self.outbox.push_back(Self::request(XdsType::Listener));
        }
        if kind == XdsType::Listener {
            let routes = self
                .held
                .get(&kind)
                .map(|l| l.keys().map(|n| n.replace('l', "r")).collect())
                .unwrap_or_default();
            self.subscribe(XdsType::Route, routes);
        }
        Ok(())
    }
}

pub struct XdsLink {
    pub machine: AdsStateMachine,
    pub envoy: EnvoyModel,
    pub unanswered: BTreeMap<XdsType, usize>,
    pub settled: Option<u64>,
}

impl XdsLink {
    pub fn feed(&mut self, event: AdsEvent) -> Result<(), TestCaseError> {
        for action in self.machine.handle(event) {
            match action {
                AdsAction::Send { kind, response, .. } => {
                    *self.unanswered.entry(kind).or_default() += 1;
                    prop_assert!(self.unanswered[&kind] <= 1, "two unanswered responses of {kind:?}");
                    self.envoy.inbox.push_back(message(&response));
                }
                AdsAction::Report(AdsReport::Acked(kind) | AdsReport::Nacked { kind, .. }) => {
                    *self.unanswered.entry(kind).or_default() -= 1
                }
                AdsAction::Report(AdsReport::Settled { zone_revision, .. }) => self.settled = Some(zone_revision),
                AdsAction::Close(status) => prop_assert!(false, "closed: {status}"),
            }
        }
        Ok(())
    }

    pub fn feed_next(&mut self) -> Result<(), TestCaseError> {
        match self.envoy.outbox.pop_front() {
            Some(request) => self.feed(AdsEvent::Request(request)),
            None => Ok(()),
        }
    }

    pub fn drain(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..2_000 {
            if self.envoy.inbox.is_empty() && self.envoy.outbox.is_empty() {
                return Ok(());
            }
            self.envoy.step()?;
            self.feed_next()?;
        }
        prop_assert!(false, "the stream does not come to rest");
        Ok(())
    }
}
