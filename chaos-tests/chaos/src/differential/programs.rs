//! The real clients and servers, and how to start them. Apart from addresses and numbers of workers, they have their default settings.
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tokio::process::Command;

/// Debian's Python, which finds Debian's gRPC.
const PYTHON: &str = "/usr/bin/python3";
const GUNICORN_WORKERS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Grpc,
    Tcp,
    Postgres,
    Redis,
}

impl Protocol {
    /// Returns the protocol that the port declares, which is also the scheme of its URLs.
    pub(super) fn declared(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Grpc => "grpc",
            Self::Tcp | Self::Postgres | Self::Redis => "tcp",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    Curl,
    Python,
    Node,
    Go,
    Java,
    PythonGrpc,
    Psql,
    RedisCli,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    Nginx,
    Gunicorn,
    Node,
    Go,
    /// grpc-go, with this limit of streams on a connection. 0 means none.
    GoGrpc(usize),
    PythonGrpc,
    GoTcp,
    Postgres,
    Redis,
    /// The server of gRPC's interoperability tests.
    Interop,
    /// A server of the fixed exchanges, which runs in this process.
    Fixed(Protocol),
}

impl Client {
    /// Whether each call is a process of its own.
    pub(super) fn is_command(self) -> bool {
        matches!(self, Self::Curl | Self::Psql | Self::RedisCli)
    }

    /// Returns the command of a client that reads URLs. `peers` is the folder of the programs.
    pub(super) fn command(self, peers: &Path) -> Option<Command> {
        let (program, arguments): (PathBuf, &[&str]) = match self {
            Self::Python => (PYTHON.into(), &["http_client.py"]),
            Self::PythonGrpc => (PYTHON.into(), &["grpc_peer.py"]),
            Self::Node => ("node".into(), &["peer.js"]),
            Self::Go => (peers.join("peer"), &["client"]),
            Self::Java => ("java".into(), &["Client"]),
            Self::Curl | Self::Psql | Self::RedisCli => return None,
        };
        let mut command = command(program);
        command.current_dir(peers).args(arguments);
        Some(command)
    }
}

impl Server {
    pub(super) const ALL: [Self; 15] = [
        Self::Nginx,
        Self::Gunicorn,
        Self::Node,
        Self::Go,
        Self::GoGrpc(0),
        Self::GoGrpc(100),
        Self::GoGrpc(10),
        Self::PythonGrpc,
        Self::GoTcp,
        Self::Postgres,
        Self::Redis,
        Self::Interop,
        Self::Fixed(Protocol::Http),
        Self::Fixed(Protocol::Grpc),
        Self::Fixed(Protocol::Tcp),
    ];

    /// Returns the port of the service. Its application, outbounds and gateway listen at offsets from it.
    pub(super) fn port(self) -> u16 {
        (100..)
            .zip(Self::ALL)
            .find(|(_, server)| *server == self)
            .map_or(0, |(port, _)| port)
    }

    pub(super) fn protocol(self) -> Protocol {
        match self {
            Self::Nginx | Self::Gunicorn | Self::Node | Self::Go => Protocol::Http,
            Self::GoGrpc(_) | Self::PythonGrpc | Self::Interop => Protocol::Grpc,
            Self::GoTcp => Protocol::Tcp,
            Self::Postgres => Protocol::Postgres,
            Self::Redis => Protocol::Redis,
            Self::Fixed(protocol) => protocol,
        }
    }

    /// Returns the clients that make scripted calls to this server.
    pub(super) fn clients(self) -> &'static [Client] {
        match self {
            Self::Nginx | Self::Gunicorn | Self::Node | Self::Go => &[Client::Curl, Client::Python, Client::Node, Client::Go, Client::Java],
            Self::GoGrpc(_) | Self::PythonGrpc => &[Client::Go, Client::PythonGrpc],
            Self::GoTcp => &[Client::Go],
            Self::Postgres => &[Client::Psql],
            Self::Redis => &[Client::RedisCli],
            Self::Interop | Self::Fixed(_) => &[],
        }
    }

