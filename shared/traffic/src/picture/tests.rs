//! Tests how the zones' calls are merged into one picture.

use super::*;

fn flow(workload: &str, service: &str, port: &str, requests: u64, failed: u64) -> EdgeTraffic {
    let mut counts = CallCounts {
        requests,
        status_5xx: failed,
        ..CallCounts::default()
    };
    counts.latency.count(12.0, requests);
    EdgeTraffic {
        edge: TrafficEdge {
            mesh: "default".to_owned(),
            from: CallingWorkload {
                zone: "east".to_owned(),
                namespace: String::new(),
                workload: workload.to_owned(),
            },
            to: CalledServicePort {
                kind: "MeshService".to_owned(),
                zone: "west".to_owned(),
                name: service.to_owned(),
                port: port.to_owned(),
                ..CalledServicePort::default()
            },
        },
        open: 1,
        counts,
        ..EdgeTraffic::default()
    }
}

fn window() -> TrafficWindow {
    TrafficWindow {
        until: 1,
        seconds: 10,
        flows: vec![
            flow("web", "shop", "http", 1000, 0),
            flow("web", "payments", "http", 100, 5),
            flow("shop", "payments", "grpc", 20, 0),
        ],
        ..TrafficWindow::default()
    }
}

#[test]
fn summary_ranks_the_worst_edge_first_and_totals_all_calls() {
    let picture = TrafficSummary::of(&[window()], Vec::new(), ListOptions::default());
    let names: Vec<&str> = picture.edges.iter().map(|edge| edge.edge.to.name.as_str()).collect();
    assert_eq!(names, ["payments", "shop", "payments"]);
    let payments = &picture.services[0];
    assert_eq!(
        (payments.service.name.as_str(), payments.callers, payments.figures.calls),
        ("payments", 2, 120)
    );
    assert_eq!((picture.total.calls, picture.total.failed, picture.zones.len()), (1120, 5, 1));
    assert!((picture.edges[0].figures.failed_share - 0.05).abs() < 1e-9);
    assert!((picture.total.calls_per_second - 112.0).abs() < 1e-9);
    let shown = ListOptions {
        sort: TrafficSortOrder::Calls,
        size: 1,
    };
    let most = TrafficSummary::of(&[window()], Vec::new(), shown);
    assert_eq!(
        (most.edges[0].edge.to.name.as_str(), most.edges.len(), most.edge_count),
        ("shop", 1, 3)
    );
}

#[test]
fn calls_to_a_service_of_several_zones_are_in_the_zones_that_they_went_to() {
    let mut window = window();
    let mut both = flow("web", "both", "http", 30, 1);
    both.edge.to.zone.clear();
    both.counts.add_tries("east", AttemptCounts { calls: 20, failed: 0 });
    both.counts.add_tries("west", AttemptCounts { calls: 10, failed: 1 });
    window.flows.push(both);
    let picture = TrafficSummary::of(&[window], Vec::new(), ListOptions::default());
    let zones: Vec<_> = picture
        .zones
        .iter()
        .map(|pair| (pair.to.as_str(), pair.figures.calls, pair.figures.failed))
        .collect();
    assert_eq!(zones, [("east", 20, 0), ("west", 1130, 6)]);
}

#[test]
fn service_query_takes_zone_namespace_and_port() {
    let edge = TrafficEdge::from_names(["m", "east", "front", "web", "MeshService", "west", "shop", "pay", "http"].map(str::to_owned));
    let matches = |name: &&str| {
        let query = TrafficQuery {
            service: Some((*name).to_owned()),
            ..TrafficQuery::default()
        };
        query.wants(&edge)
    };
    let own = [
        "pay",
        "pay.shop",
        "pay:http",
        "west/pay",
        "west/pay.shop:http",
        "web.front",
        "east/web",
    ];
    let others = [
        "pay.staging",
        "pay.",
        "pay:grpc",
        "east/pay",
        "web.shop",
        "web:http",
        "west/web",
        "shop",
        "/",
        ":",
    ];
    assert_eq!(Vec::from_iter(own.into_iter().chain(others).filter(matches)), own);
}

#[test]
fn service_query_matches_inbound_and_outbound_edges() {
    let wanted = |query: TrafficQuery| {
        let window = window();
        window.flows.iter().filter(|flow| query.wants(&flow.edge)).count()
    };
    let query = TrafficQuery::default;
    assert_eq!(wanted(query()), 3);
    let service = |name: &str| TrafficQuery {
        service: Some(name.to_owned()),
        ..query()
    };
    assert_eq!((wanted(service("shop")), wanted(service("web")), wanted(service("x"))), (2, 2, 0));
    let zone = |name: &str| TrafficQuery {
        zone: Some(name.to_owned()),
        ..query()
    };
    assert_eq!((wanted(zone("west")), wanted(zone("north"))), (3, 0));
    let between = |from: &str, port: &str| TrafficQuery {
        from: Some(from.to_owned()).filter(|from| !from.is_empty()),
        to: Some(Box::new(CalledServicePort {
            name: "payments".to_owned(),
            port: port.to_owned(),
            ..CalledServicePort::default()
        })),
        ..query()
    };
    assert_eq!([between("", ""), between("web", ""), between("web", "grpc")].map(wanted), [2, 1, 0]);
}

#[test]
fn rate_of_a_new_edge_covers_only_its_age() {
    let mut window = window();
    window.seconds = 60;
    window.flows.truncate(1);
    window.flows[0].seconds = Some(20);
    let picture = TrafficSummary::of(&[window], Vec::new(), ListOptions::default());
    let rates = [&picture.edges[0].figures, &picture.services[0].figures, &picture.total].map(|figures| figures.calls_per_second.round());
    assert_eq!(rates, [50.0; 3]);
}

#[test]
fn edge_json_has_flattened_figures() {
    let picture = TrafficSummary::of(&[window()], Vec::new(), ListOptions::default());
    let json = serde_json::to_value(&picture.edges[0]).unwrap();
    assert_eq!(json["from"]["workload"], "web");
    assert_eq!((&json["to"]["type"], &json["failed"]), (&"MeshService".into(), &5.into()));
    assert_eq!(json["latency"]["p99"], 12.0);
}
