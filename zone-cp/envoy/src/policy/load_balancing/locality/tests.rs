//! The order in which a caller in zone east tries the endpoints of a service of four zones.

use serde_json::{Value, json};
use ursa_model::kind::mesh_multi_zone_service::MeshMultiZoneService;
use ursa_policy::{DestinationIndex, ParsedResource, match_proxy};
use ursa_zone_world::addresses::IpAndPort;

use super::{
    super::super::testing::{MESH, dataplane, policies, resource, service},
    *,
};

fn endpoint(last: u8, node: &str) -> EndpointPlan {
    EndpointPlan {
        socket: IpAndPort {
            ip: [10, 0, 0, last].into(),
            port: 80,
        },
        other: None,
        lane: None,
        copy: None,
        skips_health_check: false,
        weight: 1,
        tags: BTreeMap::from([("node".to_owned(), node.to_owned())]),
    }
}

/// Returns two endpoints each in east, west and north, and a zone south whose ingress does not respond.
fn endpoints() -> LoadAssignmentPlan {
    let group = |priority, zone: &str, endpoints| LocalityGroup {
        zone: zone.into(),
        sub_zone: String::new(),
        priority,
        weight: None,
        endpoints,
    };
    LoadAssignmentPlan {
        groups: vec![
            group(0, "east", vec![endpoint(1, "a"), endpoint(2, "b")]),
            group(1, "north", vec![endpoint(3, "")]),
            group(1, "west", vec![endpoint(4, ""), endpoint(5, "")]),
            group(2, "south", vec![endpoint(6, "")]),
        ],
        overprovisioning: None,
    }
}

