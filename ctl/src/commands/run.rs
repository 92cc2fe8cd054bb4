//! `ursactl run`: runs a program beside a sidecar in the running demo. It needs no root, because nothing is redirected: the sidecar has a
//! loopback address of its own, and the program finds other services through variables.
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;
use hyper::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use ursa_ctl_client::client::{BlockingClient, runtime};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::listed;
use ursa_model::read::nearest;
use ursa_runtime::lease::{Deadline, within};

use crate::access::ConnectionArgs;
use crate::resource::{DISPLAY_NAME, WORKLOAD, ZONE, display_name, label};
use crate::terminal::{Progress, note, warn};

/// The port of every service in the demo.
const SERVICE_PORT: u16 = 8080;
const FIRST_OUTBOUND_PORT: u16 = 20_001;
/// The port that this command holds, so that no other takes the address of its sidecar.
const CLAIM_PORT: u16 = 19_901;
const READINESS_PORT: u16 = 9902;
/// Maximum time for a sidecar to start: this one, or that of a called service.
const START: Duration = Duration::from_secs(60);
/// Time after which a process that was asked to stop is killed.
const GRACE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
const NO_DEMO: &str = "start it with `make demo`, and type the `source` command that it prints";

#[derive(Args, Clone, Debug)]
pub struct RunWorkloadArgs {
    /// Name of the workload, which becomes the name of its service
    name: String,
    /// Port on which the program listens at 127.0.0.1; it gets the variable PORT. Leave it out if the program only makes calls
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Protocol of that port
    #[arg(long, default_value = "http", requires = "port", value_parser = ["http", "http2", "grpc", "tcp"])]
    protocol: String,
    /// Zone of the demo
    #[arg(long, default_value = "east")]
    zone: String,
    /// A service that the program calls; may be repeated. For `orders` or `west/orders`, it gets ORDERS_URL and ORDERS_ADDRESS
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    calls: Vec<String>,
    /// Data folder of the demo
    #[arg(long, value_name = "DIR", env = "DEMO", hide_env_values = true)]
    demo: Option<PathBuf>,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The file `run.json`, which the demo writes into its data folder.
#[derive(Deserialize)]
struct Demo {
    dataplane: PathBuf,
    envoy: PathBuf,
    zones: BTreeMap<String, Zone>,
}

/// The control plane of one zone of the demo.
#[derive(Deserialize)]
struct Zone {
    ip: Ipv4Addr,
    ca_file: PathBuf,
    token_file: PathBuf,
}

fn failed(error: std::io::Error) -> Error {
    Error::failed(format!("cannot run the sidecar: {error}"))
}

impl RunWorkloadArgs {
    /// Runs the program, and exits with its code.
    pub fn run(&self) -> Result<()> {
        std::process::exit(self.exit_code()?)
    }

    fn exit_code(&self) -> Result<i32> {
        let Self { name, .. } = self;
        if name.len() > 50 || !ursa_model::name::is_dns1035_label(name) {
            return Err(Error::usage(format!(
                "{name:?} cannot be the name of a workload: take up to 50 of a to z, 0 to 9 and -, such as web-1"
            )));
        }
        let folder = self
            .demo
            .as_ref()
            .ok_or_else(|| Error::usage(format!("this command needs the demo: {NO_DEMO}")))?;
        let demo = std::fs::read(folder.join("run.json"))
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Demo>(&bytes).ok());
        let demo = demo.ok_or_else(|| Error::usage(format!("there is no demo in {}: {NO_DEMO}", folder.display())))?;
        let zone = demo.zones.get(&self.zone);
        let zone = zone.ok_or_else(|| Error::usage(format!("--zone: the demo has the zones {}", listed(demo.zones.keys()))))?;
        let access = ConnectionArgs {
            address: Some(zone.ip.to_string()),
            ca_file: Some(zone.ca_file.clone()),
            token_file: Some(zone.token_file.clone()),
            ..ConnectionArgs::default()
        };
        let mut client = access.open()?;
        let claims = json!({"mesh": "default", "workload": name, "validFor": "720h"});
        let token = client.call(Method::POST, "/tokens/dataplane", Some(&claims));
        let token = token
            .map_err(|error| {
                error.about(format!(
                    "the demo's zone {} gives no token; check that its control plane runs",
                    self.zone
                ))
            })?
            .text;

