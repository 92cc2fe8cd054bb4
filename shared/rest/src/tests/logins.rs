//! Tests users with an ID token of an identity provider, and streams whose token expires or whose role is removed.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header};

use super::*;
use crate::oidc::OidcSettings;

/// A provider's signing key, and a server that trusts it.
struct Login {
    server: Server,
    key: EncodingKey,
}

impl Login {
    async fn new(settings: OidcSettings) -> Self {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let point = pair.public_key_raw();
        let part = |range: std::ops::Range<usize>| URL_SAFE_NO_PAD.encode(&point[range]);
        let keys = json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": "k", "x": part(1..33), "y": part(33..65)}]});
        let settings = OidcSettings {
            issuer_url: "https://login.example".into(),
            client_id: "ursa".into(),
            ..settings
        };
        let Server { memory, admin, .. } = Server::global().await;
        Self {
            server: Server::with_logins(
                ControlPlaneMode::Global,
                memory,
                admin,
                Some(OidcVerifier::knowing(settings, &keys)),
            ),
            key: EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap(),
        }
    }

    /// A token that is valid for `seconds`, with further claims.
    fn token(&self, seconds: i64, claims: &Value) -> String {
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let mut all = json!({"iss": "https://login.example", "aud": "ursa", "sub": "jane", "iat": now, "exp": now + seconds});
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        let header = Header {
            kid: Some("k".into()),
            ..Header::new(Algorithm::ES256)
        };
        jsonwebtoken::encode(&header, &all, &self.key).unwrap()
    }

    async fn get(&self, path: &str, token: &str) -> Got {
        let request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {token}"));
        self.server.send(request.body(Body::empty()).unwrap()).await
    }

    /// The body of a stream that stays open.
    async fn follow(&self, path: &str, token: &str) -> Body {
        let request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {token}"));
        let answer = self
            .server
            .router
            .clone()
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert_eq!(answer.status(), 200);
        answer.into_body()
    }
}

/// The next part of a stream; `None` at its end.
async fn part(body: &mut Body) -> Option<String> {
    let frame = tokio::time::timeout(Duration::from_secs(300), body.frame()).await;
    let data = frame.expect("a part")?.unwrap().into_data().unwrap();
    Some(String::from_utf8(data.into()).unwrap())
}

#[tokio::test]
async fn slash_at_the_end_of_the_issuer_makes_no_difference() {
    let login = Login::new(OidcSettings::default()).await;
    for issuer in ["https://login.example", "https://login.example/"] {
        let token = login.token(60, &json!({"iss": issuer, "groups": ["shop"]}));
        let who = login.get("/who-am-i", &token).await.is(200).json();
        assert_eq!(who, json!({"name": "jane", "groups": ["shop", "mesh-system:authenticated"]}));
    }
    let token = login.token(60, &json!({"iss": "https://other.example"}));
    login.get("/who-am-i", &token).await.is(401);
}

#[tokio::test]
async fn who_am_i_explains_missing_groups() {
    let login = Login::new(OidcSettings::default()).await;
    let who = login
        .get("/who-am-i", &login.token(60, &json!({"_claim_names": {"groups": "src1"}})))
        .await;
    assert!(who.json()["warnings"][0].as_str().unwrap().contains("more groups"), "{who:?}");
}

#[tokio::test(start_paused = true)]
async fn list_can_be_watched_with_a_token_of_the_provider() {
    let login = Login::new(OidcSettings::default()).await;
    let mut zones = login.follow("/zones?watch", &login.token(60, &json!({}))).await;
    for _ in 0..4 {
        let message = part(&mut zones).await.unwrap();
        assert!(message.contains("\"mark\""), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_of_events_ends_with_its_token() {
    let login = Login::new(OidcSettings::default()).await;
    let server = &login.server;
    let mut events = login.follow("/events?follow=true", &server.user_token("jane", &[])).await;
    assert_eq!(part(&mut events).await.unwrap(), ":\n\n");
    assert_eq!(part(&mut events).await.unwrap(), ":\n\n");
    let (key, _) = server.key(&TokenSecretFamily::user());
    server
        .delete(&format!("/global-secrets/user-token-signing-key-{key}"))
        .await
        .is(200);
    let mut last = String::new();
    while let Some(next) = part(&mut events).await {
        last = next;
    }
    assert!(
        last.starts_with("event: end\n") && last.contains("the token is not valid any more"),
        "{last}"
    );
}

#[tokio::test(start_paused = true)]
async fn secrets_are_watched_no_longer_than_a_role_allows_it() {
    let login = Login::new(OidcSettings::default()).await;
    let server = &login.server;
    let role = json!({"type": "AccessRole", "name": "r", "rules": [{"types": ["Secret"], "access": ["READ"]}]});
    server.put("/access-roles/r", role).await.is(201);
    let binding = json!({"type": "AccessRoleBinding", "name": "r", "subjects": [{"type": "User", "name": "jane"}], "roles": ["r"]});
    server.put("/access-role-bindings/r", binding).await.is(201);
    let token = login.token(60, &json!({}));
    let mut secrets = login.follow("/meshes/default/secrets?watch", &token).await;
    assert!(part(&mut secrets).await.unwrap().contains("dataplane-token-signing-key"));
    let mark = part(&mut secrets).await.unwrap();
    assert!(mark.contains("\"mark\""), "{mark}");
    server.delete("/access-role-bindings/r").await.is(200);
    let mut last = String::new();
    while let Some(next) = part(&mut secrets).await {
        last = next;
    }
    assert!(last.contains("no role allows this any more"), "{last}");
}
