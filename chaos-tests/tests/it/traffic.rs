//! Tests the call statistics of a real sidecar at real control planes: in their history, after a restart, and at an OpenTelemetry
//! collector. Needs the built programs and Envoy.

use std::path::Path;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::{Router, routing::post};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use prost::Message as _;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use ursa_bench::scale::federation::MultiZoneDeployment;
use ursa_bench::scale::process::put;
use ursa_bench::scale::traffic::{caller::TrafficBenchSidecar, counted};
use ursa_harness::client::TestHttpClient;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_test_kit::{network, patience};

const SOON: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_statistics_survive_a_restart_and_reach_a_collector() {
    network::isolate();
    let Some(envoy) = ursa_test_kit::envoy::find() else { return };
    let bin = Path::new(env!("CARGO_BIN_EXE_bench")).parent().unwrap();
    let dir = tempfile::tempdir().unwrap();
    if let Err(error) = Box::pin(scenario(dir.path(), bin, &envoy)).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

fn attribute<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a str> {
    match attributes
        .iter()
        .find(|attribute| attribute.key == key)?
        .value
        .as_ref()?
        .value
        .as_ref()?
    {
        any_value::Value::StringValue(text) => Some(text),
        _ => None,
    }
}

/// Returns the number of requests from workload `svc-2` to `svc-1` in an OTLP message.
fn exported(request: &ExportMetricsServiceRequest) -> Option<u64> {
    let of_caller = request.resource_metrics.first()?;
    attribute(&of_caller.resource.as_ref()?.attributes, "service.name").filter(|name| *name == "svc-2")?;
    let metrics = &of_caller.scope_metrics.first()?.metrics;
    let Some(Data::Histogram(times)) = &metrics.iter().find(|metric| metric.name == "ursa.client.request.duration")?.data else {
        return None;
    };
    let point = times
        .data_points
        .iter()
        .find(|point| attribute(&point.attributes, "service.peer.name") == Some("svc-1"))?;
    assert_eq!(point.bucket_counts.len(), point.explicit_bounds.len() + 1);
    assert!(point.start_time_unix_nano > 0 && point.start_time_unix_nano <= point.time_unix_nano);
    Some(point.bucket_counts.iter().sum())
}

async fn has(api: &TestHttpClient, calls: u64) -> anyhow::Result<()> {
    let look = async || {
        counted(api)
            .await
            .map(|found| PollOutcome::when(found == calls, (), || found.to_string()))
    };
    wait_through(&format!("{calls} calls are counted"), patience::scaled(SOON), POLL_INTERVAL, look)
        .await
        .map(drop)
}

async fn scenario(dir: &Path, bin: &Path, envoy: &Path) -> anyhow::Result<()> {
    let ip = crate::address();
    let (sender, mut received) = watch::channel(None);
    let take = async move |headers: HeaderMap, body: Bytes| {
        if headers["authorization"] == "Bearer secret" {
            sender.send_replace(exported(&ExportMetricsServiceRequest::decode(body).unwrap()));
        }
    };
    let collector = tokio::net::TcpListener::bind((ip, 0)).await?;
    let otlp =
        json!({"endpoint": format!("http://{}", collector.local_addr()?), "interval": "1s", "headers": {"authorization": "Bearer secret"}});
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { axum::serve(collector, Router::new().route("/v1/metrics", post(take))).await });

    let mut federation = MultiZoneDeployment::start(bin, dir, ip).await?;
    put(
        federation.global.api(),
        "/meshes/default",
        &json!({"type": "Mesh", "name": "default"}),
    )
    .await?;
    let zone_cp = federation.zone("east", json!({"traffic": {"otlp": otlp}})).await?;
    zone_cp.wait_for_mesh().await?;
    let shown = zone_cp.api().get_json("/config").await?.to_string() + &std::fs::read_to_string(zone_cp.log())?;
    anyhow::ensure!(!shown.contains("Bearer secret"), "the header for the collector is shown");
    let caller = Box::pin(TrafficBenchSidecar::start(&zone_cp, "east", 2, bin, envoy)).await?;
    let global = federation.global.api();
    let call = async |service, times| {
        for _ in 0..times {
            caller.call(service).await?;
        }
        anyhow::Ok(())
    };

    call(0, 7).await?;
    call(1, 1200).await?;
    has(global, 1207).await?;
    tokio::time::timeout(patience::scaled(SOON), received.wait_for(|calls| *calls == Some(1200))).await??;

    // Each call must be counted exactly once, whether it is made before, during or after the control plane's restart.
    zone_cp.stop().await?;
    call(0, 30).await?;
    zone_cp.start_again().await?;
    call(0, 5).await?;
    has(global, 1242).await?;
    for (query, calls) in [
        ("to=svc-0", 42),
        ("to=kri_msvc_default_east__svc-1_&window=7d", 1200),
        ("from=nobody", 0),
    ] {
        let history = global.get_json(&format!("/traffic/history?{query}")).await?;
        let sum: u64 = history["steps"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|step| step["calls"].as_u64())
            .sum();
        anyhow::ensure!(sum == calls, "{query}: {history}");
    }
    let suggested = global.get_json("/meshes/default/_suggestions/timeouts").await?;
    let timeout = &suggested["items"][0]["resource"];
    anyhow::ensure!(
        suggested["skipped"][0].as_str().is_some_and(|why| why.starts_with("svc-0")),
        "{suggested}"
    );
    put(
        global,
        &format!("/meshes/default/meshtimeouts/{}", timeout["name"].as_str().unwrap_or("none")),
        timeout,
    )
    .await?;
    let (global, zones) = ([global.clone()], [zone_cp.api().clone()]);
    let at_rest = ursa_harness::at_rest::check(&global, &zones, &zone_cp.fleet().admin_sockets()).await;
    at_rest.map_err(anyhow::Error::msg)
}
