//! Tests that a real Envoy accepts whatever validation accepts. Policies with hostile values are validated as in the REST API, and the valid ones
//! are sent to an Envoy. Also compares the checker of regular expressions with Envoy's engine. Needs Envoy.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::collections::BTreeMap;

use crate::{
    ads::TestAdsServer,
    arb::arb_zone,
    envoy::{RunningEnvoy, binary, free_addresses},
    hostile::{HostilePolicy, arb_policy, arb_regex},
    support::{MESH, ZoneFixture, spiffe_id},
};
use proptest::{
    strategy::{Strategy, ValueTree},
    test_runner::TestRunner,
};
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels,
    header_format::{self, HeaderValueSyntax},
    labels, re2,
};
use ursa_test_kit::network;
use ursa_zone_envoy::{ProxyConfigEncoder, build, snapshot::ProxySnapshot};
use ursa_zone_world::proxy::{ProxyId, SidecarFiles};

const NODE: &str = "default.p0";

/// A proxy with everything that a policy can apply to: inbounds and outbounds for HTTP, gRPC and TCP, and redirected traffic.
struct Proxy {
    zone: ZoneFixture,
    networking: Value,
    ports: Value,
    encoder: ProxyConfigEncoder,
    ads: TestAdsServer,
    /// The kind of the last policy that Envoy was given.
    policy: Option<Kind>,
    /// The Envoy, which runs until this is dropped.
    _envoy: RunningEnvoy,
}

