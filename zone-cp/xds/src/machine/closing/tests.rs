//! Runs the machine against a model of how Envoy treats filter chains, and breaks the stream after each possible step.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

use envoy_types::{
    pb::envoy::{
        config::listener::v3::{Filter, FilterChain, filter::ConfigType},
        extensions::filters::network::http_connection_manager::v3::{HttpConnectionManager, Rds, http_connection_manager::RouteSpecifier},
    },
    util::pack_any,
};
use ursa_proto::discovery::{DeltaDiscoveryRequest, ErrorDetail};

use super::*;
use crate::message;
use crate::{
    admission::{AdmittedCallers, CallerMatcher},
    guards::GUARD_TYPES,
    machine::{AdsAction, AdsEvent, AdsStateMachine, ConfigPendingReason},
    response::AdsResponse,
    snapshot::XdsName,
};

const LISTENER: &str = "self_zoneegress_dp_1";

/// Returns the names of the guards of the listener's two chains. Only the first one changes.
fn guards(kind: XdsType) -> [&'static str; 2] {
    match kind {
        XdsType::Route => ["db", "mail"],
        _ => ["self_zoneegress_dp_1@db/callers", "self_zoneegress_dp_1@mail/callers"],
    }
}

/// Builds a snapshot whose first chain admits these callers, each named by one letter. Its guards are of the type `kind`.
fn snapshot(kind: XdsType, callers: &str) -> Arc<ProxySnapshot> {
    let manager = |routes: &str| {
        message!(HttpConnectionManager {
            route_specifier: Some(RouteSpecifier::Rds(message!(Rds {
                route_config_name: routes.into(),
            }))),
        })
    };
    let chain = |guard: &str| {
        message!(FilterChain {
            filters: vec![message!(Filter {
                name: if kind == XdsType::Route { "http" } else { guard }.into(),
                config_type: (kind == XdsType::Route).then(|| ConfigType::TypedConfig(pack_any(manager(guard)))),
            })],
        })
    };
    let listener = message!(Listener {
        filter_chains: guards(kind).map(chain).into(),
    });
    let guard = |(name, callers): (&'static str, &str)| {
        let admission = AdmittedCallers {
            allowed: callers.chars().map(|caller| CallerMatcher::under(&caller.to_string())).collect(),
            ..AdmittedCallers::default()
        };
        let version = format!("{callers} {}", admission.list(1));
        (name, XdsResource::new(kind, name, version.into(), callers.into()))
    };
    let listener = XdsResource::new(XdsType::Listener, LISTENER, "1".into(), listener.encode_to_vec());
    let resources = [
        (XdsType::Listener, [(LISTENER, listener)].into_iter().collect()),
        (kind, guards(kind).into_iter().zip([callers, "z"]).map(guard).collect()),
    ];
    Arc::new(ProxySnapshot {
        resources: resources.into(),
        ..ProxySnapshot::default()
    })
}

/// An Envoy to which every caller connects as soon as it may.
struct Envoy {
    /// The type of its guards.
    kind: XdsType,
    held: BTreeMap<(XdsType, XdsName), XdsResource>,
    chains: [FilterChain; 2],
    /// The callers that have a connection at each chain.
    open: [BTreeSet<u8>; 2],
    /// How often each chain was replaced.
    replaced: [usize; 2],
    refuses: Option<XdsType>,
}

impl Envoy {
    fn new(kind: XdsType) -> Self {
        Self {
            kind,
            held: BTreeMap::new(),
            chains: Default::default(),
            open: Default::default(),
            replaced: [0; 2],
            refuses: None,
        }
    }

    fn request(&self, kind: XdsType) -> AdsEvent {
        let held = self.held.iter().filter(|((of, _), _)| *of == kind);
        let names = guards(kind).into_iter().filter(|_| kind == self.kind);
        AdsEvent::Request(DeltaDiscoveryRequest {
            type_url: kind.type_url().into(),
            resource_names_subscribe: names.map(Into::into).collect(),
            initial_resource_versions: held.map(|((_, name), held)| (name.to_string(), held.version.to_string())).collect(),
            ..DeltaDiscoveryRequest::default()
        })
    }

    fn apply(&mut self, response: &AdsResponse) -> AdsEvent {
        let refuses = self.refuses == Some(response.kind);
        for (name, _) in response.sent.iter().filter(|_| !refuses) {
            let resource = response.snapshot.of(response.kind)[name].clone();
            if response.kind == XdsType::Listener {
                for (index, chain) in Listener::decode(resource.bytes.clone())
                    .unwrap()
                    .filter_chains
                    .into_iter()
                    .enumerate()
                {
                    if mem::replace(&mut self.chains[index], chain.clone()) != chain {
                        self.open[index].clear();
                        self.replaced[index] += 1;
                    }
                }
            }
            self.held.insert((response.kind, name.clone()), resource);
        }
        for (open, guard) in self.open.iter_mut().zip(guards(self.kind)) {
            open.extend(
                self.held
                    .get(&(self.kind, guard.into()))
                    .iter()
                    .flat_map(|guard| guard.bytes.iter()),
            );
        }
        AdsEvent::Request(DeltaDiscoveryRequest {
            type_url: response.kind.type_url().into(),
            response_nonce: response.head.nonce.clone(),
            error_detail: refuses.then(ErrorDetail::default),
            ..DeltaDiscoveryRequest::default()
        })
    }

