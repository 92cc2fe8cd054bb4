//! The disturbances, and the course of one trial: calm, the disturbance, and time to recover.
use std::time::Duration;

use clap::ValueEnum;
use futures::future::join_all;
use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::clouds::until;
use ursa_harness::processes::wait::pause_until;
use ursa_test_kit::workloads::{Code, HttpBodyProfile, PeriodicCallsHandle, ServerFault, WorkloadProtocol, WorkloadServer};

use super::Zones;
use super::chain::{Chain, Chains, INSTANCES, Instance, Layout, PERIOD, SERVICES, TIMEOUT, call};
use super::verdict::{Tally, Verdict};

/// The length of most disturbances.
const LENGTH: Duration = Duration::from_secs(5);
/// The calls of this last part of a trial must succeed.
const RECOVERED: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Disturbance {
    /// The client calls 2.5 times as often
    Burst,
    /// A few requests occupy the workers of an instance for longer than the timeout
    SlowRequests,
    /// The last service refuses all requests
    LoadShedding,
    /// An instance breaks its answers off, for a second
    BrokenAnswers,
    /// An application dies, and starts again
    DeadInstance,
    /// The applications of a service finish their requests and restart, one after the other
    Deploy,
    /// The client starts large downloads, and does not read them
    SlowReaders,
    /// The client's zone is drained
    Drain,
}

async fn pause(time: Duration) {
    pause_until(Instant::now() + time).await;
}

/// Yields an instance of the last service in each chain, with the chain's protocol.
fn last_service(chains: &mut Chains, number: u8) -> impl Iterator<Item = (WorkloadProtocol, &mut WorkloadServer)> {
    let service = SERVICES.len() - 1;
    let zone = chains.layout.zones(service)[0];
    chains.all.iter_mut().filter_map(move |chain| {
        let (_, server) = chain
            .servers
            .iter_mut()
            .find(|(one, _)| *one == Instance { service, zone, number })?;
        Some((chain.protocol, server))
    })
}

/// Lets this many instances of the last service fail for a time.
async fn fail(chains: &mut Chains, instances: u8, time: Duration, fault: impl Fn(WorkloadProtocol) -> ServerFault) {
    (0..instances).for_each(|number| last_service(chains, number).for_each(|(protocol, server)| server.fail(fault(protocol))));
    pause(time).await;
    (0..instances).for_each(|number| last_service(chains, number).for_each(|(_, server)| server.recover()));
}

async fn kill_zones(chains: &mut Chains) -> anyhow::Result<()> {
    for zone in ["east", "west"] {
        chains.clouds.signal(zone, Signal::SIGKILL)?.wait().await?;
    }
    Ok(())
}

impl Disturbance {
    /// Whether the disturbance has an effect in this layout.
    pub(super) fn fits(self, layout: Layout) -> bool {
        self != Self::Drain || layout == Layout::Failover
    }

    /// Returns the time that the chains without a mesh need to empty their queues.
    fn aftermath(self) -> Duration {
        Duration::from_secs(match self {
            Self::Drain => 2,
            Self::LoadShedding | Self::BrokenAnswers | Self::DeadInstance | Self::Deploy | Self::SlowReaders => 8,
            Self::Burst | Self::SlowRequests => 14,
        })
    }

