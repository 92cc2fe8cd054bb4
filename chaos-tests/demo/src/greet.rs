//! `make demo` without `CHECK=1`: brings the mesh up, prints what to type as soon as its services answer, and keeps it up until Ctrl-C.
//!
//! This mode tests nothing. If the user kills a process, the demo only reports it. Every error says what to do.
use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Map, json};
use tokio::time::Instant;
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::bring_up;
use ursa_harness::mesh::topology::port;
use ursa_harness::mesh::{DemoMesh, DemoOptions, StopSignals, WAIT_TIMEOUT, describe, echo_reply, final_checks};
use ursa_harness::processes::wait::{POLL, PollOutcome, wait_through, wait_until};
use ursa_harness::report::ScenarioReport;

use crate::{names, shop};

/// Interval of the check whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A time limit that is in effect unlimited, for an interactive demo.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// The variant of the demo to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemoVariant {
    /// The mesh on the machine's loopback addresses.
    Mesh,
    /// Calls by DNS name, in a separate network namespace.
    Names,
}

/// Starts the demo and keeps it running until Ctrl-C or SIGTERM.
///
/// # Errors
/// If the demo cannot be started. The error says what to do.
pub async fn run(mut demo: DemoMesh, options: &DemoOptions, show: DemoVariant) -> anyhow::Result<()> {
    // Use a report that prints nothing, because the demo shows check results only with `CHECK=1`.
    demo.report = ScenarioReport::quiet("demo");
    let fleet = demo.fleet.clone();
    let mut stop = StopSignals::listen()?;
    let began = Instant::now();
    println!("\nStarting a mesh of two zones on this machine. This takes a few seconds.");
    let started = tokio::select! {
        started = start(&mut demo, options, show) => started,
        ended = fleet.unasked_exit() => Err(anyhow::anyhow!(ended)),
        name = stop.asked() => {
            println!("\n{name}: stopping");
            final_checks::stop(&mut demo, false).await;
            return Ok(());
        }
    };
    if let Err(error) = &started {
        final_checks::stop(&mut demo, false).await;
        anyhow::bail!(
            "the demo did not start: {error:#}\n\nWhat to do: run the same command again when this machine is less busy. If it fails again, the reason is \
             above or in the logs in {}",
            fleet.dir().join("logs").display()
        );
    }
    println!("\nThe mesh is up, after {:.0} seconds.", began.elapsed().as_secs_f64());
    match show {
        DemoVariant::Mesh => print!("{}", first_steps(&demo, options)?),
        DemoVariant::Names => names::print_examples(&demo),
    }
    until_stopped(&demo, stop.asked()).await;
    final_checks::stop(&mut demo, false).await;
    println!("Everything has stopped.");
    Ok(())
}

/// Starts the mesh, and returns as soon as its services respond. The returned value keeps the sample shop application running until it is
/// dropped.
///
/// # Errors
/// If a wait times out.
pub async fn start(demo: &mut DemoMesh, options: &DemoOptions, show: DemoVariant) -> anyhow::Result<Option<shop::DemoShop>> {
    let nodes = match demo.topology.globals.len() {
        1 => "a global control plane",
        _ => "a global control plane of three nodes",
    };
    let began = Instant::now();
    bring_up::global(demo).await?;
    print_progress(nodes, began);
    let began = Instant::now();
    // Apply the policies first, so that the proxies start with them and need no update.
    for file in ["mesh-identity.yaml", "allow-frontend.yaml"] {
        demo.apply(file).await?;
    }
    bring_up::zones(demo).await?;
    print_progress("the control planes of the zones east and west", began);
    let began = Instant::now();
    bring_up::proxies(demo).await?;
    print_progress(
        "a frontend in east, a backend in east and in west, each with an Envoy sidecar",
        began,
    );
    let began = Instant::now();
    if show == DemoVariant::Names {
        names::redirect(demo).await?;
        print_progress("calls by name", began);
        return Ok(None);
    }
    log_in(demo, options).await?;
    describe_for_run(demo)?;
    answers(demo).await?;
    print_progress("the first successful call from the frontend to the backend", began);
    let began = Instant::now();
    let shop = shop::start(demo).await?;
    print_progress("a shop of six services, which call each other in HTTP, gRPC and TCP", began);
    Ok(Some(shop))
}

