//! Faults, health checks, load balancing and TLS by policy, with real Envoys. Needs Envoy.

use std::{collections::BTreeSet, sync::Arc};

use rustls::{AlertDescription, CertificateError, ClientConfig, Error, RootCertStore, version::TLS12};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use ursa_model::{Kind, labels};

use crate::{
    envoy::{EnvoyHttpConnection, RunningEnvoy, binary, get, wait_answer},
    envoy_config::{OneZone, instance},
    support::spiffe_id,
};

fn of_backend() -> Value {
    json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}})
}

/// A policy for callers of the backend.
fn to_backend(conf: &Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}}, "default": conf}]})
}

async fn no_complaints<const N: usize>(envoys: [RunningEnvoy; N]) {
    for envoy in envoys {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fault_injection_fails_requests_without_closing_connections() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    let mut kept = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    assert_eq!(kept.get("/", &[]).await.unwrap().status, 200);
    let taken = it.backend.stat("http.self_inbound_dp_http.downstream_cx_total").await;

    let abort = |status: u32, percentage: u32| json!({"abort": {"httpStatus": status, "percentage": percentage}});
    let frontend = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}]);
    for (rules, status) in [
        (json!([{"default": {"http": [abort(503, 100)]}}]), 503),
        (json!([{"default": {"http": [abort(503, 0), abort(418, 100)]}}]), 418),
        (
            json!([{"default": {"http": [abort(503, 100)]}}, {"matches": frontend, "default": {"http": []}}]),
            200,
        ),
    ] {
        let spec = json!({"targetRef": of_backend(), "rules": rules});
        it.zone.put_policy(Kind::MeshFaultInjection, "faults", spec);
        it.push().await;
        let answer = wait_answer("the fault", &it.http, "/", &[], |r| r.status == status).await;
        assert_eq!(answer.body == "fault filter abort", status != 200, "{answer:?}");
        assert_eq!(kept.get("/", &[]).await.unwrap().status, status);
    }
    assert_eq!(it.backend.stat("http.self_inbound_dp_http.downstream_cx_total").await, taken);
    no_complaints([it.frontend, it.backend]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_that_fails_health_checks_is_ejected() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    wait_answer("an answer", &it.http, "/", &[], |r| r.status == 200).await;
    for (expected, status) in [(204, 503), (200, 200)] {
        let http = json!({"path": "/health", "expectedStatuses": [expected]});
        let conf = json!({"interval": "50ms", "noTrafficInterval": "50ms", "failTrafficOnPanic": true, "http": http});
        it.zone.put_policy(Kind::MeshHealthCheck, "health", to_backend(&conf));
        it.push().await;
        let answer = wait_answer("the check counts", &it.http, "/", &[], |r| r.status == status).await;
        assert_eq!(answer.body == "no healthy upstream", status == 503, "{answer:?}");
    }
    no_complaints([it.frontend, it.backend]).await;
}

/// Returns the backend instance that answers all requests of a user. It retries until ten requests in a row reach the same instance,
/// because Envoy applies a new policy slightly after acknowledging it.
async fn instance_for(address: &str, user: &str) -> String {
    for _ in 0..100 {
        let mut found = BTreeSet::new();
        for _ in 0..10 {
            found.insert(instance(&get(address, "/", &[("x-user", user)]).await.unwrap().body));
        }
        if found.len() == 1 {
            return found.pop_first().unwrap();
        }
    }
    panic!("{user} is sent to both");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_keeps_each_user_at_one_instance() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let second = it.add_backend(&binary).await;
    for one in ["east", "second"] {
        wait_answer("both take turns", &it.http, "/", &[("x-user", "a")], |r| instance(&r.body) == one).await;
    }
    let hash = json!([{"type": "Header", "header": {"name": "x-user"}}]);
    for balancer in ["RingHash", "Maglev"] {
        let conf = json!({"loadBalancer": {"type": balancer}, "hashPolicies": hash});
        it.zone.put_policy(Kind::MeshLoadBalancingStrategy, "hash", to_backend(&conf));
        it.push().await;
        let mut found = BTreeSet::new();
        for user in 0..30 {
            found.insert(instance_for(&it.http, &format!("user-{user}")).await);
        }
        assert_eq!(found.len(), 2, "users are spread over both");
    }
    no_complaints([it.frontend, it.backend, second]).await;
}

/// Returns the handshake error for a client that speaks only TLS 1.2, trusts no CA and has no certificate.
async fn refusal_in_tls_1_2(address: &str) -> Error {
    handshake_error(address, "backend.test").await.expect("the server answers")
}

/// Begins TLS 1.2 without ALPN. Returns `None` if the server closes the connection without an answer.
async fn handshake_error(address: &str, sni: &'static str) -> Option<Error> {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&TLS12])
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let stream = TcpStream::connect(address).await.unwrap();
    let connecting = TlsConnector::from(Arc::new(config)).connect(sni.try_into().unwrap(), stream);
    let error = connecting.await.unwrap_err();
    let reason = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    reason.cloned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_1_2_and_plain_calls_are_refused_until_a_policy_allows_them() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    wait_answer("an answer", &it.http, "/", &[], |r| r.status == 200).await;
    let inbound = it.backend_inbound();
    assert_eq!(
        refusal_in_tls_1_2(&inbound).await,
        Error::AlertReceived(AlertDescription::ProtocolVersion)
    );
    assert!(get(&inbound, "/", &[]).await.is_err());

    // Both ends switch to TLS 1.2 only.
    let version = json!({"rules": [{"default": {"tlsVersion": {"min": "TLS12", "max": "TLS12"}}}]});
    it.zone.put_policy(Kind::MeshTLS, "older", version);
    it.push().await;
    wait_answer("over TLS 1.2", &it.http, "/", &[], |r| r.status == 200).await;
    assert_eq!(
        refusal_in_tls_1_2(&inbound).await,
        Error::InvalidCertificate(CertificateError::UnknownIssuer),
        "they agree on the version"
    );
    assert!(it.backend.stat("ssl.versions.TLSv1.2").await > 0);
    assert!(get(&inbound, "/", &[]).await.is_err());

    let mode = json!({"targetRef": of_backend(), "rules": [{"default": {"mode": "Permissive"}}]});
    it.zone.put_policy(Kind::MeshTLS, "open", mode);
    it.push().await;
    wait_answer("without TLS", &inbound, "/", &[], |r| r.status == 200).await;
    let answer = wait_answer("with it", &it.http, "/", &[], |r| r.status == 200).await;
    assert!(
        answer.body.contains(&spiffe_id("east", "frontend")),
        "it is still known who calls: {answer:?}"
    );
    // The application's own TLS passes, and gets its echo. With a name that the zone's ingress forwards, it does not.
    let sql = format!("{}:{}", it.a.backend_east, it.sql);
    let is_echo = async || {
        handshake_error(&sql, "backend.test")
            .await
            .is_some_and(|error| !matches!(error, Error::InvalidCertificate(_)))
    };
    ursa_test_kit::wait::until("the TCP port is open", is_echo).await;
    for sni in ["sni.msvc.default.east.backend.sql", "a1.SNI.mzsvc.default.backend.sql.east.via"] {
        assert_eq!(handshake_error(&sql, sni).await, None, "{sni}");
    }
    no_complaints([it.frontend, it.backend]).await;
}
