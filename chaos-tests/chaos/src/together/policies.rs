//! The policies with which the mesh starts, and random changes of policies.
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;

use super::model::{MeshModel, ModelPolicies, ModelPolicyChanges, ModelPolicyKey, SHORT_TIMEOUT};
use super::topology::{
    API, AUTHORIZER, CALLERS, CHECK_PREFIX, EDGE, GLOBAL, JOINED, ModelPort, ModelProxy, ModelService, NAME, SERVERS, SERVICES, WORKLOAD,
    ZONE, ZONES,
};

pub const PERMISSION: &str = "MeshTrafficPermission";
const HTTP_ROUTE: &str = "MeshHTTPRoute";
/// The kinds of policies, each with its weight. A kind has two more names than its weight, so that policies meet and replace each other.
const KINDS: [(&str, u32); 9] = [
    (PERMISSION, 7),
    (HTTP_ROUTE, 6),
    ("MeshTCPRoute", 2),
    ("MeshLoadBalancingStrategy", 3),
    ("MeshTimeout", 1),
    ("MeshRetry", 1),
    ("MeshFaultInjection", 1),
    ("MeshRateLimit", 1),
    ("MeshTLS", 1),
];
/// With this many random policies, every change is a deletion.
const MAX_POLICIES: usize = 40;
const GATEWAY_PORTS: [ModelPort; 2] = [ModelPort::Http, ModelPort::Grpc];

/// Picks one of `options`. Repeat an option to make it more likely.
pub fn pick<T: Clone>(rng: &mut StdRng, options: &[T]) -> T {
    options.choose(rng).expect("there are options").clone()
}

/// Picks one of `options` by its weight.
pub fn pick_weighted<T: Copy>(rng: &mut StdRng, options: &[(T, u32)]) -> (T, u32) {
    *options.choose_weighted(rng, |option| option.1).expect("an option has a weight")
}

/// Returns the MeshGateway. It has one listener for the HTTP port of each service, and one for the gRPC port.
pub fn gateway() -> Value {
    let listener =
        |service: ModelService, port| json!({"name": service.listener(port), "port": service.outbound(port), "protocol": "HTTP"});
    let listeners: Vec<Value> = SERVICES
        .iter()
        .flat_map(|to| GATEWAY_PORTS.map(|port| listener(*to, port)))
        .collect();
    let target = dataplanes(json!({WORKLOAD: EDGE.workload}));
    resource("MeshGateway", EDGE.workload, json!({"targetRef": target, "listeners": listeners}))
}

/// Returns the policies with which every call works. They are never deleted.
pub fn base() -> ModelPolicies {
    let permission = |(number, workload): (usize, &str)| {
        let spec = json!({"targetRef": dataplanes(json!({WORKLOAD: workload})), "rules": [{"default": {"allow": [everybody()]}}]});
        global_policy(PERMISSION, &format!("p{number}"), spec)
    };
    let route = |service: ModelService, port| {
        let rule = json!({"matches": [path("PathPrefix", "/")], "default": {"backendRefs": [service.backend(port)]}});
        json!({"targetRef": listener(service, port), "rules": [rule]})
    };
    let routes: Vec<Value> = SERVICES.iter().flat_map(|to| GATEWAY_PORTS.map(|port| route(*to, port))).collect();
    let permissions = ["web", "api", "till"].into_iter().enumerate().map(permission);
    permissions
        .chain([global_policy(HTTP_ROUTE, "edge", json!({"to": routes}))])
        .collect()
}

/// Returns a permission for the workload of `server` in its zone. A harmful one denies every caller, and a harmless one a caller that
/// does not exist.
pub fn denial(server: ModelProxy, is_harmful: bool) -> ModelPolicyChanges {
    let nobody = spiffe_id("Exact", "spiffe://default.east.mesh.local/workload/nobody");
    let target = dataplanes(json!({WORKLOAD: server.workload, ZONE: server.zone}));
    let spec = json!({"targetRef": target, "rules": [{"default": {"deny": [if is_harmful { everybody() } else { nobody }]}}]});
    let (key, policy) = global_policy(PERMISSION, "gated", spec);
    [(key, Some(policy))].into()
}

