//! Tests the delta ADS state machine against a model of Envoy, with random sequences of snapshots, slow ACKs, rejections and reconnects. At
//! the end, the client must hold every valid resource, even one that was first sent together with an invalid resource. No resource may
//! refer to a missing resource. Content that was rejected as the only resource in a response is not sent again.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use crate::xds_support::{BAD, EnvoyModel, KINDS, NackBehavior, VersionedXdsConfig, XdsLink, is_bad, snapshot};
use proptest::prelude::*;
use ursa_proto::discovery::{DeltaDiscoveryRequest, ErrorDetail};
use ursa_zone_xds::{
    machine::{AdsAction, AdsEvent, AdsReport, AdsStateMachine},
    response::AdsResponse,
    snapshot::XdsType,
};

#[derive(Clone, Debug)]
enum Step {
    Snapshot(VersionedXdsConfig),
    Envoy,
    Machine,
    Reconnect,
    /// Another process binds the sockets of the named listeners. The sockets of all other listeners become free.
    Busy(BTreeSet<String>),
    /// The retry timer fires.
    Retry,
}

fn arb_config(worst: u8) -> impl Strategy<Value = VersionedXdsConfig> {
    let cluster = (0..6u8).prop_map(|i| format!("c{i}"));
    let named = prop::collection::vec(any::<prop::sample::Index>(), 0..3);
    (
        prop::collection::btree_map(cluster, 1..=worst, 0..6),
        prop::collection::vec(1..=worst, 6),
        prop::collection::vec((0..4u8, named, 1..=worst, 1..=worst), 0..5),
    )
        .prop_map(|(clusters, endpoint_versions, listeners)| {
            let names: Vec<String> = clusters.keys().cloned().collect();
            let endpoints = names.iter().zip(endpoint_versions).map(|(n, v)| (n.clone(), v)).collect();
            let mut config = VersionedXdsConfig {
                clusters,
                endpoints,
                ..VersionedXdsConfig::default()
            };
            for (i, picks, listener, route) in listeners {
                let named = picks
                    .iter()
                    .filter(|_| !names.is_empty())
                    .map(|p| names[p.index(names.len())].clone())
                    .collect();
                config.routes.insert(format!("r{i}"), (named, route));
                config.listeners.insert(format!("l{i}"), listener);
            }
            config
        })
}

fn arb_script(worst: u8) -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(
        prop_oneof![2 => arb_config(worst).prop_map(Step::Snapshot), 5 => Just(Step::Envoy), 5 => Just(Step::Machine), 1 => Just(Step::Reconnect),
            1 => prop::collection::btree_set((0..4u8).prop_map(|i| format!("l{i}")), 0..3).prop_map(Step::Busy), 1 => Just(Step::Retry)],
        1..60,
    )
}

fn arb_refusal() -> impl Strategy<Value = NackBehavior> {
    prop_oneof![Just(NackBehavior::Whole), Just(NackBehavior::Named), Just(NackBehavior::Lying)]
}

