//! The test network: a machine with a sidecar (`vm`), a second machine (`peer`), and a third machine that is reached through `vm`
//! (`behind`). Each machine is a network namespace.
//!
//! ```text
//! peer (198.18.0.20, .21, .22) ── eth0 ── vm (198.18.0.10) ── eth1 ── behind (198.18.1.2)
//! ```
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use ursa_test_kit::skip;

use crate::agent::{BEGIN, NAME, TASK};

/// The user of the sidecar.
pub const SIDECAR: u32 = 5678;
/// The user of an application.
pub const APP: u32 = 1000;

/// A Python script that calls with a given user id and source address. Rust's standard library cannot choose the source address.
const CALL_FROM: &str = "
import os, socket, sys
user, source, host, port = sys.argv[1:]
''.encode('idna')  # loaded now, while this user can read it
os.setgroups([])
os.setuid(int(user))
print(socket.create_connection((host, int(port)), 5, (source, 0)).makefile().readline())
";

/// A Python script that calls a server of its own as a given user, from a given address. It prints the address that the server sees.
const SEEN_AS: &str = "
import os, socket, sys
user, source, host = sys.argv[1:]
''.encode('idna')  # loaded now, while this user can read it
os.setgroups([])
os.setuid(int(user))
server = socket.create_server((host, 8083), family=socket.AF_INET6 if ':' in host else socket.AF_INET)
client = socket.create_connection((host, 8083), 5, (source, 0))
accepted, caller = server.accept()
accepted.sendall(caller[0].encode())
print(client.recv(64).decode())
";

/// The test servers, each with its machine, name, user and ports.
const SERVERS: [(&str, &str, u32, &str); 4] = [
    ("vm", "sidecar", SIDECAR, "15001 15006 15053 16001 16006"),
    ("vm", "app", 0, "22 80 2222 8080 8081 8082"),
    ("peer", "peer", 0, "22 53 80 8080 8443"),
    ("behind", "behind", 0, "53 80 8080"),
];

/// The test's machines. Dropping it removes them.
pub struct NetworkLab {
    name: String,
    dir: tempfile::TempDir,
    servers: Vec<Child>,
}

/// A connection that is kept open.
pub struct OpenConnection {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    /// The server that answered.
    pub at: String,
}

fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split_whitespace()).output().unwrap();
    assert!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

impl NetworkLab {
    /// Creates the machines. If that is not possible here, prints why and returns `None`, and the test is skipped.
    pub fn new() -> Option<Self> {
        let is_root = std::fs::metadata("/proc/self").unwrap().uid() == 0;
        if !is_root {
            skip("run it as root, it makes network namespaces of its own");
            return None;
        }
        static LABS: AtomicUsize = AtomicUsize::new(0);
        let name = format!("ursa-{}-{}", std::process::id(), LABS.fetch_add(1, Ordering::Relaxed));
        let mut lab = Self {
            name,
            dir: tempfile::tempdir().unwrap(),
            servers: Vec::new(),
        };
        let [vm, peer, behind] = ["vm", "peer", "behind"].map(|machine| lab.namespace(machine));
        let made = Command::new("ip").args(["netns", "add", &vm]).output().unwrap();
        if !made.status.success() {
            let said = String::from_utf8_lossy(&made.stderr);
            skip(&format!("it may not make network namespaces here: {}", said.trim()));
            return None;
        }
        for namespace in [&vm, &peer, &behind] {
            if namespace != &vm {
                ip(&format!("netns add {namespace}"));
            }
            ip(&format!("-n {namespace} link set lo up"));
        }
        for (at, other, interface, own, others, own6, others6) in [
            (&vm, &peer, "eth0", "198.18.0.10/24", "198.18.0.20/24", "fd18::10/64", "fd18::20/64"),
            (&vm, &behind, "eth1", "198.18.1.1/24", "198.18.1.2/24", "fd19::1/64", "fd19::2/64"),
        ] {
            ip(&format!(
                "link add {interface} netns {at} type veth peer name {interface} netns {other}"
            ));
            for (namespace, four, six) in [(at, own, own6), (other, others, others6)] {
                ip(&format!("-n {namespace} addr add {four} dev {interface}"));
                ip(&format!("-n {namespace} addr add {six} dev {interface} nodad"));
                ip(&format!("-n {namespace} link set {interface} up"));
            }
        }
        for more in ["198.18.0.21/24", "198.18.0.22/24", "fd18::22/64 nodad preferred_lft 0"] {
            ip(&format!("-n {peer} addr add {more} dev eth0"));
        }
        ip(&format!("-n {peer} route add 198.18.1.0/24 via 198.18.0.10"));
        ip(&format!("-n {behind} route add 198.18.0.0/24 via 198.18.1.1"));
        assert!(lab.run("vm", "echo 1 >/proc/sys/net/ipv4/ip_forward").status.success());
        std::fs::write(
            lab.dir.path().join("resolv.conf"),
            "nameserver 198.18.0.20\nnameserver fd18::20\nnameserver 127.0.0.53\n",
        )
        .unwrap();
        for (machine, name, user, ports) in SERVERS {
            lab.serve(machine, name, user, ports);
        }
        Some(lab)
    }

