//! Demo of calls by DNS name: an application calls `http://backend.svc.mesh.local` without knowing about the mesh.
//!
//! This needs a transparent proxy, so this part of the demo runs in a separate network namespace ([`in_own_network`]), with its own control planes.
//! The machine's network does not change. Root is not needed if users may create namespaces.
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use tokio::time::Instant;
use ursa_harness::client::{ConnectionMode, HttpTarget, TestHttpClient};
use ursa_harness::mesh::programs::OUTSIDE;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, answered, bring_up, describe, echo_reply};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan};
use ursa_harness::traffic::switch::{ObservedPolicyVersion, PolicySwitchProbe};

use crate::{resolve::resolve, steps};

const RESOURCES: [&str; 5] = [
    "mesh-identity.yaml",
    "allow-frontend.yaml",
    "names/mesh-multi-zone-service.yaml",
    "names/mesh-external-service.yaml",
    "names/allow-outside.yaml",
];
/// The names that the frontend's application calls, each with the instance that must answer.
const NAMES: [(&str, &str); 4] = [
    ("backend.svc.mesh.local", "backend-east"),
    ("backend.svc.west.mesh.local", "backend-west"),
    ("backend.mzsvc.mesh.local", "backend-east"),
    ("api.extsvc.mesh.local", "a server outside"),
];
/// Requests per second while endpoints fail.
const RATE: u32 = 200;
/// The user ID whose connections the transparent proxy does not redirect. No program runs as this user: all run as root, including the
/// proxies. There is still no redirect loop, because only calls to virtual IPs are redirected, and no proxy calls a virtual IP.
const SIDECAR_USER: &str = "5678";
/// The address of the simulated machine, from the range for benchmarks (RFC 2544).
const ADDRESS: &str = "198.18.0.1/32";
/// The content of the namespace's `resolv.conf`. Queries to this address are redirected to the sidecar's resolver.
const NAMESERVER: &str = "nameserver 127.0.0.1\n";

/// Returns a command that runs this program with `arguments` in a new network namespace.
///
/// # Errors
/// If a tool is missing, or this user may not create a namespace. The error says why.
pub fn in_own_network(arguments: &[String]) -> anyhow::Result<Command> {
    for tool in ["unshare", "ip", "nft", "mount"] {
        let found = Command::new("sh").args(["-c", &format!("command -v {tool}")]).output()?;
        anyhow::ensure!(
            found.status.success(),
            "there is no {tool} on the PATH (Debian: apt-get install nftables iproute2)"
        );
    }
    let as_root: &[&str] = if std::fs::metadata("/proc/self")?.uid() == 0 {
        &[]
    } else {
        &["--user", "--map-root-user"]
    };
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(as_root).args(["--net", "--mount"]);
        command
    };
    let may = unshare().arg("true").output()?;
    let why = String::from_utf8_lossy(&may.stderr).trim().to_owned();
    anyhow::ensure!(may.status.success(), "this user may not create a network namespace: {why}");
    let mut command = unshare();
    command
        .arg(std::env::current_exe().context("cannot find the path of this program")?)
        .args(arguments);
    Ok(command)
}

/// Runs the demo of calls by DNS name, as the last step of the main demo.
///
/// # Errors
/// If the step cannot be started.
pub async fn run_as_step(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("9. Calls by name, in a separate network namespace");
    let option = |name: &str, value: String| [name.to_owned(), value];
    let out = demo.places.data.join("names");
    let arguments = [
        option("--envoy", demo.places.envoy.display().to_string()),
        option("--resources", demo.places.resources.display().to_string()),
        option("--bin", demo.places.bin.display().to_string()),
        option("--out", out.display().to_string()),
        option("--slack", demo.slack.to_string()),
    ];
    let flags = ["--by-name", "--inside", "--check"].map(str::to_owned);
    let arguments: Vec<String> = flags.into_iter().chain(arguments.into_iter().flatten()).collect();
    let command = match in_own_network(&arguments) {
        Ok(command) => command,
        // Skip the step if no namespace can be created, except in CI.
        Err(why) if std::env::var_os("CI").is_none() => {
            demo.report.note(&format!("skipped: {why:#}"));
            return Ok(());
        }
        Err(why) => return Err(why),
    };
    let status = tokio::process::Command::from(command).status().await?;
    demo.report.check(
        "an application calls by name, and another zone answers when its own cannot",
        status.success(),
        format!("report: {}", out.join("report.json").display()),
    );
    Ok(())
}

/// Brings loopback up, and gives the namespace its own nameserver.
pub(crate) fn prepare_network(out: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(out)?;
    let file = out.join("resolv.conf");
    std::fs::write(&file, NAMESERVER)?;
    let file = file.display().to_string();
    run_command("ip", &["link", "set", "lo", "up"])?;
    // Callers of virtual IPs need a source address that is not loopback, as on a real machine.
    run_command("ip", &["address", "add", ADDRESS, "dev", "lo"])?;
    run_command("mount", &["--bind", &file, "/etc/resolv.conf"])
}

fn run_command(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let done = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    anyhow::ensure!(
        done.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&done.stderr).trim()
    );
    Ok(())
}