fn play(refusal: NackBehavior, script: Vec<Step>) -> Result<(), TestCaseError> {
    let mut link = XdsLink {
        machine: AdsStateMachine::new(),
        envoy: EnvoyModel {
            refusal,
            ..EnvoyModel::default()
        },
        unanswered: BTreeMap::new(),
        settled: None,
    };
    let mut newest = VersionedXdsConfig::default();
    let mut revision = 1;
    link.feed(AdsEvent::Snapshot(snapshot(&newest, revision)))?;
    link.envoy.connect();
    for step in script {
        match step {
            Step::Snapshot(config) => {
                newest = config;
                revision += 1;
                link.feed(AdsEvent::Snapshot(snapshot(&newest, revision)))?;
            }
            Step::Envoy => link.envoy.step()?,
            Step::Machine => link.feed_next()?,
            Step::Reconnect => {
                link.machine = AdsStateMachine::new();
                link.unanswered.clear();
                link.envoy.connect();
                link.feed(AdsEvent::Snapshot(snapshot(&newest, revision)))?;
            }
            Step::Busy(names) => link.envoy.busy = names,
            Step::Retry => link.feed(AdsEvent::Retry)?,
        }
    }
    link.drain()?;
    // All sockets become free, so one more retry must succeed.
    link.envoy.busy.clear();
    link.feed(AdsEvent::Retry)?;
    link.drain()?;
    prop_assert!(!link.machine.wants_retry());
    prop_assert_eq!(link.settled, Some(revision), "not settled");
    let want = snapshot(&newest, revision);
    let text = |kind: XdsType, name: &str| String::from_utf8(want.of(kind)[name].bytes.to_vec()).unwrap();
    // If a listener or route was rejected, Envoy keeps running its older version. The resources that the older version refers to must not
    // be removed.
    let older = [XdsType::Listener, XdsType::Route]
        .into_iter()
        .any(|kind| want.of(kind).keys().any(|name| is_bad(&text(kind, name))));
    for kind in KINDS {
        let held = link.envoy.held.get(&kind).cloned().unwrap_or_default();
        for name in want.of(kind).keys() {
            let version = text(kind, name);
            // The client requests the endpoints of its clusters, and the routes of its listeners.
            let asked = kind.is_wildcard() || link.envoy.asked.get(&kind).is_some_and(|a| a.contains(&**name));
            prop_assert!(
                held.get(&**name) == Some(&version) || is_bad(&version) || !asked,
                "{:?} {} is {:?}, not {}",
                kind,
                name,
                held.get(&**name),
                version
            );
        }
        for name in held.keys() {
            let kept = older && matches!(kind, XdsType::Cluster | XdsType::Endpoint);
            prop_assert!(kept || want.of(kind).contains_key(name), "{:?} {} was left behind", kind, name);
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn xds_stream_converges_under_random_changes(script in arb_script(2)) {
        play(NackBehavior::Whole, script)?;
    }

    #[test]
    fn rejected_resource_blocks_no_others_and_is_not_resent(refusal in arb_refusal(), script in arb_script(BAD)) {
        play(refusal, script)?;
    }
}

/// Returns the names of the resources that a response adds or updates. Removed resources are not included.
fn names(response: &AdsResponse) -> Vec<&str> {
    let resources = response.sent.iter().filter(|(_, version)| version.is_some());
    resources.map(|(name, _)| &**name).collect()
}

/// Returns the resource names in each response that `machine` sends, to a client that rejects every
/// response with a `bad` resource.
fn dialogue(machine: &mut AdsStateMachine, mut actions: Vec<AdsAction>, bad: &[&str]) -> Vec<Vec<String>> {
    let mut sent = Vec::new();
    while let Some(at) = actions.iter().position(|a| matches!(a, AdsAction::Send { .. })) {
        let AdsAction::Send { kind, response, .. } = actions.remove(at) else {
            continue;
        };
        let names: Vec<String> = names(&response).into_iter().map(str::to_owned).collect();
        let refuses = names.iter().any(|n| bad.contains(&n.as_str()));
        actions.extend(machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
            response_nonce: response.head.nonce,
            error_detail: refuses.then(|| ErrorDetail {
                code: 13,
                message: "Proto constraint validation failed".into(),
            }),
            ..EnvoyModel::request(kind)
        })));
        sent.push(names);
        assert!(sent.len() < 1_000, "endless");
    }
    sent
}

#[test]
fn bad_cluster_among_hundreds_is_found_in_a_few_steps() {
    let mut machine = AdsStateMachine::new();
    let clusters: BTreeMap<String, u8> = (0..500).map(|i| (format!("c{i:03}"), 1)).collect();
    let config = VersionedXdsConfig {
        clusters,
        ..VersionedXdsConfig::default()
    };
    machine.handle(AdsEvent::Snapshot(snapshot(&config, 1)));
    let first = machine.handle(AdsEvent::Request(EnvoyModel::request(XdsType::Cluster)));
    let sent = dialogue(&mut machine, first, &["c123"]);
    // All clusters are sent once together. Then each step of the binary search for the bad cluster sends two halves.
    assert!(sent.len() <= 1 + 2 * 9, "{} responses", sent.len());
    for name in config.clusters.keys().filter(|n| *n != "c123") {
        let (last, _) = sent.iter().enumerate().rfind(|(_, names)| names.contains(name)).unwrap();
        assert!(!sent[last].contains(&"c123".to_owned()), "{name} came only in refused company");
    }
    // Unchanged content is not sent again. Changed content is.
    assert!(
        machine
            .handle(AdsEvent::Snapshot(snapshot(&config, 2)))
            .iter()
            .all(|a| !matches!(a, AdsAction::Send { .. }))
    );
    let mut mended = config;
    mended.clusters.insert("c123".into(), 2);
    let actions = machine.handle(AdsEvent::Snapshot(snapshot(&mended, 3)));
    assert_eq!(dialogue(&mut machine, actions, &[]), [["c123"]]);
}

