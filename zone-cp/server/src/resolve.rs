//! Resolves the DNS names of Dataplanes and zone ingresses, because Envoy is given only IP
//! addresses. A name gets addresses of both IP families if it has both. The names of external
//! servers are only checked, because a zone egress resolves them itself.
//!
//! Invariant: a name that stops resolving keeps its last address, so a DNS outage removes no endpoint.
//!
//! Kuma also resolves such names. It takes the address that sorts first as text, caches it for 10
//! s, and ignores the IP family (`pkg/xds/topology/dataplanes.go`).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream,
};
use ursa_runtime::lease::{Deadline, within};
use ursa_zone_world::{
    addresses::{ResolvedAddresses, ResolvedNames},
    world::ZoneSnapshot,
};

/// How long a resolved address is cached, as in Kuma.
const REFRESH: Duration = Duration::from_secs(10);
/// Timeout of one lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent lookups. Each occupies a thread.
const AT_ONCE: usize = 16;
/// Maximum number of DNS names to look up. Names beyond this limit stay unresolved, and this is reported for the affected proxies.
const MAX_NAMES: usize = 10_000;

/// Asks for the addresses of a name.
pub type DnsLookupFn = fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>;

/// The result of the lookup of each name.
type Round = Vec<(String, Result<ResolvedAddresses, String>)>;

/// Resolves the DNS names in a `ZoneSnapshot`, and refreshes them periodically.
pub struct DnsResolver {
    lookup: DnsLookupFn,
    /// Every name that is looked up.
    wanted: BTreeSet<String>,
    /// The subset of `wanted` that names external servers, to which only a zone egress connects.
    outside: BTreeSet<String>,
    names: Arc<ResolvedNames>,
    /// The last error for each name that does not resolve.
    failures: BTreeMap<String, String>,
    /// The names that were looked up at least once since they were added.
    tried: BTreeSet<String>,
    due: Deadline,
    /// The round of lookups in progress. It continues even if [`DnsResolver::changed`] is cancelled.
    running: Option<BoxFuture<'static, Round>>,
}

impl Default for DnsResolver {
    fn default() -> Self {
        Self::new(system)
    }
}

/// The system's resolver.
fn system(name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
    Box::pin(async move {
        let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
        Ok(found.map(|socket| socket.ip()).collect())
    })
}

impl DnsResolver {
    pub fn new(lookup: DnsLookupFn) -> Self {
        Self {
            lookup,
            wanted: BTreeSet::new(),
            outside: BTreeSet::new(),
            names: Arc::default(),
            failures: BTreeMap::new(),
            tried: BTreeSet::new(),
            due: Deadline::after(REFRESH),
            running: None,
        }
    }

    /// Returns the current addresses.
    pub fn names(&self) -> Arc<ResolvedNames> {
        self.names.clone()
    }

    /// Updates the set of names to resolve from a `ZoneSnapshot`.
    pub fn want(&mut self, world: &ZoneSnapshot) {
        let of_proxies = names_in(world);
        let outside: BTreeSet<String> = names_outside(world).difference(&of_proxies).cloned().collect();
        let wanted: BTreeSet<String> = of_proxies.into_iter().chain(outside.iter().cloned()).take(MAX_NAMES).collect();
        self.outside = outside;
        if wanted == self.wanted {
            return;
        }
        self.tried.retain(|name| wanted.contains(name));
        self.failures.retain(|name, _| wanted.contains(name));
        self.wanted = wanted;
    }

    /// Returns a message for each name that does not resolve.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.failures
            .iter()
            .map(|(name, why)| format!("the name {name} does not resolve: {why}"))
    }

    /// Waits until [`DnsResolver::names`] or [`DnsResolver::problems`] changes. Never completes if there
    /// is no name to resolve. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            let running = match &mut self.running {
                Some(running) => running,
                None => {
                    if self.wanted.is_empty() && *self.names == ResolvedNames::default() {
                        return future::pending().await;
                    }
                    if self.wanted.is_subset(&self.tried) && !self.wanted.is_empty() {
                        self.due.passed().await;
                    }
                    let lookup = self.lookup;
                    let names: Vec<String> = self.wanted.iter().cloned().collect();
                    let round = stream::iter(names)
                        .map(move |name| async move {
                            let found = resolve(lookup, &name).await;
                            (name, found)
                        })
                        .buffer_unordered(AT_ONCE)
                        .collect();
                    self.running.insert(Box::pin(round))
                }
            };
            let round = running.await;
            self.running = None;
            self.due = Deadline::after(REFRESH);
            if self.take(round) {
                return;
            }
        }
    }

    fn take(&mut self, round: Round) -> bool {
        let mut names = self.names.as_ref().clone();
        names.keep_only(&self.wanted, &self.outside);
        let mut failures = BTreeMap::new();
        for (name, found) in round.into_iter().filter(|(name, _)| self.wanted.contains(name)) {
            self.tried.insert(name.clone());
            let is_outside = self.outside.contains(&name);
            match found {
                Ok(_) if is_outside => names.mark_resolved(&name),
                Ok(found) => names.set(name, found),
                Err(why) => {
                    if is_outside {
                        names.miss(name.clone());
                    }
                    failures.insert(name, why);
                }
            }
        }
        let changed = names != *self.names || failures != self.failures;
        if names != *self.names {
            self.names = Arc::new(names);
        }
        self.failures = failures;
        changed
    }
}

