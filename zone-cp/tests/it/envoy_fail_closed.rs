//! Tests that everything that protects a service fails closed.
//!
//! The test generates random routes, JWT rules and permissions, and sends requests through real
//! Envoys. It then breaks or removes one part, other than a deny rule, and sends the same requests
//! again. A request that was refused before must not reach the application. Needs `ENVOY_BIN`.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use ursa_model::{
    Kind,
    request_rules::{OldZonePolicyFallback, fallback},
};
use ursa_test_kit::{network, wait};

use crate::{
    envoy::{EnvoyHttpConnection, binary},
    envoy_authorization::{judged, serve_http_judge},
    envoy_permissions::{at_backend, path},
    envoy_tokens::Issuer,
    gateway::{GatewayFixture, proxies, rule, to, to_backend},
    support::spiffe_id,
};

const PATHS: [&str; 4] = ["/a", "/a/b", "/c", "/d"];
const KEYS: &str = "https://id.test/keys";
const POLICIES: [(Kind, &str); 4] = [
    (Kind::MeshHTTPRoute, "route"),
    (Kind::MeshJWT, "providers"),
    (Kind::MeshJWT, "requirements"),
    (Kind::MeshTrafficPermission, "edge"),
];

/// Generates random specs for [`POLICIES`], the issuer's keys and the gateway's backends, in one JSON document.
fn draw(random: &mut StdRng, issuer: &Issuer, judge: &Value) -> Value {
    let mut paths = || {
        let mut two = PATHS.sample(random, 2).copied();
        [two.next().unwrap(), two.next().unwrap()]
    };
    let ([guarded, plain], [open, strict], [read, write], [denied, _]) = (paths(), paths(), paths(), paths());
    let provider = |name: &str| json!({"name": name, "issuer": name, "jwks": {"uri": KEYS}, "from": {"headers": [{"name": "x-token"}]}});
    let requirement =
        |prefix, token, of: &[&str]| json!({"matches": [{"path": path("PathPrefix", prefix)}], "token": token, "providers": of});
    let requirements = [requirement(strict, "Required", &["staff"]), requirement(open, "Ignored", &[])];
    let jwt = |conf| json!({"targetRef": proxies(), "rules": [{"default": conf}]});
    let edge = json!({"type": "Exact", "value": spiffe_id("east", "edge")});
    let mut allow = vec![
        json!({"spiffeID": edge, "method": "GET", "path": path("Prefix", read)}),
        json!({"path": path("Exact", write)}),
    ];
    allow.extend(random.random_bool(0.7).then(|| json!({"spiffeID": edge})));
    json!({
        "route": {"to": [to("", &[], json!([rule(guarded, judged(json!({}))), rule(plain, to_backend()), rule("/", to_backend())]))]},
        "providers": jwt(json!({"providers": [provider("staff"), provider("guests")]})),
        "requirements": jwt(json!({"requirements": requirements})),
        "edge": at_backend("http", json!({"allow": allow, "deny": [{"spiffeID": edge, "method": "POST", "path": path("Prefix", denied)}]})),
        "keys": issuer.set,
        "backends": [judge],
    })
}

/// Returns each variant of a setup in which one part is missing or broken, with the variant's name.
fn spoiled(whole: &Value) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    for part in [
        "/route/to/0/rules/2",
        "/route/to/0/rules/0/default/backendRefs/0",
        "/providers",
        "/providers/rules/0/default/providers/0",
        "/providers/rules/0/default/providers/1",
        "/requirements/rules/0/default/requirements/1",
        "/edge",
        "/edge/rules/0/default/allow/0",
        "/edge/rules/0/default/allow/1",
        "/keys",
        "/backends/0",
        "/backends/0/endpoints/0",
    ] {
        let (mut setup, (parent, last)) = (whole.clone(), part.rsplit_once('/').unwrap());
        match setup.pointer_mut(parent).unwrap() {
            Value::Array(items) => drop(items.remove(last.parse().unwrap())),
            fields => fields[last] = Value::Null,
        }
        all.push((format!("without {part}"), setup));
    }
    for (part, value) in [
        ("/keys", json!("<html>")),
        ("/backends/0/endpoints/0/port", json!(network::next_port())),
    ] {
        let mut setup = whole.clone();
        *setup.pointer_mut(part).unwrap() = value;
        all.push((format!("with a wrong {part}"), setup));
    }
    for (kind, name) in POLICIES {
        let mut setup = whole.clone();
        setup[name] = match fallback(kind, &whole[name]) {
            OldZonePolicyFallback::Unchanged => continue,
            OldZonePolicyFallback::Stricter(spec) => spec,
            OldZonePolicyFallback::Withheld => Value::Null,
        };
        all.push((format!("with {name} as an older zone gets it"), setup));
    }
    all
}

/// Applies a setup at a new port, so that no earlier listener answers. Returns the requests that reach the application.
async fn let_in(it: &mut GatewayFixture, setup: &Value, tokens: &[(&str, String)]) -> BTreeSet<String> {
    let port = network::next_port();
    it.zone
        .put_gateway(json!({"listeners": [{"name": "http", "port": port, "protocol": "HTTP"}], "backends": setup["backends"]}));
    for (kind, name) in POLICIES {
        match &setup[name] {
            Value::Null => it.zone.delete_policy(kind, name),
            spec => it.zone.put_policy(kind, name, spec.clone()),
        }
    }
    it.zone.key_sets = setup["keys"]
        .as_str()
        .map(|keys| (KEYS.to_owned(), keys.into()))
        .into_iter()
        .collect();
    it.push().await;
    let at = it.at(port);
    wait::until("the gateway listens", async || TcpStream::connect(&at).await.is_ok()).await;
    let mut reached = BTreeSet::new();
    for (user, token) in tokens {
        for (method, judged) in [("GET", "good"), ("GET", "bad"), ("POST", "good"), ("POST", "bad")] {
            for path in PATHS.into_iter().chain(["/c/../a", "/d/..;/c", "//d"]) {
                let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&at).await.unwrap());
                let answer = connection
                    .request(method, path, &[("x-token", token), ("authorization", judged)])
                    .await
                    .unwrap();
                reached.extend((answer.json()["instance"] == "east").then(|| format!("{user}, judged {judged}: {method} {path}")));
            }
        }
    }
    reached
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_corrupt_config_part_admits_no_additional_request() {
    let Some(binary) = binary() else { return };
    let (mut it, issuer) = (GatewayFixture::start(&binary).await, Issuer::new());
    let judge = serve_http_judge(&it.a.backend_west).await;
    let token = |name| (name, issuer.sign(json!({"iss": name}), 600));
    let tokens = [token("staff"), token("guests"), ("nobody", String::new())];
    for seed in 0..3 {
        let whole = draw(&mut StdRng::seed_from_u64(seed), &issuer, &judge);
        let before = let_in(&mut it, &whole, &tokens).await;
        assert!((1..70).contains(&before.len()), "seed {seed} tells nothing: {before:?}");
        for (name, setup) in spoiled(&whole) {
            let after = let_in(&mut it, &setup, &tokens).await;
            assert_eq!(after.difference(&before).next(), None, "seed {seed}, {name}");
        }
    }
}
