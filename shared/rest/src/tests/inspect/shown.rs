//! How policies and proxies are shown: in order of precedence, and in Kuma's form.

use super::*;

const MINE: [(&str, &str); 2] = [("kuma.io/origin", "zone"), ("kuma.io/zone", "west")];
const TILL: &str = "/meshes/default/dataplanes/till";
const STOCK: &str = "kri_msvc_default_west__stock_web";

/// A zone with a proxy that names no outbounds, and a service.
async fn shop() -> Server {
    let server = Server::zone().await;
    let till = json!({"networking": {"address": "192.0.2.10", "inbound": [{"port": 8080, "name": "web"}, {"port": 9090}]}});
    let labels = [MINE[0], MINE[1], ("kuma.io/workload", "till")];
    server.store(Kind::Dataplane, "default", "till", &labels, till);
    let stock = json!({"selector": {"dataplaneLabels": {"matchLabels": {"app": "stock"}}},
        "ports": [{"port": 7000, "name": "web", "appProtocol": "http"}]});
    server.store(Kind::MeshService, "default", "stock", &MINE, stock);
    server
}

/// Stores two policies: `aa`, which has precedence, and `bb`.
fn store_both(server: &Server, kind: Kind, aa: Value, bb: Value) {
    server.store(kind, "default", "aa", &MINE, aa);
    server.store(kind, "default", "bb", &MINE, bb);
}

async fn get(server: &Server, path: &str) -> Value {
    server.get(&format!("{TILL}/{path}")).await.is(200).json()
}

fn of_kind<'a>(rules: &'a Value, kind: &str) -> &'a Value {
    rules["rules"].as_array().unwrap().iter().find(|r| r["type"] == kind).unwrap()
}

/// Extracts the policy names from a list of objects that have a `kri` field.
fn kris(list: &Value) -> Vec<&str> {
    let kris = list.as_array().unwrap().iter();
    kris.map(|item| item["kri"].as_str().unwrap().split('_').nth(5).unwrap()).collect()
}

/// Extracts the policy names from the resource metadata in a list of rule origins.
fn names_of(origins: &Value) -> Vec<&str> {
    let origins = origins.as_array().unwrap().iter();
    origins.map(|o| o["resourceMeta"]["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn origins_of_a_destination_end_with_the_strongest_policy() {
    let server = shop().await;
    let mesh = json!({"kind": "Mesh"});
    let stock = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "stock"}});
    store_both(
        &server,
        Kind::MeshTimeout,
        json!({"to": [{"targetRef": mesh, "default": {"connectionTimeout": "1s"}}, {"targetRef": stock, "default": {"connectionTimeout": "3s"}}]}),
        json!({"to": [{"targetRef": mesh, "default": {"connectionTimeout": "2s", "idleTimeout": "9s"}}]}),
    );
    let shown = get(&server, &format!("_outbounds/{STOCK}/_policies")).await;
    let timeout = &shown["policies"][0];
    assert_eq!(timeout["conf"], json!([{"connectionTimeout": "3s", "idleTimeout": "9s"}]));
    assert_eq!(kris(&timeout["origins"]), ["bb", "aa"], "each once, though aa says two things");

    let rules = get(&server, "_rules").await;
    let to = &of_kind(&rules, "MeshTimeout")["toResourceRules"];
    let origins: Vec<Vec<&str>> = to.as_array().unwrap().iter().map(|r| names_of(&r["origin"])).collect();
    assert_eq!(origins, [vec!["bb", "aa"], vec!["bb", "aa", "aa"]]);
}