async fn resolve(lookup: DnsLookupFn, name: &str) -> Result<ResolvedAddresses, String> {
    match within(LOOKUP_TIMEOUT, lookup(name.to_owned())).await {
        Ok(Ok(found)) => ResolvedAddresses::choose(found).ok_or_else(|| "it has no address".to_owned()),
        Ok(Err(err)) => Err(err.to_string()),
        Err(_) => Err(format!("no answer within {LOOKUP_TIMEOUT:?}")),
    }
}

/// Returns the addresses of proxies and ingresses that are DNS names instead of IP addresses.
fn names_in(world: &ZoneSnapshot) -> BTreeSet<String> {
    let of_mesh = |mesh: &Arc<ursa_zone_world::world::MeshSnapshot>| {
        let proxies = mesh.hostnames.values().map(String::as_str);
        // If this zone reaches other zones through an HTTP proxy, skip the names of their ingresses. The HTTP proxy resolves them.
        let direct = mesh.addresses.iter().filter(|_| mesh.relays.forward_ports.is_empty());
        let ingresses = direct.map(|a| a.spec.address.as_str());
        let names = proxies.chain(ingresses).filter(|a| !a.is_empty() && a.parse::<IpAddr>().is_err());
        names.map(str::to_owned).collect::<Vec<_>>()
    };
    world.meshes.values().flat_map(of_mesh).collect()
}

/// The names of servers outside of the mesh that an egress of this zone connects to.
fn names_outside(world: &ZoneSnapshot) -> BTreeSet<String> {
    let with_egress = world.meshes.values().filter(|mesh| !mesh.egresses.proxies.is_empty());
    let services = with_egress.flat_map(|mesh| mesh.external_services.values());
    let endpoints = services.flat_map(|service| &service.spec.endpoints);
    let names = endpoints.filter(|endpoint| endpoint.address.parse::<IpAddr>().is_err());
    names.map(|endpoint| endpoint.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A fake resolver. `good.test` changes its address at the second lookup, `gone.test` resolves only at the first, and `slow.test` never answers.
    fn lookup(name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        static GOOD: AtomicU32 = AtomicU32::new(0);
        static GONE: AtomicU32 = AtomicU32::new(0);
        let ip = |text: &str| text.parse::<IpAddr>().map_err(io::Error::other);
        Box::pin(async move {
            match name.as_str() {
                "good.test" if GOOD.fetch_add(1, Ordering::Relaxed) == 0 => Ok(vec![ip("10.0.0.9")?, ip("10.0.0.10")?]),
                "good.test" => Ok(vec![ip("10.0.0.11")?]),
                "gone.test" if GONE.fetch_add(1, Ordering::Relaxed) == 0 => Ok(vec![ip("10.0.0.2")?]),
                "slow.test" => future::pending().await,
                _ => Err(io::Error::other("no such name")),
            }
        })
    }

    #[tokio::test(start_paused = true)]
    async fn resolved_names_follow_dns_changes_and_survive_failures() {
        let mut resolver = DnsResolver::new(lookup);
        resolver.wanted = ["good.test", "gone.test", "slow.test"].map(str::to_owned).into();
        // Cancel the wait and start it again, as the reconciler does.
        assert!(within(Duration::from_secs(1), resolver.changed()).await.is_err());
        resolver.changed().await;
        let text = |r: &DnsResolver| -> Vec<String> {
            let found = ["gone.test", "good.test", "slow.test"].map(|name| Some(format!("{name}={}", r.names().get(name)?)));
            found.into_iter().flatten().collect()
        };
        assert_eq!(text(&resolver), ["gone.test=10.0.0.2", "good.test=10.0.0.10"]);
        assert_eq!(resolver.problems().count(), 1);
        resolver.changed().await;
        assert_eq!(text(&resolver), ["gone.test=10.0.0.2", "good.test=10.0.0.11"]);
        assert_eq!(resolver.problems().count(), 2);
        // For external servers, only failed lookups are kept. Their addresses change often and are not needed here.
        resolver.outside = ["good.test", "gone.test"].map(str::to_owned).into();
        resolver.names = Arc::default();
        resolver.changed().await;
        assert_eq!(text(&resolver), Vec::<String>::new());
        assert!(resolver.names().is_missing("gone.test") && !resolver.names().is_missing("good.test"));
        resolver.outside.clear();
        // Names that are no longer wanted are forgotten, and cause no wake-up.
        resolver.wanted.clear();
        resolver.changed().await;
        assert_eq!(*resolver.names(), ResolvedNames::new());
        assert!(within(Duration::from_secs(3600), resolver.changed()).await.is_err());
    }
}
