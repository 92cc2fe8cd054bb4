//! Tokens: the permissions that they give, and how they are issued.

use ursa_pki::token::{DataplaneClaims, Revocations, TokenKeySet, ValidatedToken, ZoneClaims, validate};

use super::*;

fn check<C: TokenClaims>(server: &Server, family: &TokenSecretFamily, token: &str) -> ValidatedToken<C> {
    let (id, key) = server.key(family);
    validate(
        token,
        &TokenKeySet::from_iter([(id, key.verifying_key())]),
        &Revocations::new(),
        OffsetDateTime::now_utc(),
    )
    .unwrap()
}

#[tokio::test]
async fn tokens_are_issued_as_raw_text() {
    let server = Server::global().await;
    let body = json!({"name": "dp-1", "mesh": "default", "tags": {"kuma.io/workload": ["a"]}, "workload": "a", "validFor": "1h"});
    let got = server.post("/tokens/dataplane", body).await.is(200);
    assert_eq!(got.header("content-type"), "text/plain");
    let valid: ValidatedToken<DataplaneClaims> = check(&server, &TokenSecretFamily::dataplane("default"), &got.text());
    assert_eq!(
        (valid.claims.name.as_str(), valid.claims.workload.as_str(), valid.key_id.as_str()),
        ("dp-1", "a", "1")
    );
    let life = valid.expires_at - OffsetDateTime::now_utc();
    assert!(life.whole_minutes() >= 59 && life.whole_minutes() <= 60);

    // kumactl sends no scope, and null for flags that were not given.
    let got = server
        .post("/tokens/zone", json!({"zone": "west", "scope": null, "validFor": ""}))
        .await
        .is(200);
    let valid: ValidatedToken<ZoneClaims> = check(&server, &TokenSecretFamily::zone(), &got.text());
    assert_eq!(valid.claims.zone, "west");
    assert!((valid.expires_at - OffsetDateTime::now_utc()).whole_days() > 3640);

    let got = server
        .post(
            "/tokens/user",
            json!({"name": "jane", "groups": ["mesh-system:admin"], "validFor": "1h"}),
        )
        .await
        .is(200);
    let request = Request::get("/who-am-i")
        .header(header::AUTHORIZATION, format!("Bearer {}", got.text()))
        .body(Body::empty())
        .unwrap();
    let who = server.send(request).await.is(200).json();
    assert_eq!(
        who,
        json!({"name": "jane", "groups": ["mesh-system:admin", "mesh-system:authenticated"]})
    );
    let write = Request::put("/zones/z")
        .header(header::AUTHORIZATION, format!("Bearer {}", got.text()))
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(r#"{"type":"Zone","name":"z"}"#))
        .unwrap();
    server.send(write).await.is(201);
}

#[tokio::test]
async fn tokens_may_be_asked_for_as_plain_text() {
    let server = Server::global().await;
    let request = Request::post("/tokens/zone")
        .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "text/plain")
        .body(Body::from(r#"{"zone":"west"}"#))
        .unwrap();
    server.send(request).await.is(200);
}

#[tokio::test]
async fn signing_key_rotation_uses_the_newest_key() {
    let server = Server::global().await;
    let old = server.user_token("jane", &[]);
    let data = base64::Engine::encode(
        &base64::engine::general_purpose::STANDARD,
        SigningKey::generate().unwrap().private_pem(),
    );
    let path = "/global-secrets/user-token-signing-key-10";
    server
        .put(
            path,
            json!({"type": "GlobalSecret", "name": "user-token-signing-key-10", "data": data}),
        )
        .await
        .is(201);
    let new = server
        .post("/tokens/user", json!({"name": "joe", "validFor": "1h"}))
        .await
        .is(200)
        .text();
    let valid: ValidatedToken<UserClaims> = check(&server, &TokenSecretFamily::user(), &new);
    assert_eq!(valid.key_id, "10");
    let who = async |token: &str| {
        let request = Request::get("/who-am-i")
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .body(Body::empty())
            .unwrap();
        server.send(request).await
    };
    who(&old).await.is(200);
    who(&new).await.is(200);
    server.delete("/global-secrets/user-token-signing-key-10").await.is(200);
    who(&old).await.is(200);
    who(&new).await.is(401);
}

#[tokio::test]
async fn invalid_token_gets_401_with_a_bearer_challenge() {
    let server = Server::global().await;
    let request = Request::get("/meshes")
        .header(header::AUTHORIZATION, "Bearer x")
        .body(Body::empty())
        .unwrap();
    let got = server.send(request).await.is(401);
    assert_eq!(got.header("www-authenticate"), "Bearer");
    assert_eq!(
        got.json(),
        json!({"type": "/std-errors", "status": 401, "title": "Invalid authentication data", "detail": "Unauthenticated", "details": "Unauthenticated"})
    );
}

/// Collects the log, so that tests can read it.
#[derive(Clone, Default)]
pub(super) struct Log(pub(super) Arc<parking_lot::Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn audit_log_names_who_and_what_and_no_token() {
    let server = Server::global().await;
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    // Register a second subscriber. With only one, tracing caches whether an event is enabled from the first thread that reaches it, and uses that for all
    // threads.
    let _another = tracing::Dispatch::new(tracing_subscriber::registry());
    let issued = {
        let _guard = tracing::subscriber::set_default(subscriber);
        let created = server.put("/zones/z", json!({"type": "Zone", "name": "z"})).await.is(201);
        let issued = server.post("/tokens/zone", json!({"zone": "z"})).await.is(200).text();
        server.get("/globalsecrets").await.is(403);
        let bad = Request::get("/meshes")
            .header(header::AUTHORIZATION, "Bearer nonsense-token")
            .body(Body::empty())
            .unwrap();
        server.send(bad).await.is(401);
        (issued, created.revision())
    };
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    let line = |event: &str| {
        text.lines()
            .find(|l| l.contains(&format!("event=\"{event}\"")))
            .unwrap_or_else(|| panic!("{event}: {text}"))
    };
    assert!(
        line("write").contains("Zone/z") && line("write").contains("mesh-system:admin"),
        "{text}"
    );
    assert!(line("write").contains(&format!("revision={}", issued.1)), "{text}");
    assert!(line("token_issued").contains("subject=\"z\""), "{text}");
    assert!(
        line("denied").contains("/globalsecrets") && line("denied").contains("reader"),
        "{text}"
    );
    assert!(line("token_refused").contains("/meshes"), "{text}");
    assert!(line("token_used").contains("mesh-system:admin"), "{text}");
    assert!(text.lines().all(|l| l.contains(" audit: ")), "{text}");
    for secret in [&issued.0, &server.admin, &"nonsense-token".to_owned()] {
        assert!(!text.contains(secret.as_str()), "{text}");
    }
}

#[tokio::test]
async fn cached_token_is_rejected_after_expiry_or_revocation() {
    let server = Server::global().await;
    let token = server.user_token("jane", &[]);
    let authenticator = crate::access::Authenticator::default();
    let headers = HeaderMap::from_iter([(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap())]);
    let ask = |now| authenticator.authenticate(&server.memory.now(), &headers, now);
    let now = OffsetDateTime::now_utc();
    for _ in 0..2 {
        assert_eq!(ask(now).unwrap().0.name, "jane");
    }
    assert!(matches!(
        ask(now + time::Duration::days(36_500)),
        Err(ursa_pki::token::Error::Expired(_))
    ));
    let jti = ask(now).unwrap().1.unwrap();
    let list = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, jti);
    let body = json!({"type": "GlobalSecret", "name": "user-token-revocations", "data": list});
    server
        .admin(Method::PUT, "/global-secrets/user-token-revocations", &body)
        .await
        .is(201);
    assert!(matches!(ask(now), Err(ursa_pki::token::Error::Revoked { .. })));
}

#[tokio::test]
async fn valid_token_can_be_renewed() {
    let server = Server::global().await;
    let renew = async |token: &str| {
        let body = Body::from(json!({"token": token}).to_string());
        let request = Request::post("/tokens/renew").header(header::CONTENT_TYPE, "application/json");
        server.send(request.body(body).unwrap()).await
    };
    let old = server
        .post(
            "/tokens/dataplane",
            json!({"mesh": "default", "workload": "web", "validFor": "48h"}),
        )
        .await
        .text();
    let new = renew(&old).await.is(200).text();
    let read = |token: &str| check::<DataplaneClaims>(&server, &TokenSecretFamily::dataplane("default"), token);
    assert_eq!(
        (read(&new).claims.workload.as_str(), read(&new).jti == read(&old).jti),
        ("web", true)
    );
    assert!((read(&new).expires_at - OffsetDateTime::now_utc()).whole_hours() >= 47);
    let zone = server.post("/tokens/zone", json!({"zone": "west"})).await.text();
    assert_eq!(
        check::<ZoneClaims>(&server, &TokenSecretFamily::zone(), &renew(&zone).await.is(200).text())
            .claims
            .zone,
        "west"
    );
    let ended = server.sign(
        &TokenSecretFamily::zone(),
        &ZoneClaims {
            zone: "west".into(),
            scope: Vec::new(),
        },
        OffsetDateTime::now_utc() - time::Duration::days(1),
    );
    renew(&ended).await.is(401);
    renew(&old[..old.len() - 4]).await.is(401);
    renew(&server.admin).await.is(400);
}