#[test]
fn new_changes_are_sent_while_a_nack_is_being_bisected() {
    let mut machine = AdsStateMachine::new();
    let mut config = VersionedXdsConfig {
        clusters: (0..16).map(|i| (format!("c{i:02}"), 1)).collect(),
        ..VersionedXdsConfig::default()
    };
    machine.handle(AdsEvent::Snapshot(snapshot(&config, 1)));
    let actions = machine.handle(AdsEvent::Request(EnvoyModel::request(XdsType::Cluster)));
    let Some(AdsAction::Send { response, .. }) = actions.into_iter().find(|a| matches!(a, AdsAction::Send { .. })) else {
        panic!("nothing sent")
    };
    let actions = machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
        response_nonce: response.head.nonce,
        error_detail: Some(ErrorDetail::default()),
        ..EnvoyModel::request(XdsType::Cluster)
    }));
    // The rejected clusters were split into two halves. Before the client acknowledges the first half, change `c15`, which is in the second
    // half, and add a new cluster.
    config.clusters.insert("c15".into(), 2);
    config.clusters.insert("new".into(), 1);
    assert!(machine.handle(AdsEvent::Snapshot(snapshot(&config, 2))).is_empty());
    let sent = dialogue(&mut machine, actions, &["c03"]);
    assert_eq!(sent[1], ["c15", "new"], "{sent:?}");
    assert!(
        sent.iter()
            .any(|names| names.contains(&"c14".to_owned()) && !names.contains(&"c15".to_owned())),
        "{sent:?}"
    );
}

#[test]
fn request_with_a_stale_nonce_is_ignored() {
    let mut machine = AdsStateMachine::new();
    let config = VersionedXdsConfig {
        clusters: [("c0".into(), 1)].into(),
        endpoints: [("c0".into(), 1)].into(),
        ..VersionedXdsConfig::default()
    };
    machine.handle(AdsEvent::Snapshot(snapshot(&config, 1)));
    let first = machine.handle(AdsEvent::Request(EnvoyModel::request(XdsType::Cluster)));
    assert!(matches!(
        first.as_slice(),
        [AdsAction::Send {
            kind: XdsType::Cluster,
            ..
        }]
    ));
    let mut stale = EnvoyModel::request(XdsType::Cluster);
    stale.response_nonce = "77".into();
    assert!(machine.handle(AdsEvent::Request(stale)).is_empty());
}

#[test]
fn unknown_resource_name_is_reported_as_removed_once() {
    let mut machine = AdsStateMachine::new();
    machine.handle(AdsEvent::Snapshot(snapshot(&VersionedXdsConfig::default(), 1)));
    let mut request = EnvoyModel::request(XdsType::Route);
    request.resource_names_subscribe = vec!["nowhere".into()];
    let actions = machine.handle(AdsEvent::Request(request));
    let [AdsAction::Send { response, .. }] = actions.as_slice() else {
        panic!("{actions:?}")
    };
    assert_eq!(response.head.removed_resources, ["nowhere"]);
}

#[test]
fn starting_envoy_gets_an_answer_even_when_there_is_nothing() {
    let mut machine = AdsStateMachine::new();
    machine.handle(AdsEvent::Snapshot(snapshot(&VersionedXdsConfig::default(), 1)));
    let actions = machine.handle(AdsEvent::Request(EnvoyModel::request(XdsType::Cluster)));
    assert!(matches!(
        actions.as_slice(),
        [AdsAction::Send {
            kind: XdsType::Cluster,
            ..
        }]
    ));
}

#[test]
fn garbage_closes_the_stream_with_a_typed_status() {
    let mut machine = AdsStateMachine::new();
    let mut long = EnvoyModel::request(XdsType::Endpoint);
    long.resource_names_subscribe = vec!["x".repeat(5_000)];
    let actions = machine.handle(AdsEvent::Request(long));
    assert!(matches!(actions.as_slice(), [AdsAction::Close(s)] if s.code() == tonic::Code::InvalidArgument));
    let unknown = DeltaDiscoveryRequest {
        type_url: "type.googleapis.com/nonsense".into(),
        ..DeltaDiscoveryRequest::default()
    };
    assert!(machine.handle(AdsEvent::Request(unknown)).is_empty());
}

