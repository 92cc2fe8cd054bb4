//! The background load during every fault: traffic between workloads, and writes and reads at every node of the global control plane.
//!
//! A single failed request fails the scenario, whatever fault was active. [`ursa_harness::traffic`] generates the load, and
//! [`ursa_harness::oracles::registers`] checks the history of writes and reads.
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use ursa_harness::client::{ConnectionMode, TestHttpClient};
use ursa_harness::mesh::topology::MESH;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, describe, echo_reply};
use ursa_harness::oracles::streams::{AcknowledgedWrite, ChangeLogExceptions};
use ursa_harness::oracles::{self, registers::RegisterHistory};
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::TimingRow;
use ursa_harness::times::DurationHistogram;
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::follow::ChangeLogFollowers;
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan, ResponseValidator};
use ursa_harness::traffic::pairs::{ProxyPairTraffic, RATE};
use ursa_harness::traffic::probe::{self, WriteProbe};
use ursa_harness::traffic::registers::{self, RegisterClientStats, RegisterClients, WriteRetryPolicy};
use ursa_harness::traffic::sightings::ClusterStatusPoller;
use ursa_harness::traffic::views::ReplicaComparer;
use ursa_harness::traffic::waits::{self, ZoneWaitWriter};

/// The clients that write and read. The first group retries a write that gets no answer, and the second never does. Without a
/// retry, the outcome of a write may stay unknown, but all readers must see the same outcome.
const CLIENTS: [Clients; 2] = [
    Clients {
        name: "again",
        retry: WriteRetryPolicy::SameId,
        writers: 2,
        readers: 2,
    },
    Clients {
        name: "once",
        retry: WriteRetryPolicy::Never,
        writers: 1,
        readers: 1,
    },
];
/// Operations per second of each writer and each reader.
const OPERATIONS: u32 = 25;

struct Clients {
    name: &'static str,
    retry: WriteRetryPolicy,
    /// Number of writers, each with a key of its own.
    writers: u32,
    /// Number of readers, each of which reads all keys.
    readers: u32,
}

/// Returns the background traffic flows. Each has a name (caller and callee), a request, and the zone that must answer the request.
fn pairs(demo: &DemoMesh) -> [(&'static str, RequestTemplate, &'static str); 2] {
    [
        ("frontend (east) -> backend (west)", demo.call(), "west"),
        ("frontend (east) -> backend (east)", demo.call().with("x-canary", "yes"), "east"),
    ]
}

fn answered_in(zone: &'static str) -> ResponseValidator {
    Arc::new(move |answer| {
        let said = echo_reply(answer)?;
        if said.zone == zone {
            Ok(said.instance)
        } else {
            Err(format!("answered by {} instead of {zone}: {}", said.instance, describe(answer)))
        }
    })
}

/// Applies the policies that the background traffic needs. They permit the calls, route calls with the canary header to zone east, and
/// route all other calls to zone west. Waits until the policies take effect.
///
/// # Errors
/// If a resource is refused or does not take effect.
pub async fn open_the_way(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.apply("allow-frontend.yaml").await?;
    demo.apply("mesh-http-route-header.yaml").await?;
    for (name, template, zone) in pairs(demo) {
        let judge = answered_in(zone);
        wait_through(&format!("{name} is answered"), WAIT_TIMEOUT, POLL, async || {
            let mut outcome = LoadGenerator::exactly(
                LoadPlan {
                    name: name.into(),
                    template: template.clone(),
                    rate: RATE,
                    mode: ConnectionMode::KeptAlive,
                    judge: judge.clone(),
                },
                5,
            )
            .await;
            let why = outcome.failures.pop().map(|f| f.why);
            Ok(PollOutcome::when(why.is_none(), (), || why.unwrap_or_default()))
        })
        .await?;
    }
    Ok(())
}

/// The running traffic and clients. Dropping this value stops them and discards their results.
#[derive(Debug)]
pub struct BackgroundTraffic {
    pairs: ProxyPairTraffic,
    /// The running groups of clients that write and read test resources (registers), in the order of [`CLIENTS`]. Empty if the scenario
    /// writes nothing.
    registers: Vec<RegisterClients>,
    /// The clients that follow the change history (not Raft followers). `None` if the scenario writes nothing.
    followers: Option<ChangeLogFollowers>,
    /// The recorder of the nodes' cluster status. `None` if the scenario writes nothing.
    sightings: Option<ClusterStatusPoller>,
    /// The task that checks that all nodes have the same content at the same revision. `None` if the scenario writes nothing.
    views: Option<ReplicaComparer>,
    /// The clients that write with `?wait`, and so wait for the zones to store each write. `None` if the scenario writes nothing.
    waits: Option<ZoneWaitWriter>,
    nodes: Vec<TestHttpClient>,
}

