//! Calls the built plugin as a container runtime does. `deploy/kubernetes/check-cni.sh` runs it with containerd and the real agent.
#![allow(clippy::unwrap_used, reason = "a test")]
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

/// Runs the plugin. Returns whether it succeeded, and its output.
fn plugin(command: &str, input: &str) -> (bool, Value) {
    let mut plugin = Command::new(env!("CARGO_BIN_EXE_ursa-cni"))
        .env("CNI_COMMAND", command)
        .env("CNI_NETNS", "/proc/self/ns/net")
        .env("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    plugin.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = plugin.wait_with_output().unwrap();
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

fn earlier_result() -> Value {
    json!({"cniVersion": "0.4.0", "ips": [{"version": "4", "address": "10.1.0.7/24"}]})
}

fn config(socket: &Path, annotations: Value, wait: u64) -> String {
    let runtime = json!({"io.kubernetes.cri.pod-annotations": annotations, "dns": {"Servers": ["10.96.0.10"]}});
    json!({"cniVersion": "0.4.0", "socket": socket, "waitSeconds": wait, "runtimeConfig": runtime, "prevResult": earlier_result()})
        .to_string()
}

fn of_mesh() -> Value {
    json!({"ursa.io/redirect": r#"["--capture-all"]"#})
}

#[test]
fn missing_agent_blocks_only_mesh_pods() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("agent.sock");
    assert_eq!(plugin("ADD", &config(&socket, json!({"a": "b"}), 0)), (true, earlier_result()));
    let (passed, error) = plugin("ADD", &config(&socket, of_mesh(), 0));
    assert_eq!((passed, &error["code"], &error["cniVersion"]), (false, &json!(11), &json!("0.4.0")));
    assert!(error["msg"].as_str().unwrap().contains("kubectl get pods"), "{error}");
    for command in ["DEL", "CHECK", "GC", "STATUS"] {
        assert_eq!(plugin(command, &config(&socket, of_mesh(), 0)), (true, Value::Null), "{command}");
    }
}

#[test]
fn agent_that_ends_without_an_answer_is_asked_again() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("agent.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let agent = std::thread::spawn(move || {
        ["", r#"{"error":null}"#, r#"{"error":"port 0"}"#].map(|answer| {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = String::new();
            stream.read_to_string(&mut request).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
            serde_json::from_str::<Value>(&request).unwrap()
        })
    });
    assert_eq!(plugin("ADD", &config(&socket, of_mesh(), 60)), (true, earlier_result()));
    let (passed, error) = plugin("ADD", &config(&socket, of_mesh(), 60));
    assert_eq!(
        (passed, &error["msg"]),
        (false, &json!("ursa-cni cannot redirect this Pod: port 0"))
    );
    let wanted = json!({"pod": "web.shop", "flags": r#"["--capture-all"]"#, "nameservers": ["10.96.0.10"]});
    assert_eq!(agent.join().unwrap(), [wanted.clone(), wanted.clone(), wanted]);
}

#[test]
fn plugin_lists_its_cni_versions_and_rejects_bad_input() {
    let (passed, versions) = plugin("VERSION", r#"{"cniVersion": "1.1.0"}"#);
    assert!(passed && versions["supportedVersions"].as_array().unwrap().contains(&json!("1.1.0")));
    assert_eq!(plugin("ADD", "{").1["code"], 6);
    assert_eq!(plugin("MOVE", "{}").1["code"], 4);
}