#[tokio::test]
async fn rules_of_an_inbound_end_with_the_strongest_policy() {
    let server = shop().await;
    let section = json!({"kind": "Dataplane", "sectionName": "web"});
    let caller = |kind: &str| json!([{"spiffeID": {"type": kind, "value": "spiffe://shop/x"}}]);
    store_both(
        &server,
        Kind::MeshTrafficPermission,
        json!({"targetRef": section, "rules": [{"default": {"allow": caller("Exact")}}]}),
        json!({"rules": [{"default": {"deny": caller("Prefix")}}]}),
    );
    // In the response, a rule that matches a specific caller must come before the rules for all callers, whichever policy it is in.
    store_both(
        &server,
        Kind::MeshTimeout,
        json!({"targetRef": section,
            "rules": [{"matches": caller("Exact"), "default": {"http": {"requestTimeout": "2s"}}}, {"default": {"idleTimeout": "1s"}}]}),
        json!({"rules": [{"default": {"idleTimeout": "3s"}}]}),
    );
    let shown = get(&server, "_inbounds/kri_dp_default_west__till_web/_policies").await;
    let [timeouts, permissions] = shown["policies"].as_array().unwrap().as_slice() else {
        panic!("{shown}")
    };
    assert_eq!(
        (timeouts["kind"].as_str(), permissions["kind"].as_str()),
        (Some("MeshTimeout"), Some("MeshTrafficPermission"))
    );
    assert_eq!(kris(&timeouts["rules"]), ["aa", "bb", "aa"]);
    assert_eq!(kris(&timeouts["origins"]), ["bb", "aa"]);
    assert_eq!(kris(&permissions["rules"]), ["bb", "aa"]);
    assert_eq!(kris(&permissions["origins"]), ["bb", "aa"]);

    let rules = get(&server, "_rules").await;
    let inbounds = of_kind(&rules, "MeshTrafficPermission")["inboundRules"].as_array().unwrap();
    let from = |inbound: &Value| -> Vec<String> {
        let rules = inbound["rules"].as_array().unwrap().iter();
        rules.flat_map(|r| names_of(&r["origin"])).map(str::to_owned).collect()
    };
    assert_eq!(
        (&inbounds[0]["inbound"], from(&inbounds[0])),
        (&json!({"name": "web", "port": 8080, "tags": {}}), vec!["bb".into(), "aa".into()])
    );
    assert_eq!(
        (&inbounds[1]["inbound"], from(&inbounds[1])),
        (&json!({"port": 9090, "tags": {}}), vec!["bb".into()])
    );

    let legacy = get(&server, "policies").await;
    let matched = legacy["items"][0]["matchedPolicies"]["MeshTrafficPermission"].as_array().unwrap();
    assert_eq!(
        matched.iter().map(|p| p["name"].as_str().unwrap()).collect::<Vec<_>>(),
        ["bb", "aa"]
    );
}

#[tokio::test]
async fn inspected_http_routes_match_the_written_rules() {
    let server = shop().await;
    let stock = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "stock"}});
    let rule = |path: &str, refs: Value| json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "default": refs});
    let refs = json!({"backendRefs": [{"kind": "MeshService", "labels": {"kuma.io/display-name": "stock"}, "port": 7000, "weight": 1}]});
    let to = |rules: Value| json!({"to": [{"targetRef": stock, "rules": rules}]});
    store_both(
        &server,
        Kind::MeshHTTPRoute,
        to(json!([rule("/buy", refs.clone()), rule("/", refs.clone())])),
        to(json!([rule("/buy", json!({"filters": []}))])),
    );
    let rules = get(&server, "_rules").await;
    let route = &of_kind(&rules, "MeshHTTPRoute")["toResourceRules"][0];
    let merged = json!({"backendRefs": refs["backendRefs"], "filters": []});
    let (buy, all) = (rule("/buy", merged), rule("/", refs));
    assert_eq!(route["conf"], json!([{"rules": [buy, all]}, buy, all]));
    assert_eq!(names_of(&route["origin"]), ["bb", "aa"]);
    // The expected hashes are the SHA-256 of `[{"path":{"value":"/buy","type":"PathPrefix"}}]`, and of the same JSON with the path `/`.
    let of = |path: &str| json!([{"path": {"type": "PathPrefix", "value": path}}]);
    assert_eq!(
        rules["httpMatches"],
        json!([
            {"hash": "9Zuf5Tg79OuZcQITwBbQykxAk2u4fRKrwYn3//AL4Yo=", "match": of("/")},
            {"hash": "U57uKVN+XjM2gafI0SfrKfZG8rXztfRmVD8qhA1/iEw=", "match": of("/buy")},
        ])
    );
    let routes = get(&server, &format!("_outbounds/{STOCK}/_routes")).await;
    assert_eq!(kris(&routes["routes"][0]["origins"]), ["bb", "aa"]);
}