    /// Runs one trial, and returns the verdict for each protocol.
    pub(super) async fn judge(self, chains: &mut Chains, zones: Zones) -> anyhow::Result<Vec<Verdict>> {
        // Only a running zone can begin a drain.
        if zones == Zones::Down && self != Self::Drain {
            kill_zones(chains).await?;
        }
        let before = Vec::from_iter(chains.all.iter().map(Chain::requests));
        let began = Instant::now();
        let load = Vec::from_iter(chains.all.iter().map(|chain| chain.client().call_steadily(call(), PERIOD)));
        pause(Duration::from_secs(1)).await;
        self.cause(chains).await?;
        if zones == Zones::Down && self == Self::Drain {
            kill_zones(chains).await?;
        }
        let recovery = Instant::now() + self.aftermath();
        pause_until(recovery + RECOVERED).await;
        join_all(load.into_iter().map(PeriodicCallsHandle::stop)).await;
        let tally = |index: usize| Tally::of(&chains.all[index], before[index], began, recovery);
        let verdict = |index: usize| Verdict {
            protocol: chains.all[index].protocol,
            mesh: tally(index),
            direct: tally(index + 1),
            lost_an_instance: matches!(self, Self::DeadInstance | Self::Deploy),
        };
        Ok((0..chains.all.len()).step_by(2).map(verdict).collect())
    }

    async fn cause(self, chains: &mut Chains) -> anyhow::Result<()> {
        match self {
            Self::Burst => {
                let more = Vec::from_iter(chains.all.iter().map(|chain| chain.client().call_steadily(call(), PERIOD * 2 / 3)));
                pause(LENGTH).await;
                join_all(more.into_iter().map(PeriodicCallsHandle::stop)).await;
            }
            Self::SlowRequests => {
                // Each chain must get the same number of slow requests, so they are counted, and not timed.
                last_service(chains, 0).for_each(|(_, server)| server.delay_next(2, TIMEOUT + Duration::from_secs(1)));
                pause(LENGTH).await;
            }
            Self::LoadShedding => {
                let refusal = |protocol| match protocol {
                    WorkloadProtocol::Grpc => ServerFault::GrpcStatus(Code::Unavailable),
                    WorkloadProtocol::Tcp => ServerFault::Close,
                    _ => ServerFault::Status(503),
                };
                fail(chains, INSTANCES, LENGTH, refusal).await;
            }
            Self::BrokenAnswers => fail(chains, 1, Duration::from_secs(1), |_| ServerFault::CutBody).await,
            Self::DeadInstance => {
                join_all(last_service(chains, 0).map(|(_, server)| server.stop())).await;
                pause(LENGTH).await;
                join_all(last_service(chains, 0).map(|(_, server)| server.start_again())).await;
            }
            Self::Deploy => {
                for number in 0..INSTANCES {
                    let restart = async |(_, server): (_, &mut WorkloadServer)| {
                        server.shut_down().await;
                        pause(Duration::from_secs(2)).await;
                        server.start_again().await;
                    };
                    join_all(last_service(chains, number).map(restart)).await;
                    pause(Duration::from_secs(2)).await;
                }
            }
            Self::SlowReaders => {
                let download = call()
                    .download(HttpBodyProfile::chunks(1000, 64 << 10, Duration::ZERO))
                    .stalled()
                    .deadline(2 * LENGTH);
                let start = |chain: &Chain| chain.client().clone().without_record().call_steadily(download.clone(), 2 * PERIOD);
                let downloads = Vec::from_iter(chains.all.iter().map(start));
                pause(LENGTH).await;
                join_all(downloads.into_iter().map(PeriodicCallsHandle::stop)).await;
            }
            Self::Drain => {
                let (is_done, output, notes) = chains
                    .clouds
                    .ursactl_with_notes(&["zone", "drain", "east", "--now", "--force"])
                    .await?;
                anyhow::ensure!(is_done, "the drain failed: {output}{notes}");
                let drained = Instant::now();
                chains.all.iter().for_each(|chain| chain.direct_to(|_| "west"));
                let has_moved = async || {
                    let mut west = chains
                        .all
                        .iter()
                        .flat_map(|chain| &chain.servers)
                        .filter(|(one, _)| one.zone == "west");
                    anyhow::ensure!(west.all(|(_, server)| server.requests().last().is_some_and(|last| last.received > drained)));
                    Ok(())
                };
                until("each instance in zone west gets calls", has_moved).await?;
            }
        }
        Ok(())
    }
}