/// Starts the mesh, and checks that applications can call services by DNS name.
pub(crate) async fn act(demo: &mut DemoMesh) -> anyhow::Result<()> {
    bring_up::run(demo).await?;
    redirect(demo).await?;
    let name = "backend.mzsvc.mesh.local";
    steps::locality::run(demo, name).await?;
    fail_over(demo, name).await
}

/// Redirects the connections of the frontend's application to its sidecar, and waits until it can call by name.
///
/// # Errors
/// If the redirection cannot be installed, or a name is not answered in time.
pub async fn redirect(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.fleet.start(demo.places.outside())?;
    demo.fleet.wait_ready(OUTSIDE, WAIT_TIMEOUT).await?;
    for file in RESOURCES {
        demo.apply(file).await?;
    }
    demo.report.step("2. The frontend's application calls by name");
    let dataplane = demo.places.program("dataplane").display().to_string();
    run_command(
        &dataplane,
        &[
            "transparent-proxy",
            "install",
            "--redirect-inbound=false",
            "--kuma-dp-user",
            SIDECAR_USER,
        ],
    )?;
    run_command(&dataplane, &["transparent-proxy", "dns", "on"])?;
    demo.report.note("dataplane transparent-proxy install --redirect-inbound=false");
    for (name, instance) in NAMES {
        let begin = Instant::now();
        let (address, _) = wait_through(&format!("{name} is answered by {instance}"), WAIT_TIMEOUT, POLL, async || {
            let Ok(address) = resolve(name).await else {
                return Ok(PollOutcome::NotYet("there is no such name".into()));
            };
            Ok(match TestHttpClient::new(HttpTarget::Tcp(address)).get("/").await {
                Ok(answer) => match echo_reply(&answer) {
                    Ok(said) => PollOutcome::when(said.instance == instance, address, || format!("{} answered", said.instance)),
                    Err(why) => PollOutcome::NotYet(why),
                },
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        })
        .await?;
        demo.report
            .check(&format!("GET http://{name}/"), true, format!("{instance} answers, at {address}"));
        demo.report.did(&format!("http://{name}/"), begin.elapsed());
    }
    Ok(())
}

/// Kills the backend in the caller's zone and restarts it. No request may fail.
async fn fail_over(demo: &mut DemoMesh, name: &str) -> anyhow::Result<()> {
    demo.report.step(&format!(
        "4. kill -9 of the backend in the caller's zone, under constant calls to {name}"
    ));
    let template = demo.call_to(resolve(name).await?);
    let plan = LoadPlan {
        name: name.into(),
        template: template.clone(),
        rate: RATE,
        mode: ConnectionMode::KeptAlive,
        judge: answered(),
    };
    let load = LoadGenerator::with_backlog(plan, RATE as usize);
    let side = |old: &'static str| {
        move |answer: &ursa_harness::client::TimedResponse| match echo_reply(answer) {
            Ok(said) if said.zone == old => ObservedPolicyVersion::Old,
            Ok(_) => ObservedPolicyVersion::New,
            Err(_) => ObservedPolicyVersion::Wrong(describe(answer)),
        }
    };
    let mut probe = PolicySwitchProbe::new(ConnectionMode::KeptAlive);
    let died = Instant::now();
    for process in ["backend-east", "backend-east-app"] {
        demo.fleet.signal(process, nix::sys::signal::Signal::SIGKILL)?;
    }
    let seen = probe.watch(&template, died, WAIT_TIMEOUT, side("east")).await?;
    demo.report.did("the first answer from zone west", seen.first_new);
    let mut wrong = seen.wrong;
    for process in ["backend-east-app", "backend-east"] {
        demo.fleet.wait_gone(process, WAIT_TIMEOUT).await?;
        demo.fleet.restart(process)?;
        demo.fleet.wait_ready(process, WAIT_TIMEOUT).await?;
    }
    let seen = probe.watch(&template, Instant::now(), WAIT_TIMEOUT, side("west")).await?;
    demo.report
        .did("the backend in east is ready again: the first answer from there", seen.first_new);
    demo.fleet.remember_new_envoys();
    wrong.extend(seen.wrong);
    let outcome = load.stop().await;
    demo.report.check(
        "no request failed",
        outcome.failed == 0 && wrong.is_empty(),
        format!("{}; {} others failed", outcome.summary(), wrong.len()),
    );
    Ok(())
}

/// Prints the commands that a user can try while the demo runs.
pub fn print_examples(demo: &DemoMesh) {
    let maps = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // If this process is in a user namespace, `nsenter` must enter that namespace too. Outside a user namespace, `uid_map` covers all
    // 4294967295 user IDs.
    let user = if maps.trim().ends_with("4294967295") {
        ""
    } else {
        " --user --preserve-credentials"
    };
    println!("\nTo open a shell on the frontend's machine, type in a second terminal:");
    println!("    nsenter --target {}{user} --net --mount bash", std::process::id());
    println!("\nIn that shell, call other services by name:");
    for (name, _) in NAMES {
        println!("    curl http://{name}/");
    }
    println!("\nShow which traffic is redirected to the sidecar:");
    println!("    {} transparent-proxy show", demo.places.program("dataplane").display());
    println!("\nCtrl-C stops everything.");
}
