//! Runs three members of one system as processes on loopback. The system is `global-cp`, its store alone, or etcd. All systems
//! use TLS between members and to clients, and have default settings otherwise.
//!
//! Dropping the cluster ends all members. Source: `global-cp --help`; etcd's configuration flags (Debian's package etcd-server).
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{POLL, PollOutcome, ProcessFleet, ProcessSpec, ports, wait_until};

use super::client::{BenchMemberEndpoint, MESH};
use super::load::{LoadMeasurement, LoadOperation, WARM_UP};
use super::member;
use super::usage::ProcessUsage;

/// Time limit for a member to start.
const START: Duration = Duration::from_secs(60);
/// etcd's usual ports.
const ETCD_CLIENT: u16 = 2379;
const ETCD_PEER: u16 = 2380;
const ETCD_METRICS: u16 = 2381;

/// A file system in memory, on Linux.
pub const MEMORY: &str = "/dev/shm";

/// The system that a cluster runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemUnderTest {
    /// Ursa's `global-cp`, with its REST API.
    Ursa,
    /// `global-cp` with its data on an in-memory file system, where fsync costs nothing. It shows the rate at which the CPU becomes the
    /// limit.
    Memory,
    /// The store of global-cp without its REST API. The load is generated inside the leader's process.
    Inside,
    /// etcd, for comparison.
    Etcd,
}

impl SystemUnderTest {
    /// The system's name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ursa => "ursa",
            Self::Memory => "ram",
            Self::Inside => "store",
            Self::Etcd => "etcd",
        }
    }
}

/// The paths of the programs and of the run's data.
#[derive(Clone, Debug)]
pub struct StoreBenchPaths {
    /// The built global-cp.
    pub global_cp: PathBuf,
    /// etcd, if it is installed.
    pub etcd: Option<PathBuf>,
    /// strace, if it is installed.
    pub strace: Option<PathBuf>,
    /// Folder for the data of the benchmark run. It must be on the disk that you want to measure.
    pub data: PathBuf,
    /// Second byte of every member's IP address. Two benchmark runs with different values do not conflict.
    pub network: u8,
}

/// One member of a benchmark cluster.
#[derive(Clone, Debug)]
pub struct BenchMember {
    /// The member's ID, from 1.
    pub id: u64,
    /// Name of the process and its folder.
    pub name: String,
    /// The member's IP address.
    pub ip: Ipv4Addr,
}

/// Three running members of one system. Dropping it stops them.
#[derive(Debug)]
pub struct BenchCluster {
    /// The system that the members run.
    pub system: SystemUnderTest,
    /// The cluster's members.
    pub members: Vec<BenchMember>,
    /// The members' processes.
    pub fleet: ProcessFleet,
    dir: PathBuf,
    token: Option<std::sync::Arc<str>>,
    /// The in-memory data folder, if there is one. It is the last field, so that it is removed after the processes have stopped.
    _in_memory: Option<InMemory>,
}

/// A folder in memory that is removed on drop.
#[derive(Debug)]
struct InMemory(PathBuf);

