//! Tests the first steps of a new user: two machines as `docs/start/machines.md` says, and `ursactl run` in a demo outside of the repository.
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ursa_harness::processes::{ProcessFleet, ProcessSpec};
use ursa_test_kit::wait::{ConditionWaiter, until_blocking};

const PROGRAMS: [&str; 5] = ["ursactl", "global-cp", "zone-cp", "dataplane", "zone-ingress"];

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Runs a command, and returns all that it has printed, followed by `exit CODE`.
fn output(command: &mut Command) -> String {
    let done = command.output().unwrap();
    let text = format!(
        "{}exit {}",
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()),
        done.status.code().unwrap_or(-1)
    );
    eprintln!("$ {:?}\n{text}", command.get_args().last().unwrap_or_default());
    text
}

#[track_caller]
fn expect(output: &str, text: &str, code: u8) {
    assert!(
        output.contains(text) && output.ends_with(&format!("exit {code}")),
        "expected {text:?} and exit {code}:\n{output}"
    );
}

/// Returns the commands of the machines' page, each with its machine.
fn commands_of_page() -> Vec<(String, String)> {
    let page = std::fs::read_to_string(repository("docs/start/machines.md")).unwrap();
    let mut commands = Vec::new();
    for block in page.split("```sh\n").skip(1) {
        let mut lines = block.lines().take_while(|line| *line != "```");
        let machine = lines.next().and_then(|line| line.strip_prefix("# On ")).unwrap();
        commands.extend(lines.map(|line| (machine.to_owned(), line.to_owned())));
    }
    commands
}

#[test]
fn two_machine_guide_needs_at_most_six_setup_commands() {
    let commands = commands_of_page();
    assert!(
        commands.len() <= 7 && commands.last().unwrap().1.starts_with("curl "),
        "{commands:#?}"
    );
    assert!(commands.iter().all(|(_, line)| !line.contains(['&', ';', '|'])), "{commands:#?}");
}

/// The test machines `east`, `west` and `more`. Dropping the value removes them.
struct Machines;

impl Machines {
    const NAMES: [&str; 3] = ["six-east", "six-west", "six-more"];

    fn script(name: &str) -> Command {
        let mut command = Command::new(repository("deploy/test-bed/vms").join(name));
        command.env("LAN_NS", "vm-six").env("LAN", "198.18.93");
        command
    }

    fn shell(machine: &str, line: &str) -> Command {
        let mut command = Self::script("in.sh");
        command.args([format!("six-{machine}").as_str(), "bash", "-ec", line]);
        command
    }

    fn on(&self, machine: &str, line: &str) -> String {
        output(&mut Self::shell(machine, line))
    }

    /// Runs a command at a terminal, and pastes the token from the output of an earlier command.
    fn paste(&self, machine: &str, line: &str, earlier: &str) -> String {
        let token = earlier.lines().find(|line| line.starts_with("ursa1.")).unwrap();
        self.on(
            machine,
            &format!("script -qec '{}' /dev/null <<<{token}", line.trim_start_matches("sudo ")),
        )
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        output(Self::script("down.sh").args(Self::NAMES));
    }
}