        let [a, b, c, _] = zone.ip.octets();
        let claim = |host: u8| Some((host, TcpListener::bind((Ipv4Addr::new(a, b, c, host), CLAIM_PORT)).ok()?));
        let (host, _claim) = (100..200)
            .find_map(claim)
            .ok_or_else(|| Error::failed("100 programs run in this zone already: stop one"))?;
        let ip = Ipv4Addr::new(a, b, c, host);
        let (networking, variables) = self.networking(&mut client, ip)?;
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": format!("{name}-{host}"), "labels": {WORKLOAD: name}, "networking": networking});

        let log = folder.join(format!("logs/{name}-{}-{host}.log", self.zone));
        let file = std::fs::File::create(&log).map_err(failed)?;
        let mut sidecar = ending_with_us(&demo.dataplane);
        sidecar.args(["run", "--concurrency=1", "--drain-time=3s", "--drain-quiet=200ms"]);
        sidecar.args([
            format!("--cp-address=https://{}:5678", zone.ip),
            format!("--dataplane={dataplane}"),
            format!("--readiness-address={ip}"),
        ]);
        sidecar.arg("--ca-cert-file").arg(&zone.ca_file).arg("--envoy").arg(&demo.envoy);
        // The user's variables, such as CONFIG_PATH, are meant for the program. So is Ctrl-C.
        sidecar
            .env_clear()
            .env("KUMA_DATAPLANE_RUNTIME_TOKEN", token.trim())
            .process_group(0);
        sidecar.stdin(Stdio::null()).stdout(file.try_clone().map_err(failed)?).stderr(file);
        runtime()?.block_on(async {
            let listen = |kind| signal(kind).map_err(failed);
            let (mut interrupt, mut terminate, mut hangup) = (
                listen(SignalKind::interrupt())?,
                listen(SignalKind::terminate())?,
                listen(SignalKind::hangup())?,
            );
            let (mut sidecar, mut program) = (sidecar.spawn().map_err(failed)?, None);
            let code = tokio::select! {
                code = self.program(ip, &variables, &log, &mut program) => code,
                _ = sidecar.wait() => Err(Error::failed(format!("the sidecar has exited: {} says why", log.display()))),
                _ = interrupt.recv() => Ok(130),
                _ = terminate.recv() => Ok(143),
                _ = hangup.recv() => Ok(129),
            };
            stop(&mut sidecar).await;
            if let Some(program) = &mut program {
                stop(program).await;
            }
            code
        })
    }

    /// Returns the `networking` of the Dataplane, and the variables for the program.
    fn networking(&self, client: &mut BlockingClient, ip: Ipv4Addr) -> Result<(Value, BTreeMap<String, String>)> {
        let (mut inbound, mut outbound, mut variables) = (Vec::new(), Vec::new(), BTreeMap::new());
        if let Some(port) = self.port {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .map_err(|error| Error::usage(format!("cannot use port {port}: {error}. Take another one")))?;
            if TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_err() {
                warn(&format!(
                    "port {port} is in use at another address, so the program can listen only at 127.0.0.1"
                ));
            }
            let protocol = &self.protocol;
            inbound.push(
                json!({"port": SERVICE_PORT, "name": protocol, "protocol": protocol, "serviceAddress": "127.0.0.1", "servicePort": port}),
            );
            variables.insert("PORT".to_owned(), port.to_string());
        }
        for (called, port) in self.calls.iter().zip(FIRST_OUTBOUND_PORT..=u16::MAX) {
            let service = self.service(client, called)?;
            let name = display_name(&service);
            let backend = json!({"kind": "MeshService", "labels": {DISPLAY_NAME: name, ZONE: label(&service, ZONE)}, "port": service["spec"]["ports"][0]["port"]});
            outbound.push(json!({"address": ip, "port": port, "backendRef": backend}));
            let prefix = name.to_ascii_uppercase().replace(['-', '.'], "_");
            variables.insert(format!("{prefix}_ADDRESS"), format!("{ip}:{port}"));
            if variables.insert(format!("{prefix}_URL"), format!("http://{ip}:{port}")).is_some() {
                return Err(Error::usage(format!(
                    "--calls names {name} twice, and there is only one {prefix}_URL"
                )));
            }
        }
        Ok((json!({"address": ip, "inbound": inbound, "outbound": outbound}), variables))
    }

