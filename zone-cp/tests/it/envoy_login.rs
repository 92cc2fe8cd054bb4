//! Tests an OpenID Connect login at two replicas of a gateway, with real Envoys and a provider of the test's own. Needs `ENVOY_BIN`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use axum::{Json, Router, http::StatusCode, routing::post};
use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_test_kit::wait;

use crate::{
    envoy::{EnvoyResponse, binary},
    envoy_tokens::Issuer,
    gateway::{GatewayFixture, https, proxies, rule, secret, to, to_backend},
};

const CLIENT_SECRET: &str = "the-client-secret";

fn fields(form: &str) -> BTreeMap<String, String> {
    form_urlencoded::parse(form.as_bytes()).into_owned().collect()
}

/// Builds a mock token endpoint. The authorization code is a user name. The first token lasts two
/// seconds. `renewals` counts the uses of refresh tokens.
fn provider(issuer: Arc<Issuer>, url: Arc<str>, renewals: Arc<AtomicU32>) -> Router {
    let token = async move |form: String| {
        let form = fields(&form);
        if form.get("client_secret").is_none_or(|given| given != CLIENT_SECRET) {
            return Err(StatusCode::UNAUTHORIZED);
        }
        let (user, life) = match form.get("refresh_token") {
            Some(user) => (user, 600 + renewals.fetch_add(1, Ordering::Relaxed)),
            None => (&form["code"], 2),
        };
        let groups = if user == "jane" { json!(["all", "staff"]) } else { json!(["all"]) };
        let id = issuer.sign(json!({"iss": *url, "aud": "shop", "sub": user, "groups": groups}), life.into());
        Ok(Json(
            json!({"access_token": "access", "id_token": id, "refresh_token": user, "expires_in": life}),
        ))
    };
    Router::new().route("/token", post(token))
}

/// A mock browser that keeps cookies and ignores their expiry.
#[derive(Clone, Default)]
struct Browser(BTreeMap<String, String>);

impl Browser {
    async fn get(&mut self, it: &GatewayFixture, at: &str, host: &str, path: &str) -> EnvoyResponse {
        let cookies: Vec<String> = self.0.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let answer = it
            .get(at, host, path, &[("cookie", &cookies.join("; ")), ("x-user", "forged")])
            .await
            .unwrap();
        for (_, cookie) in answer.headers.iter().filter(|(name, _)| name == "set-cookie") {
            match cookie.split(';').next().unwrap().split_once('=').unwrap() {
                (name, "deleted" | "") => self.0.remove(name),
                (name, value) => self.0.insert(name.into(), value.into()),
            };
        }
        answer
    }

    /// Starts the login at the first gateway replica, and sends the provider's callback to the second. Returns the final redirect.
    async fn log_in(&mut self, it: &GatewayFixture, replicas: &[String; 2], user: &str) -> String {
        let away = self.get(it, &replicas[0], "shop.test", "/my?a=b").await;
        let (endpoint, query) = away.header("location").split_once('?').unwrap_or_else(|| panic!("{away:?}"));
        let query = fields(query);
        assert_eq!((endpoint, query["scope"].as_str()), ("https://id.test/authorize", "openid email"));
        assert_eq!(query["redirect_uri"], "https://shop.test/oauth2/callback");
        let back = self
            .get(
                it,
                &replicas[1],
                "shop.test",
                &format!("/oauth2/callback?code={user}&state={}", query["state"]),
            )
            .await;
        back.header("location").to_owned()
    }
}

