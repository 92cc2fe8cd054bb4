//! Tests JWT authentication of requests with a real Envoy. Needs `ENVOY_BIN`.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::net::TcpStream;
use ursa_model::{Kind, labels};
use ursa_test_kit::wait;

use crate::{
    envoy::{EnvoyHttpConnection, binary, get},
    envoy_config::OneZone,
};

const ISSUER: &str = "https://login.example.com";

/// A token issuer, with the key set that holds its public key.
pub(crate) struct Issuer {
    key: EncodingKey,
    pub(crate) set: String,
}

impl Issuer {
    pub(crate) fn new() -> Self {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let point = pair.public_key_raw();
        let part = |range: std::ops::Range<usize>| URL_SAFE_NO_PAD.encode(&point[range]);
        let key = json!({"kty": "EC", "crv": "P-256", "alg": "ES256", "use": "sig", "kid": "1", "x": part(1..33), "y": part(33..65)});
        Self {
            key: EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap(),
            set: json!({"keys": [key]}).to_string(),
        }
    }

    /// Returns a token for `audience` that expires `ends` seconds from now.
    fn token(&self, audience: &str, ends: i64) -> String {
        let claims = json!({"iss": ISSUER, "aud": audience, "sub": "jane", "https://shop.example/plan": "gold"});
        format!("Bearer {}", self.sign(claims, ends))
    }