/// Builds an ADS state machine whose client has acknowledged the cluster `c0`, the listener `l0` and the route `r0`.
fn settled_machine() -> AdsStateMachine {
    let mut machine = AdsStateMachine::new();
    let mut actions = machine.handle(AdsEvent::Snapshot(snapshot(&with_listener("l0", 1), 1)));
    for kind in [XdsType::Cluster, XdsType::Endpoint, XdsType::Listener, XdsType::Route] {
        let mut request = EnvoyModel::request(kind);
        match kind {
            XdsType::Endpoint => request.resource_names_subscribe = vec!["c0".into()],
            XdsType::Route => request.resource_names_subscribe = vec!["r0".into()],
            _ => {}
        }
        actions.extend(machine.handle(AdsEvent::Request(request)));
        actions = acknowledge(&mut machine, actions);
    }
    machine
}

fn with_listener(name: &str, version: u8) -> VersionedXdsConfig {
    let mut config = VersionedXdsConfig {
        clusters: [("c0".into(), 1)].into(),
        endpoints: [("c0".into(), 1)].into(),
        ..VersionedXdsConfig::default()
    };
    config.listeners.insert(name.into(), version);
    config.routes.insert("r0".into(), (["c0".into()].into(), 1));
    config
}

/// Acknowledges every response in `actions`, and returns the state machine's next actions.
fn acknowledge(machine: &mut AdsStateMachine, actions: Vec<AdsAction>) -> Vec<AdsAction> {
    let mut after = Vec::new();
    for action in actions {
        if let AdsAction::Send { kind, response, .. } = action {
            after.extend(machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
                response_nonce: response.head.nonce,
                ..EnvoyModel::request(kind)
            })));
        }
    }
    after
}

/// Rejects the response in `actions` with this message, and returns the machine's next actions.
fn refuse(machine: &mut AdsStateMachine, actions: &[AdsAction], message: &str) -> Vec<AdsAction> {
    let [AdsAction::Send { kind, response, .. }] = actions else {
        panic!("{actions:?}")
    };
    machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
        response_nonce: response.head.nonce.clone(),
        error_detail: Some(ErrorDetail {
            code: 13,
            message: message.into(),
        }),
        ..EnvoyModel::request(*kind)
    }))
}

fn sends(actions: &[AdsAction]) -> Vec<(XdsType, Vec<&str>)> {
    let sent = actions.iter().filter_map(|action| match action {
        AdsAction::Send { kind, response, .. } => Some((*kind, names(response))),
        _ => None,
    });
    sent.collect()
}

#[test]
fn listener_is_retried_after_a_bind_error_but_not_if_invalid() {
    let busy = "Error adding/updating listener(s) l1: cannot bind '127.0.0.1:80': Address already in use";
    for (message, again) in [(busy, true), ("Error adding/updating listener(s) l1: no filter chain", false)] {
        let mut machine = settled_machine();
        let mut config = with_listener("l0", 1);
        config.listeners.insert("l1".into(), 1);
        config.routes.insert("r1".into(), (["c0".into()].into(), 1));
        let actions = machine.handle(AdsEvent::Snapshot(snapshot(&config, 2)));
        assert_eq!(sends(&actions), [(XdsType::Listener, vec!["l1"])]);
        assert!(sends(&refuse(&mut machine, &actions, message)).is_empty(), "not at once");
        assert!(machine.refuses() && !machine.runs_all());
        assert_eq!(machine.wants_retry(), again);
        // Publish a snapshot in which a cluster has changed and the rejected listener is unchanged.
        config.clusters.insert("c0".into(), 2);
        let actions = machine.handle(AdsEvent::Snapshot(snapshot(&config, 3)));
        assert!(!sends(&actions).iter().any(|(kind, _)| *kind == XdsType::Listener), "{actions:?}");
        let actions = acknowledge(&mut machine, actions);
        acknowledge(&mut machine, actions);
        let actions = machine.handle(AdsEvent::Retry);
        let wanted: &[(XdsType, Vec<&str>)] = if again { &[(XdsType::Listener, vec!["l1"])] } else { &[] };
        assert_eq!(sends(&actions), wanted, "{message}");
        if !again {
            continue;
        }
        assert!(!machine.wants_retry() && !machine.refuses(), "it is under way");
        refuse(&mut machine, &actions, message);
        assert!(machine.wants_retry() && machine.refuses());
        // Remove the listener `l0`. It may have held the socket that the rejected listener `l1` needs, so `l1` must be sent again.
        config.listeners.remove("l0");
        let actions = machine.handle(AdsEvent::Snapshot(snapshot(&config, 4)));
        let tried = sends(&actions).contains(&(XdsType::Listener, vec!["l1"]));
        let later = acknowledge(&mut machine, actions);
        assert!(tried || sends(&later).contains(&(XdsType::Listener, vec!["l1"])), "{later:?}");
        acknowledge(&mut machine, later);
        assert!(!machine.wants_retry());
    }
}