    /// Like [`Self::new`], but `dataplane transparent-proxy` gets an `nft` that refuses `fib`, as a kernel without that module does.
    pub fn without_fib() -> Option<Self> {
        let lab = Self::new()?;
        let stand_in = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fakes/nft-without-fib");
        std::os::unix::fs::symlink(stand_in, lab.dir().join("nft")).unwrap();
        Some(lab)
    }

    fn namespace(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }

    /// A folder of this test.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a command that runs this program as an [`crate::agent`] with this task, on `machine` as `user`.
    fn agent(&self, machine: &str, user: u32, task: &[&str]) -> Command {
        // Start the program through an open file descriptor, because `user` may not be able to read its folder. `ip netns exec` has its own mount
        // namespace, so resolv.conf is replaced for this process only.
        const START: &str = "mount --bind \"$0\" /etc/resolv.conf; exec 3<\"$1\"; user=$2; shift 2; PATH=${0%/*}:$PATH; \
            exec setpriv --reuid \"$user\" --clear-groups /proc/self/fd/3 \"$@\"";
        let mut command = self.on(machine);
        command
            .args(["sh", "-c", START])
            .arg(self.dir().join("resolv.conf"))
            .arg(std::env::current_exe().unwrap())
            .args([&user.to_string(), NAME, "--exact", "--ignored", "--nocapture"])
            .env(TASK, serde_json::to_string(task).unwrap())
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        command
    }

