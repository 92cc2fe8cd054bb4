//! Runs one control plane as a process: starts, kills and restarts it, and calls its REST API as the administrator. Its simulated clients are in
//! [`super::sidecars`] and [`super::zones`].
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::client::{Answer, Api, Target, Trust};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::metrics::Metrics;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{Fleet, POLL, Poll, Spec, ports, wait_through};

use crate::store::usage::Usage;

/// Time limit for the start, also while thousands of clients connect.
const START: Duration = Duration::from_secs(120);
/// Number of concurrent calls in [`ControlPlane::each`].
const CALLS: usize = 32;
/// The only mesh.
pub const MESH: &str = "default";
/// The name of the MeshIdentity that gives the proxies certificates.
pub const IDENTITY: &str = "identity";

/// A running control plane and the clients of its APIs. Dropping it stops the process.
#[derive(Debug)]
pub struct ControlPlane {
    /// The control plane's address.
    pub ip: Ipv4Addr,
    /// The CA that the control plane's clients trust.
    pub trust: Trust,
    program: &'static str,
    fleet: Fleet,
    api: Api,
    diagnostics: Api,
}

impl ControlPlane {
    /// Starts `bin/program` with its data in `dir`, and waits until it is ready. `settings` are added to its configuration; `server` is the port that
    /// its clients connect to.
    ///
    /// # Errors
    /// If the program is missing, an address is in use, or the program does not become ready.
    pub async fn start(bin: &Path, program: &'static str, dir: &Path, ip: Ipv4Addr, server: u16, settings: Value) -> anyhow::Result<Self> {
        let path = bin.join(program);
        let path = path.canonicalize().ok().with_context(|| {
            format!(
                "{} is missing: `cargo build --release --bin {program}` makes it, and --bin says where it is",
                path.display()
            )
        })?;
        let at = |port: u16| SocketAddr::from((ip, port));
        let wanted = [port::API, port::DIAGNOSTICS, server].map(|port| (at(port), program));
        ports::require_free(wanted)?;
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let fleet = Fleet::new(dir)?;
        let data = fleet.dir().join("data");
        let mut config = json!({
            "data_dir": data,
            "api": {"address": at(port::API).to_string()},
            "diagnostics": {"address": at(port::DIAGNOSTICS).to_string()},
        });
        merge(&mut config, settings);
        let file = fleet.dir().join("config.yaml");
        std::fs::write(&file, serde_saphyr::to_string(&config)?).with_context(|| format!("cannot write {}", file.display()))?;
        fleet.start(
            Spec::new(program, path)
                .arg("run")
                .opt("--config", file.display())
                .ready_at(at(port::DIAGNOSTICS), "/ready"),
        )?;
        fleet.wait_ready(program, START).await?;
        let trust = Trust::from_ca_file(&data.join("tls/ca.crt"))?;
        let token: PathBuf = data.join("admin-user-token");
        let api = Api::new(Target::Tls(at(port::API), trust.clone()))
            .with_token_file(&token)
            .with_context(|| format!("cannot read {}", token.display()))?;
        Ok(Self {
            ip,
            trust,
            program,
            fleet,
            api,
            diagnostics: Api::new(Target::Tcp(at(port::DIAGNOSTICS))),
        })
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// If the process does not exit.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.fleet.signal(self.program, Signal::SIGKILL)?;
        self.fleet.wait_gone(self.program, START).await?;
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has exited.
    ///
    /// # Errors
    /// If the process does not exit cleanly.
    pub async fn stop(&self) -> anyhow::Result<()> {
        let ending = self.fleet.terminate(self.program, START).await?;
        anyhow::ensure!(ending.clean, "{} did not end in order: {}", self.program, ending.how);
        Ok(())
    }

    /// Waits until a zone has the mesh from the global control plane, with the key that signs the tokens of proxies.
    ///
    /// # Errors
    /// If the zone does not get the mesh in time.
    pub async fn wait_for_mesh(&self) -> anyhow::Result<()> {
        let claims = json!({"mesh": MESH, "name": "first", "validFor": "1m"});
        let issued = async || Ok(Poll::Ready(token(&self.api, "dataplane", &claims).await?));
        wait_through("the zone has the mesh", START, POLL, issued).await.map(drop)
    }

    /// Restarts the control plane on its stored data. Returns the time until it was ready.
    ///
    /// # Errors
    /// If the control plane does not become ready.
    pub async fn start_again(&self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        self.fleet.restart(self.program)?;
        self.fleet.wait_ready(self.program, START).await?;
        Ok(began.elapsed())
    }

    /// Returns the control plane's resource usage since its start.
    ///
    /// # Errors
    /// If the control plane is not running.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        let pids = self.fleet.pids();
        let own = pids.iter().find(|(name, _)| name == self.program);
        let (_, pid) = own.with_context(|| format!("{} does not run, see {}", self.program, self.log().display()))?;
        Usage::of(*pid).with_context(|| format!("{} ended, see {}", self.program, self.log().display()))
    }