    /// Returns how many calls of one route the server works on at a time, at the least.
    pub(super) fn concurrency(self) -> usize {
        match self {
            Self::Gunicorn => GUNICORN_WORKERS / 4,
            Self::GoGrpc(limit @ 1..) => limit,
            Self::GoGrpc(0) | Self::PythonGrpc => 100,
            _ => 1000,
        }
    }

    /// Whether the server prints what it has received.
    pub(super) fn reports(self) -> bool {
        !matches!(self, Self::Nginx | Self::Postgres | Self::Redis)
    }

    /// Returns the file that has the server's standard output.
    pub(super) fn report_file(self, data: &Path) -> PathBuf {
        data.join(format!("server-{}.out", self.port()))
    }

    /// Returns the command that starts the server at a port of 127.0.0.1, or `None` if it runs in this process.
    pub(super) fn command(self, port: u16, peers: &Path, data: &Path) -> anyhow::Result<Option<Command>> {
        let folder = peers.display();
        let line = match self {
            Self::Nginx => {
                std::fs::create_dir_all(data.join("files"))?;
                let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path temp;"));
                let server = format!(
                    "listen 127.0.0.1:{port}; root files; if ($request_method = POST) {{ return 401; }} try_files /$arg_down =404;"
                );
                let http = format!("http {{ access_log off; {} server {{ {server} }} }}", temporary.concat());
                let main = "daemon off; master_process off; pid nginx.pid; events { worker_connections 8192; }";
                std::fs::write(data.join("nginx.conf"), format!("{main} {http}"))?;
                "nginx -e stderr -p . -c nginx.conf".to_owned()
            }
            Self::Gunicorn => format!("{PYTHON} -m gunicorn --chdir '{folder}' -w {GUNICORN_WORKERS} -b 127.0.0.1:{port} wsgi"),
            Self::Node => format!("node '{folder}/peer.js' {port}"),
            Self::Go => format!("'{folder}/peer' http {port}"),
            Self::GoGrpc(limit) => format!("'{folder}/peer' grpc {port} {limit}"),
            Self::PythonGrpc => format!("{PYTHON} '{folder}/grpc_peer.py' {port}"),
            Self::GoTcp => format!("'{folder}/peer' tcp {port}"),
            // PostgreSQL refuses to run as root. Its processes and its shared memory end with these namespaces.
            Self::Postgres => format!(
                "unshare --map-user=1 --map-group=1 --ipc --pid --kill-child sh -c 'initdb --no-sync -U postgres -A trust --locale C pg && \
                 exec postgres -D pg -h 127.0.0.1 -p {port} -k \"\" -c max_connections=300 -c dynamic_shared_memory_type=mmap'"
            ),
            Self::Redis => format!("redis-server --bind 127.0.0.1 --port {port} --save ''"),
            Self::Interop => format!("'{folder}/server' --port {port}"),
            Self::Fixed(_) => return Ok(None),
        };
        let log = |path: PathBuf| {
            File::options()
                .create(true)
                .append(true)
                .open(&path)
                .with_context(|| path.display().to_string())
        };
        let (report, mut shell) = (self.report_file(data), command("sh"));
        shell.current_dir(data).arg("-c").arg(format!("exec {line}"));
        shell.stderr(log(report.with_extension("log"))?).stdout(log(report)?);
        Ok(Some(shell))
    }
}

/// Returns a command whose environment has no proxy, and a `PATH` with the newest PostgreSQL.
pub(super) fn command(program: impl Into<PathBuf>) -> Command {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let postgres = versions.map(|version| version.path().join("bin")).max();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = postgres.into_iter().chain(std::env::split_paths(&path)).chain(["/usr/sbin".into()]);
    let mut command = Command::new(program.into());
    command.env_clear().env("PYTHONDONTWRITEBYTECODE", "1");
    command.env("PATH", std::env::join_paths(folders).unwrap_or(path.clone()));
    command
}
