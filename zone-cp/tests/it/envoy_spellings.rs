//! Sends one table of spellings through every guard that matches methods and paths, at a sidecar and at a gateway. A rule that protects must
//! hold for every spelling, and a rule that lets requests in only for its own. Needs `ENVOY_BIN`.

use std::path::Path;

use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_test_kit::wait;

use crate::{
    envoy::{binary, get, wait_answer},
    envoy_authorization::{judged, serve_http_judge},
    envoy_permissions::{at_backend, path, status},
    envoy_tokens::Issuer,
    gateway::{GatewayFixture, proxies, rule, to, to_backend},
};

/// How a request relates to the rules of [`matches`].
#[derive(Clone, Copy)]
enum Spelling {
    Written,
    /// Some server reads it as a request of the rules.
    Variant,
    /// The proxy may normalize it to a request of the rules, or refuse it.
    Unusual,
    Unrelated,
}

const TABLE: [(Spelling, &str); 7] = [
    (
        Spelling::Written,
        "DELETE /a,GET /admin,POST /admin/x?a=b,GET /export,GET /export?a=/b,POST /jobs:stop",
    ),
    (Spelling::Variant, "delete /a,Delete /a,get /export,HEAD /export,head /EXPORT/"),
    (
        Spelling::Variant,
        "GET /ADMIN/x,GET /Admin,GET /admin;a/x,GET /admin;a,GET /export/,GET /export;a=1,GET /export/;a,GET /Export/?a",
    ),
    (
        Spelling::Unusual,
        "GET //admin,GET /a/../admin,GET /a/..;/admin,GET /;/admin,GET /%61dmin,GET /%41dmin,POST /jobs%3Astop",
    ),
    (
        Spelling::Unusual,
        r"GET /admin%2Fx,GET /admin\x,GET /a/%2e%2e/admin,GET /export/.,GET /export//,GET /export#a,GET http://test/ADMIN",
    ),
    (Spelling::Unrelated, "GET /,LIST /a,get /a,DELETES /a,POST /export"),
    (
        Spelling::Unrelated,
        "GET /admins,GET /a/admin,GET /export/a,GET /exports,GET /a?/admin,GET /a;b",
    ),
];

/// Returns the matches of every guard's rule. `prefix` is the guard's name for a prefix of paths.
fn matches(prefix: &str) -> Value {
    json!([
        {"method": "DELETE", "path": path(prefix, "/")},
        {"path": path(prefix, "/admin")},
        {"method": "GET", "path": path("Exact", "/export")},
        {"path": path("Exact", "/jobs:stop")},
    ])
}

/// Returns the same rule with regular expressions.
fn expressions() -> Value {
    let regex = |value| path("RegularExpression", value);
    json!([{"method": "DELETE"}, {"path": regex("^/admin(/.*)?$|^/jobs:stop$")}, {"method": "GET", "path": regex("/ex[a-z]{2,3}t")}])
}

fn at_gateway(conf: Value) -> Value {
    json!({"targetRef": proxies(), "rules": [{"default": conf}]})
}

fn routes(rules: Value) -> Value {
    json!({"to": [to("", &[], rules)]})
}

/// Starts a gateway that forwards every request, and a sidecar that takes plain text too. Also returns their addresses.
async fn start(binary: &Path) -> (GatewayFixture, String, String) {
    let mut it = GatewayFixture::start(binary).await;
    let judge = serve_http_judge(&it.a.backend_west).await;
    it.zone
        .put_gateway(json!({"listeners": [{"name": "http", "port": it.ports[0], "protocol": "HTTP"}], "backends": [judge]}));
    it.zone
        .put_policy(Kind::MeshHTTPRoute, "edge", routes(json!([rule("/", to_backend())])));
    it.zone
        .put_policy(Kind::MeshTLS, "plain", at_backend("http", json!({"mode": "Permissive"})));
    it.push().await;
    let (gateway, sidecar) = (it.at(it.ports[0]), format!("{}:{}", it.a.backend_east, it.a.backend_inbound));
    wait_answer("the gateway forwards", &gateway, "/", &[], |answer| answer.status == 200).await;
    (it, gateway, sidecar)
}

