//! The certificates of revoked tokens, at real Envoys. Needs `ENVOY_BIN`.

use std::time::Duration;

use tokio::{io::AsyncReadExt, net::TcpStream};
use ursa_model::{Kind, Labels, kind::secret::Secret};
use ursa_pki::{subject::ProxySubject, token::TokenDigest};
use ursa_zone_world::proxy::NewProxyStream;

use crate::{
    envoy::binary,
    envoy_config::OneZone,
    envoy_workloads::{self, expect},
};

const LIST: &str = "dataplane-token-revocations-default";

/// Starts a frontend with a certificate of this token, and a backend that admits it. Returns `None` without Envoy.
async fn start(token: Option<&str>) -> Option<OneZone> {
    let mut it = OneZone::start(&binary()?).await;
    let current = NewProxyStream {
        delays_tcp_routes: true,
        ..NewProxyStream::default()
    };
    it.zone.connect_as("backend-1", current);
    let everybody = serde_json::json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let rules = serde_json::json!({"rules": [{"default": {"allow": everybody}}]});
    it.zone.put_policy(Kind::MeshTrafficPermission, "all", rules);
    certify(&mut it, token);
    it.push().await;
    Some(it)
}

/// Gives the frontend a new certificate of this token. The token `pod` belongs to a Pod.
fn certify(it: &mut OneZone, token: Option<&str>) {
    let workload = (token == Some("pod")).then(|| ["web-blue", "web"].map(str::to_owned));
    let token = token.map(TokenDigest::of);
    envoy_workloads::certify(it, &ProxySubject { token, workload });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_that_names_a_workload_is_revoked_too() {
    let Some(mut it) = start(Some("pod")).await else { return };
    it.zone.put_secret(LIST, "other");
    expect(&mut it, "another token is revoked", true).await;
    it.zone.put_secret(LIST, "other,pod");
    expect(&mut it, "its token is revoked", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_a_revoked_token_is_refused_from_every_list() {
    let Some(mut it) = start(Some("mine")).await else { return };
    it.zone.put_secret(LIST, "other");
    expect(&mut it, "another token is revoked", true).await;
    it.zone.put_secret(LIST, "other,mine");
    expect(&mut it, "the global has revoked it", false).await;
    // A server that speaks first must not reach a caller that sends nothing.
    let mut silent = TcpStream::connect(&it.tcp).await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(60), silent.read(&mut [0])).await;
    assert_eq!(read.unwrap().unwrap_or_default(), 0);

    let many = Vec::from_iter((0..19_000).map(|number| number.to_string())).join(",");
    it.zone.put_secret(LIST, &many);
    expect(&mut it, "a full list lacks it", true).await;
    it.zone.put_secret(&format!("made-in-zone-{LIST}"), "mine");
    expect(&mut it, "the zone has revoked it", false).await;
    it.zone.delete(Kind::Secret, &format!("made-in-zone-{LIST}"));
    it.zone.delete(Kind::Secret, LIST);
    expect(&mut it, "the lists are deleted", true).await;
    let spec = serde_json::to_value(Secret::of(b"mine")).unwrap();
    it.zone.put_raw(Kind::GlobalSecret, "", LIST, Labels::new(), spec, None);
    expect(&mut it, "Kuma's GlobalSecret has it", false).await;
    // The frontend's pool has a connection with the old certificate.
    certify(&mut it, Some("new"));
    expect(&mut it, "it has a new token", true).await;
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_without_a_token_passes_beside_revocations() {
    let Some(mut it) = start(None).await else { return };
    it.zone.put_secret(LIST, "other");
    expect(&mut it, "its subject is empty", true).await;
}