    /// A token with these claims, valid until `ends` seconds from now.
    pub(crate) fn sign(&self, mut claims: Value, ends: i64) -> String {
        let header = Header {
            kid: Some("1".into()),
            ..Header::new(Algorithm::ES256)
        };
        claims["exp"] = json!(OffsetDateTime::now_utc().unix_timestamp() + ends);
        jsonwebtoken::encode(&header, &claims, &self.key).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_requests_with_a_valid_token_reach_the_application() {
    let Some(binary) = binary() else { return };
    let (issuer, stranger) = (Issuer::new(), Issuer::new());
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let keys = format!("{ISSUER}/keys");
    let provider = json!({"name": "customers", "issuer": ISSUER, "audiences": ["shop"], "jwks": {"uri": keys},
        "claimsToHeaders": [{"claim": "sub", "header": "x-user"}, {"claim": "https://shop.example/plan", "header": "x-plan"}]});
    let path = |path: &str| json!([{"path": {"type": "PathPrefix", "value": path}}]);
    let conf = json!({"providers": [provider], "requirements": [
        {"matches": path("/public"), "token": "Ignored"}, {"matches": path("/both"), "token": "Optional"}]});
    let target = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}, "sectionName": "http"});
    let policy = json!({"targetRef": target, "rules": [{"default": conf}]});
    it.zone.key_sets.insert(keys.clone(), issuer.set.as_str().into());
    it.zone.put_policy(Kind::MeshJWT, "customers", policy);
    it.push().await;

    let http = it.http.clone();
    // Returns the status, and the caller's identity as the application sees it.
    let ask = async |path: &str, token: Option<String>| {
        let token = token.unwrap_or_default();
        let mut headers = vec![("x-user", "somebody else"), ("x_user", "somebody else")];
        headers.extend((!token.is_empty()).then_some(("authorization", token.as_str())));
        let answer = get(&http, path, &headers).await.unwrap();
        let seen: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        assert_eq!(seen["headers"]["x_user"], Value::Null, "some applications take it for the other");
        (answer.status, seen["headers"]["x-user"].as_str().unwrap_or_default().to_owned())
    };
    let nobody = String::new();
    let jane = (200, "jane".to_owned());
    assert_eq!(ask("/", Some(issuer.token("shop", 60))).await, jane);
    for (why, status, token) in [
        ("none", 401, None),
        ("of somebody else", 401, Some(stranger.token("shop", 60))),
        ("for somebody else", 403, Some(issuer.token("bank", 60))),
        ("an old one", 401, Some(issuer.token("shop", -600))),
    ] {
        assert_eq!(ask("/", token).await, (status, nobody.clone()), "{why}");
    }
    assert_eq!(ask("/public/a", None).await, (200, nobody.clone()));
    assert_eq!(ask("/publicity", None).await.0, 401);
    // Some servers resolve these paths to a location outside of /public, so they must not count as public.
    for (path, status) in [
        ("/public/../admin", 401),
        ("/public/%2e%2e/admin", 401),
        ("/public/..%2fadmin", 400),
        ("/public/..%5Cadmin", 400),
        ("/public/..\\admin", 401),
        ("/public/..;/admin", 401),
        ("//public/../admin", 401),
    ] {
        assert_eq!(ask(path, None).await.0, status, "{path}");
    }
    let token = issuer.token("shop", 60);
    let answer = get(&http, "/", &[("authorization", &token.replace("Bearer", "bearer"))])
        .await
        .unwrap();
    let seen: Value = serde_json::from_str(&answer.body).unwrap();
    assert_eq!((answer.status, &seen["headers"]["x-plan"]), (200, &json!("gold")));
    assert_eq!(ask("/both", None).await, (200, nobody.clone()));
    assert_eq!(ask("/both", Some(issuer.token("shop", 60))).await, jane);
    assert_eq!(ask("/both", Some(stranger.token("shop", 60))).await.0, 401);

    // With an empty key set, no token is valid. Call the inbound directly over a new connection, because the frontend's existing connection
    // may still use the old keys.
    let open = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    it.zone.put_policy(Kind::MeshTLS, "open", open);
    let inbound = it.backend_inbound();
    let mut of_jane = Vec::new();
    for set in [issuer.set.as_str(), r#"{"keys":[]}"#] {
        it.zone.key_sets.insert(keys.clone(), set.into());
        it.push().await;
        let token = issuer.token("shop", 60);
        of_jane.push(get(&inbound, "/", &[("authorization", &token)]).await.unwrap().status);
    }
    assert_eq!(of_jane, [200, 401]);
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_needs_a_token_unless_a_requirement_exempts_it() {
    let Some(binary) = binary() else { return };
    let issuer = Issuer::new();
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let provider = json!({"name": "customers", "issuer": ISSUER, "audiences": ["*"], "jwks": {"inline": issuer.set}});
    let policy = |conf: Value| {
        let target = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}, "sectionName": "http"});
        json!({"targetRef": target, "rules": [{"default": conf}]})
    };
    it.zone
        .put_policy(Kind::MeshJWT, "customers", policy(json!({"providers": [provider]})));
    it.push().await;
    let http = it.http.clone();
    // Sends a request. Returns the status, and whether the application answered.
    let send = async |method: &str, headers: &[(&str, &str)]| {
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&http).await.unwrap());
        let answer = connection.request(method, "/admin", headers).await.unwrap();
        (answer.status, answer.json()["instance"] == "east")
    };
    let (refused, served) = ((401, false), (200, true));
    wait::until("a token is required", async || send("GET", &[]).await == refused).await;
    let preflight = [("origin", "https://a.test"), ("access-control-request-method", "GET")];
    assert_eq!(send("OPTIONS", &preflight).await, refused);
    let token = issuer.token("shop", 600);
    assert_eq!(
        send("OPTIONS", &[preflight[0], preflight[1], ("authorization", &token)]).await,
        served
    );

    // Exempt preflight requests with the example requirement from docs/reference/policies.md.
    let headers = preflight.map(|(name, _)| json!({"type": "Present", "name": name}));
    let exempt = json!([{"matches": [{"method": "OPTIONS", "headers": headers}], "token": "Ignored"}]);
    let conf = json!({"providers": [provider], "requirements": exempt});
    it.zone.put_policy(Kind::MeshJWT, "customers", policy(conf));
    it.push().await;
    wait::until("a preflight passes", async || send("OPTIONS", &preflight).await == served).await;
    assert_eq!(send("OPTIONS", &preflight[..1]).await, refused);
    assert_eq!(send("GET", &preflight).await, refused);
}