/// Waits until the backend answers the frontend.
///
/// # Errors
/// If the wait times out.
pub(super) async fn answers(demo: &DemoMesh) -> anyhow::Result<()> {
    let api = TestHttpClient::new(demo.call().target);
    wait_through("the backend answers the frontend", WAIT_TIMEOUT, POLL, async || {
        let answer = api.get("/").await?;
        Ok(echo_reply(&answer).map_or_else(|_| PollOutcome::NotYet(describe(&answer)), PollOutcome::Ready))
    })
    .await
    .map(drop)
}

fn print_progress(what: &str, since: Instant) {
    println!("  {:>5.1} s  {what}", since.elapsed().as_secs_f64());
}

/// Returns the path of the file that the user sources in a shell to work with the demo.
pub(super) fn env_file(options: &DemoOptions) -> anyhow::Result<PathBuf> {
    Ok(options.out.canonicalize()?.join("env"))
}

/// Runs `ursactl login` with a configuration file in the demo's folder, so that the user's own configuration stays untouched.
async fn log_in(demo: &DemoMesh, options: &DemoOptions) -> anyhow::Result<()> {
    let ursactl = demo.places.program("ursactl");
    anyhow::ensure!(ursactl.is_file(), "{} is missing: `make demo` builds it", ursactl.display());
    let global = demo.topology.globals.first().context("no global control plane")?.name();
    let addresses: Vec<String> = demo.topology.globals.iter().map(|g| format!("{}:{}", g.ip, port::API)).collect();
    let config = demo.places.data.join("ursactl.yaml");
    let done = tokio::process::Command::new(&ursactl)
        .env_clear()
        .args(["login", &addresses.join(","), "--name", "demo"])
        .arg("--ca-file")
        .arg(demo.places.ca_file(&global))
        .arg("--token-file")
        .arg(demo.places.admin_token_file(&global))
        .arg("--config")
        .arg(&config)
        .output()
        .await?;
    anyhow::ensure!(
        done.status.success(),
        "ursactl cannot log in: {}",
        String::from_utf8_lossy(&done.stderr).trim()
    );
    let lines = [
        "# Written by `make demo`: `source` it in a shell to use ursactl with the demo.".to_owned(),
        format!("export PATH={}:\"$PATH\"", quoted(&demo.places.bin)),
        format!("export URSACTL_CONFIG={}", quoted(&config)),
        format!("export ENVOY_BIN={}", quoted(&demo.places.envoy)),
        format!("export DEMO={}", quoted(&demo.places.data)),
    ];
    let file = env_file(options)?;
    std::fs::write(&file, lines.join("\n") + "\n").with_context(|| format!("cannot write {}", file.display()))
}

/// Writes the file from which `ursactl run` learns how to start a sidecar in each zone.
fn describe_for_run(demo: &DemoMesh) -> anyhow::Result<()> {
    let (paths, mut zones) = (&demo.places, Map::new());
    for zone in &demo.topology.zones {
        let name = zone.control_plane();
        zones.insert(
            zone.name.clone(),
            json!({"ip": zone.ip, "ca_file": paths.ca_file(&name), "token_file": paths.admin_token_file(&name)}),
        );
    }
    let text = json!({"dataplane": paths.program("dataplane"), "envoy": paths.envoy, "zones": zones}).to_string();
    std::fs::write(paths.data.join("run.json"), text).context("cannot write run.json")
}