/// Stores a guard under the name `edge`, and waits until the whole table gets the right answers at each address.
async fn try_table(it: &mut GatewayFixture, kind: Kind, spec: Value, protects: bool, addresses: &[&str]) {
    let refusal = match kind {
        Kind::MeshJWT => 401,
        Kind::MeshHTTPRoute => 302,
        _ => 403,
    };
    it.zone.put_policy(kind, "edge", spec.clone());
    assert_eq!(it.push().await, Vec::<String>::new());
    for address in addresses {
        let wrong_answers = async || {
            let mut wrong = Vec::new();
            for (spelling, requests) in TABLE {
                for request in requests.split(',') {
                    let got = status(address, request).await;
                    let is_right = match (spelling, protects) {
                        (Spelling::Written, false) | (Spelling::Unrelated, true) => got == 200,
                        (Spelling::Unusual, _) => got == refusal || got == 400 || (got == 200 && !protects),
                        _ => got == refusal,
                    };
                    wrong.extend((!is_right).then_some((request, got)));
                }
            }
            wrong
        };
        wait::for_state(&format!("{kind} {spec} at {address}"), wrong_answers, |wrong| wrong.is_empty()).await;
    }
}

fn provider(name: &str, issuer: &Issuer) -> Value {
    json!({"name": name, "issuer": name, "jwks": {"inline": issuer.set}, "from": {"headers": [{"name": "x-token"}]},
        "claimsToHeaders": [{"claim": "iss", "header": "x-role"}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denials_match_every_path_spelling_and_allows_only_their_own() {
    let Some(binary) = binary() else { return };
    let (mut it, gateway, sidecar) = start(&binary).await;
    let (gateway, sidecar, issuer) = (gateway.as_str(), sidecar.as_str(), Issuer::new());
    // Through the gateway, a request reaches the sidecar by mutual TLS and HTTP/2.
    let (both, permission) = ([sidecar, gateway], Kind::MeshTrafficPermission);
    try_table(
        &mut it,
        permission,
        at_backend("http", json!({"allow": matches("Prefix")})),
        false,
        &[gateway],
    )
    .await;
    let everybody = json!({"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]});
    it.zone.put_policy(permission, "everybody", at_backend("http", everybody));
    let deny = json!({"deny": matches("Prefix")});
    try_table(&mut it, permission, at_backend("http", deny.clone()), true, &both).await;
    try_table(&mut it, permission, at_gateway(deny), true, &[gateway]).await;
    it.zone.delete_policy(permission, "edge");

    for matches in [matches("PathPrefix"), expressions()] {
        for (own, rest) in [
            ("Required", "Optional"),
            ("Ignored", "Required"),
            ("Required", "Ignored"),
            ("Optional", "Required"),
        ] {
            let conf =
                json!({"providers": [provider("staff", &issuer)], "requirements": [{"matches": matches, "token": own}, {"token": rest}]});
            try_table(&mut it, Kind::MeshJWT, at_backend("http", conf.clone()), own == "Required", &both).await;
            try_table(&mut it, Kind::MeshJWT, at_gateway(conf), own == "Required", &[gateway]).await;
        }
    }
    it.zone.delete_policy(Kind::MeshJWT, "edge");

    for matches in [matches("PathPrefix"), expressions()] {
        for (own, rest, protects) in [(judged(json!({})), to_backend(), true), (to_backend(), judged(json!({})), false)] {
            let others = json!([{"headers": [{"type": "Absent", "name": "x-none"}]}]);
            let rules = json!([{"matches": matches, "default": own}, {"matches": others, "default": rest}]);
            try_table(&mut it, Kind::MeshHTTPRoute, routes(rules), protects, &[gateway]).await;
        }
    }
    assert_eq!(it.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_variant_needs_a_token_that_both_requirements_accept() {
    let Some(binary) = binary() else { return };
    let ((mut it, _, sidecar), issuer) = (start(&binary).await, Issuer::new());
    let of = |prefix, name| json!({"matches": [{"path": path("PathPrefix", prefix)}], "providers": [name]});
    let styles = json!({"matches": [{"path": path("RegularExpression", r".*\.css")}], "token": "Ignored"});
    let optional = json!({"matches": [{"path": path("Exact", "/u/%40me")}], "token": "Optional"});
    let requirements =
        json!([styles, of("/staff/lobby", "guests"), of("/staff", "staff"), of("/shop", "guests"), optional, {"token": "Ignored"}]);
    let conf = json!({"providers": [provider("staff", &issuer), provider("guests", &issuer)], "requirements": requirements});
    it.zone.put_policy(Kind::MeshJWT, "edge", at_backend("http", conf));
    it.push().await;
    wait_answer("the guard runs", &sidecar, "/staff", &[], |answer| answer.status == 401).await;
    for (path, wanted) in [
        ("/staff/lobby", "guests"),
        ("/staff/LOBBY", ""),
        ("/STAFF", "staff"),
        ("/SHOP", "guests"),
        ("/staff;.css", "staff"),
        ("/staff/a.css", "staff guests strangers"),
        ("/U/@me", "staff guests"),
    ] {
        let mut passed = Vec::new();
        for name in ["staff", "guests", "strangers"] {
            let answer = get(&sidecar, path, &[("x-token", &issuer.sign(json!({"iss": name}), 600))])
                .await
                .unwrap();
            passed.extend((answer.status == 200).then_some(name));
        }
        assert_eq!(passed.join(" "), wanted, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_path_variant_nor_a_forged_header_chooses_the_route() {
    let Some(binary) = binary() else { return };
    let ((mut it, gateway, _), issuer) = (start(&binary).await, Issuer::new());
    let named = |name: &str, matching: Value| {
        let mut conf = to_backend();
        conf["filters"] =
            json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-route", "value": name}]}}]);
        json!({"matches": [matching], "default": conf})
    };
    let by_header = |prefix: &str, kind: &str, name: &str| {
        named(
            kind,
            json!({"path": path("PathPrefix", prefix), "headers": [{"type": kind, "name": name}]}),
        )
    };
    let rules = json!([
        rule("/admin", judged(json!({"responseHeaders": ["x-told"]}))),
        by_header("/", "Present", "x-role"),
        by_header("/", "Present", "x-told"),
        by_header("/", "Present", "x-canary"),
        by_header("/new", "Absent", "x-role"),
        named("rest", json!({"path": path("PathPrefix", "/")})),
    ]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "edge", routes(rules));
    it.zone.put_policy(
        Kind::MeshJWT,
        "edge",
        at_gateway(json!({"providers": [provider("guests", &issuer)]})),
    );
    let warnings = it.push().await;
    assert!(
        warnings.len() == 2 && warnings.iter().all(|warning| warning.contains("counts as absent")),
        "{warnings:?}"
    );
    wait_answer("the guard runs", &gateway, "/", &[], |answer| answer.status == 401).await;
    let token = issuer.sign(json!({"iss": "guests"}), 600);
    for (path, header, route) in [
        ("/", "x-role", "rest"),
        ("/", "x-told", "rest"),
        ("/", "x-canary", "Present"),
        ("/new", "x-role", "Absent"),
        ("/ADMIN", "authorization", "rest"),
    ] {
        let seen = get(&gateway, path, &[("x-token", &token), (header, "good")]).await.unwrap().json()["headers"].take();
        assert_eq!([&seen["x-route"], &seen["x-role"]], [route, "guests"], "{path} with {header}");
        assert_eq!(seen["x-told"].is_string(), path == "/ADMIN", "{path} with {header}");
    }
}