    /// Gives the machine these events, and applies at most `steps` of its responses.
    fn run(&mut self, machine: &mut AdsStateMachine, events: Vec<AdsEvent>, mut steps: usize) {
        let mut events = VecDeque::from(events);
        while let Some(event) = events.pop_front() {
            for action in machine.handle(event) {
                let AdsAction::Send { response, .. } = action else { continue };
                if steps == 0 {
                    return;
                }
                steps -= 1;
                events.push_back(self.apply(&response));
            }
        }
    }

    /// Connects to a new machine, which gets its snapshot after `early` of the three first requests.
    fn connect(&mut self, callers: &str, early: usize) -> AdsStateMachine {
        let mut events = Vec::from([XdsType::Cluster, XdsType::Listener, self.kind].map(|kind| self.request(kind)));
        events.insert(early, AdsEvent::Snapshot(snapshot(self.kind, callers)));
        let mut machine = AdsStateMachine::new();
        self.run(&mut machine, events, usize::MAX);
        assert_eq!(machine.pending(), None);
        machine
    }

    /// Gives the machine a snapshot for each list of callers, and applies at most `steps` of its responses.
    fn change(&mut self, machine: &mut AdsStateMachine, lists: &[&str], steps: usize) {
        let events = lists.iter().map(|callers| AdsEvent::Snapshot(snapshot(self.kind, callers)));
        self.run(machine, events.collect(), steps);
    }

    fn callers(&self) -> String {
        self.open[0].iter().copied().map(char::from).collect()
    }
}

#[test]
fn added_caller_replaces_no_filter_chain_even_across_a_restart() {
    for (kind, early) in GUARD_TYPES.into_iter().flat_map(|kind| (0..=3).map(move |early| (kind, early))) {
        let mut envoy = Envoy::new(kind);
        let mut machine = envoy.connect("a", 0);
        envoy.change(&mut machine, &["ab"], usize::MAX);
        envoy.connect("ab", early);
        envoy.connect("abc", early);
        assert_eq!((envoy.callers().as_str(), envoy.replaced), ("abc", [1, 1]), "{kind:?}");
    }
}

#[test]
fn removed_caller_is_cut_off_wherever_the_stream_breaks() {
    for kind in GUARD_TYPES {
        for (steps, early) in (0..=3).flat_map(|steps| (0..=3).map(move |early| (steps, early))) {
            let mut envoy = Envoy::new(kind);
            let mut machine = envoy.connect("ab", 0);
            envoy.change(&mut machine, &["a"], steps);
            assert_eq!(machine.pending().is_none(), steps == 3, "it is in effect only after the third step");
            envoy.connect("a", early);
            assert_eq!(envoy.callers(), "a", "{kind:?}, after {steps} steps");
            assert_eq!(envoy.replaced[1], 1, "the other chain stays");
        }
    }
}

#[test]
fn caller_that_is_removed_during_an_earlier_removal_is_cut_off_too() {
    for mut envoy in GUARD_TYPES.map(Envoy::new) {
        let mut machine = envoy.connect("abc", 0);
        envoy.change(&mut machine, &["ab", "a"], usize::MAX);
        assert_eq!((envoy.callers().as_str(), machine.pending()), ("a", None));
    }
}

#[test]
fn caller_removal_is_pending_while_envoy_rejects_the_listener() {
    for mut envoy in GUARD_TYPES.map(Envoy::new) {
        let mut machine = envoy.connect("ab", 0);
        envoy.refuses = Some(XdsType::Listener);
        envoy.change(&mut machine, &["a"], usize::MAX);
        assert_eq!(
            (envoy.callers().as_str(), machine.pending()),
            ("ab", Some(ConfigPendingReason::Refusal))
        );
    }
}

#[test]
fn refused_routes_cut_the_caller_off_when_later_routes_are_accepted() {
    let mut envoy = Envoy::new(XdsType::Route);
    let mut machine = envoy.connect("ab", 0);
    envoy.refuses = Some(XdsType::Route);
    envoy.change(&mut machine, &["a"], usize::MAX);
    assert_eq!(
        (envoy.callers().as_str(), machine.pending()),
        ("ab", Some(ConfigPendingReason::Refusal))
    );
    envoy.refuses = None;
    envoy.change(&mut machine, &["ac"], usize::MAX);
    assert_eq!((envoy.callers().as_str(), machine.pending()), ("ac", None));
}
