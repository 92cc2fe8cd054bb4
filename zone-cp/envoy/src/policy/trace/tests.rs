//! Tests the tracing settings of listeners.

use serde_json::{Value, json};
use ursa_policy::PolicyIndex;
use ursa_zone_world::addresses::IpAndPort;

use super::{
    super::testing::{dataplane, frontend, matched, policies},
    *,
};
use crate::plan::{
    ListenerPlan,
    listener::{ConnectionSource, FilterChain, HttpConnectionManagerPlan},
};

fn tracer(backend: Value, more: Value) -> Result<Option<Tracer>, String> {
    let mut conf = json!({"backends": [backend]});
    conf.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let said = policies(Kind::MeshTrace, [("t", json!({"default": conf}))]);
    Tracer::of(&matched(&said), &mesh(), &frontend())
}

fn mesh() -> MeshSnapshot {
    MeshSnapshot {
        mesh: "default".into(),
        zone: "east".into(),
        ..MeshSnapshot::default()
    }
}

/// Returns the tracing settings of a listener.
fn tracing(tracer: &Tracer, direction: ListenerDirection, name: &str) -> Value {
    let listener = ListenerPlan {
        socket: IpAndPort {
            ip: [127, 0, 0, 1].into(),
            port: 1,
        },
        source: ConnectionSource::OwnSocket,
        direction,
        tls_inspector: false,
        crosses_zones: false,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains: vec![FilterChain::new(ConnectionHandler::Http(HttpConnectionManagerPlan::new("a")))],
        tags: BTreeMap::new(),
    };
    let mut plan = ProxyConfigPlan {
        listeners: BTreeMap::from([(name.to_owned(), listener)]),
        ..ProxyConfigPlan::default()
    };
    tracer.trace(&mut plan);
    let ConnectionHandler::Http(http) = &plan.listeners[name].chains[0].handler else {
        panic!("it speaks HTTP")
    };
    serde_json::to_value(&http.tracing).unwrap()
}

#[test]
fn spans_have_the_policys_tags_and_those_of_the_proxy() {
    let more = json!({"sampling": {"random": "12.5"}, "tags": [{"name": "team", "literal": "a"}, {"name": "kuma.zone", "literal": "b"}]});
    let zipkin = json!({"type": "Zipkin", "zipkin": {"url": "http://z.test:9411/api/v2/spans"}});
    let tracer = tracer(zipkin, more).unwrap().unwrap();
    let made = tracing(&tracer, ListenerDirection::Inbound, "a");
    assert_eq!((&made["random"], &made["overall"]), (&json!(12_500_000), &json!(null)));
    let tags: Vec<(&str, &str)> = made["tags"]
        .as_array()
        .unwrap()
        .iter()
        .map(|t| (t["name"].as_str().unwrap(), t["literal"].as_str().unwrap()))
        .collect();
    let workload = "kri_wl_default_east__frontend_";
    assert_eq!(
        tags,
        [
            ("team", "a"),
            ("kuma.zone", "b"),
            ("kuma.mesh", "default"),
            ("kuma.workload", workload)
        ]
    );
    let provider = &made["provider"][1];
    assert_eq!(
        (&provider["host"], &provider["path"]),
        (&json!("z.test:9411"), &json!("/api/v2/spans"))
    );
    assert_eq!(provider["cluster"], tracer.cluster.as_str());
}

#[test]
fn datadog_split_service_appends_direction_and_destination() {
    let datadog = json!({"type": "Datadog", "datadog": {"url": "http://d.test:8126", "splitService": true}});
    let tracer = tracer(datadog, json!({})).unwrap().unwrap();
    let service = |direction, name| tracing(&tracer, direction, name)["provider"][1][1].as_str().unwrap().to_owned();
    assert_eq!(service(ListenerDirection::Inbound, "a"), "frontend_INBOUND");
    assert_eq!(
        service(ListenerDirection::Outbound, "kri_msvc_default_west__backend_http"),
        "frontend_OUTBOUND_backend"
    );
    assert_eq!(service(ListenerDirection::Unspecified, "a"), "frontend");
}

#[test]
fn spans_of_a_pod_have_its_workload_and_namespace_unless_the_mesh_traces_as_kuma() {
    let datadog = json!({"type": "Datadog", "datadog": {"url": "http://d.test:8126"}});
    let traced = policies(Kind::MeshTrace, [("t", json!({"default": {"backends": [datadog]}}))]);
    let of_pod = [
        (labels::WORKLOAD, "default"),
        (labels::WORKLOAD_NAME, "pay"),
        (labels::K8S_NAMESPACE, "shop"),
        (labels::K8S_SERVICE_ACCOUNT, "default"),
    ];
    let name = |own: &[(&str, &str)], traces_as_kuma| {
        let (mesh, proxy) = (
            MeshSnapshot { traces_as_kuma, ..mesh() },
            dataplane(own, json!({"address": "10.0.0.1"})),
        );
        Tracer::of(&matched(&traced), &mesh, &proxy).unwrap().unwrap().service
    };
    assert_eq!([name(&of_pod, false), name(&of_pod, true)], ["pay.shop", "default"]);
    assert_eq!(name(&of_pod[..3], false), "default", "a machine cannot choose its name");
}

#[test]
fn without_a_backend_nothing_is_traced() {
    assert_eq!(Tracer::of(&matched(&PolicyIndex::default()), &mesh(), &frontend()), Ok(None));
    let reference = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"kuma.io/display-name": "collector"}});
    let otel = json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference}});
    assert!(tracer(otel, json!({})).is_err(), "there is no such one");
}
