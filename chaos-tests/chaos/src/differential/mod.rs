//! Makes the same calls directly and through the mesh, and compares what client and server saw. A difference is a failure, unless it has a
//! row in `docs/reference/what-the-mesh-changes.md`.
//!
//! It runs the [`fixed`] exchanges, then gRPC's interoperability tests, and then rounds of real [`programs`] that a seed [`script`]s.
mod calls;
mod fixed;
mod judge;
mod manual;
mod programs;
mod script;
mod testbed;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use futures::future::try_join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::Instant;
use ursa_harness::builder::TestMeshPaths;
use ursa_harness::clouds::until;
use ursa_harness::mesh::{data_folder, programs::fresh_folder};

use self::calls::{Clients, Ending};
use self::judge::{CallRecord, Comparison};
use self::manual::Manual;
use self::programs::Server;
use self::script::{Round, Script};
use self::testbed::{Route, Testbed};

/// The rounds of one step. They run at the same time, because they mostly wait.
const ROUNDS_IN_A_STEP: usize = 4;
/// The number of failed calls that are printed for each round and route.
const EXAMPLES: usize = 2;
/// The cases of gRPC's interoperability tests that need no credentials or load reports.
/// Source: <https://github.com/grpc/grpc/blob/master/doc/interop-test-descriptions.md>.
const INTEROP_CASES: &str = "empty_unary large_unary client_streaming server_streaming ping_pong empty_stream timeout_on_sleeping_server \
    cancel_after_begin cancel_after_first_response status_code_and_message special_status_message custom_metadata unimplemented_method \
    unimplemented_service";

/// The arguments of `chaos differential`.
#[derive(Debug, Args)]
pub struct DifferentialOptions {
    /// Seed of the calls. With an even seed, the servers' zone is hidden behind a relay [default: random, printed at the start]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Number of steps, each with four rounds of calls [default: 8, or no limit with --duration]
    #[arg(long, value_name = "N")]
    steps: Option<usize>,
    /// Begin no step after this time, such as 10m
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Begin at this step, and leave out the fixed exchanges and gRPC's tests
    #[arg(long, value_name = "N")]
    from: Option<usize>,
    /// Folder of the clients and servers, which `make test-differential` fills
    #[arg(long, default_value = "target/differential/peers", value_name = "DIR")]
    peers: PathBuf,
    /// The page that lists the expected differences
    #[arg(long, default_value = "docs/reference/what-the-mesh-changes.md", value_name = "FILE")]
    manual: PathBuf,
    /// The Envoy binary
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: PathBuf,
    /// Folder for data and logs
    #[arg(long, default_value = "target/differential", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the programs to judge [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    pub bin: Option<PathBuf>,
}

/// The results so far. A check is one fixed exchange, case of gRPC, or round, on one route.
#[derive(Default)]
struct Tally {
    passed: usize,
    failed: usize,
    calls: usize,
    /// The number of calls that each row of the manual has explained.
    explained: BTreeMap<&'static str, usize>,
}

impl Tally {
    /// Counts a check, and prints what is wrong with it.
    fn check(&mut self, what: &str, route: Route, wrong: Option<String>) {
        match wrong {
            Some(wrong) => {
                println!("FAILED {what}, {route}: {wrong}");
                self.failed += 1;
            }
            None => self.passed += 1,
        }
    }
}