impl BackgroundTraffic {
    /// Starts the traffic between workloads. If `registers` is set, also starts the clients that write and read test resources (registers),
    /// whose names are derived from that value.
    ///
    /// # Errors
    /// If a control plane's credentials cannot be read, or a node does not answer.
    pub async fn start(demo: &DemoMesh, registers: Option<&str>) -> anyhow::Result<Self> {
        let modes = [ConnectionMode::KeptAlive, ConnectionMode::NewConnection];
        let plans = pairs(demo).into_iter().zip(modes).map(|((name, template, zone), mode)| LoadPlan {
            name: name.into(),
            template,
            rate: RATE,
            mode,
            judge: answered_in(zone),
        });
        let pairs = ProxyPairTraffic::start(plans.collect());
        let nodes = demo.nodes()?;
        let start = |name: &str, clients: &Clients| {
            RegisterClients::start(registers::RegisterLoadPlan {
                nodes: nodes.clone(),
                mesh: MESH.into(),
                name: format!("register-{name}-{}", clients.name),
                writers: clients.writers,
                readers: clients.readers,
                rate: OPERATIONS,
                retry: clients.retry,
            })
        };
        // Start the clients that follow the change history first. They must receive every write, so the writers start after them.
        let followers = match registers {
            Some(_) => Some(ChangeLogFollowers::begin(&nodes, MESH).await?),
            None => None,
        };
        let sightings = registers.map(|_| ClusterStatusPoller::start(&nodes));
        let views = registers.map(|_| ReplicaComparer::start(&nodes, MESH));
        let waits = registers.map(|_| ZoneWaitWriter::start(&nodes, MESH));
        let registers = registers.map(|name| CLIENTS.iter().map(|clients| start(name, clients)).collect());
        let registers = registers.unwrap_or_default();
        Ok(Self {
            pairs,
            registers,
            followers,
            sightings,
            views,
            waits,
            nodes,
        })
    }

    /// Calls `look` with the writes and reads recorded so far. Only the client group that retries its writes is included.
    ///
    /// # Errors
    /// If the scenario writes nothing.
    fn so_far<T>(&self, look: impl FnOnce(&RegisterHistory) -> T) -> anyhow::Result<T> {
        Ok(self.registers.first().context("nothing is written")?.so_far(look))
    }

    /// Starts a write probe at every node. The probe writes repeatedly, to measure when the node accepts writes.
    ///
    /// # Errors
    /// If some node accepts no write now.
    pub async fn probe(&self) -> anyhow::Result<WriteProbe> {
        WriteProbe::start(&self.nodes, WAIT_TIMEOUT).await
    }

    /// Starts a write probe at every node, without waiting until a write is accepted.
    #[must_use]
    pub fn probe_at_once(&self) -> WriteProbe {
        WriteProbe::at_once(&self.nodes)
    }

    /// Starts a write probe at every node. Each write of the probe has the timeout `attempt`.
    #[must_use]
    pub fn slow_probe(&self, attempt: Duration) -> WriteProbe {
        WriteProbe::with_attempt_deadline(&self.nodes, attempt)
    }

    /// Sleeps for the time in which the background traffic sends `requests` requests.
    pub async fn pass(&self, requests: u32) {
        let mut pace = RateSchedule::every(Duration::from_secs(1) / RATE);
        for _ in 0..requests {
            pace.slot().await;
        }
    }

    /// Waits until this many more writes are acknowledged.
    ///
    /// # Errors
    /// If the writes are not acknowledged within [`WAIT_TIMEOUT`].
    pub async fn until_further(&self, writes: usize) -> anyhow::Result<()> {
        let before = self.so_far(|h| h.acknowledged())?;
        wait_through(&format!("{writes} further writes"), WAIT_TIMEOUT, POLL, async || {
            let now = self.so_far(|h| h.acknowledged())?;
            Ok(PollOutcome::when(now >= before + writes, (), || format!("{} so far", now - before)))
        })
        .await?;
        Ok(())
    }