impl Proxy {
    async fn start(binary: &std::path::Path, host: &str) -> Self {
        let mut zone = ZoneFixture::new("east");
        zone.put_identity();
        zone.put_trust("east");
        let protocols = ["http", "grpc", "tcp"];
        let inbound: Vec<Value> = protocols
            .iter()
            .map(|p| json!({"port": network::next_port(), "servicePort": network::next_port(), "serviceAddress": host, "name": p, "protocol": p}))
            .collect();
        let ports: Vec<Value> = inbound
            .iter()
            .map(|i| json!({"name": i["name"], "port": i["port"], "targetPort": i["port"], "appProtocol": i["protocol"]}))
            .collect();
        let outbound: Vec<Value> = inbound
            .iter()
            .map(|i| {
                let to = json!({labels::DISPLAY_NAME: "backend"});
                json!({"address": host, "port": network::next_port(), "backendRef": {"kind": "MeshService", "labels": to, "port": i["port"]}})
            })
            .collect();
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        let redirected = json!({"redirectPortOutbound": network::next_port(), "ipFamilyMode": if has_ipv6 { "DualStack" } else { "IPv4" }});
        let (networking, ports) = (
            json!({"address": host, "inbound": inbound, "outbound": outbound, "transparentProxying": redirected}),
            Value::from(ports),
        );
        zone.put_dataplane("p0", "backend", networking.clone());
        zone.put_service("backend", "east", ports.clone(), &[spiffe_id("east", "backend")], true);
        zone.issue("p0", "backend");
        let folder = std::env::temp_dir().join(format!("ursa-hostile-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let files = SidecarFiles {
            workdir: folder.display().to_string(),
            metrics_certificate: None,
        };
        zone.connect("p0", files);
        let encoder = ProxyConfigEncoder::default();
        let ads = TestAdsServer::start().await;
        ads.serve(NODE, zone.snapshot("p0", &encoder));
        let envoy = RunningEnvoy::start(binary, NODE, &ads);
        assert_eq!(ads.settled(NODE).await, Vec::<String>::new());
        Self {
            zone,
            networking,
            ports,
            encoder,
            ads,
            policy: None,
            _envoy: envoy,
        }
    }

    /// Replaces the previous policy with this one, valid or not. Returns what Envoy rejects.
    async fn refusals(&mut self, kind: Kind, spec: Value) -> Vec<String> {
        if let Some(before) = self.policy.replace(kind) {
            self.zone.delete(before, "hostile");
        }
        self.zone.put_raw(kind, MESH, "hostile", Labels::new(), spec, None);
        self.serve().await
    }

    async fn serve(&mut self) -> Vec<String> {
        self.ads.serve(NODE, self.zone.snapshot("p0", &self.encoder));
        self.ads.settled(NODE).await
    }

    async fn serve_nothing(&mut self) {
        self.ads.serve(NODE, ProxySnapshot::default());
        assert_eq!(self.ads.settled(NODE).await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_every_policy_that_validates() {
    envoy_accepts_valid_policies(1_800).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_every_policy_that_validates_in_12000_tries() {
    envoy_accepts_valid_policies(12_000).await;
}

async fn envoy_accepts_valid_policies(tries: usize) {
    let Some(binary) = binary() else { return };
    let mut proxy = Proxy::start(&binary, "127.63.0.1").await;
    let mut runner = TestRunner::deterministic();
    let strategy = arb_policy();
    let mut taken: BTreeMap<Kind, usize> = BTreeMap::new();
    let mut refused = BTreeMap::new();
    for _ in 0..tries {
        let HostilePolicy { kind, spec } = strategy.new_tree(&mut runner).unwrap().current();
        let Ok(canonical) = (kind.descriptor().canonical)(spec) else {
            continue;
        };
        *taken.entry(kind).or_default() += 1;
        for why in proxy.refusals(kind, canonical.clone()).await {
            refused.entry(why).or_insert_with(|| format!("{kind} {canonical}"));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
    for kind in crate::hostile::KINDS {
        let taken = taken.get(&kind).copied().unwrap_or_default();
        assert!(taken >= tries / 120, "only {taken} valid ones of {kind}: they show nothing");
    }
    // List every format command that a header value may contain.
    let with_arguments = [
        "START_TIME(%Y-%m-%dT%H:%M:%S.%3fZ %s %z %F)",
        "REQ(:path?x-a):7",
        "RESP(a)",
        "TRAILER(a)",
        "DYNAMIC_METADATA(a:b)",
        "CLUSTER_METADATA(a:b)",
        "UPSTREAM_METADATA(a:b)",
        "DOWNSTREAM_PEER_CERT_V_START(%Y-%m-%d)",
        "DOWNSTREAM_PEER_CERT_V_END(%s)",
        "UPSTREAM_PEER_CERT_V_START(%Y)",
        "UPSTREAM_PEER_CERT_V_END(%Y)",
        "ENVIRONMENT(HOME)",
        "ENVIRONMENT(NO_SUCH-VAR.x):5",
        "FILTER_STATE(a.b)",
        "FILTER_STATE(a:PLAIN):7",
        "FILTER_STATE(a:TYPED)",
        "FILTER_STATE(a:FIELD:b)",
        "UPSTREAM_FILTER_STATE(a:PLAIN)",
        "QUERY_PARAM(a):3",
        "GRPC_STATUS(CAMEL_STRING)",
        "EMIT_TIME(%s)",
        "COMMON_DURATION(DS_RX_BEG:US_TX_BEG:ms)",
        "COMMON_DURATION(DS_RX_END:US_CX_BEG)",
        "COMMON_DURATION(US_CX_END:US_HS_END:us)",
        "COMMON_DURATION(US_TX_END:US_RX_BEG:ns)",
        "COMMON_DURATION(US_RX_END:DS_TX_BEG)",
        "COMMON_DURATION(DS_TX_BEG:DS_TX_END)",
        "CEL(request.method)",
        "CEL(request.headers['x-id']):8",
        "TYPED_CEL(request.size):8",
        "REQUEST_HEADER(a?b):999999999",
        "RESPONSE_HEADER(a)",
        "RESPONSE_TRAILER(a)",
        "STREAM_INFO_REQ(a)",
        "DYNAMIC_METADATA(a/b:c):12",
        "METADATA(LISTENER_FILTER_CHAIN:a:b):3",
        "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT(24)",
        "PATH:3",
        "QUERY_PARAMS(DECODED):3",
        r#"COALESCE({"operators":["PROTOCOL",{"command":"REQ","param":":authority","max_length":9}]}):3"#,
    ];
    let with_keywords = header_format::KEYWORD_COMMANDS.iter().flat_map(|(name, lists)| {
        let second = lists.get(1).into_iter().flat_map(|list| list.iter());
        let pairs = second.map(move |keyword| format!("%{name}({}:{keyword})%", lists[0][0]));
        lists[0].iter().map(move |keyword| format!("%{name}({keyword})%")).chain(pairs)
    });
    let durations = header_format::TIME_POINTS
        .iter()
        .map(|from| format!("%COMMON_DURATION({from}:DS_TX_END)%"));
    let commands = header_format::PLAIN_COMMANDS
        .iter()
        .chain(&with_arguments)
        .map(|c| format!("%{c}%"));
    let commands = commands.chain(with_keywords).chain(durations);
    let headers: Vec<Value> = commands
        .inspect(|value| assert_eq!(header_format::read(value), HeaderValueSyntax::Formatted, "{value}"))
        .enumerate()
        .map(|(i, value)| json!({"name": format!("x-{i}"), "value": value}))
        .collect();
    let filters: Vec<Value> = ["requestHeaderModifier", "responseHeaderModifier"]
        .map(|field| json!({"type": format!("R{}", &field[1..]), field: {"set": headers}}))
        .into();
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"filters": filters}}]);
    let to = json!({"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}}, "rules": rules});
    assert_eq!(proxy.refusals(Kind::MeshHTTPRoute, json!({"to": [to]})).await, Vec::<String>::new());
}

/// Tests that Envoy accepts unusual values from resources that are not policies: addresses, port names, identities and trust domains.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_unusual_values_from_non_policy_resources() {
    const TEXTS: [&str; 12] = ["", "a", "A b", "a/b", "a:b", "é", "\n", "\0", "%", "\"", "*", "a_b"];
    const ADDRESSES: [&str; 12] = [
        "0.0.0.0",
        "::",
        "::1",
        "127.0.0.1",
        "10.1.2.3",
        "224.0.0.1",
        "255.255.255.255",
        "::ffff:1.2.3.4",
        "fe80::1",
        "2001:db8::1",
        "ff02::1",
        "a.test",
    ];
    let Some(binary) = binary() else { return };
    let mut proxy = Proxy::start(&binary, "127.63.0.3").await;
    let whole = proxy.zone.clone();
    let (networking, ports) = (proxy.networking.clone(), proxy.ports.clone());
    let long = "x".repeat(300);
    let texts = || TEXTS.into_iter().chain([long.as_str()]);
    let mut cases: Vec<(Kind, &str, &str, Value)> = Vec::new();
    for address in ADDRESSES {
        let mut own = networking.clone();
        for inbound in own["inbound"].as_array_mut().unwrap() {
            inbound["serviceAddress"] = json!(address);
        }
        cases.push((Kind::Dataplane, "p0", "east", json!({"networking": own})));
        let mut endpoint = networking.clone();
        endpoint["address"] = json!(address);
        endpoint["outbound"] = json!([]);
        cases.push((Kind::Dataplane, "p1", "east", json!({"networking": endpoint})));
        cases.push((Kind::MeshZoneAddress, "ingress", "west", json!({"address": address, "port": 1})));
    }
    for text in texts() {
        for field in ["name", "appProtocol"] {
            let mut named = ports.clone();
            named[0][field] = json!(text);
            cases.push((Kind::MeshService, "other", "east", service(&named, &spiffe_id("east", "backend"))));
            cases.push((Kind::MeshService, "other", "west", service(&named, &spiffe_id("west", "backend"))));
        }
        cases.push((Kind::MeshService, "other", "east", service(&ports, text)));
        let bundle = json!([{"type": "Pem", "pem": {"value": crate::support::ca("east").cert_pem()}}]);
        cases.push((Kind::MeshTrust, "other", "west", json!({"trustDomain": text, "caBundles": bundle})));
    }
    let (mut taken, mut refused) = (0, BTreeMap::new());
    for (kind, name, of_zone, spec) in cases {
        let Ok(canonical) = (kind.descriptor().canonical)(spec) else {
            continue;
        };
        taken += 1;
        proxy.zone = whole.clone();
        // Add a remote service that uses the ingress address, and an outbound to the service with unusual ports.
        proxy
            .zone
            .put_service("backend", "west", ports.clone(), &[spiffe_id("west", "backend")], true);
        proxy.zone.put_zone_address("west", "127.0.0.1", 1);
        let mut own = networking.clone();
        for (i, label) in ["west", "other"].into_iter().enumerate() {
            let labels = if label == "other" {
                json!({labels::DISPLAY_NAME: "other"})
            } else {
                json!({labels::DISPLAY_NAME: "backend", labels::ZONE: "west"})
            };
            own["outbound"][i]["backendRef"] = json!({"kind": "MeshService", "labels": labels, "port": ports[0]["port"]});
        }
        proxy.zone.put_dataplane("p0", "backend", own.clone());
        let origin = if of_zone == "east" { "zone" } else { "global" };
        let given = [
            (labels::DISPLAY_NAME, name),
            (labels::ZONE, of_zone),
            (labels::ORIGIN, origin),
            (labels::WORKLOAD, "backend"),
        ];
        let given: Labels = given.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        let ready = (kind == Kind::MeshService).then(|| json!({"tls": {"status": "Ready"}}));
        proxy.zone.put_raw(kind, MESH, name, given, canonical.clone(), ready);
        for why in proxy.serve().await {
            refused
                .entry(why)
                .or_insert_with(|| format!("{kind} {name} of {of_zone} {canonical}"));
        }
        proxy.serve_nothing().await;
    }
    assert!(refused.is_empty(), "{refused:#?}");
    assert!(taken >= 60, "only {taken} valid ones");
}

fn service(ports: &Value, identity: &str) -> Value {
    json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: "backend"}}}, "ports": ports,
        "identities": [{"type": "SpiffeID", "value": identity}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regex_validation_agrees_with_envoy() {
    let Some(binary) = binary() else { return };
    let mut proxy = Proxy::start(&binary, "127.63.0.2").await;
    let mut runner = TestRunner::deterministic();
    let strategy = arb_regex();
    let route = |regex: &str| {
        let to = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}});
        let rules = json!([{"matches": [{"path": {"type": "RegularExpression", "value": regex}}], "default": {}}]);
        json!({"to": [{"targetRef": to, "rules": rules}]})
    };
    let (mut accepted, mut wrong) = (0, Vec::new());
    for _ in 0..2_000 {
        let regex = strategy.new_tree(&mut runner).unwrap().current();
        if regex.is_empty() {
            continue;
        }
        let refusals = proxy.refusals(Kind::MeshHTTPRoute, route(&regex)).await;
        let ours = re2::check(&regex);
        accepted += usize::from(ours.is_ok());
        if refusals.is_empty() != ours.is_ok() {
            wrong.push((regex, ours, refusals));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(
        (300..1_700).contains(&accepted),
        "{accepted} accepted: the expressions are too plain or too wild"
    );
}

/// Envoy accepts the configuration that is built from any `ZoneSnapshot`, provided that Envoy can bind the listener addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_configs_built_from_random_zones() {
    let Some(binary) = binary() else { return };
    let ads = TestAdsServer::start().await;
    let node = "default.p0";
    ads.serve(node, ProxySnapshot::default());
    let envoy = RunningEnvoy::start(&binary, node, &ads);
    let encoder = ProxyConfigEncoder::default();
    let mut runner = TestRunner::deterministic();
    let a = free_addresses();
    // Use mostly free ports, and some invalid ones.
    let good = [a.frontend_outbound, a.frontend_inbound, a.app_port].map(u32::from);
    let ports: &'static [u32] = Vec::leak([good, good, good].concat().into_iter().chain([0, 70_000]).collect());
    let mut addresses = vec![
        a.frontend.clone(),
        a.ingress.clone(),
        a.backend_west.clone(),
        a.backend_east.clone(),
    ];
    addresses.extend(addresses.clone());
    addresses.push("host.test".to_owned());
    let addresses: &'static [String] = Vec::leak(addresses);
    let strategy = arb_zone(addresses, ports);
    let mut listeners = 0;
    for round in 0..200 {
        let mut zone = strategy.new_tree(&mut runner).unwrap().current();
        let Some(snapshot) = build(&zone.world(), &ProxyId::new(MESH, "p0"), &encoder) else {
            continue;
        };
        listeners += snapshot.of(ursa_zone_envoy::snapshot::XdsType::Listener).len();
        // Serve an empty configuration after each round. Otherwise a new listener could need a socket that an old listener has not freed
        // yet.
        for (step, snapshot) in [("it", snapshot), ("nothing", ProxySnapshot::default())] {
            ads.serve(node, snapshot);
            assert_eq!(ads.settled(node).await, Vec::<String>::new(), "round {round}, {step}: {zone:?}");
        }
    }
    assert!(listeners > 150, "the worlds are too poor to show anything: {listeners} listeners");
    assert_eq!(envoy.complaints().await, Vec::<String>::new());
}
