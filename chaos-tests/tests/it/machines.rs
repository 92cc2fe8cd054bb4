//! Runs the setup of `docs/guides/call-services-by-name.md` on two machines (network namespaces). Each has an application on port 80 and a sidecar
//! to which traffic is redirected. The applications call each other by name. Then all traffic of one machine is redirected, and a MeshPassthrough
//! decides what may leave the mesh. Needs root, `ip`, `nft` and an Envoy.
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::{Value, json};
use ursa_harness::at_rest;
use ursa_test_kit::wait;

/// The user id of the sidecars. It does not need an entry in `/etc/passwd`.
const SIDECAR: &str = "5678";
/// The control plane's address, from the range for benchmarks (RFC 2544).
const CONTROL_PLANE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// A Python script that sends a GET request, and prints the status and the body.
const GET: &str = "
import sys, urllib.request, urllib.error
try:
    with urllib.request.urlopen(sys.argv[1], timeout=5) as answer: print(answer.status, answer.read().decode())
except urllib.error.HTTPError as error: print(error.code, error.read().decode())
except Exception as error: print(0, error)
";

/// A Python script that sends a name to another server's address: as the host of a request, or as the SNI. It prints what it gets.
const MISDIRECTED: &str = "
import http.client, socket, ssl, sys
protocol, name, address, port = sys.argv[1:]
try:
    if protocol == 'tls':
        ssl.create_default_context().wrap_socket(socket.create_connection((address, int(port)), 5), server_hostname=name)
    else:
        client = http.client.HTTPConnection(address, int(port), 5)
        client.request('GET', '/ready', headers={'host': name})
        print(client.getresponse().status)
except Exception as error: print(error)
";

/// A Python script that resolves every name to its argument, and serves HTTP there at the ports 80 and 7000.
const OUTSIDE: &str = r"
import http.server, socket, sys, threading
for port in 80, 7000:
    threading.Thread(target=http.server.ThreadingHTTPServer(('', port), http.server.BaseHTTPRequestHandler).serve_forever).start()
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind((sys.argv[1], 53))
while True:
    query, client = dns.recvfrom(512)
    query = query[:query.index(0, 12) + 5]  # without the EDNS record that follows the question
    is_a = query[-3] == 1
    record = bytes.fromhex('c00c 0001 0001 00000005 0004') + socket.inet_aton(sys.argv[1])
    dns.sendto(query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_a, 0, 0, 0, 0]) + query[12:] + record * is_a, client)
";

/// A simulated machine: a network namespace and the processes that run in it.
struct Machine {
    name: String,
    running: Vec<Child>,
}

impl Machine {
    fn new(name: &str) -> Self {
        let name = format!("ursa-{}-{name}", std::process::id());
        ip(&["netns", "add", &name]);
        ip(&["-n", &name, "link", "set", "lo", "up"]);
        Self { name, running: Vec::new() }
    }

    /// Creates a machine with this address, and connects it to the network bridge on the machine `switch`.
    fn at(name: &str, address: Ipv4Addr, switch: &Self) -> Self {
        let machine = Self::new(name);
        let (port, own) = (format!("to-{name}"), &machine.name);
        ip(&[
            "-n",
            &switch.name,
            "link",
            "add",
            &port,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            own,
        ]);
        ip(&["-n", &switch.name, "link", "set", &port, "master", "switch", "up"]);
        ip(&["-n", own, "address", "add", &format!("{address}/16"), "dev", "eth0"]);
        ip(&["-n", own, "link", "set", "eth0", "up"]);
        machine
    }

    fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.name])
            .arg(program.as_ref())
            .stdin(Stdio::null());
        command
    }

    fn start(&mut self, mut command: Command, log: &Path) {
        let log = std::fs::File::create(log).unwrap();
        self.running
            .push(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    fn get(&self, url: &str) -> (u16, String) {
        let text = done(self.command("python3").args(["-c", GET, url]));
        let (status, body) = text.split_once(' ').unwrap();
        (status.parse().unwrap(), body.trim().to_owned())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for child in &mut self.running {
            // Killing the child kills the program, because `ip netns exec` replaces itself with the program.
            let _gone = child.kill();
            let _reaped = child.wait();
        }
        let _gone = Command::new("ip").args(["netns", "del", &self.name]).status();
        let _gone = std::fs::remove_dir_all(Path::new("/etc/netns").join(&self.name));
    }
}

fn ip(arguments: &[&str]) {
    done(Command::new("ip").args(arguments));
}

/// Runs a command that must succeed, and returns its output.
fn done(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    assert!(status.success(), "{command:?}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

/// Returns the path of Envoy if this machine can run the test. Otherwise it prints the reason, and fails in CI.
fn may_run() -> Option<PathBuf> {
    let is_root = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap()) == 0;
    if !is_root {
        ursa_test_kit::skip("it needs root");
        return None;
    }
    ursa_test_kit::envoy::find()
}

#[tokio::test]
async fn applications_on_two_machines_call_each_other_by_name() {
    let Some(envoy) = may_run() else { return };
    let dir = tempfile::tempdir().unwrap();
    // Make the folder readable, because the sidecars run as another user.
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let at = |name: &str| dir.path().join(name);
    let program = |name: &str| Path::new(env!("CARGO_BIN_EXE_echo-workload")).with_file_name(name);

    // Copy the programs into the temporary folder, because the sidecars' user may be unable to read the build folder.
    let reachable = |from: &Path, name: &str| {
        std::fs::copy(from, at(name)).unwrap();
        at(name)
    };
    let (sidecar, envoy) = (reachable(&program("dataplane"), "dataplane"), reachable(&envoy, "envoy"));

    let mut zone = Machine::new("zone");
    ip(&["-n", &zone.name, "link", "add", "switch", "type", "bridge"]);
    ip(&["-n", &zone.name, "address", "add", &format!("{CONTROL_PLANE}/16"), "dev", "switch"]);
    ip(&["-n", &zone.name, "link", "set", "switch", "up"]);
    let listen = |port: u16| json!({"address": format!("{CONTROL_PLANE}:{port}")});
    let config = json!({"zone": "east", "data_dir": at("zone"), "api": listen(5682), "dp_server": listen(5678), "diagnostics": listen(5680),
        "tls": {"extra_sans": [CONTROL_PLANE]}});
    std::fs::write(at("zone.yaml"), config.to_string()).unwrap();
    let mut command = zone.command(program("zone-cp"));
    command.args(["run", "--config"]).arg(at("zone.yaml"));
    zone.start(command, &at("zone.log"));
    wait::until("the zone is ready", async || {
        zone.get(&format!("http://{CONTROL_PLANE}:5680/ready")).0 == 200
    })
    .await;
    std::fs::copy(at("zone/tls/ca.crt"), at("ca.crt")).unwrap();

    let machines = [("web", [198, 18, 0, 10]), ("api", [198, 18, 0, 20])].map(|(name, address)| {
        let address = Ipv4Addr::from(address);
        let mut machine = Machine::at(name, address, &zone);
        let own = Path::new("/etc/netns").join(&machine.name);
        std::fs::create_dir_all(&own).unwrap();
        std::fs::write(own.join("resolv.conf"), format!("nameserver {CONTROL_PLANE}\n")).unwrap();
        std::fs::write(own.join("hosts"), format!("{CONTROL_PLANE} outside.test other.test\n")).unwrap();
        let token = token(&zone, &at("zone"), name);
        std::fs::write(at(&format!("{name}.token")), token).unwrap();
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": format!("{name}-1"), "labels": {"kuma.io/workload": name},
            "networking": {"address": address, "inbound": [{"port": 80, "name": "http", "protocol": "http"}]}});
        std::fs::write(at(&format!("{name}.yaml")), dataplane.to_string()).unwrap();

        let mut command = machine.command(program("echo-workload"));
        command.args(["--listen", "0.0.0.0:80", "--instance", name, "--zone", "east"]);
        machine.start(command, &at(&format!("{name}-app.log")));
        let mut command = machine.command("setpriv");
        command
            .args(["--reuid", SIDECAR, "--regid", SIDECAR, "--clear-groups"])
            .arg(&sidecar)
            .args(["run", "--transparent-proxy", "--concurrency", "1", "--cp-address"])
            .arg(format!("https://{CONTROL_PLANE}:5678"))
            .arg("--ca-cert-file")
            .arg(at("ca.crt"))
            .arg("--dataplane-token-file")
            .arg(at(&format!("{name}.token")))
            .arg("--dataplane-file")
            .arg(at(&format!("{name}.yaml")))
            .arg("--envoy")
            .arg(&envoy);
        machine.start(command, &at(&format!("{name}.log")));
        machine
    });
    for machine in &machines {
        wait::until("the sidecar is ready", async || machine.get("http://127.0.0.1:9902/ready").0 == 200).await;
        let redirect = |arguments: &[&str]| done(machine.command(program("dataplane")).arg("transparent-proxy").args(arguments));
        redirect(&["install", "--inbound-ports", "80", "--kuma-dp-user", SIDECAR]);
        redirect(&["dns", "on"]);
    }
    let [web, api] = &machines;
    for (caller, name) in [(web, "api"), (api, "web"), (web, "web")] {
        let (status, body) = caller.get(&format!("http://{name}.svc.mesh.local/"));
        assert_eq!(status, 200, "{body}");
        let said: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(said["instance"], name);
        assert!(said["headers"]["x-request-id"].is_string(), "it came through the sidecar: {body}");
    }
    // A call to a virtual IP without a service fails, and a call to the machine's own loopback bypasses the sidecar.
    assert_eq!(web.get("http://241.0.7.7/").0, 0);
    let (status, body) = web.get("http://127.0.0.1/");
    assert_eq!((status, body.contains("x-request-id")), (200, false), "{body}");

    let closed = json!({"type": "MeshPassthrough", "mesh": "default", "name": "closed", "spec": {"default": {"passthroughMode": "None"}}});
    let path = "/meshes/default/meshpassthroughs/closed";
    let answer = ask(&zone, &at("zone"), "PUT", path, &closed);
    assert!(answer.contains("blocks nothing at api, web:"), "{answer}");
    let everything = [
        "transparent-proxy",
        "install",
        "--capture-all",
        "--inbound-ports",
        "80",
        "--kuma-dp-user",
        SIDECAR,
    ];
    done(web.command(program("dataplane")).args(everything));
    let health = async || ask(&zone, &at("zone"), "GET", "/_health", &Value::Null);
    let reported = wait::ConditionWaiter::new("only the other machine fails the check").deadline(std::time::Duration::from_secs(60));
    reported.for_state(health, |report| report.contains("blocks nothing at api:")).await;
    ask(&zone, &at("zone"), "DELETE", path, &Value::Null);
    done(web.command(program("dataplane")).args(["transparent-proxy", "dns", "on"]));
    let mut command = zone.command("python3");
    command.args(["-c", OUTSIDE, &CONTROL_PLANE.to_string()]);
    zone.start(command, &at("outside.log"));
    suggestion_allows_just_the_called_hosts(web, &zone, &at("zone")).await;
    what_gets_out(web, &zone, &at("zone")).await;
    at_rest::check(&[ZoneApi(&zone, &at("zone"))], &[], &[]).await.unwrap();
}