/// Returns the endpoint order of a caller on node `a`. `spans_zones` selects the multi-zone service
/// instead of the local one.
fn order(locality: Value, spans_zones: bool) -> Option<Order> {
    let policies = policies(
        Kind::MeshLoadBalancingStrategy,
        [(
            "l",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"localityAwareness": locality}}]}),
        )],
    );
    let ports = json!([{"port": 80, "appProtocol": "http"}]);
    let everywhere = json!({"selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}}, "ports": ports});
    let multi: ParsedResource<MeshMultiZoneService> =
        ParsedResource::parse(Arc::new(resource(Kind::MeshMultiZoneService, "everywhere", &[], everywhere))).unwrap();
    let destinations = DestinationIndex::new([service("backend", "east", 1, ports)], [Arc::new(multi)]);
    let caller = dataplane(
        &[("node", "a"), ("kuma.io/zone", "east")],
        json!({"address": "10.0.0.9", "inbound": [{"port": 1}]}),
    );
    let matched = match_proxy(&policies, &destinations, &caller, MESH);
    let destination = destinations.iter().find(|d| d.spans_zones() == spans_zones).unwrap();
    let to = DestinationPort {
        destination,
        port: &destination.ports()[0],
    };
    Order::of(&matched, &to, &caller.resource, &"east".into())
}

/// Returns the priority, `zone/sub-zone`, weight and number of endpoints of each group.
fn arranged(order: &Order) -> Vec<(u32, String, Option<u32>, usize)> {
    let groups = order.arrange(&endpoints()).groups.into_iter();
    groups
        .map(|g| (g.priority, format!("{}/{}", g.zone, g.sub_zone), g.weight, g.endpoints.len()))
        .collect()
}

/// Returns the priority and `zone/sub-zone` name of each endpoint group under these locality settings.
fn zones(locality: Value) -> Vec<(u32, String)> {
    let groups = arranged(&order(locality, true).unwrap()).into_iter();
    groups
        .map(|(priority, zone, ..)| (priority, zone.trim_end_matches('/').to_owned()))
        .collect()
}

fn listed(zones: &[(u32, &str)]) -> Vec<(u32, String)> {
    zones.iter().map(|(priority, zone)| (*priority, (*zone).to_owned())).collect()
}

#[test]
fn default_locality_settings_change_nothing() {
    for nothing in [json!({}), json!({"disabled": false})] {
        assert_eq!(order(nothing, true), None);
    }
    assert_eq!(order(json!({"disabled": true}), false), None, "it is in one zone");
}

#[test]
fn zones_share_a_priority_or_follow_the_failover_rules() {
    assert_eq!(
        zones(json!({"disabled": true})),
        listed(&[(0, "east"), (0, "north"), (0, "west"), (1, "south")])
    );
    let rules = json!([
        {"from": {"zones": ["north"]}, "to": {"type": "Any"}}, {"to": {"type": "Only", "zones": ["west", "south"]}},
        {"to": {"type": "AnyExcept", "zones": ["north"]}}
    ]);
    assert_eq!(
        zones(json!({"crossZone": {"failover": rules}})),
        listed(&[(0, "east"), (1, "west"), (3, "south")]),
        "north is for nobody here, and who does not answer comes last"
    );
    assert_eq!(
        zones(json!({"crossZone": {"failover": [{"to": {"type": "None"}}]}})),
        listed(&[(0, "east")])
    );
    assert_eq!(zones(json!({"localZone": {}, "disabled": true})), listed(&[(0, "east")]));
    assert_eq!(
        zones(json!({"crossZone": {"failoverThreshold": {"percentage": 70}}})),
        listed(&[(0, "east"), (1, "north"), (1, "west"), (2, "south")])
    );
}

#[test]
fn affinity_tags_weight_the_nearest_endpoints() {
    let near = json!({"affinityTags": [{"key": "absent"}, {"key": "node"}]});
    let of = |priority, zone: &str, weight, count| (priority, zone.to_owned(), Some(weight), count);
    let alone = arranged(&order(json!({"localZone": near}), true).unwrap());
    assert_eq!(alone, [of(0, "east/", 1, 1), of(0, "east/node=a", 9, 1)]);
    let with_others = json!({"localZone": near, "crossZone": {"failover": [{"to": {"type": "Any"}}]}});
    let all = arranged(&order(with_others, true).unwrap());
    assert_eq!(all[2..], [of(1, "north/", 1, 1), of(1, "west/", 2, 2), of(2, "south/", 1, 1)]);
    let weighted = json!({"localZone": {"affinityTags": [{"key": "node", "weight": 4}]}});
    assert_eq!(arranged(&order(weighted, false).unwrap())[1], of(0, "east/node=a", 4, 1));
    assert_eq!((default_weight(0), default_weight(2), default_weight(8)), (9, 900, 900_000_000));
}

#[test]
fn failover_threshold_sets_the_overprovisioning_factor() {
    let factor = |percentage: Value| {
        let locality = json!({"crossZone": {"failoverThreshold": {"percentage": percentage}}});
        order(locality, true).unwrap().overprovisioning.unwrap()
    };
    for (percentage, want) in [
        (json!(50), 200),
        (json!(70), 143),
        (json!(100), 100),
        (json!("12.5"), 800),
        (json!("0.0001"), 100_000),
    ] {
        assert_eq!(factor(percentage.clone()), want, "{percentage}");
    }
    assert_eq!(order(json!({"localZone": {}}), true).unwrap().overprovisioning, Some(200));
}

#[test]
fn traffic_distribution_of_a_service_puts_the_nearest_endpoints_first() {
    use ursa_model::service_labels::{TOPOLOGY, TRAFFIC_DISTRIBUTION};
    let places = [["n1", "a"], ["n2", "a"], ["n3", "b"]];
    let mut all = endpoints();
    let at = |(last, place): (u8, [&str; 2])| EndpointPlan {
        tags: TOPOLOGY.map(str::to_owned).into_iter().zip(place.map(str::to_owned)).collect(),
        ..endpoint(last, "")
    };
    all.groups[0].endpoints = (1..).zip(places).map(at).collect();
    let networking = json!({"address": "10.0.0.9", "inbound": [{"port": 1}]});
    let caller = dataplane(&Vec::from_iter(TOPOLOGY.into_iter().zip(places[0])), networking);
    let priorities = |distribution: &str| {
        let service = resource(
            Kind::MeshService,
            "web",
            &[(TRAFFIC_DISTRIBUTION, distribution)],
            json!({"ports": [{"port": 80}]}),
        );
        let destinations = DestinationIndex::new([Arc::new(ParsedResource::parse(Arc::new(service)).unwrap())], []);
        let matched = match_proxy(&ursa_policy::PolicyIndex::default(), &destinations, &caller, MESH);
        let destination = destinations.iter().next().unwrap();
        let to = DestinationPort {
            destination,
            port: &destination.ports()[0],
        };
        let groups = Order::of(&matched, &to, &caller.resource, &"east".into())?.arrange(&all).groups;
        let groups = groups
            .iter()
            .map(|group| format!("{} {} {}", group.priority, group.zone, group.endpoints.len()));
        Some((
            Vec::from_iter(groups.take(4)).join(", "),
            compared(&matched, &destinations, &caller.resource).len(),
        ))
    };
    assert_eq!(
        priorities("PreferSameZone"),
        Some(("0 east 2, 1 east 1, 2 north 1, 2 west 2".into(), 1))
    );
    assert_eq!(
        priorities("PreferSameNode"),
        Some(("0 east 1, 1 east 1, 2 east 1, 3 north 1".into(), 2))
    );
    assert_eq!(priorities(""), None);
}