impl Drop for InMemory {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

impl BenchCluster {
    /// Starts three members in `data/NAME` and waits until they accept writes. If `traced` is set, each member runs under strace, which
    /// records every disk sync in a `.syncs` file in that folder.
    ///
    /// # Errors
    /// If a program is missing, an address is in use, or a member does not start.
    pub async fn start(system: SystemUnderTest, places: &StoreBenchPaths, name: &str, traced: bool) -> anyhow::Result<Self> {
        let in_memory =
            (system == SystemUnderTest::Memory).then(|| InMemory(Path::new(MEMORY).join(format!("ursa-bench-{}", std::process::id()))));
        let dir = in_memory.as_ref().map_or_else(|| places.data.join(name), |folder| folder.0.clone());
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let net = match system {
            SystemUnderTest::Ursa => 1,
            SystemUnderTest::Etcd => 2,
            SystemUnderTest::Inside => 3,
            SystemUnderTest::Memory => 4,
        };
        let members: Vec<BenchMember> = (1..=3)
            .map(|id| BenchMember {
                id,
                name: format!("{}-{id}", system.name()),
                ip: Ipv4Addr::new(127, places.network, net, u8::try_from(id).unwrap_or_default()),
            })
            .collect();
        let mut cluster = Self {
            system,
            members,
            fleet: ProcessFleet::new(&dir)?,
            dir,
            token: None,
            _in_memory: in_memory,
        };
        cluster.require_free()?;
        cluster.make_certificates(&places.global_cp).await?;
        for member in &cluster.members {
            let mut spec = match system {
                SystemUnderTest::Ursa | SystemUnderTest::Memory => cluster.global_cp(places, member)?,
                SystemUnderTest::Inside => cluster.store(member)?,
                SystemUnderTest::Etcd => cluster.etcd(places, member)?,
            };
            if traced {
                spec = under_strace(spec, places, &cluster.syncs_file(member))?;
            }
            cluster.fleet.start(spec)?;
        }
        for member in &cluster.members {
            cluster.fleet.wait_ready(&member.name, START).await?;
        }
        cluster.prepare().await?;
        Ok(cluster)
    }

    /// Waits until the members are idle and their files are on the disk. A snapshot can outlast the load, and would slow the next measurement.
    ///
    /// # Errors
    /// If a member stays busy, or the disk fails.
    pub async fn wait_idle(&self) -> anyhow::Result<()> {
        const WINDOW: Duration = Duration::from_millis(250);
        let is_idle = |used: &ProcessUsage| used.cpu_s < 0.1 * WINDOW.as_secs_f64() && used.disk_bytes < 1 << 20;
        let look = async || {
            let before = self.usage()?;
            let synced = tokio::process::Command::new("sync").arg("-f").arg(&self.dir).status().await?;
            anyhow::ensure!(synced.success(), "cannot sync {}", self.dir.display());
            pause_until(Instant::now() + WINDOW).await;
            let used = Vec::from_iter(self.usage()?.iter().zip(&before).map(|(now, before)| now.since(before)));
            Ok(PollOutcome::when(used.iter().all(is_idle), (), || format!("{used:?}")))
        };
        wait_until(&format!("{} is idle", self.system.name()), START, POLL, look)
            .await
            .map(drop)
    }

    /// Returns the file in which strace records the syncs of a member.
    #[must_use]
    pub fn syncs_file(&self, member: &BenchMember) -> PathBuf {
        self.dir.join(format!("{}.syncs", member.name))
    }

    /// A member's own folder.
    #[must_use]
    pub fn data_of(&self, member: &BenchMember) -> PathBuf {
        self.dir.join(&member.name)
    }

    fn require_free(&self) -> anyhow::Result<()> {
        let ports: &[u16] = match self.system {
            SystemUnderTest::Ursa | SystemUnderTest::Memory => &[port::API, port::CLUSTER, port::KDS, port::DIAGNOSTICS],
            SystemUnderTest::Inside => &[port::CLUSTER, port::DIAGNOSTICS],
            SystemUnderTest::Etcd => &[ETCD_CLIENT, ETCD_PEER, ETCD_METRICS],
        };
        let wanted = self
            .members
            .iter()
            .flat_map(|m| ports.iter().map(|port| ((m.ip, *port).into(), m.name.as_str())));
        Ok(ports::require_free(wanted)?)
    }