#[tokio::test]
async fn proxy_without_outbounds_may_call_every_service() {
    let server = shop().await;
    let outbound = json!({"kri": STOCK, "port": 7000, "protocol": "http", "proxyResourceName": STOCK});
    assert_eq!(get(&server, "_layout").await["outbounds"], json!([outbound]));
    let route = "kri_mhttpr_default___r_";
    for (path, want) in [
        (format!("_outbounds/{STOCK}/_policies"), json!({"policies": []})),
        (
            "_outbounds/kri_msvc_default_west__stock_7000/_policies".into(),
            json!({"policies": []}),
        ),
        (format!("_outbounds/{STOCK}/_routes"), json!({"routes": []})),
        (format!("_outbounds/{STOCK}/_routes/{route}/_policies"), json!({"policies": []})),
    ] {
        assert_eq!(get(&server, &path).await, want, "{path}");
    }
    let nothing = json!({"networking": {"address": "192.0.2.10", "transparentProxying": {"reachableBackends": {}}}});
    server.store(Kind::Dataplane, "default", "till", &MINE, nothing);
    assert_eq!(get(&server, "_layout").await["outbounds"], json!([]));
    server.get(&format!("{TILL}/_outbounds/{STOCK}/_policies")).await.is(404);
}

#[tokio::test]
async fn listeners_are_named_as_in_envoy() {
    let server = shop().await;
    let listener = |kind: &str, port: u32, name: &str| json!({"type": kind, "address": "192.0.2.11", "port": port, "name": name});
    let door = json!({"networking": {"address": "192.0.2.11",
        "listeners": [listener("ZoneIngress", 10001, "in"), listener("ZoneEgress", 10002, "out"), listener("ZoneIngress", 10003, "")]}});
    server.store(Kind::Dataplane, "default", "door", &MINE, door);
    let layout = server.get("/meshes/default/dataplanes/door/_layout").await.is(200).json();
    let listeners = layout["listeners"].as_array().unwrap().iter();
    assert_eq!(
        listeners.map(|l| l["proxyResourceName"].as_str().unwrap()).collect::<Vec<_>>(),
        ["self_zoneingress_dp_in", "self_zoneegress_dp_out", "self_zoneingress_dp_10003"]
    );
}

#[tokio::test]
async fn proxy_has_a_spiffe_id_once_its_identity_is_ready() {
    let server = shop().await;
    let store = |name: &str, labels: Value, ready: &str| {
        let put = PutOp {
            key: ResourceKey::new(Kind::MeshIdentity, "default", name).unwrap(),
            labels: [("kuma.io/origin".to_owned(), "global".to_owned())].into(),
            spec: json!({"selector": {"dataplane": {"matchLabels": labels}}}),
            status: Some(json!({"conditions": [{"type": "Ready", "status": ready, "reason": "Ready", "message": ""}]})),
            owner: None,
            expect: Default::default(),
        };
        let set = Changeset::atomic(
            RequestId(Uuid::new_v4().as_u128()),
            Timestamp(1_700_000_000_000),
            vec![WriteOp::Put(put)],
        );
        assert!(server.memory.apply(&StoreCommand::Change(set)).rejected.is_none());
    };
    assert!(get(&server, "_layout").await.get("spiffeId").is_none());
    store("ids", json!({}), "False");
    assert!(get(&server, "_layout").await.get("spiffeId").is_none());
    store("ids", json!({}), "True");
    assert_eq!(
        get(&server, "_layout").await["spiffeId"],
        "spiffe://default.west.mesh.local/workload/till"
    );
    // A more specific MeshIdentity now selects the proxy, but it is not ready. So the proxy has no SPIFFE id.
    store("tills", json!({"kuma.io/workload": "till"}), "False");
    assert!(get(&server, "_layout").await.get("spiffeId").is_none());
}
