//! Assigns each destination of a mesh a virtual IP, and the hostnames from HostnameGenerators. The inputs are changes of destinations, and
//! the generators. The outputs are addresses, hostnames, and the reason why a service has no hostname. This module does no I/O.
//!
//! A virtual IP is a hash of the service's KRI, so it is the same in every zone and after a restart. If hashes collide (one pair among
//! 5,000 services, on average), the oldest service gets the address. The other services get the next free addresses, and keep them until
//! those services are deleted or the control plane restarts. Source of the order in which names are assigned: Kuma,
//! `pkg/core/resources/apis/hostnamegenerator/hostname/generator.go`. Kuma detects hostname collisions only within one resource kind; here
//! a hostname has one address across all kinds.
//!
//! Every destination has one IPv4 address, to which its hostnames resolve: the one from its cluster, or else a virtual IP. It may also have
//! an IPv6 address from its cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, OnceLock},
};

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use sha2::{Digest, Sha256};
use ursa_model::labels::K8S_CONTROLLER;
use ursa_model::{
    Kind, Kri, Resource, ResourceOrigin, Timestamp,
    kind::{
        hostname_generator::{self, HostnameGenerator},
        mesh_service::MeshServiceStatus,
    },
    labels,
};
use ursa_policy::{ParsedResource, ServiceDestination};

use crate::{
    ranges::{CidrRange, VirtualIpRanges},
    services::is_local,
};

mod cover;
mod records;
pub mod status;

pub use records::DnsRecords;

/// Number of addresses at each end of a range that are never assigned. Programs connect to such an
/// address to test whether their traffic is redirected.
const MARGIN: u32 = 256;
/// The suffix of the default hostnames. A sidecar resolves these names through the zone control
/// plane, never through a nameserver.
const DOMAIN: &str = ".mesh.local";
/// Value of `kuma.io/managed-by` on the generators of [`hostname_generator::built_in`].
pub(crate) const BUILT_IN: &str = "built-in";
/// Label of a MeshService. With the value `true`, the service is one Pod behind a headless Service.
pub const HEADLESS: &str = "k8s.kuma.io/is-headless-service";

/// HostnameGenerators, sorted by priority. If two generators produce the same hostname, the earlier one wins.
pub type HostnameGenerators = Arc<[Arc<ParsedResource<HostnameGenerator>>]>;

/// Sorts HostnameGenerators by priority. Generators that were created in a zone come before global ones. Ties are broken by age, then by
/// name.
pub fn ordered(mut all: Vec<Arc<ParsedResource<HostnameGenerator>>>) -> HostnameGenerators {
    all.sort_by_cached_key(|generator| {
        let resource = &generator.resource;
        (
            resource.origin() != Some(ResourceOrigin::Zone),
            resource.created,
            resource.name().to_owned(),
        )
    });
    all.into()
}

/// Records that a generator produced a hostname for a destination. If several destinations claim the same hostname, the claim that sorts
/// first wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    /// Index of the generator.
    generator: usize,
    created: Timestamp,
    name: Arc<str>,
    kind: Kind,
    /// The destination's display name. It is derived from `name`.
    display_name: Arc<str>,
    kri: Arc<Kri>,
}

impl Claim {
    fn is_of(&self, resource: &Resource) -> bool {
        self.kind == resource.kind() && self.name.as_ref() == resource.name()
    }
}