    /// Creates a CA and a certificate for each member. Ursa and etcd get the same kind of certificate.
    async fn make_certificates(&self, global_cp: &Path) -> anyhow::Result<()> {
        let ca = self.dir.join("ca");
        let pki = async |arguments: Vec<String>| -> anyhow::Result<()> {
            let mut command = tokio::process::Command::new(global_cp);
            let done = command.arg("pki").args(&arguments).env_clear().output().await?;
            let said = String::from_utf8_lossy(&done.stderr);
            anyhow::ensure!(done.status.success(), "global-cp pki {} failed: {said}", arguments.join(" "));
            Ok(())
        };
        let path = |path: &Path| path.display().to_string();
        let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
        pki(words(&["init", "--cluster", "bench", "--out", &path(&ca)])).await?;
        for member in &self.members {
            let (id, address, out) = (member.id.to_string(), member.ip.to_string(), path(&self.pki(member)));
            pki(words(&[
                "node",
                "--ca",
                &path(&ca),
                "--id",
                &id,
                "--address",
                &address,
                "--out",
                &out,
            ]))
            .await?;
        }
        Ok(())
    }

    fn pki(&self, member: &BenchMember) -> PathBuf {
        self.dir.join(format!("{}-pki", member.name))
    }

    /// The CA of all members' certificates.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca/ca.crt")
    }

    fn global_cp(&self, places: &StoreBenchPaths, member: &BenchMember) -> anyhow::Result<ProcessSpec> {
        let at = |port: u16| SocketAddr::from((member.ip, port)).to_string();
        let pki = self.pki(member);
        let members: Vec<Value> = self
            .members
            .iter()
            .map(|m| json!({"id": m.id, "address": SocketAddr::from((m.ip, port::CLUSTER)).to_string()}))
            .collect();
        let config = json!({
            "data_dir": self.data_of(member),
            "node": {"id": member.id},
            "api": {"address": at(port::API)},
            "kds": {"address": at(port::KDS)},
            "diagnostics": {"address": at(port::DIAGNOSTICS)},
            "cluster": {
                "listen": at(port::CLUSTER), "members": members,
                "cert_file": pki.join("node.crt"), "key_file": pki.join("node.key"), "ca_file": pki.join("ca.crt"),
            },
        });
        let path = self.dir.join(format!("{}.yaml", member.name));
        std::fs::write(&path, serde_saphyr::to_string(&config)?).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(ProcessSpec::new(&member.name, &places.global_cp)
            .arg("run")
            .opt("--config", path.display())
            .ready_at((member.ip, port::DIAGNOSTICS).into(), "/ready"))
    }

    /// Builds the process specification of a member that runs only the store, without a REST API. The process is this executable, started
    /// as `bench member`.
    fn store(&self, member: &BenchMember) -> anyhow::Result<ProcessSpec> {
        let control = SocketAddr::from((member.ip, port::DIAGNOSTICS));
        let config = member::BenchMemberConfig {
            id: member.id,
            members: self.members.iter().map(|m| (m.id, (m.ip, port::CLUSTER).into())).collect(),
            control,
            data_dir: self.data_of(member),
            pki: self.pki(member),
        };
        let path = self.dir.join(format!("{}.json", member.name));
        std::fs::write(&path, serde_json::to_vec_pretty(&config)?).with_context(|| format!("cannot write {}", path.display()))?;
        let program = std::env::current_exe().context("where is this program?")?;
        Ok(ProcessSpec::new(&member.name, &program)
            .arg("member")
            .opt("--config", path.display())
            .ready_at(control, "/ready"))
    }

    fn etcd(&self, places: &StoreBenchPaths, member: &BenchMember) -> anyhow::Result<ProcessSpec> {
        let program = places.etcd.as_ref().context("etcd is not installed")?;
        let url = |ip: Ipv4Addr, port: u16| format!("https://{ip}:{port}");
        let all: Vec<String> = self
            .members
            .iter()
            .map(|m| format!("{}={}", m.name, url(m.ip, ETCD_PEER)))
            .collect();
        let pki = self.pki(member);
        let file = |name: &str| pki.join(name).display().to_string();
        let (client, peer) = (url(member.ip, ETCD_CLIENT), url(member.ip, ETCD_PEER));
        Ok(ProcessSpec::new(&member.name, program)
            .opt("--name", &member.name)
            .opt("--data-dir", self.data_of(member).display())
            .opt("--listen-client-urls", &client)
            .opt("--advertise-client-urls", &client)
            .opt("--listen-peer-urls", &peer)
            .opt("--initial-advertise-peer-urls", &peer)
            .opt("--listen-metrics-urls", format!("http://{}:{ETCD_METRICS}", member.ip))
            .opt("--initial-cluster", all.join(","))
            .opt("--cert-file", file("node.crt"))
            .opt("--key-file", file("node.key"))
            .opt("--peer-cert-file", file("node.crt"))
            .opt("--peer-key-file", file("node.key"))
            .opt("--peer-trusted-ca-file", file("ca.crt"))
            .arg("--peer-client-cert-auth")
            .opt("--logger", "zap")
            .opt("--log-level", "error")
            .ready_at((member.ip, ETCD_METRICS).into(), "/health"))
    }

