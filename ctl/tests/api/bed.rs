//! Serves the mock API over TLS and runs `ursactl` against it.
use std::path::PathBuf;
use std::process::{Command, Stdio};

use axum::Router;
use tempfile::TempDir;
use ursa_runtime::{CancellationToken, TaskGroup, serve, tls};

use crate::mock::{SharedMockApi, TOKEN, answer};

/// A mock control plane, and a home folder with a context for it.
pub struct CtlFixture {
    pub api: SharedMockApi,
    pub folder: TempDir,
    pub address: String,
    _tasks: TaskGroup,
    _runtime: tokio::runtime::Runtime,
}

pub struct CtlOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl CtlFixture {
    pub fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let api = SharedMockApi::default();
        let app = Router::new().fallback(answer).with_state(api.clone());
        let identity = tls::ServerTls::load_or_create(&folder.path().join("tls"), &["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(folder.path().join("ca.crt"), identity.ca_pem()).unwrap();
        std::fs::write(folder.path().join("token"), TOKEN).unwrap();
        let tasks = TaskGroup::new();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let served = serve::https(
            listener,
            identity.server_config(&["http/1.1"]),
            app,
            serve::ListenerLimits::default(),
            tasks.clone(),
            CancellationToken::new(),
        );
        runtime.spawn(served);
        let bed = Self {
            api,
            folder,
            address,
            _tasks: tasks,
            _runtime: runtime,
        };
        let done = bed.run(&[
            "login",
            &bed.address,
            "--name",
            "test",
            "--ca-file",
            &bed.path("ca.crt"),
            "--token-file",
            &bed.path("token"),
        ]);
        assert!(done.code == 0 && done.err.contains("as me"), "{}", done.err);
        bed
    }

    pub fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    pub fn file(&self, name: &str, text: &str) -> String {
        let path: PathBuf = self.folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    pub fn run(&self, args: &[&str]) -> CtlOutput {
        self.run_with(args, &[])
    }

    pub fn run_with(&self, args: &[&str], environment: &[(&str, &str)]) -> CtlOutput {
        let done = Command::new(env!("CARGO_BIN_EXE_ursactl"))
            .args(args)
            .env_clear()
            .env("HOME", self.folder.path())
            .env("PATH", "/usr/bin:/bin")
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        CtlOutput {
            code: done.status.code().unwrap(),
            out: text(done.stdout),
            err: text(done.stderr),
        }
    }

    pub fn seen(&self, method: &str) -> Vec<(String, String)> {
        let seen = &self.api.lock().unwrap().seen;
        seen.iter()
            .filter(|(m, ..)| m == method)
            .map(|(_, path, id)| (path.clone(), id.clone()))
            .collect()
    }
}