/// The virtual IPs and hostnames of a mesh's destinations. Cloning is cheap, and so is a change of one destination.
#[derive(Clone, Debug, Default)]
pub struct VipDirectory {
    /// The zone in which names are resolved.
    zone: Arc<str>,
    generators: HostnameGenerators,
    pub virtual_ips: VirtualIpRanges,
    addresses: RedBlackTreeMapSync<Kri, Ipv4Addr>,
    ipv6: RedBlackTreeMapSync<Kri, IpAddr>,
    /// The destinations at each address. A Pod's address has one for each of its headless Services.
    taken: RedBlackTreeMapSync<IpAddr, BTreeSet<Kri>>,
    claims: RedBlackTreeMapSync<Arc<str>, BTreeSet<Claim>>,
    /// For each parent domain of a hostname, the number of hostnames below it.
    parents: RedBlackTreeMapSync<Arc<str>, usize>,
    /// The addresses in `taken` that are those of Pods.
    pods: RedBlackTreeSetSync<IpAddr>,
    /// The hostnames outside of [`DOMAIN`].
    custom: RedBlackTreeSetSync<Arc<str>>,
    /// Counts the changes of destinations that have a hostname outside of [`DOMAIN`].
    pub(crate) custom_changes: u64,
    /// Cache of the DNS records of all destinations. It is built on first use.
    all: Arc<OnceLock<Arc<DnsRecords>>>,
}

