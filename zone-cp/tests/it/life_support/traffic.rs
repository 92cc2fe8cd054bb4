//! Open-loop traffic without retries.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::{ask, http::PlainHttpConnection, named};

/// The results of the traffic.
#[derive(Clone, Debug, Default)]
pub struct TrafficOutcome {
    pub by: BTreeMap<String, u64>,
    /// Each failure, with its time since the start and its reason.
    pub failed: Vec<(Duration, String)>,
}

impl TrafficOutcome {
    pub fn right(&self) -> u64 {
        self.by.values().sum()
    }
}

/// Generates traffic at a constant `rate` of requests per second, without waiting for responses. Half of the requests open a new
/// connection, and the other half reuse connections.
pub struct TrafficGenerator {
    stop: CancellationToken,
    task: JoinHandle<()>,
    outcome: Arc<Mutex<TrafficOutcome>>,
}

type Kept = Arc<Mutex<Vec<PlainHttpConnection>>>;

impl TrafficGenerator {
    pub fn start(address: SocketAddr, rate: u32) -> Self {
        let (stop, outcome) = (CancellationToken::new(), Arc::new(Mutex::new(TrafficOutcome::default())));
        let (cancel, out) = (stop.clone(), outcome.clone());
        let task = tokio::spawn(async move {
            let began = Instant::now();
            let mut ticks = interval(Duration::from_secs(1) / rate);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let kept = Kept::default();
            let mut under_way = JoinSet::new();
            let mut count = 0_u64;
            loop {
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => break,
                    Some(_) = under_way.join_next() => {}
                    _ = ticks.tick() => {
                        count += 1;
                        let (out, kept, keeps) = (out.clone(), kept.clone(), count.is_multiple_of(2));
                        under_way.spawn(async move {
                            let at = began.elapsed();
                            let answer = if keeps { ask_kept(address, &kept).await } else { ask(address).await };
                            let mut out = out.lock();
                            match answer {
                                Ok(name) => *out.by.entry(name).or_default() += 1,
                                Err(why) => out.failed.push((at, why)),
                            }
                        });
                    }
                }
            }
            while under_way.join_next().await.is_some() {}
        });
        Self { stop, task, outcome }
    }

    pub fn so_far(&self) -> TrafficOutcome {
        self.outcome.lock().clone()
    }

    pub async fn stop(self) -> TrafficOutcome {
        self.stop.cancel();
        self.task.await.unwrap();
        self.outcome.lock().clone()
    }
}

async fn ask_kept(address: SocketAddr, kept: &Kept) -> Result<String, String> {
    let idle = {
        let mut kept = kept.lock();
        kept.retain(PlainHttpConnection::is_open);
        kept.pop()
    };
    let mut connection = match idle {
        Some(connection) => connection,
        None => PlainHttpConnection::open(address).await?,
    };
    let answer = connection.get().await;
    if answer.as_ref().is_ok_and(|a| !a.closes) {
        kept.lock().push(connection);
    }
    named(answer)
}
