//! Tests `ursactl inspect proxy NAME --admin`.
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};

use axum::http::StatusCode;
use serde_json::json;

use crate::bed::CtlFixture;

const PROXY: &str = "/meshes/default/dataplanes/web";

/// The running command, which is killed when dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Returns a control plane that has the proxy `web`, and tells the next command that it has Dataplanes.
fn bed() -> CtlFixture {
    let bed = CtlFixture::new();
    let mut api = bed.api.lock().unwrap();
    let types = json!({"resources": [{"name": "Dataplane", "scope": "Mesh", "path": "dataplanes"}]});
    api.first = vec![(StatusCode::OK, types)];
    api.resources
        .insert(PROXY.into(), json!({"type": "Dataplane", "mesh": "default", "name": "web"}));
    api.resources.insert(format!("{PROXY}/xds"), json!({"configs": []}));
    drop(api);
    bed
}

#[test]
fn admin_pages_are_read_only_and_need_the_printed_address() {
    let bed = bed();
    let mut command = Command::new(env!("CARGO_BIN_EXE_ursactl"));
    command
        .args(["inspect", "proxy", "web", "--admin"])
        .env_clear()
        .env("HOME", bed.folder.path());
    let mut running = Running(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(running.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let (address, key) = line.trim().strip_prefix("http://").unwrap().split_once('/').unwrap();
    assert!(address.starts_with("127.0.0.1:") && key.len() == 33, "{line}");
    // Returns the response, and the requests that the control plane got for it.
    let send = |method: &str, path: &str, host: &str| {
        bed.api.lock().unwrap().seen.clear();
        let (mut stream, mut response) = (std::net::TcpStream::connect(address).unwrap(), String::new());
        let request = format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        let seen = Vec::from_iter(
            bed.api
                .lock()
                .unwrap()
                .seen
                .iter()
                .map(|(method, path, _)| format!("{method} {path}")),
        );
        (response, seen)
    };
    let get = |page: &str| send("GET", &format!("/{key}{page}"), address);

    let index = get("").0;
    for (page, route) in [
        ("certs", "certs"),
        ("clusters?format=json", "clusters?format=json"),
        ("config_dump?include_eds", "xds?include_eds=true"),
        ("listeners", "listeners"),
        ("server_info", "server_info"),
        ("stats", "stats?usedonly=false"),
        ("stats?usedonly", "stats?usedonly=true"),
    ] {
        assert!(index.contains(&format!("href=\"{page}\"")), "{index}");
        assert_eq!(get(page).1, [format!("GET {PROXY}/{route}")]);
    }
    let (dump, _) = get("config_dump");
    for part in ["HTTP/1.1 200", "application/json", "nosniff", "\"configs\""] {
        assert!(dump.contains(part), "{dump}");
    }
    let (failed, _) = get("certs");
    assert!(
        failed.starts_with("HTTP/1.1 502") && failed.contains("Could not retrieve"),
        "{failed}"
    );

    for (status, (response, seen)) in [
        (403, send("GET", "/config_dump", address)),
        (403, send("GET", &format!("/{}/config_dump", "0".repeat(32)), address)),
        (403, send("GET", &format!("/{key}config_dump"), "other.example")),
        (405, send("POST", &format!("/{key}stats"), address)),
        (405, send("PUT", &format!("/{key}logging"), address)),
        (404, get("logging?level=debug")),
        (404, get("quitquitquit")),
        (404, get("stats/../../../secrets")),
        (400, get("stats?filter=a")),
    ] {
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")) && seen.is_empty(),
            "{response} {seen:?}"
        );
    }
}

#[test]
fn admin_pages_need_one_proxy_that_exists() {
    for (words, error) in [(&["proxy"][..], "needs one proxy"), (&["proxy", "other"], "other")] {
        let done = bed().run(&[&["inspect", "--admin"], words].concat());
        assert!(done.code != 0 && done.out.is_empty() && done.err.contains(error), "{}", done.err);
    }
}
