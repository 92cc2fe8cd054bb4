//! Runs the machine against a model of how Envoy treats filter chains, and breaks the stream after each possible step.

use std::collections::VecDeque;

use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain};
use ursa_proto::discovery::{DeltaDiscoveryRequest, ErrorDetail};

use super::*;
use crate::{
    admission::{Admission, Caller},
    machine::{Action, Event, Machine, Pending},
    response::Response,
};

const LISTENER: &str = "egress";
/// The guards of the listener's two chains. Only the first one changes.
const GUARDS: [&str; 2] = ["egress@db/callers", "egress@mail/callers"];

/// Builds a snapshot whose first chain admits these callers, each named by one letter.
fn snapshot(callers: &str) -> Arc<ProxySnapshot> {
    let chain = |guard: &str| FilterChain {
        filters: vec![Filter {
            name: guard.into(),
            config_type: None,
        }],
        ..FilterChain::default()
    };
    let listener = Listener {
        filter_chains: GUARDS.map(chain).into(),
        ..Listener::default()
    };
    let guard = |(name, callers): (&'static str, &str)| {
        let admission = Admission {
            allowed: callers.chars().map(|caller| Caller::under(&caller.to_string())).collect(),
            ..Admission::default()
        };
        let version = format!("{callers} {}", admission.list(1));
        (name, XdsResource::new(XdsType::Filter, name, version.into(), callers.into()))
    };
    let listener = XdsResource::new(XdsType::Listener, LISTENER, "1".into(), listener.encode_to_vec());
    let resources = [
        (XdsType::Listener, [(LISTENER, listener)].into_iter().collect()),
        (XdsType::Filter, GUARDS.into_iter().zip([callers, "z"]).map(guard).collect()),
    ];
    Arc::new(ProxySnapshot {
        resources: resources.into(),
        ..ProxySnapshot::default()
    })
}

/// An Envoy to which every caller connects as soon as it may.
#[derive(Default)]
struct Envoy {
    held: BTreeMap<(XdsType, Name), XdsResource>,
    chains: [FilterChain; 2],
    /// The callers that have a connection at each chain.
    open: [BTreeSet<u8>; 2],
    /// How often each chain was replaced.
    replaced: [usize; 2],
    refuses_listeners: bool,
}

impl Envoy {
    fn request(&self, kind: XdsType) -> Event {
        let held = self.held.iter().filter(|((of, _), _)| *of == kind);
        Event::Request(DeltaDiscoveryRequest {
            type_url: kind.type_url().into(),
            resource_names_subscribe: GUARDS
                .iter()
                .filter(|_| kind == XdsType::Filter)
                .map(|name| (*name).into())
                .collect(),
            initial_resource_versions: held.map(|((_, name), held)| (name.to_string(), held.version.to_string())).collect(),
            ..DeltaDiscoveryRequest::default()
        })
    }

    fn apply(&mut self, response: &Response) -> Event {
        let refuses = self.refuses_listeners && response.kind == XdsType::Listener;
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
        for (open, guard) in self.open.iter_mut().zip(GUARDS) {
            open.extend(
                self.held
                    .get(&(XdsType::Filter, guard.into()))
                    .iter()
                    .flat_map(|guard| guard.bytes.iter()),
            );
        }
        Event::Request(DeltaDiscoveryRequest {
            type_url: response.kind.type_url().into(),
            response_nonce: response.head.nonce.clone(),
            error_detail: refuses.then(ErrorDetail::default),
            ..DeltaDiscoveryRequest::default()
        })
    }

    /// Gives the machine these events, and applies at most `steps` of its responses.
    fn run(&mut self, machine: &mut Machine, events: Vec<Event>, mut steps: usize) {
        let mut events = VecDeque::from(events);
        while let Some(event) = events.pop_front() {
            for action in machine.handle(event) {
                let Action::Send { response, .. } = action else { continue };
                if steps == 0 {
                    return;
                }
                steps -= 1;
                events.push_back(self.apply(&response));
            }
        }
    }

    /// Connects to a new machine, which gets its snapshot after `early` of the three first requests.
    fn connect(&mut self, callers: &str, early: usize) -> Machine {
        let mut events = Vec::from([XdsType::Cluster, XdsType::Listener, XdsType::Filter].map(|kind| self.request(kind)));
        events.insert(early, Event::Snapshot(snapshot(callers)));
        let mut machine = Machine::new();
        self.run(&mut machine, events, usize::MAX);
        assert_eq!(machine.pending(), None);
        machine
    }

    fn callers(&self) -> String {
        self.open[0].iter().copied().map(char::from).collect()
    }
}

#[test]
fn one_more_caller_replaces_no_chain_also_across_a_restart() {
    for early in 0..=3 {
        let mut envoy = Envoy::default();
        let mut machine = envoy.connect("a", 0);
        envoy.run(&mut machine, vec![Event::Snapshot(snapshot("ab"))], usize::MAX);
        envoy.connect("ab", early);
        envoy.connect("abc", early);
        assert_eq!((envoy.callers().as_str(), envoy.replaced), ("abc", [1, 1]));
    }
}

#[test]
fn a_removed_caller_is_cut_off_wherever_the_stream_breaks() {
    for (steps, early) in (0..=3).flat_map(|steps| (0..=3).map(move |early| (steps, early))) {
        let mut envoy = Envoy::default();
        let mut machine = envoy.connect("ab", 0);
        envoy.run(&mut machine, vec![Event::Snapshot(snapshot("a"))], steps);
        assert_eq!(machine.pending().is_none(), steps == 3, "it is in effect only after the third step");
        envoy.connect("a", early);
        assert_eq!(envoy.callers(), "a", "after {steps} steps");
        assert_eq!(envoy.replaced[1], 1, "the other chain stays");
    }
}

#[test]
fn a_caller_that_is_removed_during_an_earlier_removal_is_cut_off_too() {
    let mut envoy = Envoy::default();
    let mut machine = envoy.connect("abc", 0);
    envoy.run(
        &mut machine,
        ["ab", "a"].map(|callers| Event::Snapshot(snapshot(callers))).into(),
        usize::MAX,
    );
    assert_eq!((envoy.callers().as_str(), machine.pending()), ("a", None));
}

#[test]
fn a_removal_is_not_in_effect_while_its_connections_stay() {
    let mut envoy = Envoy::default();
    let mut machine = envoy.connect("ab", 0);
    envoy.refuses_listeners = true;
    envoy.run(&mut machine, vec![Event::Snapshot(snapshot("a"))], usize::MAX);
    assert_eq!((envoy.callers().as_str(), machine.pending()), ("ab", Some(Pending::Refusal)));
}