/// The API of the zone on this machine, with this data folder.
struct ZoneApi<'a>(&'a Machine, &'a Path);

impl at_rest::ControlPlaneApiFetcher for ZoneApi<'_> {
    async fn fetch(&self, path: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&ask(self.0, self.1, "GET", path, &Value::Null))?)
    }
}

/// Calls a host outside of the mesh, keeps a connection open to another port, and applies the suggested policy.
async fn suggestion_allows_just_the_called_hosts(web: &Machine, zone: &Machine, data: &Path) {
    // The server answers every request with 501.
    let passes = |host: &str| web.get(&format!("http://{host}/")).0 == 501;
    wait::until("the host answers", async || passes("pay.example.test")).await;
    let hold = "import socket, sys; pool = socket.create_connection(('pay.example.test', 7000)); sys.stdin.read()";
    let mut pool = web.command("python3").args(["-c", hold]).stdin(Stdio::piped()).spawn().unwrap();
    let get = |path: &str| serde_json::from_str::<Value>(&ask(zone, data, "GET", path, &Value::Null)).unwrap();
    let expected = json!([
        {"type": "Domain", "value": "pay.example.test", "port": 80, "protocol": "http"},
        {"type": "IP", "value": CONTROL_PLANE, "port": 7000, "protocol": "tcp"}]);
    let suggested = async || get("/meshes/default/_suggestions/external")["items"][0]["resource"].clone();
    let both = wait::ConditionWaiter::new("both ports are suggested").deadline(std::time::Duration::from_secs(60));
    let policy = both
        .for_state(suggested, |policy| policy["spec"]["default"]["appendMatch"] == expected)
        .await;
    pool.wait().unwrap();
    let path = format!("/meshes/default/meshpassthroughs/{}", policy["name"].as_str().unwrap());
    ask(zone, data, "PUT", &path, &policy);
    wait::until("another host is refused", async || !passes("evil.example.test")).await;
    assert!(passes("pay.example.test") && passes("pay.example.test:7000") && !passes("pay.example.test:7001"));
    let hosts = async || get("/traffic?to=passthrough")["edges"][0]["hosts"].as_array().unwrap().clone();
    let hosts = wait::for_state("the blocked call is shown", hosts, |hosts| {
        hosts.iter().any(|host| host["port"] == 7001 && host["blocked"] == 1)
    })
    .await;
    assert!(
        hosts.iter().all(|host| host["addresses"] == json!([CONTROL_PLANE])),
        "calls within the mesh are listed: {hosts:?}"
    );
    assert_eq!(suggested().await, policy, "refused calls are not suggested");
    ask(zone, data, "DELETE", &path, &Value::Null);
    wait::until("everything gets out again", async || passes("evil.example.test")).await;
}