/// Returns a random write or deletion of one policy at one of the control planes `owners`. It avoids the policies of the running rollout.
pub fn random_change(rng: &mut StdRng, model: &MeshModel, owners: &[&'static str]) -> (ModelPolicyKey, Option<Value>) {
    let base = base();
    let is_deletable = |key: &&ModelPolicyKey| owners.contains(&key.owner) && !base.contains_key(key) && !model.rolling.contains_key(key);
    let deletable: Vec<&ModelPolicyKey> = model.policies.keys().filter(is_deletable).collect();
    if rng.random_range(0..MAX_POLICIES) < deletable.len() {
        return (pick(rng, &deletable).clone(), None);
    }
    loop {
        let (owner, (kind, weight)) = (pick(rng, owners), pick_weighted(rng, &KINDS));
        let name = format!("{}{}", if owner == GLOBAL { "p" } else { owner }, rng.random_range(0..weight + 2));
        let key = ModelPolicyKey { owner, kind, name };
        if model.rolling.contains_key(&key) {
            continue;
        }
        if let Some(mut policy) = base.get(&key).cloned() {
            // These permissions only allow, so that most calls keep working.
            let some = json!([entry(rng), entry(rng), entry(rng)]);
            policy["spec"]["rules"][0]["default"]["allow"] = pick(rng, &[json!([everybody()]), json!([everybody()]), some]);
            return (key, Some(policy));
        }
        let mut policy = resource(kind, &key.name, random_spec(rng, kind));
        if rng.random_bool(0.08) {
            policy["labels"] = json!({"kuma.io/effect": "shadow"});
        }
        return (key, Some(policy));
    }
}

fn random_spec(rng: &mut StdRng, kind: &str) -> Value {
    let service = pick(rng, &SERVICES);
    match kind {
        PERMISSION if rng.random_bool(0.25) => external_authorization(rng),
        PERMISSION => {
            let (server, port) = (
                pick(rng, &SERVERS),
                pick(rng, &[None, None, Some(ModelPort::Http), Some(ModelPort::Grpc)]),
            );
            let list = pick(rng, &["allow", "deny", "deny", "allowWithShadowDeny"]);
            json!({"targetRef": servers(rng, server, port), "rules": [{"default": {list: [entry(rng)]}}]})
        }
        HTTP_ROUTE => {
            let item = http_route(rng, service);
            outbound(rng, item)
        }
        "MeshTCPRoute" => {
            let port = pick(rng, &[ModelPort::Tcp, ModelPort::Tcp, ModelPort::Http]);
            let item = json!({"targetRef": service_port(service, port), "rules": [{"default": backends(rng, port)}]});
            outbound(rng, item)
        }
        "MeshLoadBalancingStrategy" => {
            let item = json!({"targetRef": JOINED.reference(), "default": strategy(rng)});
            outbound(rng, item)
        }
        "MeshTimeout" => {
            let http = json!({"requestTimeout": pick(rng, &[SHORT_TIMEOUT, "30s"])});
            outbound(rng, json!({"targetRef": service.reference(), "default": {"http": http}}))
        }
        "MeshRetry" => {
            let target = pick(rng, &[json!({"kind": "Mesh"}), service.reference()]);
            let http = json!({"numRetries": pick(rng, &[1, 3]), "retryOn": ["5xx"]});
            outbound(rng, json!({"targetRef": target, "default": {"http": http}}))
        }
        _ => inbound(rng, kind),
    }
}

/// Returns the spec of a MeshTLS, a MeshFaultInjection or a MeshRateLimit.
fn inbound(rng: &mut StdRng, kind: &str) -> Value {
    let abort = json!([{"abort": {"httpStatus": 418, "percentage": 100}}]);
    let default = match kind {
        "MeshTLS" => json!({"mode": pick(rng, &["Permissive", "Permissive", "Strict"])}),
        "MeshFaultInjection" => json!({"http": pick(rng, &[json!([]), abort.clone(), abort])}),
        _ => json!({"local": {"http": {"requestRate": {"num": pick(rng, &[1, 9999]), "interval": "10s"}}}}),
    };
    let mut rule = json!({"default": default});
    if kind != "MeshTLS" && rng.random() {
        rule["matches"] = json!([one_caller(rng)]);
    }
    let server = pick(rng, &SERVERS);
    json!({"targetRef": servers(rng, server, (kind == "MeshRateLimit").then_some(ModelPort::Http)), "rules": [rule]})
}

fn external_authorization(rng: &mut StdRng) -> Value {
    let others: Vec<ModelProxy> = SERVERS.into_iter().filter(|server| *server != API).collect();
    let (server, port) = (
        pick(rng, &others),
        pick(rng, &[None, Some(ModelPort::Http), Some(ModelPort::Http), Some(ModelPort::Grpc)]),
    );
    let check =
        json!({"protocol": "HTTP", "backendRef": AUTHORIZER.backend(ModelPort::Http), "pathPrefix": CHECK_PREFIX, "timeout": "30s"});
    json!({"targetRef": servers(rng, server, port), "rules": [{"default": {"externalAuth": check}}]})
}

/// Returns an item of a MeshHTTPRoute's `to`: for the gateway's listener, or for the HTTP or gRPC port of `service`.
fn http_route(rng: &mut StdRng, service: ModelService) -> Value {
    match rng.random_range(0..5) {
        0 => {
            let mut default = if rng.random() { rewrite(rng) } else { json!({}) };
            default["backendRefs"] = json!([pick(rng, &SERVICES).backend(ModelPort::Http)]);
            json!({"targetRef": listener(service, ModelPort::Http), "rules": [{"matches": [prefix_match(rng)], "default": default}]})
        }
        1 => {
            let rule = json!({"matches": [path("Exact", "/shop.Cart/List")], "default": backends(rng, ModelPort::Grpc)});
            json!({"targetRef": service_port(service, ModelPort::Grpc), "rules": [rule]})
        }
        _ => {
            let mut rules = vec![http_rule(rng), http_rule(rng)];
            rules.dedup_by_key(|rule| rule["matches"].clone());
            json!({"targetRef": service_port(service, ModelPort::Http), "rules": rules})
        }
    }
}

fn http_rule(rng: &mut StdRng) -> Value {
    let (backends, rewrite) = (backends(rng, ModelPort::Http), rewrite(rng));
    if rng.random() {
        return json!({"matches": [pick(rng, &[path("PathPrefix", "/"), path("Exact", "/admin")])], "default": backends});
    }
    let both = json!({"filters": rewrite["filters"], "backendRefs": backends["backendRefs"]});
    json!({"matches": [prefix_match(rng)], "default": pick(rng, &[rewrite, backends, both])})
}

fn prefix_match(rng: &mut StdRng) -> Value {
    let mut wanted = path("PathPrefix", pick(rng, &["/api", "/admin"]));
    if rng.random_ratio(1, 3) {
        wanted["method"] = json!("POST");
    }
    wanted
}

fn rewrite(rng: &mut StdRng) -> Value {
    let prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": pick(rng, &["/api", "/admin"])});
    let path = pick(rng, &[json!({"type": "ReplaceFullPath", "replaceFullPath": "/admin"}), prefix]);
    json!({"filters": [{"type": "URLRewrite", "urlRewrite": {"path": path}}]})
}

fn backends(rng: &mut StdRng, port: ModelPort) -> Value {
    let weights = [3, pick(rng, &[0, 1])];
    let weighted = |(service, weight): (&ModelService, u32)| {
        let mut backend = service.backend(port);
        backend["weight"] = json!(weight);
        backend
    };
    json!({"backendRefs": SERVICES.sample(rng, 2).zip(weights).map(weighted).collect::<Vec<_>>()})
}

fn strategy(rng: &mut StdRng) -> Value {
    if rng.random_ratio(1, 4) {
        let kind = pick(rng, &["RingHash", "Maglev", "Random", "LeastRequest", "RoundRobin"]);
        return json!({"loadBalancer": {"type": kind, "roundRobin": {"adaptive": true}}});
    }
    let some = json!({"type": pick(rng, &["Only", "AnyExcept"]), "zones": [pick(rng, &ZONES)]});
    let to = pick(rng, &[json!({"type": "Any"}), json!({"type": "None"}), some.clone(), some]);
    let cross_zone = json!({"crossZone": {"failover": [{"to": to}]}});
    json!({"localityAwareness": pick(rng, &[json!({"disabled": true}), json!({"localZone": {}}), cross_zone.clone(), cross_zone])})
}

/// Returns an entry of a permission: for a caller, for some requests, for both, or for a zone.
fn entry(rng: &mut StdRng) -> Value {
    let requests = [
        json!({"method": pick(rng, &["GET", "POST", "DELETE"])}),
        path(pick(rng, &["Exact", "Prefix"]), pick(rng, &["/admin", "/api"])),
        json!({"grpc": pick(rng, &[json!({"service": "shop.Cart"}), json!({"service": "shop.Cart", "method": "Drop"})])}),
    ];
    let (request, caller) = (pick(rng, &requests), one_caller(rng));
    let mut both = request.clone();
    both["spiffeID"] = caller["spiffeID"].clone();
    let zone = spiffe_id("Prefix", &format!("spiffe://default.{}.mesh.local/", pick(rng, &ZONES)));
    pick(rng, &[caller, request, both, zone])
}

/// Returns a spec with one item of `to`, for all proxies or for one caller. The routes of a gateway select no proxies.
fn outbound(rng: &mut StdRng, item: Value) -> Value {
    let mut spec = json!({"to": [item]});
    if rng.random() && spec["to"][0]["targetRef"]["kind"] != "MeshGateway" {
        spec["targetRef"] = dataplanes(json!({WORKLOAD: pick(rng, &CALLERS).workload}));
    }
    spec
}

/// Returns a `targetRef` that selects `server`: with its whole workload, with its workload in its zone, or alone.
fn servers(rng: &mut StdRng, server: ModelProxy, port: Option<ModelPort>) -> Value {
    let in_zone = json!({WORKLOAD: server.workload, ZONE: server.zone});
    let mut target = dataplanes(pick(
        rng,
        &[json!({WORKLOAD: server.workload}), in_zone, json!({NAME: server.name})],
    ));
    if let Some(port) = port {
        target["sectionName"] = json!(port.name());
    }
    target
}

fn service_port(service: ModelService, port: ModelPort) -> Value {
    let mut target = service.reference();
    // The ports of a generated MeshMultiZoneService are named by their numbers.
    target["sectionName"] = json!(service.zone.map_or_else(|| port.number().to_string(), |_| port.name().to_owned()));
    target
}

fn listener(service: ModelService, port: ModelPort) -> Value {
    json!({"kind": "MeshGateway", "labels": {NAME: EDGE.workload}, "sectionName": service.listener(port)})
}

fn global_policy(kind: &'static str, name: &str, spec: Value) -> (ModelPolicyKey, Value) {
    let (owner, policy) = (GLOBAL, resource(kind, name, spec));
    let name = name.to_owned();
    (ModelPolicyKey { owner, kind, name }, policy)
}

fn dataplanes(labels: Value) -> Value {
    json!({"kind": "Dataplane", "labels": labels})
}

fn path(kind: &str, value: &str) -> Value {
    json!({"path": {"type": kind, "value": value}})
}

fn one_caller(rng: &mut StdRng) -> Value {
    spiffe_id("Exact", &pick(rng, &CALLERS).spiffe_id())
}

fn everybody() -> Value {
    spiffe_id("Prefix", "spiffe://default.")
}

fn spiffe_id(kind: &str, value: &str) -> Value {
    json!({"spiffeID": {"type": kind, "value": value}})
}
