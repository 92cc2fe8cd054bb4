//! Tests that a real Envoy with transparent proxying accepts its listeners, and serves the DNS
//! names to a stock `kuma-dp`. Needs Envoy. Real redirection is tested in
//! `chaos-tests/tests/it/machines.rs`.

use serde_json::{Value, json};
use tokio::net::UnixStream;
use ursa_model::{Kind, kind::hostname_generator};
use ursa_test_kit::network;
use ursa_zone_envoy::{ProxyConfigEncoder, add_dynamic_config_listener};

use crate::{
    ads::TestAdsServer,
    envoy::{EnvoyHttpConnection, RunningEnvoy, binary, free_addresses},
    support::east,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kuma_sidecar_gets_dns_names_from_its_envoy() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    let mut zone = east(&a);
    for (name, spec) in hostname_generator::defaults(true)
        .into_iter()
        .chain(hostname_generator::defaults(false))
    {
        zone.put_at(Kind::HostnameGenerator, "", name, Default::default(), spec, None);
    }
    let [inbound, outbound] = [(); 2].map(|()| network::next_port());
    let proxying = json!({"redirectPortInbound": inbound, "redirectPortOutbound": outbound});
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({"address": a.frontend, "inbound": [{"port": a.frontend_inbound, "protocol": "http"}], "transparentProxying": proxying}),
    );
    let dir = tempfile::tempdir().unwrap();
    let encoder = ProxyConfigEncoder::default();
    let mut snapshot = zone.snapshot("frontend-1", &encoder);
    add_dynamic_config_listener(&encoder, &mut snapshot, dir.path().to_str().unwrap());
    let ads = TestAdsServer::start().await;
    ads.serve("default.frontend-1", snapshot.clone());
    let envoy = RunningEnvoy::start(&binary, "default.frontend-1", &ads);
    assert_eq!(ads.settled("default.frontend-1").await, Vec::<String>::new());

    let socket = dir.path().join("kuma-mesh-metric-config.sock");
    let mut client = EnvoyHttpConnection::new(UnixStream::connect(&socket).await.unwrap());
    let answer = client.get("/dns", &[]).await.unwrap();
    let said: Value = serde_json::from_str(&answer.body).unwrap();
    assert_eq!(said["records"][1]["name"], "backend.svc.mesh.local");
    assert_eq!(said["records"][2]["name"], "backend.svc.west.mesh.local");
    let etag = answer
        .headers
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("etag"))
        .unwrap()
        .1
        .clone();
    assert_eq!(client.get("/dns", &[("if-none-match", &etag)]).await.unwrap().status, 304);
    assert_eq!(client.get("/meshmetric", &[]).await.unwrap().status, 404);
    assert_eq!(envoy.complaints().await, Vec::<String>::new());
}