    /// Finds a called service. It prefers one that runs, and then the own zone. It waits for a service that is just starting, but only briefly
    /// if the name looks misspelt.
    fn service(&self, client: &mut BlockingClient, called: &str) -> Result<Value> {
        let (zone, name) = called.split_once('/').map_or((None, called), |(zone, name)| (Some(zone), name));
        let (soon, latest, mut progress) = (Deadline::after(START / 20), Deadline::after(START), Progress::default());
        loop {
            let mut all = client.list("/meshes/default/meshservices", usize::MAX)?;
            all.retain(|one| zone.is_none_or(|zone| zone == label(one, ZONE)) && one["spec"]["ports"][0].is_object());
            all.sort_by_key(|one| (one["spec"]["state"] != "Available", label(one, ZONE) != self.zone));
            if let Some(found) = all.iter().find(|one| display_name(one) == name) {
                return Ok(found.clone());
            }
            let advice = match nearest(name, &Vec::from_iter(all.iter().map(display_name))) {
                Some(near) if soon.has_passed() => format!("Did you mean {near}?"),
                _ if latest.has_passed() => "Start it first, with --port; `ursactl get services` lists the others".to_owned(),
                _ => {
                    progress.show(&format!("waiting for the service {called} to start"));
                    std::thread::sleep(POLL);
                    continue;
                }
            };
            return Err(Error::new(
                FailureExitCode::NotFound,
                format!("--calls: the demo has no service {called}. {advice}"),
            ));
        }
    }

    /// Starts the program into `child` when the sidecar is ready, and returns its exit code.
    async fn program(&self, ip: Ipv4Addr, variables: &BTreeMap<String, String>, log: &Path, child: &mut Option<Child>) -> Result<i32> {
        let ready = async {
            while !is_ready(ip).await.unwrap_or(false) {
                Deadline::after(POLL).passed().await;
            }
        };
        within(START, ready)
            .await
            .map_err(|_| Error::failed(format!("the sidecar is not ready: {} says why", log.display())))?;
        let Self { name, zone, .. } = self;
        note(&format!(
            "{name} is in zone {zone}. Each call needs a permission: ursactl allow CALLER SERVICE"
        ));
        variables
            .iter()
            .for_each(|(variable, value)| note(&format!("  {variable}={value}")));
        let (program, arguments) = self
            .command
            .split_first()
            .ok_or_else(|| Error::usage("name the program after --"))?;
        let cannot = |error| Error::usage(format!("cannot run {}: {error}", program.display()));
        let started = Command::new(program).args(arguments).envs(variables).spawn().map_err(cannot)?;
        let status: ExitStatus = child.insert(started).wait().await.map_err(cannot)?;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
    }
}

/// Returns a command that ends even if this process is killed, where the machine has `setpriv`.
fn ending_with_us(program: &Path) -> Command {
    let setpriv = Path::new("/usr/bin/setpriv");
    if !setpriv.is_file() {
        return Command::new(program);
    }
    let mut command = Command::new(setpriv);
    command.arg("--pdeathsig=TERM").arg(program);
    command
}

async fn is_ready(sidecar: Ipv4Addr) -> std::io::Result<bool> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect((sidecar, READINESS_PORT)).await?;
    stream.write_all(b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n").await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(status.ends_with(b" 200"))
}

/// Asks a process to end if it still runs, and kills it after [`GRACE`].
async fn stop(child: &mut Child) {
    let Some(id) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) else {
        return;
    };
    if kill_process(id, Signal::TERM).is_err() || within(GRACE, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}