    /// Creates the mesh into which the benchmark writes its secrets.
    async fn prepare(&mut self) -> anyhow::Result<()> {
        let first = self.members.first().context("no members")?.clone();
        if matches!(self.system, SystemUnderTest::Etcd | SystemUnderTest::Inside) {
            return Ok(());
        }
        let token = self.data_of(&first).join("admin-user-token");
        let token = std::fs::read_to_string(&token).with_context(|| format!("cannot read {}", token.display()))?;
        self.token = Some(token.trim().into());
        let mesh = json!({"type": "Mesh", "name": MESH});
        self.api(&first)?.put(&format!("/meshes/{MESH}"), &mesh).await?.success()?;
        Ok(())
    }

    /// The REST API of this member, as the administrator.
    ///
    /// # Errors
    /// If the CA cannot be read.
    pub fn api(&self, member: &BenchMember) -> anyhow::Result<TestHttpClient> {
        let target = HttpTarget::Tls((member.ip, port::API).into(), TlsTrustRoots::from_ca_file(&self.ca_file())?);
        Ok(TestHttpClient::new(target).with_token(self.token.as_deref().unwrap_or_default()))
    }

    /// What this member reports about itself and the others (`GET /cluster`).
    ///
    /// # Errors
    /// If the member does not answer.
    pub async fn status(&self, member: &BenchMember) -> anyhow::Result<Value> {
        let diagnostics = TestHttpClient::new(HttpTarget::Tcp((member.ip, port::DIAGNOSTICS).into())).with_deadline(Duration::from_secs(1));
        Ok(diagnostics.get_json("/cluster").await?)
    }

    /// Returns the endpoint for clients of this member.
    ///
    /// # Errors
    /// If the CA cannot be read.
    pub fn endpoint(&self, member: &BenchMember) -> anyhow::Result<BenchMemberEndpoint> {
        Ok(match self.system {
            SystemUnderTest::Ursa | SystemUnderTest::Memory => BenchMemberEndpoint::Rest {
                address: (member.ip, port::API).into(),
                trust: TlsTrustRoots::from_ca_file(&self.ca_file())?,
                token: self.token.clone().unwrap_or_default(),
            },
            SystemUnderTest::Etcd => BenchMemberEndpoint::Etcd {
                address: (member.ip, ETCD_CLIENT).into(),
                ca_file: self.ca_file(),
            },
            SystemUnderTest::Inside => bail!("a store without API has no clients but those inside it"),
        })
    }

    /// Makes a [`SystemUnderTest::Inside`] member generate load in its own process. Returns the outcome, and each member's resource usage at the
    /// start of the measured period.
    ///
    /// # Errors
    /// If the member cannot run the load.
    pub async fn load_inside(
        &self,
        member: &BenchMember,
        work: LoadOperation,
        clients: usize,
        time: Duration,
    ) -> anyhow::Result<(LoadMeasurement, Vec<ProcessUsage>)> {
        let api = TestHttpClient::new(HttpTarget::Tcp((member.ip, port::DIAGNOSTICS).into())).with_deadline(START + time);
        let load = member::LoadRequest {
            clients,
            work,
            millis: u64::try_from(time.as_millis())?,
        };
        let load = serde_json::to_value(load)?;
        let counting = Instant::now() + WARM_UP;
        let (answer, used) = tokio::join!(api.post("/load", &load), async {
            pause_until(counting).await;
            self.usage()
        });
        Ok((serde_json::from_value(answer?.success()?.json()?)?, used?))
    }