impl VipDirectory {
    /// Builds a new directory from `destinations`, which must be sorted oldest first. A service
    /// that already has an address keeps it.
    pub fn next<'a>(&self, zone: &str, generators: HostnameGenerators, destinations: impl Iterator<Item = &'a ServiceDestination>) -> Self {
        let mut next = Self {
            zone: zone.into(),
            generators,
            virtual_ips: self.virtual_ips,
            addresses: self.addresses.clone(),
            ipv6: self.ipv6.clone(),
            taken: self.taken.clone(),
            pods: self.pods.clone(),
            ..Self::default()
        };
        for destination in destinations {
            next.change(None, Some(destination.resource()));
        }
        next
    }

    /// Applies the creation, change or deletion of a destination. Returns the display names of other destinations whose hostnames changed as a
    /// result.
    pub fn change(&mut self, before: Option<&Resource>, after: Option<&Resource>) -> BTreeSet<String> {
        self.all = Arc::default();
        // The previous owner of each affected hostname.
        let mut owners: BTreeMap<String, Option<Claim>> = BTreeMap::new();
        for (resource, is_there) in [(before, false), (after, true)] {
            for (hostname, claim) in resource.map(|resource| self.wanted(resource)).unwrap_or_default() {
                let mut claims = self.claims.get(hostname.as_str()).cloned().unwrap_or_default();
                owners.entry(hostname.clone()).or_insert_with(|| claims.first().cloned());
                if is_there {
                    claims.insert(claim);
                } else {
                    claims.remove(&claim);
                }
                if claims.is_empty() == self.claims.contains_key(hostname.as_str()) {
                    self.count_in_parents(&hostname, if is_there { 1 } else { -1 });
                }
                if !hostname.ends_with(DOMAIN) {
                    self.custom_changes += 1;
                    match claims.is_empty() {
                        true => drop(self.custom.remove_mut(hostname.as_str())),
                        false => self.custom.insert_mut(hostname.as_str().into()),
                    }
                }
                if claims.is_empty() {
                    self.claims.remove_mut(hostname.as_str());
                } else {
                    self.claims.insert_mut(hostname.into(), claims);
                }
            }
        }
        if let Some((kri, after)) = after.and_then(|after| Some((Kri::of(after)?, after))) {
            self.give_addresses(&kri, &of_cluster(after), after.label(HEADLESS) == Some("true"));
        }
        let moved = owners.iter().filter_map(|(hostname, before)| {
            let now = self.owner(hostname);
            (before.as_ref() != now).then(|| before.iter().chain(now))
        });
        let is_changed = |claim: &&Claim| before.into_iter().chain(after).any(|resource| claim.is_of(resource));
        let others = moved.flatten().filter(|claim| !is_changed(claim));
        others.map(|claim| claim.display_name.as_ref().to_owned()).collect()
    }

    /// Adds `change` to the count of each parent domain of `hostname`.
    fn count_in_parents(&mut self, mut hostname: &str, change: isize) {
        while let Some((_, parent)) = hostname.split_once('.') {
            match self.parents.get(parent).copied().unwrap_or(0).saturating_add_signed(change) {
                0 => drop(self.parents.remove_mut(parent)),
                count => self.parents.insert_mut(parent.into(), count),
            }
            hostname = parent;
        }
    }

    /// Whether a hostname lies below `domain`, which must be in lower case.
    pub fn has_names_below(&self, domain: &str) -> bool {
        self.parents.contains_key(domain)
    }

    /// Returns the claim that owns a hostname.
    fn owner(&self, hostname: &str) -> Option<&Claim> {
        self.claims.get(hostname)?.first()
    }

    /// Takes the addresses from a deleted destination.
    pub fn release(&mut self, kri: &Kri) {
        for address in self.addresses_of(kri) {
            let others: BTreeSet<Kri> = self.all_at(address).filter(|other| *other != kri).cloned().collect();
            if others.is_empty() {
                self.taken.remove_mut(&address);
                self.pods.remove_mut(&address);
            } else {
                self.taken.insert_mut(address, others);
            }
        }
        self.addresses.remove_mut(kri);
        self.ipv6.remove_mut(kri);
        self.all = Arc::default();
    }

    fn give_addresses(&mut self, kri: &Kri, of_cluster: &[IpAddr], is_pod: bool) {
        let earlier = self.address(kri).map(IpAddr::V4);
        if earlier.is_some() && of_cluster.is_empty() {
            return;
        }
        self.release(kri);
        for address in of_cluster {
            // The cluster decides who has its addresses. Only a virtual IP of another destination is not shared.
            if !self.virtual_ips.contains(*address) || !self.taken.contains_key(address) {
                self.give(kri, *address);
                if is_pod {
                    self.pods.insert_mut(*address);
                }
            }
        }
        if !self.addresses.contains_key(kri)
            && let Some(address) = earlier
                .filter(|address| self.virtual_ips.contains(*address))
                .or_else(|| self.free_virtual_ip(kri))
        {
            self.give(kri, address);
        }
    }

    fn give(&mut self, kri: &Kri, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.addresses.insert_mut(kri.clone(), address),
            IpAddr::V6(_) => self.ipv6.insert_mut(kri.clone(), address),
        }
        self.taken.insert_mut(address, self.all_at(address).chain([kri]).cloned().collect());
    }

    /// Returns the virtual IP for a new destination, or `None` if its range is full.
    fn free_virtual_ip(&self, kri: &Kri) -> Option<IpAddr> {
        let CidrRange {
            first: IpAddr::V4(first),
            bits,
        } = self.virtual_ips.of_kind(kri.kind()?)?
        else {
            return None;
        };
        let usable = u32::MAX.checked_shr(bits)?.checked_sub(2 * MARGIN)? + 1;
        let home = hash(kri) % usable;
        let mut all = (0..usable).map(|step| IpAddr::V4(Ipv4Addr::from_bits(first.to_bits() + MARGIN + (home + step) % usable)));
        all.find(|address| !self.taken.contains_key(address))
    }

    /// Returns a destination's IPv4 address, and then its IPv6 address if it has one. The section of the KRI is ignored.
    pub fn addresses_of(&self, kri: &Kri) -> impl Iterator<Item = IpAddr> + use<> {
        let ipv6 = (!self.ipv6.is_empty()).then(|| self.ipv6.get(&kri.clone().with_section("")).copied());
        self.address(kri).map(IpAddr::V4).into_iter().chain(ipv6.flatten())
    }

    /// Returns the virtual IP of a destination. The section of the KRI is ignored.
    pub fn address(&self, kri: &Kri) -> Option<Ipv4Addr> {
        if kri.section.is_empty() {
            return self.addresses.get(kri).copied();
        }
        self.addresses.get(&kri.clone().with_section("")).copied()
    }

    /// Returns the KRI of the first destination that has this address.
    pub fn at(&self, address: IpAddr) -> Option<&Kri> {
        self.all_at(address).next()
    }

    /// Returns the KRIs of all destinations that have this address.
    pub fn all_at(&self, address: IpAddr) -> impl Iterator<Item = &Kri> {
        self.taken.get(&address).into_iter().flatten()
    }

    /// Whether a Pod behind a headless Service has this address.
    pub fn is_of_pod(&self, address: IpAddr) -> bool {
        self.pods.contains(&address)
    }

    /// Returns the addresses of all destinations, sorted.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.taken.keys().copied()
    }

    /// Returns the address of a hostname. The hostname must be in lower case.
    pub fn resolve(&self, hostname: &str) -> Option<Ipv4Addr> {
        self.address(&self.owner(hostname)?.kri)
    }

    /// The hostnames that generators want to give a destination, each with its claim.
    fn wanted(&self, resource: &Resource) -> Vec<(String, Claim)> {
        let names = self.rendered(resource).filter_map(|(place, name)| Some((place, name.ok()?)));
        let Some(kri) = Kri::of(resource).map(Arc::new) else {
            return Vec::new();
        };
        let claim = |place| Claim {
            generator: place,
            created: resource.created,
            name: resource.name().into(),
            kind: resource.kind(),
            display_name: resource.display_name().into(),
            kri: kri.clone(),
        };
        names.map(|(place, name)| (name, claim(place))).collect()
    }

    /// Returns the result of each generator that selects the destination.
    fn rendered<'a>(&'a self, resource: &'a Resource) -> impl Iterator<Item = (usize, Result<String, hostname_generator::Error>)> + 'a {
        let selecting = self.generators.iter().enumerate().filter(|(_, g)| g.spec.selects(resource));
        selecting.map(|(place, generator)| (place, generator.spec.hostname(resource, &self.zone)))
    }

    /// Every hostname with its address.
    pub fn all(&self) -> Arc<DnsRecords> {
        self.all.get_or_init(|| Arc::new(self.records(self.claims.keys(), false))).clone()
    }

    /// Returns the records of these destinations.
    pub fn records_of<'a>(&self, destinations: impl Iterator<Item = &'a ServiceDestination>) -> DnsRecords {
        self.records(self.hostnames(destinations).iter(), false)
    }

    /// Returns a partial DNS table, for a resolver that asks the zone about unknown mesh names. The
    /// table includes all custom hostnames, because the resolver cannot tell them from internet
    /// names.
    pub fn partial_records<'a>(&self, destinations: impl Iterator<Item = &'a ServiceDestination>) -> DnsRecords {
        let mut hostnames = self.hostnames(destinations);
        hostnames.extend(self.custom.iter().cloned());
        self.records(hostnames.iter(), true)
    }

    /// Returns the hostnames that these destinations own.
    fn hostnames<'a>(&self, destinations: impl Iterator<Item = &'a ServiceDestination>) -> BTreeSet<Arc<str>> {
        let wanted = destinations.flat_map(|destination| self.wanted(destination.resource()));
        let owned = wanted.filter(|(hostname, claim)| self.owner(hostname).is_some_and(|owner| owner.kri == claim.kri));
        owned.map(|(hostname, _)| hostname.into()).collect()
    }

    fn records<'a>(&self, sorted: impl Iterator<Item = &'a Arc<str>>, is_partial: bool) -> DnsRecords {
        DnsRecords::new(
            sorted.filter_map(|hostname| Some((hostname.clone(), self.resolve(hostname)?))),
            is_partial,
        )
    }
}

/// Returns the addresses of a Service or Pod in this zone's Kubernetes cluster, at most one of each IP family.
pub(crate) fn of_cluster(resource: &Resource) -> Vec<IpAddr> {
    let is_ours = resource.label(labels::MANAGED_BY) == Some(K8S_CONTROLLER) && is_local(resource);
    let status: Option<MeshServiceStatus> = is_ours.then(|| resource.status().ok()).flatten();
    let all = || {
        status
            .iter()
            .flat_map(|status| &status.vips)
            .filter_map(|vip| vip.ip.parse::<IpAddr>().ok())
    };
    all().find(IpAddr::is_ipv4).into_iter().chain(all().find(IpAddr::is_ipv6)).collect()
}

/// Returns the hash that chooses a service's virtual IP.
fn hash(kri: &Kri) -> u32 {
    let hash = Sha256::digest(kri.to_string().as_bytes());
    let [a, b, c, d, ..] = *hash.as_slice() else { return 0 };
    u32::from_be_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests;
