//! Edits Envoy's bootstrap: to lead its ADS stream through the relay, to store it without the token, and to use it again in a new process.
//!
//! It understands only the bootstraps of Ursa's zone control plane, which are JSON (`zone-cp/server/src/dp/bootstrap/envoy.rs`).
use std::path::Path;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::control_plane::{BootstrapRequest, FetchedBootstrap, InvalidBootstrap};
use crate::envoy::leftover;
use crate::stored::record::StoredBootstrap;
use crate::stored::{self, PreviousRun};

/// The cluster of the control plane. Filters keep calling it directly.
const ADS_CLUSTER: &str = "system_ads";
const RELAY_CLUSTER: &str = "system_ads_relay";
/// Stands for the token in a stored bootstrap.
const TOKEN_PLACEHOLDER: &str = "URSA-DATAPLANE-TOKEN";
/// Key in the dynamic metadata: when the proxy started from its stored configuration.
const STARTED_FROM_STORED: &str = "ursa.io/started-from-stored-config";
/// Key in the dynamic metadata: when that configuration was last written.
const STORED_WRITTEN: &str = "ursa.io/stored-config-written";

/// Returns the bootstrap with its ADS stream led to `socket`, or `None` if the relay does not understand it.
pub(crate) fn through_relay(bootstrap: &str, socket: &Path) -> Option<String> {
    let mut config: Value = serde_json::from_str(bootstrap).ok()?;
    let ads = config
        .pointer_mut("/dynamic_resources/ads_config")
        .filter(|ads| ads["api_type"] == "DELTA_GRPC")?;
    let target = ads.pointer_mut("/grpc_services/0/envoy_grpc/cluster_name");
    *target.filter(|name| **name == ADS_CLUSTER)? = RELAY_CLUSTER.into();
    let clusters = config.pointer_mut("/static_resources/clusters")?.as_array_mut()?;
    let direct = clusters.iter().find(|cluster| cluster["name"] == ADS_CLUSTER)?;
    direct.get("transport_socket")?;
    let endpoint = json!({"endpoint": {"address": {"pipe": {"path": socket.to_str()?}}}});
    let relayed = json!({
        "name": RELAY_CLUSTER,
        // The statistics of the stream keep their names.
        "alt_stat_name": ADS_CLUSTER,
        "type": "STATIC",
        "connect_timeout": direct["connect_timeout"],
        // These options have the pings, and the filter that adds the token.
        "typed_extension_protocol_options": direct["typed_extension_protocol_options"],
        "load_assignment": {"cluster_name": RELAY_CLUSTER, "endpoints": [{"lb_endpoints": [endpoint]}]},
    });
    clusters.push(relayed);
    serde_json::to_string_pretty(&config).ok()
}

/// Whether the last Envoy in this working folder ran without the relay, as after a rollback. The stored configuration is then out of date.
pub(crate) fn was_bypassed(work_dir: &Path) -> bool {
    let last = ursa_runtime::fs::read_bounded(&work_dir.join(leftover::BOOTSTRAP), leftover::MAX_BOOTSTRAP);
    last.is_ok_and(|text| !String::from_utf8_lossy(&text).contains(RELAY_CLUSTER))
}

/// Returns what is stored of the answer to `request`.
pub(crate) fn to_store(bootstrap: &FetchedBootstrap, request: &BootstrapRequest) -> StoredBootstrap {
    let address = bootstrap.address.as_deref().and_then(stored::local_address);
    StoredBootstrap {
        envoy: match request.dataplane_token.as_deref().map(str::trim) {
            Some("") | None => bootstrap.yaml.clone(),
            Some(token) => bootstrap.yaml.replace(token, TOKEN_PLACEHOLDER),
        },
        local_address: address.map(|address| address.to_string()).unwrap_or_default(),
        is_sidecar: bootstrap.is_sidecar,
        knows_hot_restarts: bootstrap.knows_hot_restarts,
        ..StoredBootstrap::default()
    }
}

/// Makes the bootstrap of this process from the stored one. It gets the instance id, the versions and the token of `request`.
pub(crate) fn from_store(previous: &PreviousRun, request: &BootstrapRequest) -> Result<FetchedBootstrap, InvalidBootstrap> {
    let stored = &previous.content.bootstrap;
    let token = request.dataplane_token.as_deref().map_or(TOKEN_PLACEHOLDER, str::trim);
    let mut config: Value = serde_json::from_str(&stored.envoy.replace(TOKEN_PLACEHOLDER, token)).map_err(|_| InvalidBootstrap::Yaml)?;
    let mut dynamic = request.dynamic_metadata.clone();
    for (key, time) in [(STARTED_FROM_STORED, SystemTime::now()), (STORED_WRITTEN, previous.written)] {
        let time = time.max(SystemTime::UNIX_EPOCH);
        dynamic.insert(key.to_owned(), humantime::format_rfc3339_seconds(time).to_string());
    }
    let metadata = config.pointer_mut("/node/metadata").and_then(Value::as_object_mut);
    let metadata = metadata.ok_or(InvalidBootstrap::Yaml)?;
    metadata.insert("dynamicMetadata".to_owned(), json!(dynamic));
    metadata.insert("version".to_owned(), json!(request.version));
    // The nameserver may be down too, and Envoy would wait for it. Source: Envoy, `config/cluster/v3/cluster.proto`.
    let clusters = config.pointer_mut("/static_resources/clusters").and_then(Value::as_array_mut);
    for cluster in clusters.into_iter().flatten() {
        if cluster["type"].as_str().is_some_and(|kind| kind.ends_with("_DNS")) {
            cluster["wait_for_warm_on_init"] = false.into();
        }
    }
    Ok(FetchedBootstrap {
        is_sidecar: stored.is_sidecar,
        knows_hot_restarts: stored.knows_hot_restarts,
        ..FetchedBootstrap::from_yaml(config.to_string(), None)?
    })
}
