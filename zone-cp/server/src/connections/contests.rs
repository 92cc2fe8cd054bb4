//! Handles two proxies that claim the same name. The newer proxy wins, but only a limited number of
//! times per period. Otherwise both would keep losing their streams.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use ursa_zone_world::proxy::{ProxyId, ProxyProcess};

/// Maximum number of times within [`SWAP_WINDOW`] that a proxy may take the name of a connected
/// proxy. After that, the connected proxy keeps the name.
pub const MAX_SWAPS: usize = 3;
/// The time window for [`MAX_SWAPS`]. The same limit applies when two zones claim the same zone name.
pub const SWAP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of names whose swaps are remembered. Names without recent swaps are forgotten first.
const MAX_CONTESTED: usize = 4_096;

/// Two proxies claim the same name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "another proxy calls itself {proxy} and stays: it is connected from {incumbent}, this one comes from {newcomer}, and the name changed hands {MAX_SWAPS} times within a minute; give each proxy a name of its own"
)]
pub struct Contested {
    proxy: ProxyId,
    pub(super) incumbent: ProxyProcess,
    newcomer: ProxyProcess,
}

/// Counts how often processes take a proxy's name from each other, to stop two proxies from swapping for ever.
#[derive(Debug, Default)]
pub(super) struct Contests(BTreeMap<ProxyId, Swaps>);

/// The times at which a name passed from one process to another.
#[derive(Debug, Default)]
struct Swaps {
    times: VecDeque<Instant>,
    /// Whether the conflict was logged.
    told: bool,
}

impl Swaps {
    fn forget_old(&mut self, now: Instant) {
        self.times.retain(|at| now.duration_since(*at) < SWAP_WINDOW);
        if self.times.is_empty() {
            self.told = false;
        }
    }
}

impl Contests {
    /// Checks whether a new proxy may take the name of the connected proxy.
    pub(super) fn check(&mut self, proxy: &ProxyId, incumbent: &ProxyProcess, newcomer: &ProxyProcess) -> Result<(), Box<Contested>> {
        self.contest(proxy, incumbent, newcomer).map(drop)
    }

    /// Like [`Self::check`], and records the swap if the newcomer may take the name.
    pub(super) fn swap(&mut self, proxy: &ProxyId, incumbent: &ProxyProcess, newcomer: &ProxyProcess) -> Result<(), Box<Contested>> {
        if let Some(swaps) = self.contest(proxy, incumbent, newcomer)? {
            swaps.times.push_back(Instant::now());
        }
        Ok(())
    }

    /// Checks whether the newcomer may take a proxy's name, and returns the recent swaps of that name. Returns `None` if the incumbent and
    /// the newcomer are the same process.
    fn contest(
        &mut self,
        proxy: &ProxyId,
        incumbent: &ProxyProcess,
        newcomer: &ProxyProcess,
    ) -> Result<Option<&mut Swaps>, Box<Contested>> {
        if incumbent.is_same(newcomer) {
            return Ok(None);
        }
        let now = Instant::now();
        if self.0.len() >= MAX_CONTESTED {
            self.0.retain(|_, swaps| {
                swaps.forget_old(now);
                !swaps.times.is_empty()
            });
            if self.0.len() >= MAX_CONTESTED {
                self.0.pop_first();
            }
        }
        let swaps = self.0.entry(proxy.clone()).or_default();
        swaps.forget_old(now);
        if swaps.times.len() < MAX_SWAPS {
            return Ok(Some(swaps));
        }
        let contested = Contested {
            proxy: proxy.clone(),
            incumbent: incumbent.clone(),
            newcomer: newcomer.clone(),
        };
        if !swaps.told {
            swaps.told = true;
            tracing::warn!("{contested}");
        }
        Err(Box::new(contested))
    }
}