#[test]
fn nightly_two_machine_guide_works_end_to_end() {
    let (Some(bin), Some(envoy)) = (crate::programs(&PROGRAMS), ursa_test_kit::envoy::find()) else {
        return;
    };
    if !Machines::script("../possible.sh").arg("machines").status().unwrap().success() {
        return ursa_test_kit::skip("it needs root and x86-64");
    }
    expect(&output(&mut Machines::script("build.sh")), "", 0);
    let (machines, bundles) = (Machines, tempfile::tempdir().unwrap());
    expect(&output(Machines::script("up.sh").args(Machines::NAMES)), "", 0);
    for (version, receivers, folder) in [("1.0.0", &["east", "west", "more"][..], "/root"), ("1.0.1", &["east"][..], "/opt")] {
        let mut build = Command::new(repository("deploy/vm/build.sh"));
        expect(
            &output(
                build
                    .env("KINDS", "deb")
                    .env("VERSION", version)
                    .arg(bin)
                    .arg(bundles.path())
                    .arg(&envoy),
            ),
            "",
            0,
        );
        let name = format!("ursa-{version}-linux-amd64.tar.gz");
        for machine in receivers {
            let bundle = std::fs::File::open(bundles.path().join(&name)).unwrap();
            expect(
                &output(Machines::shell(machine, &format!("cat >{folder}/{name}")).stdin(bundle)),
                "",
                0,
            );
        }
    }
    let east = |line: &str| machines.on("east", line);
    expect(&east("systemd-run python3 -m http.server 8080"), "", 0);

    let (commands, mut printed) = (commands_of_page(), String::new());
    let (install, call) = (&commands[1].1, &commands.last().unwrap().1);
    for (machine, line) in &commands {
        if line == install {
            expect(&east(&format!("{line} --dry-run")), "5692", 0);
            expect(&east(&format!("{line} --production")), "its own machine", 3);
            expect(&east(&line.replace("--port 8080", "")), "--port", 2);
            expect(&east("test ! -e /var/lib/ursa"), "", 0);
        }
        let done = match machine == "west" && line.contains("install.sh") {
            true => machines.paste(machine, line, &printed),
            false => machines.on(machine, line),
        };
        expect(&done, "", 0);
        printed += &(done + "\n");
    }
    assert!(printed.contains("Directory listing"));
    expect(&east("ursactl deny store orders"), "denies", 0);
    expect(&machines.on("west", "curl -s orders.svc.east.mesh.local:8080"), "access denied", 0);
    expect(&east("ursactl allow store orders"), "allows", 0);

    assert_eq!(east(install).matches("nothing was changed").count(), 3);
    expect(&east("ursactl vm install --global --zone north"), "zone east already", 3);
    let join = "tar xf ursa-*.gz && ursa-*/install.sh --only-calls";
    expect(
        &machines.paste("more", join, &east("ursactl vm invite job")),
        "job is in the mesh",
        0,
    );
    expect(&east("ursactl --context east proxies"), "job", 0);
    for command in [
        "renew --all",
        "upgrade /opt/ursa-*.gz",
        "rollback",
        "invite-node 198.18.93.250 >/dev/null",
    ] {
        expect(&east(&format!("ursactl vm {command}")), "", 0);
        until_blocking("the doctor is content", || east("ursactl vm doctor").ends_with("exit 0"));
        expect(&machines.on("west", call), "Directory listing", 0);
    }
    expect(
        &east("ursactl vm uninstall --yes; test ! -e .config/ursa; ! pgrep -a '[-]cp$'"),
        "Ursa is removed",
        0,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nightly_user_programs_join_a_demo_outside_the_repository() {
    ursa_test_kit::network::isolate();
    let (Some(bin), Some(envoy)) = (crate::programs(&PROGRAMS), ursa_test_kit::envoy::find()) else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let script = |line: &str| format!("cd '{}'; {line}", folder.path().display());
    let fleet = ProcessFleet::new(folder.path()).unwrap();
    let start = |name: &str, line: &str, ready: &str| {
        fleet
            .start(ProcessSpec::new(name, "/bin/bash").arg("-c").arg(script(line)))
            .unwrap();
        let log = || std::fs::read_to_string(fleet.log(name)).unwrap_or_default();
        ConditionWaiter::new(ready)
            .deadline(Duration::from_secs(120))
            .context(log)
            .until_blocking(|| log().contains(ready));
    };
    start(
        "demo",
        &format!("exec '{}/demo' --nodes 1 --envoy '{}'", bin.display(), envoy.display()),
        "The mesh is up",
    );
    let serve = "source target/demo/env; exec ursactl run orders --zone west --port 8000 -- python3 -um http.server 8000 --bind 127.0.0.1";
    start("orders", serve, "Serving HTTP");
    let ursactl = |line: &str| {
        output(
            Command::new("bash")
                .arg("-c")
                .arg(script(&format!("source target/demo/env; ursactl {line}"))),
        )
    };
    let call = "run store --calls orders -- sh -c 'curl -s --retry 5 $ORDERS_URL'";
    for (line, text, code) in [
        (call, "access denied", 0),
        ("allow store ordres --not-running", "Did you mean orders?", 1),
        (
            "allow store orders --not-running --dry-run | ursactl apply --wait -f -",
            "created",
            0,
        ),
        ("allow store orders --not-running", "allows", 0),
        (call, "Directory listing", 0),
        ("deny frontend backend && curl -s 127.0.1.10:20001", "access denied", 0),
        ("allow frontend backend && curl -s 127.0.1.10:20001", "backend-west", 0),
        ("run job -- sh -c 'exit 7'", "", 7),
        ("run job -- /no/such/program", "cannot run", 2),
        ("run job --zone north -- true", "east, west", 2),
        ("run job --port 8000 -- true", "port 8000", 2),
        ("run job --calls ordres -- true", "Did you mean orders?", 3),
    ] {
        expect(&ursactl(line), text, code);
    }
    fleet.terminate("orders", Duration::from_secs(60)).await.unwrap();
    assert!(
        std::net::TcpStream::connect("127.0.0.1:8000").is_err(),
        "the program outlives `ursactl run`"
    );
    until_blocking("the sidecars have left", || {
        let listed = ursactl("proxies");
        listed.contains("frontend") && ["orders", "store", "job"].iter().all(|name| !listed.contains(name))
    });
    fleet.terminate("demo", Duration::from_secs(60)).await.unwrap();
}