    /// Stops the traffic and all clients, and checks their results. Returns the recorded writes and reads, which are empty if nothing was
    /// written.
    pub async fn finish(self, demo: &mut DemoMesh, during: &str) -> RegisterHistory {
        let outcomes = self.pairs.stop().await;
        let mut rows = Vec::new();
        for (name, outcome) in outcomes {
            let by: Vec<String> = outcome.counts.iter().map(|(who, n)| format!("{who} {n}")).collect();
            demo.report.verdict(
                oracles::TRAFFIC,
                &format!("{during}: no request of {name} fails"),
                outcome.failed == 0 && outcome.ok > 0,
                format!("{}; {}", outcome.summary(), by.join(", ")),
            );
            rows.push(row(during, &name, outcome.times));
        }
        // Stop the client that writes with `?wait` first. Otherwise it could write after the clients that follow the change history have
        // finished reading.
        let waited = match self.waits {
            Some(waits) => Some(waits.stop().await),
            None => None,
        };
        let mut history = RegisterHistory::default();
        let (mut writes, mut reads) = (DurationHistogram::default(), DurationHistogram::default());
        let stopped = join_all(self.registers.into_iter().map(RegisterClients::stop)).await;
        for (clients, (seen, costs)) in CLIENTS.iter().zip(stopped) {
            judge(demo, during, clients, &seen, &costs);
            writes.add(&costs.writes);
            reads.add(&costs.reads);
            history.add(seen);
        }
        if !history.writes.is_empty() {
            rows.push(row(during, "write, until acknowledged", writes));
            rows.push(row(during, "read, linearizable", reads));
            if let Some(followers) = self.followers {
                told(demo, during, followers, &history).await;
            }
            if let Some(waited) = waited {
                waited.judge(&mut demo.report, &format!("{during}: "));
            }
            if let Some(views) = self.views {
                views.stop().await.judge(&mut demo.report, &format!("{during}: "));
            }
            if let Some(sightings) = self.sightings {
                sightings.stop().await.judge(&mut demo.report, &format!("{during}: "), &[]);
            }
            remove(&self.nodes, &history).await;
        }
        demo.report.times(rows);
        history
    }
}

fn row(group: &str, name: &str, times: DurationHistogram) -> TimingRow {
    TimingRow {
        group: group.into(),
        name: name.into(),
        times,
    }
}

fn judge(demo: &mut DemoMesh, during: &str, clients: &Clients, history: &RegisterHistory, costs: &RegisterClientStats) {
    let during = format!("{during}, clients that send {}", clients.name);
    let (holds, detail) = history.verdict();
    demo.report.verdict(
        oracles::REGISTERS,
        &format!("{during}: every read lies between the last acknowledged and the last attempted write, none goes back"),
        holds,
        detail,
    );
    let open = history.writes.len() - history.acknowledged();
    match clients.retry {
        WriteRetryPolicy::SameId => drop(demo.report.verdict(
            oracles::ACKNOWLEDGED,
            &format!("{during}: every write was acknowledged in the end"),
            open == 0,
            format!("{open} open"),
        )),
        WriteRetryPolicy::Never => demo
            .report
            .fact(&format!("{during}: writes whose outcome stayed unknown"), open.to_string()),
    }
    demo.report.check(
        &format!("{during}: no call was refused as wrong"),
        costs.refusals.is_empty(),
        costs.refusals.first().cloned().unwrap_or_default(),
    );
    demo.report.fact(
        &format!("{during}: attempts without an answer"),
        format!("{} writes, {} reads", costs.failed_attempts, costs.failed_reads),
    );
}

/// Checks that the clients that follow the change history received every acknowledged write. No gap is allowed: all nodes are up by now,
/// and every scenario is shorter than the history's retention time.
async fn told(demo: &mut DemoMesh, during: &str, followers: ChangeLogFollowers, history: &RegisterHistory) {
    let acknowledged: Vec<AcknowledgedWrite> = history.with_revisions().collect();
    let newest = acknowledged.iter().map(|write| write.revision).max();
    let told = followers.stop(newest.unwrap_or_default()).await;
    let found = told.wrong(&acknowledged, &ChangeLogExceptions::default());
    let revisions: Vec<String> = told.stories.iter().map(|s| format!("{} by {}", s.told(), s.node)).collect();
    demo.report.verdict(
        oracles::STREAMS,
        &format!("{during}: followers are told every change once, in order, the same at every node, up to the last one"),
        found.is_empty() && told.stories.iter().all(|story| story.told() > 0) && !acknowledged.is_empty(),
        match found.first() {
            Some(first) => format!("{} findings, the first: {first}", found.len()),
            None => format!("revisions told: {}", revisions.join(", ")),
        },
    );
}

/// Deletes the test resources (registers) that the clients wrote.
async fn remove(nodes: &[TestHttpClient], history: &RegisterHistory) {
    let Some(node) = nodes.first() else { return };
    // Also delete the keys of writes with an unknown outcome, because those writes may have been stored.
    let keys: BTreeSet<&str> = history.writes.iter().map(|w| w.key.as_str()).collect();
    let paths: Vec<String> = keys
        .into_iter()
        .map(|key| registers::path(MESH, key))
        .chain(probe::paths())
        .chain([waits::path(MESH)])
        .collect();
    // Ignore failures, because leftover test resources do no harm.
    let _answers = join_all(paths.iter().map(|path| node.delete(path))).await;
}
