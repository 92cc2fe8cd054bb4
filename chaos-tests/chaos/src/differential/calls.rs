//! Makes the scripted calls with the real clients, and collects what they saw.
use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use ursa_harness::processes::wait::pause_until;
use ursa_test_kit::{links::NamespacedHost, patience};

use super::programs::{self, Client, Server};
use super::script::{self, Pause, Script};
use super::testbed::Endpoint;

const CHUNK_BYTES: usize = 64 * 1024;

/// How a call has ended for its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The client has read a response without an error.
    Response {
        status: u16,
        /// The body's size and hash, as [`digest`] writes them.
        body: String,
        trailer: Option<String>,
    },
    Error(String),
    /// The client has no result within the deadline.
    Hang,
}

/// Returns the size and the hash of a body, as the programs print them.
pub(super) fn digest(body: &[u8]) -> String {
    let hash: String = Sha256::digest(body).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}:{hash}", body.len())
}

/// A running client that reads URLs.
struct LineClient {
    _process: Child,
    input: tokio::sync::Mutex<ChildStdin>,
}

/// The clients on all hosts.
pub(super) struct Clients {
    running: BTreeMap<(Ipv4Addr, Client), LineClient>,
    /// Where the result of each running call goes, by the call's id.
    waiting: Arc<Mutex<HashMap<String, oneshot::Sender<Ending>>>>,
    _readers: JoinSet<()>,
}

impl Clients {
    pub(super) async fn start(hosts: [&NamespacedHost; 2], peers: &Path) -> anyhow::Result<Self> {
        let (mut running, mut readers) = (BTreeMap::new(), JoinSet::new());
        let waiting = Arc::new(Mutex::new(HashMap::<_, oneshot::Sender<_>>::new()));
        for (host, client) in hosts
            .into_iter()
            .flat_map(|host| pairs().into_iter().map(move |(client, _)| (host, client)))
        {
            let Some(mut command) = client.command(peers).filter(|_| !running.contains_key(&(host.address(), client))) else {
                continue;
            };
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut process = host
                .start(command)
                .await
                .with_context(|| format!("cannot start the client {client:?}"))?;
            let (input, output) = process.stdin.take().zip(process.stdout.take()).context("a client has no pipes")?;
            let (mut lines, waiting) = (BufReader::new(output).lines(), waiting.clone());
            readers.spawn(async move {
                while let Ok(Some(line)) = lines.next_line().await {
                    let (id, result) = line.split_once(' ').unwrap_or_default();
                    waiting.lock().remove(id).map(|caller| caller.send(parse(result)));
                }
            });
            let input = input.into();
            running.insert((host.address(), client), LineClient { _process: process, input });
        }
        Ok(Self {
            running,
            waiting,
            _readers: readers,
        })
    }

    /// Makes one call. Its `id` is unique, and begins with the number of its round.
    pub(super) async fn call(
        &self,
        (client, server): (Client, Server),
        at: &Endpoint,
        id: &str,
        script: &Script,
    ) -> anyhow::Result<Ending> {
        let (scheme, round) = (server.protocol().declared(), id.split('.').next().unwrap_or_default());
        let url = format!("{scheme}://{}/?id={id}&round={round}&{}", at.address, script.query());
        let call = async {
            let Some(running) = self.running.get(&(at.host.address(), client)) else {
                return run_command(client, at, &url, script).await;
            };
            let (sender, ending) = oneshot::channel();
            self.waiting.lock().insert(id.to_owned(), sender);
            let written = running.input.lock().await.write_all(format!("{url}\n").as_bytes()).await;
            written.with_context(|| format!("the client {client:?} has ended"))?;
            Ok(ending.await?)
        };
        timeout(patience::deadline(), call).await.unwrap_or(Ok(Ending::Hang))
    }
}

/// Returns each client with each server that it can call.
pub(super) fn pairs() -> Vec<(Client, Server)> {
    let of_server = |server: Server| server.clients().iter().map(move |client| (*client, server));
    Server::ALL.into_iter().flat_map(of_server).collect()
}

fn parse(result: &str) -> Ending {
    match Vec::from_iter(result.splitn(4, ' '))[..] {
        [status, body, trailer, "-"] => Ending::Response {
            status: status.parse().unwrap_or(u16::MAX),
            body: body.to_owned(),
            trailer: (trailer != "-").then(|| trailer.to_owned()),
        },
        _ => Ending::Error(result.trim_start_matches(['-', ' ']).to_owned()),
    }
}