/// Judges the programs in the folder `bin`, in a network namespace of their own. Returns whether every check has passed.
///
/// # Errors
/// If the mesh, a client or a server does not start.
pub fn run(options: &DifferentialOptions, seed: u64, bin: &Path) -> anyhow::Result<bool> {
    crate::isolated(async || {
        ursa_runtime::descriptors::raise_open_file_limit();
        let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
        let (manual, peers, data) = (
            Manual::read(&options.manual)?,
            absolute(&options.peers)?,
            data_folder(&options.out)?,
        );
        let _lock = fresh_folder(&data)?;
        println!("Seed {seed}. The logs are in {}.", data.display());
        let (bin, envoy) = (absolute(bin)?, absolute(&options.envoy)?);
        let testbed = Box::pin(Testbed::start(TestMeshPaths { bin, envoy, data }, &peers, seed.is_multiple_of(2))).await?;
        let applications = fixed::Applications::start(&testbed).await?;
        let clients = Clients::start([&testbed.clouds.east, &testbed.clouds.west], &peers).await?;
        testbed.wait_for_ports().await?;
        wait_for_calls(&testbed, &clients).await?;

        let (mut tally, began) = (Tally::default(), Instant::now());
        if options.from.is_none() {
            Box::pin(applications.compare(&testbed, &manual, &mut tally)).await?;
            run_interop(&testbed, &peers, &mut tally).await?;
            println!(
                "{:4} s  fixed exchanges, and the interoperability tests of gRPC",
                began.elapsed().as_secs()
            );
        }
        let steps = options.steps.unwrap_or(if options.duration.is_some() { usize::MAX } else { 8 });
        let in_time = |_: &usize| options.duration.is_none_or(|duration| began.elapsed() < duration);
        for step in (options.from.unwrap_or(1)..).take(steps).take_while(in_time) {
            let (rounds, has_small_buffers) = draw_step(seed, step);
            testbed.set_socket_buffers(has_small_buffers).await?;
            let records = try_join_all(rounds.iter().map(|round| run_round(&testbed, &clients, round))).await?;
            let titles = Vec::from_iter(rounds.iter().map(title));
            println!("{:4} s  step {step}: {}", began.elapsed().as_secs(), titles.join(", "));
            for (round, records) in rounds.iter().zip(records) {
                judge_round(&manual, round, &records, &mut tally);
            }
        }
        for (row, count) in &tally.explained {
            println!("{count} calls differ as the manual says: {row}");
        }
        if tally.failed > 0 {
            println!("Repeat a step with: make test-differential SEED={seed} FROM=STEP STEPS=1");
        }
        println!(
            "{} scripted calls were compared\n{} passed, {} failed",
            tally.calls, tally.passed, tally.failed
        );
        Ok(tally.failed == 0)
    })
}

/// Waits until an ordinary call works for each client and server, on each route.
async fn wait_for_calls(testbed: &Testbed, clients: &Clients) -> anyhow::Result<()> {
    write_file(testbed, 0)?;
    for (client, server) in calls::pairs() {
        let status = if server.protocol().declared() == "http" { 200 } else { 0 };
        let script = Script {
            status,
            ..Script::default()
        };
        for route in Route::all_to(server) {
            let at = testbed.endpoint(*route, server);
            let works = async || match clients.call((client, server), &at, "0", &script).await? {
                Ending::Response { status, .. } if status == script.status => Ok(()),
                other => anyhow::bail!("{other:?}"),
            };
            until(&format!("{client:?} calls {server:?} {route}"), works).await?;
        }
    }
    Ok(())
}

/// Writes the file of this size that nginx serves.
fn write_file(testbed: &Testbed, size: usize) -> anyhow::Result<()> {
    let path = testbed.clouds.paths.data.join(format!("files/{size}"));
    Ok(if path.exists() {
        Ok(())
    } else {
        std::fs::write(path, script::body(size))
    }?)
}

async fn run_interop(testbed: &Testbed, peers: &Path, tally: &mut Tally) -> anyhow::Result<()> {
    for case in INTEROP_CASES.split(' ') {
        for route in Route::all_to(Server::Interop) {
            let (at, mut client) = (testbed.endpoint(*route, Server::Interop), programs::command(peers.join("client")));
            let (ip, port) = (at.address.ip().to_string(), at.address.port().to_string());
            client
                .args(["--server_host", &ip, "--server_port", &port, "--test_case", case])
                .stderr(Stdio::piped());
            let output = at.host.start(client).await?.wait_with_output();
            let output = tokio::time::timeout(ursa_test_kit::patience::deadline(), output)
                .await
                .context(case)??;
            let wrong = (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned());
            tally.check(&format!("gRPC's test {case}"), *route, wrong);
        }
    }
    Ok(())
}

