//! Handles two proxies that connect under the same name. The newer proxy replaces the connected one, but only a limited number of times per
//! period. Without the limit, the two would disconnect each other forever.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use ursa_zone_world::proxy::{ProxyId, SidecarProcessIdentity};

/// Maximum number of times within [`SWAP_WINDOW`] that a proxy may take the name of a connected
/// proxy. After that, the connected proxy keeps the name.
pub const MAX_SWAPS: usize = 3;
/// The time window in which replacements of a proxy are counted towards [`MAX_SWAPS`]. The same limit applies when two zones connect under
/// the same zone name.
pub const SWAP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of proxy names for which replacements (swaps) of one process by another are remembered. Names without a recent
/// replacement are forgotten first.
const MAX_CONTESTED: usize = 4_096;

/// Two proxies claim the same name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "another proxy calls itself {proxy} and stays: it is connected from {incumbent}, this one comes from {newcomer}, and the name changed hands {MAX_SWAPS} times within a minute; give each proxy a name of its own"
)]
pub struct ProxyNameConflict {
    proxy: ProxyId,
    pub(super) incumbent: SidecarProcessIdentity,
    newcomer: SidecarProcessIdentity,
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
    pub(super) fn check(
        &mut self,
        proxy: &ProxyId,
        incumbent: &SidecarProcessIdentity,
        newcomer: &SidecarProcessIdentity,
    ) -> Result<(), Box<ProxyNameConflict>> {
        self.contest(proxy, incumbent, newcomer).map(drop)
    }

    /// Like [`Self::check`]. If the new process may replace the connected one, the replacement is also recorded.
    pub(super) fn swap(
        &mut self,
        proxy: &ProxyId,
        incumbent: &SidecarProcessIdentity,
        newcomer: &SidecarProcessIdentity,
    ) -> Result<(), Box<ProxyNameConflict>> {
        if let Some(swaps) = self.contest(proxy, incumbent, newcomer)? {
            swaps.times.push_back(Instant::now());
        }
        Ok(())
    }

    /// Checks whether a new process (`newcomer`) may replace the process that is connected under a proxy's name (`incumbent`). Returns the
    /// recent replacements under that name, or `None` if both are the same process, or the new one has taken over by a hot restart.
    fn contest(
        &mut self,
        proxy: &ProxyId,
        incumbent: &SidecarProcessIdentity,
        newcomer: &SidecarProcessIdentity,
    ) -> Result<Option<&mut Swaps>, Box<ProxyNameConflict>> {
        if incumbent.is_same(newcomer) || newcomer.succeeds(incumbent) {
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
        let contested = ProxyNameConflict {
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