/// Quotes a path for the shell, if it needs quoting.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c)) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns the instructions for a new user, with the commands in the order to type them.
fn first_steps(demo: &DemoMesh, options: &DemoOptions) -> anyhow::Result<String> {
    let here = std::env::current_dir()?;
    // Print paths relative to the current folder, because the first printed command changes into it.
    let short = |path: &Path| quoted(path.strip_prefix(&here).unwrap_or(path));
    let url = format!("http://{}/", demo.topology.proxy("frontend-east").at(port::OUTBOUND));
    let call = format!("curl {url}");
    let resource = |file: &str| short(&demo.places.resources.join(file));
    let curl = match has_program("curl") {
        true => "",
        false => " (there is no curl on this machine: `apt-get install curl`)",
    };
    let mut text = String::new();
    let mut add = |what: &dyn Display, commands: &[String]| {
        text += &format!("\n{what}\n");
        text.extend(commands.iter().map(|command| format!("    {command}\n")));
    };
    add(
        &"See it in a browser. In a second terminal, type:",
        &[
            format!("cd {} && source {}", quoted(&here), short(&env_file(options)?)),
            "ursactl gui".to_owned(),
        ],
    );
    add(
        &"Break a service of the shop, and watch the GUI's first page name it within 30 seconds. Then mend it:",
        &["demo outage".to_owned(), "demo outage --end".to_owned()],
    );
    add(
        &format_args!("Call the backend as the frontend does{curl}. The answer names \"backend-west\":"),
        std::slice::from_ref(&call),
    );
    add(
        &"Send the frontend's calls to the other zone. Now \"backend-east\" answers:",
        &[
            format!("ursactl apply -f {} --wait", resource("mesh-http-route-0-100.yaml")),
            call.clone(),
        ],
    );
    add(
        &"Deny the frontend's calls. Now the answer is \"RBAC: access denied\":",
        &["ursactl deny frontend backend".to_owned(), call],
    );
    add(&"Allow them again:", &["ursactl deny frontend backend --lift".to_owned()]);
    add(
        &"Roll out a timeout that is too short, while calls run. It reaches one zone, and Ursa rolls it back:",
        &[
            format!("for i in {{1..300}}; do curl -so /dev/null '{url}?takes=30'; done & sleep 4"),
            format!(
                "ursactl apply -f {} --rollout 'east; west' --bake 30s --follow",
                resource("mesh-timeout.yaml")
            ),
        ],
    );
    add(
        &"Put a program of your own into the mesh:",
        &[format!(
            "ursactl run orders --port 8000 -- python3 -m http.server 8000 --bind 127.0.0.1 -d {}",
            short(&demo.places.resources)
        )],
    );
    add(&"Addresses", &addresses(demo));
    text += "\nMore to try: docs/start/demo.md. Ctrl-C stops everything.\n";
    Ok(text)
}

fn addresses(demo: &DemoMesh) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |what: &str, address: &dyn Display| lines.push(format!("{what:<24}{address}"));
    for global in &demo.topology.globals {
        add(
            &format!("global node {}", global.id),
            &format_args!("https://{}:{}", global.ip, port::API),
        );
    }
    for zone in &demo.topology.zones {
        add(&format!("zone {}", zone.name), &format_args!("https://{}:{}", zone.ip, port::API));
    }
    add("logs", &demo.fleet.dir().join("logs").display());
    lines
}

/// Whether the shell would find this program.
fn has_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(name).is_file())
}

/// Waits for `stopped`, and reports each process that exits meanwhile.
async fn until_stopped(demo: &DemoMesh, stopped: impl Future<Output = &'static str>) {
    let mut told = BTreeSet::new();
    let watch = wait_until::<(), _>("the end", YEAR, POLL_INTERVAL, async || {
        for (name, how) in demo.fleet.unasked_exits() {
            if told.insert(name.clone()) {
                println!(
                    "{name} has exited: {how}. Everything else stays up. Its log: {}",
                    demo.fleet.log(&name).display()
                );
            }
        }
        Ok(PollOutcome::NotYet(String::new()))
    });
    tokio::select! {
        _year = watch => {}
        name = stopped => println!("\n{name}: stopping"),
    }
}