/// Returns the rounds of a step, and whether its sockets have small buffers. Each pair of client and server has its turn before any has
/// another. The result depends on no earlier step.
fn draw_step(seed: u64, step: usize) -> (Vec<Round>, bool) {
    let rng = |purpose: u64, number: usize| StdRng::seed_from_u64(seed ^ (purpose << 60) ^ ((number as u64) << 32));
    let draw = |number: usize| {
        let mut pairs = calls::pairs();
        let (cycle, turn) = ((number - 1) / pairs.len(), (number - 1) % pairs.len());
        pairs.shuffle(&mut rng(1, cycle));
        Round::draw(number, pairs[turn], &mut rng(2, number))
    };
    let first = step.saturating_sub(1) * ROUNDS_IN_A_STEP + 1;
    ((first..first + ROUNDS_IN_A_STEP).map(draw).collect(), rng(3, step).random_bool(0.7))
}

fn title(round: &Round) -> String {
    format!("{} × {:?} to {:?}", round.scripts.len(), round.client, round.server)
}

/// Makes the calls of a round on all routes at once. Returns the records of each route, in the order of the scripts.
async fn run_round(testbed: &Testbed, clients: &Clients, round: &Round) -> anyhow::Result<Vec<Vec<CallRecord>>> {
    for script in round.scripts.iter().filter(|_| round.server == Server::Nginx) {
        write_file(testbed, script.down)?;
    }
    let report_file = round.server.report_file(&testbed.clouds.paths.data);
    let on_route = async |route: &Route| {
        let at = testbed.endpoint(*route, round.server);
        let call = async |(index, script)| {
            let id = format!("{}.{index}.{route:?}", round.number);
            anyhow::Ok((clients.call((round.client, round.server), &at, &id, script).await?, id))
        };
        try_join_all(round.scripts.iter().enumerate().map(call)).await
    };
    let endings = try_join_all(Route::all_to(round.server).iter().map(on_route)).await?;
    // A server that reads on reports after its response. The judge fails a call whose report never comes.
    let meshed = endings.iter().skip(1).flat_map(|calls| calls.iter().zip(&round.scripts));
    let promised = meshed.filter(|((ending, _), script)| judge::promises_upload(script, ending));
    let late = Vec::from_iter(promised.map(|((_, id), _)| format!("{id} ")));
    let read_report = || match round.server.reports() {
        true => std::fs::read_to_string(&report_file),
        false => Ok(String::new()),
    };
    let is_complete = async || {
        let report = read_report()?;
        anyhow::ensure!(
            late.iter().all(|id| report.lines().any(|line| line.starts_with(id))),
            "a report is missing"
        );
        Ok(())
    };
    let _ = until("the server has read on", is_complete).await;
    let report = read_report()?;
    let (mut received, own) = (HashMap::<&str, Vec<String>>::new(), format!("{}.", round.number));
    for (id, what) in report
        .lines()
        .filter(|line| line.starts_with(&own))
        .filter_map(|line| line.split_once(' '))
    {
        received.entry(id).or_default().push(what.to_owned());
    }
    let record = |(ending, id): (Ending, String)| CallRecord {
        ending,
        received: received.get(id.as_str()).cloned().unwrap_or_default(),
    };
    Ok(endings.into_iter().map(|calls| calls.into_iter().map(record).collect()).collect())
}

fn judge_round(manual: &Manual, round: &Round, records: &[Vec<CallRecord>], tally: &mut Tally) {
    for (route, meshed) in Route::all_to(round.server).iter().zip(records).skip(1) {
        let mut wrong = Vec::new();
        for (script, (direct, meshed)) in round.scripts.iter().zip(records[0].iter().zip(meshed)) {
            tally.calls += 1;
            let describe = |what: &str| format!("\n  {what}\n    {}\n    direct: {direct:?}\n    meshed: {meshed:?}", script.query());
            match judge::compare(manual, round, script, *route, direct, meshed) {
                Comparison::Same => {}
                Comparison::Explained(row) => *tally.explained.entry(row).or_default() += 1,
                Comparison::OtherBytes => wrong.push(describe("a success with other bytes than the server sent")),
                Comparison::Wrong(what) => wrong.push(describe(&what)),
            }
        }
        let examples = (!wrong.is_empty()).then(|| format!("{} calls differ{}", wrong.len(), wrong[..wrong.len().min(EXAMPLES)].concat()));
        tally.check(&title(round), *route, examples);
    }
}