fn user(answer: &EnvoyResponse) -> (u16, Value) {
    (answer.status, answer.json()["headers"]["x-user"].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_logs_in_stays_in_and_logs_out_at_two_replicas() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let ([port, _], second) = (it.ports, it.a.ingress.clone());
    it.zone.put_gateway_proxy("edge-2", &second);
    it.run(&binary, "edge-2");
    let replicas = [it.at(port), format!("{second}:{port}")];
    let (issuer, url, renewals) = (Arc::new(Issuer::new()), "https://id.test", Arc::new(AtomicU32::new(0)));
    let tokens = it
        .ca
        .serve(&it.a.backend_west, &[], provider(issuer.clone(), url.into(), renewals.clone()))
        .await;
    let discovery = json!({"authorization_endpoint": format!("{url}/authorize"), "end_session_endpoint": format!("{url}/logout"),
        "token_endpoint": format!("https://{}:{tokens}/token", it.a.backend_west)});
    it.zone
        .key_sets
        .insert(format!("{url}/.well-known/openid-configuration"), discovery.to_string().into());
    for name in ["shop", "bank"] {
        it.zone.put_secret(name, &it.ca.issue(&[&format!("{name}.test")]));
    }
    it.zone
        .put_gateway(json!({"listeners": [https("shop", port, "shop.test"), https("bank", port, "bank.test")]}));
    it.zone.put_policy(
        Kind::MeshHTTPRoute,
        "all",
        json!({"to": [to("", &[], json!([rule("/my", to_backend()), rule("/public", to_backend())]))]}),
    );
    let people = json!({"name": "people", "issuer": url, "audiences": ["api"], "jwks": {"inline": issuer.set}, "claims": {"groups": ["staff"]},
        "claimsToHeaders": [{"claim": "sub", "header": "x-user"}], "login": {"clientId": "shop", "clientSecret": secret("client"), "scopes": ["email"]}});
    let open = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/public"}}], "token": "Optional"}]);
    let policy = json!({"targetRef": proxies(), "rules": [{"default": {"providers": [people], "requirements": open}}]});
    it.zone.put_policy(Kind::MeshJWT, "people", policy);

    // While the login's Secret is missing, nobody can log in.
    assert!(it.push().await[0].starts_with("nobody can log in at listener"));
    let mut browser = Browser([("basket".into(), "full".into())].into());
    assert_eq!(browser.get(&it, &replicas[0], "shop.test", "/my").await.status, 401);
    it.zone.put_secret("client", &format!("{CLIENT_SECRET}\r\n"));
    assert_eq!(it.push().await, Vec::<String>::new());
    for at in &replicas {
        wait::until("the log-in is there", async || {
            Browser::default().get(&it, at, "shop.test", "/my").await.status == 302
        })
        .await;
    }
    assert_eq!(
        user(&browser.get(&it, &replicas[0], "shop.test", "/public").await),
        (200, Value::Null)
    );

    assert_eq!(browser.log_in(&it, &replicas, "jane").await, "https://shop.test/my?a=b");
    let jane = (200, json!("jane"));
    for (at, path) in [(&replicas[0], "/my"), (&replicas[1], "/my"), (&replicas[0], "/public")] {
        let answer = browser.get(&it, at, "shop.test", path).await;
        assert_eq!(
            (user(&answer), &answer.json()["headers"]["cookie"]),
            (jane.clone(), &json!("basket=full"))
        );
    }
    wait::until("the token is renewed", async || {
        assert_eq!(user(&browser.get(&it, &replicas[0], "shop.test", "/my").await), jane);
        renewals.load(Ordering::Relaxed) > 0
    })
    .await;
    assert_eq!(user(&browser.get(&it, &replicas[1], "shop.test", "/my").await), jane);
    assert_ne!(
        browser.clone().get(&it, &replicas[0], "bank.test", "/my").await.status,
        200,
        "a session is for one host"
    );
    let dump = it.envoy("edge-1").admin("/config_dump").await;
    assert!(dump.contains("system_login_secret_shop") && !dump.contains(CLIENT_SECRET) && !dump.contains("PRIVATE KEY"));

    let out = browser.get(&it, &replicas[1], "shop.test", "/oauth2/logout").await;
    assert!(out.header("location").starts_with("https://id.test/logout?"), "{out:?}");
    assert_eq!(browser.get(&it, &replicas[0], "shop.test", "/my").await.status, 302);

    browser.log_in(&it, &replicas, "joe").await;
    assert_eq!(
        browser.get(&it, &replicas[0], "shop.test", "/my").await.status,
        403,
        "joe is not of the staff"
    );

    // Clients that are not browsers skip the login, and send their own bearer token.
    let claims = |groups: Value| json!({"iss": url, "aud": "api", "sub": "robot", "groups": groups});
    for (token, wanted) in [
        (issuer.sign(claims(json!("staff")), 60), (200, json!("robot"))),
        (issuer.sign(claims(Value::Null), 60), (403, Value::Null)),
        (Issuer::new().sign(claims(json!("staff")), 60), (401, Value::Null)),
    ] {
        let answer = it
            .get(&replicas[0], "shop.test", "/my", &[("authorization", &format!("Bearer {token}"))])
            .await;
        assert_eq!(user(&answer.unwrap()), wanted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listeners_that_share_a_port_each_have_their_own_policy() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let listener = |name, hostname| json!({"name": name, "port": it.ports[0], "protocol": "HTTP", "hostname": hostname});
    it.zone
        .put_gateway(json!({"listeners": [listener("open", None), listener("api", Some("api.test"))]}));
    it.zone.put_policy(
        Kind::MeshHTTPRoute,
        "all",
        json!({"to": [to("", &[], json!([rule("/", to_backend())]))]}),
    );
    let mut target = proxies();
    target["sectionName"] = "api".into();
    let provider = json!({"name": "a", "issuer": "https://id.test", "jwks": {"inline": Issuer::new().set}});
    it.zone.put_policy(
        Kind::MeshJWT,
        "api",
        json!({"targetRef": target, "rules": [{"default": {"providers": [provider]}}]}),
    );
    assert_eq!(it.push().await, Vec::<String>::new());
    for (host, status) in [
        ("www.test", 200),
        ("api.test", 401),
        ("API.test:1", 401),
        ("api.test.", 401),
        ("api.test.:1", 401),
    ] {
        assert_eq!(
            crate::envoy::get(&it.at(it.ports[0]), "/", &[("host", host)]).await.unwrap().status,
            status,
            "{host}"
        );
    }
    assert_eq!(it.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_preflight_reaches_a_service_without_a_token() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let [port, _] = it.ports;
    it.zone.put_secret("client", CLIENT_SECRET);
    for name in ["shop", "api"] {
        it.zone.put_secret(name, &it.ca.issue(&[&format!("{name}.test")]));
    }
    it.zone
        .put_gateway(json!({"listeners": [https("shop", port, "shop.test"), https("api", port, "api.test")]}));
    let mut with_cors = to_backend();
    with_cors["filters"] = json!([{"type": "CORS", "cors": {"allowOrigins": ["https://app.test"], "allowMethods": ["PUT"]}}]);
    let rules = json!([rule("/admin", to_backend()), rule("/cors", with_cors)]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
    // Only the listener `shop` has a login.
    let issuer = Issuer::new();
    let tokens_only = json!({"name": "people", "issuer": "https://id.test", "jwks": {"inline": issuer.set}});
    let mut with_login = tokens_only.clone();
    let endpoints = json!({"authorization": "https://id.test/authorize", "token": format!("https://{}:1/token", it.a.backend_west)});
    with_login["login"] = json!({"clientId": "shop", "clientSecret": secret("client"), "endpoints": endpoints});
    for (listener, provider) in [("shop", with_login), ("api", tokens_only)] {
        let mut target = proxies();
        target["sectionName"] = listener.into();
        let policy = json!({"targetRef": target, "rules": [{"default": {"providers": [provider]}}]});
        it.zone.put_policy(Kind::MeshJWT, listener, policy);
    }
    assert_eq!(it.push().await, Vec::<String>::new());

    let token = format!("Bearer {}", issuer.sign(json!({"iss": "https://id.test"}), 600));
    for (host, without_token) in [("shop.test", 302), ("api.test", 401)] {
        // Sends a preflight request. Returns the status, the allowed origin, and whether the service answered.
        let preflight = async |path: &str, origin: &str, more: &[(&str, &str)]| {
            let headers = [
                &[("host", host), ("origin", origin), ("access-control-request-method", "PUT")],
                more,
            ]
            .concat();
            let mut connection = it.connect(&it.at(port), host).await.unwrap();
            let answer = connection.request("OPTIONS", path, &headers).await.unwrap();
            let allowed = answer.header("access-control-allow-origin").to_owned();
            (answer.status, allowed, answer.json()["instance"] == "east")
        };
        let (app, other, none) = ("https://app.test", "https://other.test", String::new);
        let (valid, invalid) = ([("authorization", token.as_str())], [("authorization", "Bearer x")]);
        wait::until("the service answers", async || preflight("/admin", app, &valid).await.2).await;
        assert_eq!(preflight("/admin", app, &invalid).await, (401, none(), false), "{host}");
        assert_eq!(preflight("/admin", app, &[]).await, (without_token, none(), false), "{host}");
        // The CORS filter answers before authentication, also for an origin that it does not allow.
        for more in [&[][..], &invalid] {
            assert_eq!(preflight("/cors", app, more).await, (200, app.to_owned(), false), "{host}");
            assert_eq!(preflight("/cors", other, more).await, (200, none(), false), "{host}");
        }
        assert_eq!(preflight("/cors", "", &invalid).await, (401, none(), false), "{host}");
    }
}
