//! Tests what a stream keeps in memory and shares with others. `tests/it/xds_machine.rs` tests the protocol.

use super::*;
use crate::snapshot::{XdsResource, XdsResourceBatch, XdsResourceSet};

/// Builds a snapshot with a hundred resources of each type, all shared with other clients.
fn snapshot(versions: [&str; 6]) -> Arc<ProxySnapshot> {
    Arc::new(of_versions(versions))
}

fn of_versions(versions: [&str; 6]) -> ProxySnapshot {
    let resources = |(kind, version): (XdsType, &str)| {
        let resource = |n: i32| XdsResource::new(kind, &n.to_string(), version.into(), Vec::new());
        let common: BTreeMap<XdsName, XdsResource> = (0..100).map(|n| (n.to_string().into(), resource(n))).collect();
        (kind, XdsResourceSet::new(BTreeMap::new(), Arc::new(common.into())))
    };
    ProxySnapshot {
        resources: XdsType::ALL.into_iter().zip(versions).map(resources).collect(),
        ..ProxySnapshot::default()
    }
}

/// Builds a request for the first `names` resources of a type, or for all if `names` is 0.
fn ask(kind: XdsType, names: usize) -> AdsEvent {
    AdsEvent::Request(DeltaDiscoveryRequest {
        type_url: kind.type_url().into(),
        resource_names_subscribe: (0..names).map(|n| n.to_string()).collect(),
        ..DeltaDiscoveryRequest::default()
    })
}

/// Builds the event for the client's ACK of a response.
fn answer(kind: XdsType, response: &AdsResponse) -> AdsEvent {
    AdsEvent::Request(DeltaDiscoveryRequest {
        type_url: kind.type_url().into(),
        response_nonce: response.head.nonce.clone(),
        ..DeltaDiscoveryRequest::default()
    })
}

/// Acknowledges every response, and returns the shared batches that the responses contained.
fn accept(machine: &mut AdsStateMachine, event: AdsEvent) -> Vec<(XdsType, Arc<XdsResourceBatch>)> {
    let (mut events, mut batches) = (vec![event], Vec::new());
    while let Some(event) = events.pop() {
        for action in machine.handle(event) {
            let AdsAction::Send { kind, response, .. } = action else { continue };
            assert!(response.sent.others.is_empty(), "there is nothing else to send");
            batches.push((kind, response.sent.batch.clone()));
            events.push(answer(kind, &response));
        }
    }
    batches
}

#[test]
fn machine_tracks_no_names_that_the_client_never_requested() {
    let mut machine = AdsStateMachine::new();
    machine.handle(ask(XdsType::Cluster, 0));
    machine.handle(AdsEvent::Snapshot(snapshot(["1"; 6])));
    machine.handle(ask(XdsType::Endpoint, 98));
    machine.handle(ask(XdsType::Listener, 0));
    let kept = |kind| machine.types[&kind].names.differing().count();
    assert_eq!(XdsType::ALL.map(kept), [0, 0, 2, 0, 0, 0]);
}

#[test]
fn clients_share_one_computed_change_list() {
    let (first, second) = (snapshot(["1"; 6]), snapshot(["1", "2", "1", "1", "1", "1"]));
    let [one, other] = [(); 2].map(|()| {
        let mut machine = AdsStateMachine::new();
        let mut batches = accept(&mut machine, AdsEvent::Snapshot(first.clone()));
        for (kind, names) in [(XdsType::Cluster, 0), (XdsType::Endpoint, 100), (XdsType::Listener, 0)] {
            batches.extend(accept(&mut machine, ask(kind, names)));
        }
        batches.extend(accept(&mut machine, AdsEvent::Snapshot(second.clone())));
        batches
    });
    let sent: Vec<(XdsType, usize)> = one.iter().map(|(kind, batch)| (*kind, batch.len())).collect();
    let (clusters, endpoints, listeners) = ((XdsType::Cluster, 100), (XdsType::Endpoint, 100), (XdsType::Listener, 100));
    // Endpoints are sent again after their clusters, because the client treats changed clusters as new.
    assert_eq!(sent, [clusters, endpoints, listeners, clusters, endpoints]);
    for ((_, one), (_, other)) in one.iter().zip(&other) {
        assert!(Arc::ptr_eq(one, other), "made twice");
    }
}