    fn on(&self, machine: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(machine)]);
        command
    }

    /// Runs a command on `machine`, as root.
    pub fn run(&self, machine: &str, command: &str) -> Output {
        self.on(machine).args(["sh", "-c", command]).output().unwrap()
    }

    /// Runs a command on the machine with the sidecar, and returns its output.
    pub fn vm(&self, command: &str) -> String {
        let output = self.run("vm", command);
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a server on `machine`.
    pub fn serve(&mut self, machine: &str, name: &str, user: u32, ports: &str) {
        let task: Vec<&str> = ["serve", name].into_iter().chain(ports.split_whitespace()).collect();
        self.start(self.agent(machine, user, &task));
    }

    /// Starts a server on the machine with the sidecar. The server's process gets the name `program`.
    pub fn serve_as(&mut self, program: &str, port: &str) {
        let path = self.dir().join(program);
        std::fs::copy(std::env::current_exe().unwrap(), &path).unwrap();
        let mut command = self.on("vm");
        command
            .arg(path)
            .args([NAME, "--exact", "--ignored", "--nocapture"])
            .env(TASK, serde_json::to_string(&["serve", program, port]).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        self.start(command);
    }

    fn start(&mut self, mut command: Command) {
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        self.servers.push(child);
        assert!(lines.map_while(Result::ok).any(|line| line == "ready"), "a server did not start");
    }

    /// Kills the sidecar, which closes its connections.
    pub fn stop_sidecar(&mut self) {
        let mut sidecar = self.servers.remove(0);
        sidecar.kill().unwrap();
        sidecar.wait().unwrap();
    }

    /// Calls this address as `user` of `machine`. Returns the server that answered, as `name:port`, or the error.
    pub fn call(&self, machine: &str, user: u32, protocol: &str, to: &str) -> String {
        let output = self.agent(machine, user, &["call", protocol, to]).output().unwrap();
        printed(&output).trim().to_owned()
    }

    /// Like [`Self::call`], but from the given source address.
    pub fn call_from(&self, machine: &str, user: u32, source: &str, to: (&str, u16)) -> String {
        let mut command = self.on(machine);
        let words = [&user.to_string(), source, to.0, &to.1.to_string()];
        let output = command.args(["python3", "-c", CALL_FROM]).args(words).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Returns the address at which an application at `host` sees a caller that binds `source`. Both run on the machine with the sidecar.
    pub fn seen_as(&self, user: u32, source: &str, host: &str) -> String {
        let mut command = self.on("vm");
        let output = command
            .args(["python3", "-c", SEEN_AS, &user.to_string(), source, host])
            .output()
            .unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    }

    /// Keeps a connection open.
    pub fn hold(&self, machine: &str, user: u32, to: &str) -> OpenConnection {
        self.keep(machine, user, &["hold", to])
    }

    /// Opens a UDP socket and sends a query. The socket stays open for more queries.
    pub fn ask(&self, machine: &str, user: u32, to: &str) -> OpenConnection {
        self.keep(machine, user, &["ask", to])
    }

    fn keep(&self, machine: &str, user: u32, task: &[&str]) -> OpenConnection {
        let mut child = self.agent(machine, user, task).spawn().unwrap();
        let mut held = OpenConnection {
            input: child.stdin.take(),
            output: BufReader::new(child.stdout.take().unwrap()),
            child,
            at: String::new(),
        };
        while held.line() != BEGIN {}
        held.at = held.line();
        held
    }

    /// Runs `dataplane transparent-proxy ARGUMENTS` as `user` on the machine with the sidecar. Returns whether it succeeded, and all its output.
    pub fn redirect_as(&self, user: u32, arguments: &str) -> (bool, String) {
        let task: Vec<&str> = ["transparent-proxy"].into_iter().chain(arguments.split_whitespace()).collect();
        let output = self.agent("vm", user, &task).stderr(Stdio::piped()).output().unwrap();
        let text = printed(&output) + &String::from_utf8_lossy(&output.stderr);
        (output.status.success(), text)
    }

    /// Runs `dataplane transparent-proxy ARGUMENTS` as root. The command must succeed.
    pub fn redirect(&self, arguments: &str) -> String {
        let (succeeded, text) = self.redirect_as(0, arguments);
        assert!(succeeded, "{arguments}: {text}");
        text
    }

    /// Starts `dataplane transparent-proxy ARGUMENTS` on the machine with the sidecar. The command runs until the test ends.
    pub fn begin(&mut self, arguments: &str) {
        let task: Vec<&str> = ["transparent-proxy"].into_iter().chain(arguments.split_whitespace()).collect();
        let child = self.agent("vm", 0, &task).stdout(Stdio::null()).spawn().unwrap();
        self.servers.push(child);
    }

    /// Writes a file into the test's folder, and returns its path.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }
}

/// Returns a task's output, without that of the test harness.
fn printed(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    text.split_once(&format!("{BEGIN}\n"))
        .map(|(_, text)| text.to_owned())
        .unwrap_or_default()
}

impl Drop for NetworkLab {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
        // Also end the processes that the test's programs have started.
        let left = format!("ip netns pids {} | xargs -r kill", self.namespace("vm"));
        let _ = Command::new("sh").args(["-c", &left]).output();
        for machine in ["vm", "peer", "behind"] {
            let _ = Command::new("ip").args(["netns", "del", &self.namespace(machine)]).output();
        }
    }
}

impl OpenConnection {
    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.output.read_line(&mut line).unwrap(), 0, "the caller ended");
        line.trim().to_owned()
    }

    /// Whether the connection still carries data both ways.
    pub fn lives(&mut self) -> bool {
        self.again() == "still there"
    }

    /// Sends one more line over the open socket, and returns the response.
    pub fn again(&mut self) -> String {
        self.input.as_ref().unwrap().write_all(b"still there\n").unwrap();
        self.line()
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.wait();
    }
}