/// Checks which calls may leave the mesh. The control plane serves as the external server: it speaks HTTP on port 5680 and TLS on port 5682.
async fn what_gets_out(web: &Machine, zone: &Machine, data: &Path) {
    let set = |conf: Value| {
        let policy = json!({"type": "MeshPassthrough", "mesh": "default", "name": "out", "spec": {"default": conf}});
        ask(zone, data, "PUT", "/meshes/default/meshpassthroughs/out", &policy);
    };
    let plain = |host: &str| web.get(&format!("http://{host}:5680/ready"));
    // A certificate error shows that the call has passed through, because the client has received the server's certificate.
    let tls = |host: &str| web.get(&format!("https://{host}:5682/")).1.contains("CERTIFICATE_VERIFY_FAILED");
    let address = CONTROL_PLANE.to_string();
    assert_eq!(plain(&address).0, 200, "without a policy everything gets out");
    assert!(tls("other.test"));

    set(json!({"passthroughMode": "None"}));
    wait::until("nothing gets out", async || plain(&address).0 == 0).await;
    assert!(!tls("other.test"));
    assert_eq!(web.get("http://api.svc.mesh.local/").0, 200, "the mesh is not outside");

    set(json!({"appendMatch": [
        {"type": "Domain", "value": "outside.test", "port": 5680, "protocol": "http"},
        {"type": "Domain", "value": "*.test", "port": 5682, "protocol": "tls"}]}));
    wait::until("one host gets requests", async || plain("outside.test").0 == 200).await;
    let (status, body) = plain("other.test");
    assert!(status == 503 && body.contains("MeshPassthrough"), "{status} {body}");
    assert!(tls("other.test") && !tls(&address), "a name is asked for");
    // Nothing listens at these ports of the other machine. So an answer comes from the server that has the name.
    let misdirected = |protocol: &str, name: &str, port: &str| {
        done(
            web.command("python3")
                .args(["-c", MISDIRECTED, protocol, name, "198.18.0.20", port]),
        )
    };
    assert_eq!(misdirected("http", "outside.test", "5680"), "200\n");
    assert_eq!(misdirected("http", "outside.test:80", "5680"), "503\n", "another port");
    assert!(misdirected("tls", "other.test", "5682").contains("CERTIFICATE_VERIFY_FAILED"));
    assert_eq!(web.get("http://api.svc.mesh.local/").0, 200);

    set(json!({"appendMatch": [{"type": "CIDR", "value": "198.18.0.0/30", "port": 5680}]}));
    wait::until("a network gets connections", async || plain("other.test").0 == 200).await;
    assert!(!tls("other.test"), "at this port alone");

    set(json!({"passthroughMode": "All"}));
    wait::until("everything gets out", async || tls(&address)).await;
}

/// A dataplane token from the zone's API.
fn token(zone: &Machine, data: &Path, workload: &str) -> String {
    let body = json!({"mesh": "default", "name": format!("{workload}-1"), "workload": workload, "validFor": "1h"});
    ask(zone, data, "POST", "/tokens/dataplane", &body)
}

/// Sends a request to the zone's API as its administrator, and returns the response.
fn ask(zone: &Machine, data: &Path, method: &str, path: &str, body: &Value) -> String {
    let script = "
import ssl, sys, urllib.request
method, url, ca, token, body = sys.argv[1:]
headers = {'authorization': 'Bearer ' + open(token).read().strip(), 'content-type': 'application/json'}
request = urllib.request.Request(url, body.encode(), headers, method=method)
print(urllib.request.urlopen(request, context=ssl.create_default_context(cafile=ca)).read().decode(), end='')
";
    let mut command = zone.command("python3");
    command.args(["-c", script, method, &format!("https://{CONTROL_PLANE}:5682{path}")]);
    done(
        command
            .arg(data.join("tls/ca.crt"))
            .arg(data.join("admin-user-token"))
            .arg(body.to_string()),
    )
}