#[test]
fn client_specific_endpoints_are_resent_after_their_cluster() {
    let [first, second] = ["1", "2"].map(|of_clusters| {
        let mut snapshot = of_versions(["1", of_clusters, "1", "1", "1", "1"]);
        let own = XdsResource::new(XdsType::Endpoint, "7", "own".into(), Vec::new());
        let others = snapshot.of(XdsType::Endpoint).iter().filter(|(name, _)| &***name != "7");
        let others: BTreeMap<XdsName, XdsResource> = others.map(|(name, resource)| (name.clone(), resource.clone())).collect();
        let endpoints = XdsResourceSet::new([("7".into(), own)].into(), Arc::new(others.into()));
        snapshot.resources.insert(XdsType::Endpoint, endpoints);
        Arc::new(snapshot)
    });
    let mut machine = AdsStateMachine::new();
    let mut sent = Vec::new();
    let mut events = vec![
        AdsEvent::Snapshot(second),
        ask(XdsType::Endpoint, 100),
        ask(XdsType::Cluster, 0),
        AdsEvent::Snapshot(first),
    ];
    while let Some(event) = events.pop() {
        for action in machine.handle(event) {
            let AdsAction::Send { kind, response, .. } = action else { continue };
            sent.push((kind, response.sent.iter().count()));
            events.push(answer(kind, &response));
        }
    }
    assert_eq!(
        sent,
        [XdsType::Cluster, XdsType::Endpoint, XdsType::Cluster, XdsType::Endpoint].map(|kind| (kind, 100))
    );
}

/// Returns the only response that an event causes.
fn response(machine: &mut AdsStateMachine, event: AdsEvent) -> Box<AdsResponse> {
    let responses = machine.handle(event).into_iter().filter_map(|action| match action {
        AdsAction::Send { response, .. } => Some(response),
        _ => None,
    });
    let [only] = <[_; 1]>::try_from(Vec::from_iter(responses)).unwrap();
    only
}

#[test]
fn client_runs_a_snapshot_only_when_its_listeners_can_be_active() {
    let mut machine = AdsStateMachine::new();
    assert_eq!(machine.pending(), Some(ConfigPendingReason::Snapshot));
    machine.handle(AdsEvent::Snapshot(snapshot(["1"; 6])));
    accept(&mut machine, ask(XdsType::Cluster, 0));
    assert_eq!(machine.pending(), Some(ConfigPendingReason::Subscription(XdsType::Listener)));
    machine.handle(ask(XdsType::Listener, 0));
    assert!(matches!(machine.pending(), Some(ConfigPendingReason::Endpoints(_))));
    accept(&mut machine, ask(XdsType::Endpoint, 100));
    assert_eq!(machine.pending(), None);

    let routes = response(&mut machine, ask(XdsType::Route, 101));
    assert_eq!(machine.pending(), Some(ConfigPendingReason::Answer(XdsType::Route)));
    machine.handle(answer(XdsType::Route, &routes));
    assert_eq!(machine.pending(), Some(ConfigPendingReason::Routes("100".into())));
    machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
        type_url: XdsType::Route.type_url().into(),
        resource_names_unsubscribe: vec!["100".to_owned()],
        ..DeltaDiscoveryRequest::default()
    }));
    assert_eq!(machine.pending(), None);

    machine.handle(AdsEvent::Snapshot(snapshot(["1"; 6])));
    assert_eq!((machine.changes(), machine.pending()), (1, None), "nothing has changed");
    let endpoints = response(&mut machine, AdsEvent::Snapshot(snapshot(["1", "1", "2", "1", "1", "1"])));
    assert!(machine.changes() == 2 && machine.awaits_only_endpoints());
    machine.handle(AdsEvent::Snapshot(snapshot(["1", "1", "3", "2", "1", "1"])));
    response(&mut machine, answer(XdsType::Endpoint, &endpoints));
    assert!(!machine.awaits_only_endpoints(), "the listeners are still due");
}

#[test]
fn ingress_of_25_000_http_ports_gets_its_filters_and_a_larger_one_is_refused() {
    let refusal = |machine: &mut AdsStateMachine, event| match machine.handle(event).pop()? {
        AdsAction::Close(status) => Some(status.code()),
        AdsAction::Send { .. } | AdsAction::Report(_) => None,
    };
    let one_more = |length| {
        AdsEvent::Request(DeltaDiscoveryRequest {
            type_url: XdsType::Filter.type_url().into(),
            resource_names_subscribe: vec!["a".repeat(length)],
            ..DeltaDiscoveryRequest::default()
        })
    };
    let machine = &mut AdsStateMachine::new();
    assert_eq!(refusal(machine, ask(XdsType::Filter, 4 * 25_000 - 1)), None);
    assert_eq!(refusal(machine, one_more(513)), Some(tonic::Code::InvalidArgument));
    assert_eq!(refusal(machine, one_more(512)), None);
    assert_eq!(refusal(machine, one_more(1)), Some(tonic::Code::ResourceExhausted));
}