#[test]
fn replacement_listener_is_sent_with_the_old_ones_removal() {
    let mut machine = settled_machine();
    let actions = machine.handle(AdsEvent::Snapshot(snapshot(&with_listener("l1", 1), 2)));
    let [
        AdsAction::Send {
            kind: XdsType::Listener,
            response,
            ..
        },
    ] = actions.as_slice()
    else {
        panic!("{actions:?}")
    };
    assert_eq!(names(response), ["l1"]);
    assert_eq!(response.head.removed_resources, ["l0"]);
}

#[test]
fn clusters_stay_while_envoy_keeps_the_old_version_of_a_rejected_route() {
    let mut machine = settled_machine();
    let mut config = with_listener("l0", 1);
    (config.clusters, config.endpoints) = ([("c1".into(), 1)].into(), [("c1".into(), 1)].into());
    config.routes.insert("r0".into(), (["c1".into()].into(), 1));
    let mut actions = machine.handle(AdsEvent::Snapshot(snapshot(&config, 2)));
    let mut subscribe = EnvoyModel::request(XdsType::Endpoint);
    subscribe.resource_names_subscribe = vec!["c1".into()];
    actions.extend(machine.handle(AdsEvent::Request(subscribe)));
    let actions = acknowledge(&mut machine, actions);
    let [
        ..,
        AdsAction::Send {
            kind: XdsType::Route,
            response,
            ..
        },
    ] = actions.as_slice()
    else {
        panic!("{actions:?}")
    };
    let refusal = DeltaDiscoveryRequest {
        response_nonce: response.head.nonce.clone(),
        error_detail: Some(ErrorDetail {
            code: 13,
            message: "bad".into(),
        }),
        ..EnvoyModel::request(XdsType::Route)
    };
    let actions = machine.handle(AdsEvent::Request(refusal));
    assert!(
        !actions.iter().any(|a| matches!(a, AdsAction::Send { .. })),
        "c0 is taken from under the older route: {actions:?}"
    );
    assert!(
        actions
            .iter()
            .any(|a| matches!(a, AdsAction::Report(AdsReport::Settled { refused: true, .. }))),
        "{actions:?}"
    );
    // Once the rejected content is replaced, nothing counts as rejected, and the old cluster is removed.
    config.routes.insert("r0".into(), (BTreeSet::new(), 1));
    let actions = machine.handle(AdsEvent::Snapshot(snapshot(&config, 3)));
    let actions = acknowledge(&mut machine, actions);
    assert!(
        actions
            .iter()
            .any(|a| matches!(a, AdsAction::Send { kind: XdsType::Cluster, response, .. } if response.head.removed_resources == ["c0"])),
        "{actions:?}"
    );
    let actions = acknowledge(&mut machine, actions);
    assert!(
        actions
            .iter()
            .any(|a| matches!(a, AdsAction::Report(AdsReport::Settled { refused: false, .. }))),
        "{actions:?}"
    );
}

#[test]
fn cluster_that_changed_while_envoy_was_disconnected_gets_its_endpoints_again() {
    let config = VersionedXdsConfig {
        clusters: [("c0".to_owned(), 2)].into(),
        endpoints: [("c0".to_owned(), 1)].into(),
        ..VersionedXdsConfig::default()
    };
    let (mut machine, snapshot) = (AdsStateMachine::new(), snapshot(&config, 1));
    machine.handle(AdsEvent::Snapshot(snapshot.clone()));
    let unchanged = snapshot.of(XdsType::Endpoint)["c0"].version.to_string();
    for (wanted, version) in [(XdsType::Cluster, "older".to_owned()), (XdsType::Endpoint, unchanged)] {
        let actions = machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
            resource_names_subscribe: vec!["c0".to_owned()],
            initial_resource_versions: [("c0".to_owned(), version)].into(),
            ..EnvoyModel::request(wanted)
        }));
        assert!(
            matches!(actions[..], [AdsAction::Send { kind, .. }] if kind == wanted),
            "{actions:?}"
        );
    }
}