    /// Measures the control plane's CPU use for `time`, as a share of one processor.
    ///
    /// # Errors
    /// If the control plane is not running.
    pub async fn idle(&self, time: Duration) -> anyhow::Result<f64> {
        let before = self.usage()?;
        pause_until(Instant::now() + time).await;
        Ok(self.usage()?.since(&before).cpu_s / time.as_secs_f64())
    }

    /// Path of the control plane's log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.fleet.log(self.program)
    }

    /// Scrapes the control plane's metrics.
    ///
    /// # Errors
    /// If the control plane does not answer.
    pub async fn metrics(&self) -> anyhow::Result<Metrics> {
        let answer = self.diagnostics.get("/metrics").await.and_then(Answer::success);
        Ok(Metrics::parse(
            &answer.with_context(|| format!("metrics of {}", self.program))?.text(),
        ))
    }

    /// Runs `call` once for each number in `0..count`, several calls at a time. Returns the results in order.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn each<T>(&self, count: usize, call: impl AsyncFn(&Api, usize) -> anyhow::Result<T>) -> anyhow::Result<Vec<T>> {
        let call = &call;
        let callers = (0..CALLS).map(|first| {
            let api = self.api.fork();
            async move {
                let mut given = Vec::new();
                for number in (first..count).step_by(CALLS) {
                    given.push((number, call(&api, number).await?));
                }
                anyhow::Ok(given)
            }
        });
        let mut all: Vec<(usize, T)> = try_join_all(callers).await?.into_iter().flatten().collect();
        all.sort_by_key(|(number, _)| *number);
        Ok(all.into_iter().map(|(_, given)| given).collect())
    }

    /// Returns the `Fleet` (the process manager of the test harness) that runs this control plane.
    #[must_use]
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Path of the PEM file with the CA of the control plane's servers.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.fleet.dir().join("data/tls/ca.crt")
    }

    /// A client of the control plane's REST API.
    #[must_use]
    pub fn api(&self) -> &Api {
        &self.api
    }

    /// Creates the mesh, and a MeshIdentity that gives its proxies certificates.
    ///
    /// # Errors
    /// If a call is refused.
    pub async fn make_mesh(&self) -> anyhow::Result<()> {
        put(&self.api, &format!("/meshes/{MESH}"), &json!({"type": "Mesh", "name": MESH})).await?;
        put(&self.api, &format!("/meshes/{MESH}/meshidentities/{IDENTITY}"), &identity()).await?;
        Ok(())
    }
}

/// A MeshIdentity for all proxies of [`MESH`].
#[must_use]
pub fn identity() -> Value {
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
        "provider": {"type": "Bundled", "bundled": {
            "meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true, "autogenerate": {"enabled": true},
            "certificateParameters": {"expiry": "24h"},
        }},
    });
    json!({"type": "MeshIdentity", "mesh": MESH, "name": IDENTITY, "spec": spec})
}

/// Merges the JSON object `from` into `into`, recursively.
pub(super) fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

/// Stores a resource, and returns the revision of the write.
///
/// # Errors
/// If the write is refused.
pub async fn put(api: &Api, path: &str, resource: &Value) -> anyhow::Result<u64> {
    let answer = api.put(path, resource).await.and_then(Answer::success);
    let answer = answer.with_context(|| format!("PUT {path}"))?;
    answer.revision().with_context(|| format!("PUT {path}: the answer has no revision"))
}

/// Requests a token of this kind (`dataplane` or `zone`).
///
/// # Errors
/// If the request is refused.
pub async fn token(api: &Api, kind: &str, claims: &Value) -> anyhow::Result<String> {
    let answer = api.post(&format!("/tokens/{kind}"), claims).await.and_then(Answer::success);
    Ok(answer.with_context(|| format!("POST /tokens/{kind}"))?.text().trim().to_owned())
}

/// Stores a MeshTimeout for the proxies of a workload, or for all. Returns its revision.
///
/// # Errors
/// If the write is refused.
pub async fn put_timeout(api: &Api, name: &str, workload: Option<&str>, seconds: usize) -> anyhow::Result<u64> {
    let target = match workload {
        Some(workload) => json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}}),
        None => json!({"kind": "Mesh"}),
    };
    let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": format!("{seconds}s")}});
    let policy = json!({"type": "MeshTimeout", "mesh": MESH, "name": name, "spec": {"targetRef": target, "to": [rule]}});
    put(api, &format!("/meshes/{MESH}/meshtimeouts/{name}"), &policy).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_added_to_what_is_there() {
        let mut config = json!({"a": {"b": 1, "c": 2}, "d": 3});
        merge(&mut config, json!({"a": {"c": 4, "e": 5}, "f": {"g": 6}}));
        assert_eq!(config, json!({"a": {"b": 1, "c": 4, "e": 5}, "d": 3, "f": {"g": 6}}));
    }

    #[tokio::test]
    async fn a_missing_program_is_told_with_the_way_out() {
        let dir = tempfile::tempdir().unwrap();
        let ip = Ipv4Addr::new(127, 0, 220, 99);
        let missing = ControlPlane::start(dir.path(), "zone-cp", dir.path(), ip, port::DP_SERVER, json!({})).await;
        let told = format!("{:#}", missing.unwrap_err());
        assert!(told.contains("zone-cp is missing") && told.contains("--bin"), "{told}");
    }
}