    /// Returns the endpoints of all members except `left_out`.
    ///
    /// # Errors
    /// If the CA cannot be read.
    pub fn endpoints_but(&self, left_out: Option<u64>) -> anyhow::Result<Vec<BenchMemberEndpoint>> {
        let members = self.members.iter().filter(|m| Some(m.id) != left_out);
        members.map(|m| self.endpoint(m)).collect()
    }

    /// The member that leads. Waits until there is one.
    ///
    /// # Errors
    /// If no member becomes leader in time.
    pub async fn leader(&self) -> anyhow::Result<BenchMember> {
        let what = format!("a leader of {}", self.system.name());
        let (leader, _) = wait_until(&what, START, POLL, async || {
            for member in &self.members {
                if self.leads(member).await.unwrap_or(false) {
                    return Ok(PollOutcome::Ready(member.clone()));
                }
            }
            Ok(PollOutcome::NotYet("no member says that it leads".into()))
        })
        .await?;
        Ok(leader)
    }

    async fn leads(&self, member: &BenchMember) -> anyhow::Result<bool> {
        let at = |port: u16| TestHttpClient::new(HttpTarget::Tcp((member.ip, port).into())).with_deadline(Duration::from_secs(1));
        Ok(match self.system {
            SystemUnderTest::Ursa | SystemUnderTest::Memory => {
                let seen = self.status(member).await?;
                seen["leader"].as_u64() == Some(member.id) && seen["quorum"].as_bool() == Some(true)
            }
            SystemUnderTest::Inside => {
                let seen = at(port::DIAGNOSTICS).get_json("/status").await?;
                serde_json::from_value::<member::BenchMemberStatus>(seen)?.leads
            }
            SystemUnderTest::Etcd => {
                let text = at(ETCD_METRICS).get("/metrics").await?.success()?.text();
                text.lines().any(|line| line == "etcd_server_is_leader 1")
            }
        })
    }

    /// Returns the resource usage of each member so far, in the order of `members`.
    ///
    /// # Errors
    /// If a member is not running.
    pub fn usage(&self) -> anyhow::Result<Vec<ProcessUsage>> {
        let pids = self.fleet.pids();
        self.members
            .iter()
            .map(|member| match pids.iter().find(|(name, _)| *name == member.name) {
                Some((_, pid)) => ProcessUsage::of(*pid),
                None => bail!("{} does not run", member.name),
            })
            .collect()
    }

    /// Waits until this member is ready. Returns how long that took.
    ///
    /// # Errors
    /// If the member exits, or is not ready by the deadline.
    pub async fn wait_ready(&self, member: &BenchMember) -> anyhow::Result<Duration> {
        self.fleet.wait_ready(&member.name, START * 2).await
    }
}

/// Wraps `spec` in strace, which records every sync. With `-D`, the program stays our child and gets our signals. With
/// `--seccomp-bpf`, other system calls are not slowed down.
fn under_strace(spec: ProcessSpec, places: &StoreBenchPaths, to: &Path) -> anyhow::Result<ProcessSpec> {
    let strace = places.strace.as_ref().context("strace is not installed")?;
    let mut traced = ProcessSpec::new(&spec.name, strace)
        .arg("-D")
        .arg("-f")
        .arg("--seccomp-bpf")
        .arg("-qq")
        .arg("-ttt")
        .arg("-e")
        .arg("trace=fsync,fdatasync,sync_file_range,msync,sync,syncfs")
        .opt("-o", to.display())
        .arg(spec.program.display().to_string());
    traced.args.extend(spec.args);
    traced.ready = spec.ready;
    Ok(traced)
}