/// Builds the command for one call. It reads the upload from its input, and prints the response's body.
fn command(client: Client, at: &Endpoint, url: &str, script: &Script) -> Command {
    let (ip, port, seconds) = (
        at.address.ip().to_string(),
        at.address.port().to_string(),
        script.delay as f64 / 1000.0,
    );
    let mut command;
    if client == Client::Psql {
        command = programs::command("psql");
        command.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-h", &ip, "-p", &port]);
        let rows = script.break_at.unwrap_or(script.down) / 100;
        let statements = [
            "create temporary table lines (line text)".to_owned(),
            "copy lines from stdin".to_owned(),
            format!("select count(*), sum(hashtext(line)), pg_sleep({seconds}) from lines"),
            format!("copy (select lpad(n::text, 99) from generate_series(1, {rows}) n) to stdout"),
        ];
        let end = script.break_at.map(|_| "select pg_terminate_backend(pg_backend_pid())".to_owned());
        command.args(statements.into_iter().chain(end).flat_map(|statement| ["-c".to_owned(), statement]));
    } else if client == Client::RedisCli {
        command = programs::command("redis-cli");
        command.args(["-e", "-h", &ip, "-p", &port]);
        match script.delay {
            0 => command.args([
                "-x",
                "eval",
                "return redis.sha1hex(ARGV[2]) .. string.rep('a', ARGV[1])",
                "0",
                &script.down.to_string(),
            ]),
            _ => command.args(["blpop", "nothing", &seconds.to_string()]),
        };
    } else {
        command = programs::command("curl");
        command.args(["-sS", "-w", "%{stderr}%{http_code}", url]);
        command
            .args(script.close.then_some("-HConnection: close"))
            .args(script.http_1_0.then_some("-0"));
        match script.up {
            Some(_) if script.chunked => command.args(["-XPOST", "-T-"]),
            Some(_) => command.args(["--data-binary", "@-"]),
            None => &mut command,
        };
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs a command. Its pauses are those of its pipes, and a cancellation kills it.
async fn run_command(client: Client, at: &Endpoint, url: &str, script: &Script) -> anyhow::Result<Ending> {
    let started = at.host.start(command(client, at, url, script)).await;
    let mut process = started.with_context(|| format!("cannot start the client {client:?}"))?;
    // The input outlives a command that is killed. Otherwise the command could take its end for the end of the upload.
    let (mut open_input, mut output) = (process.stdin.take(), process.stdout.take().context("a client has no pipes")?);
    let write = async {
        let input = open_input.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?;
        for (index, piece) in script::body(script.up.unwrap_or_default()).chunks(CHUNK_BYTES).enumerate() {
            pause(script.client_write, index * CHUNK_BYTES, piece.len()).await;
            input.write_all(piece).await?;
        }
        open_input = None;
        std::io::Result::Ok(())
    };
    let read = async {
        let mut body = Vec::new();
        while let count @ 1.. = (&mut output).take(CHUNK_BYTES as u64).read_to_end(&mut body).await? {
            pause(script.client_read, body.len() - count, count).await;
        }
        std::io::Result::Ok(body)
    };
    let run = async { tokio::join!(write, read, process.wait_with_output()) };
    // A command need not read all its input.
    let Ok((_, body, end)) = timeout(script.cancel.map_or(Duration::MAX, Duration::from_millis), run).await else {
        return Ok(Ending::Error("killed".into()));
    };
    let (body, end) = (body?, end?);
    let text = String::from_utf8_lossy(&end.stderr);
    Ok(match end.status.success() {
        true => Ending::Response {
            status: text.parse().unwrap_or_default(),
            body: digest(&body),
            trailer: None,
        },
        false => Ending::Error(text.replace('\n', " ")),
    })
}

/// Waits if the pause lies within these bytes of a body.
async fn pause(pause: Option<Pause>, offset: usize, count: usize) {
    if let Some(pause) = pause.filter(|pause| (offset..offset + count).contains(&pause.at)) {
        pause_until(Instant::now() + Duration::from_millis(pause.ms)).await;
    }
}
