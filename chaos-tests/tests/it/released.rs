//! Checks that the current programs open the data of an earlier release, and lose nothing.
//!
//! `tests/released` has two data folders of format 1, from a global and a zone control plane that were killed while working. Each comes with a list
//! of its resources, which the REST API must still show. Their keys and tokens were made only for this test.
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use ursa_harness::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::processes::{ProcessFleet, ProcessSpec};
use ursa_test_kit::{network, patience, wait};

/// Resource kinds that describe the currently connected zones and proxies.
const OBSERVED: [&str; 2] = ["ZoneInsight", "DataplaneInsight"];

/// Starts `<name>-cp` on the old data folder from the test's archive, and checks that it still has all resources.
async fn opens(name: &str, config: &str) {
    network::isolate();
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let dir = tempfile::tempdir().unwrap();
    let unpacked = Command::new("tar")
        .arg("xf")
        .arg(data.join(format!("{name}.tar.xz")))
        .arg("-C")
        .arg(dir.path())
        .status();
    assert!(unpacked.unwrap().success(), "tar and xz are needed");
    let mut expected: Value = serde_json::from_str(&std::fs::read_to_string(data.join(format!("{name}.json"))).unwrap()).unwrap();
    // That release left a user's MeshService `Unavailable` although it had a ready instance. A zone corrects the state when it starts.
    if let Some(service) = expected["resources"]
        .get_mut("MeshService/default/by-hand")
        .filter(|_| name == "zone")
    {
        service.as_object_mut().unwrap().remove("modificationTime");
        service["spec"].as_object_mut().unwrap().remove("state");
    }
    // The initial MeshRetry of that release could deliver a POST twice, so the global control plane migrates it.
    const RETRY: &str = "MeshRetry/default/mesh-retry-all-default";
    if name == "global" {
        let retry = expected["resources"][RETRY].as_object_mut().unwrap();
        retry.remove("modificationTime");
        retry["spec"]["to"][0]["default"].as_object_mut().unwrap().remove("grpc");
    }
    let config_file = dir.path().join(format!("{config}.yaml"));
    let settings: Value = serde_json::from_str(&std::fs::read_to_string(&config_file).unwrap()).unwrap();
    let address = |of: &str| settings[of]["address"].as_str().unwrap().parse().unwrap();

    // The fleet's processes run in the unpacked folder, because the paths in the configuration are relative to it.
    let fleet = ProcessFleet::new(dir.path()).unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_chaos")).with_file_name(format!("{name}-cp"));
    let spec = ProcessSpec::new(name, program)
        .arg("run")
        .opt("--config", config_file.display())
        .ready_at(address("diagnostics"), "/ready");
    fleet.start(spec).unwrap();
    fleet.wait_ready(name, patience::deadline()).await.unwrap();

    let folder = dir.path().join(config);
    let trust = TlsTrustRoots::from_ca_file(&folder.join("tls/ca.crt")).unwrap();
    let api = TestHttpClient::new(HttpTarget::Tls(address("api"), trust))
        .with_token_file(&folder.join("admin-user-token"))
        .unwrap();
    let is_migrated = async || {
        let retry = api.get_json("/meshes/default/meshretries/mesh-retry-all-default").await.unwrap();
        retry["spec"]["to"][0]["default"]["http"]["retryOn"].is_array()
    };
    if name == "global" {
        wait::until("the initial MeshRetry is migrated", is_migrated).await;
    }
    let kinds = api.get_json("/_resources").await.unwrap();
    let mut found = serde_json::Map::new();
    for kind in kinds["resources"].as_array().unwrap() {
        if OBSERVED.contains(&kind["name"].as_str().unwrap()) {
            continue;
        }
        let page = api
            .get_json(&format!("/{}?size=1000", kind["path"].as_str().unwrap()))
            .await
            .unwrap();
        for item in page["items"].as_array().unwrap() {
            let part = |field: &str| item[field].as_str().unwrap_or_default();
            found.insert(format!("{}/{}/{}", part("type"), part("mesh"), part("name")), item.clone());
        }
    }
    let mut lacking = Vec::new();
    for (key, resource) in expected["resources"].as_object().unwrap() {
        missing(resource, found.get(key).unwrap_or(&Value::Null), key, &mut lacking);
    }
    assert!(lacking.is_empty(), "{}", lacking.join("\n"));
    assert!(found.len() >= 50, "only {} resources", found.len());
    let newest = api.get("/_history?size=1").await.unwrap();
    assert!(newest.revision() >= expected["revision"].as_u64(), "{newest:?}");
    fleet.terminate(name, patience::deadline()).await.unwrap();
}

/// Records the parts of `wanted` that are missing or different in `found`. Additional fields are allowed.
fn missing(wanted: &Value, found: &Value, at: &str, lacking: &mut Vec<String>) {
    match (wanted, found) {
        (Value::Object(wanted), Value::Object(found)) => {
            for (key, value) in wanted {
                missing(value, found.get(key).unwrap_or(&Value::Null), &format!("{at}/{key}"), lacking);
            }
        }
        (Value::Array(wanted), Value::Array(found)) if wanted.len() == found.len() => {
            for (nth, (wanted, found)) in wanted.iter().zip(found).enumerate() {
                missing(wanted, found, &format!("{at}/{nth}"), lacking);
            }
        }
        _ if wanted == found => {}
        _ => lacking.push(format!("{at} was {wanted}, is {found}")),
    }
}

#[tokio::test]
async fn global_data_folder_in_the_first_format_opens_completely() {
    opens("global", "global-1").await;
}

#[tokio::test]
async fn zone_data_folder_in_the_first_format_opens_completely() {
    opens("zone", "zone-east").await;
}

#[test]
fn comparison_detects_missing_and_changed_fields() {
    let (was, is) = (
        serde_json::json!({"a": [1, {"b": 2}], "c": 3}),
        serde_json::json!({"a": [1, {"b": 5, "new": 1}], "d": 3}),
    );
    let mut lacking = Vec::new();
    missing(&was, &is, "x", &mut lacking);
    assert_eq!(lacking, ["x/a/1/b was 2, is 5", "x/c was 3, is null"]);
}
