//! Computes the address ranges of a Kubernetes cluster for on-demand mode. A sidecar's first
//! connection to an address in these ranges waits for the control plane.
//!
//! Every sidecar gets the ranges, so they should be few and rarely change. They must not include
//! internet addresses or Pods outside of the mesh.

use std::net::IpAddr;

use super::VipDirectory;
use crate::ranges::CidrRange;

/// Maximum number of cluster IPs that are sent to sidecars individually. With more IPs, CIDR ranges are sent instead. The benefit is that a
/// new Service inside a range needs no sidecar update. The cost is that the first call to a non-mesh Service inside a range also waits for
/// the control plane.
const MAX_LISTED: usize = 256;
/// The prefix length of the widest possible range of IPv4 cluster IPs. Source: Kubernetes, `--service-cluster-ip-range`, which allows at
/// most 20 host bits.
const WIDEST: u32 = 12;
/// The prefix length of the widest range of IPv6 cluster IPs that is covered as one: a subnet.
const WIDEST_IPV6: u32 = 64;

impl VipDirectory {
    /// Returns ranges that hold the cluster IPs and Pod addresses of all destinations.
    pub(crate) fn cluster_ranges(&self) -> Vec<CidrRange> {
        let is_cluster_ip = |address: &IpAddr| !self.virtual_ips.contains(*address) && !self.is_of_pod(*address);
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = self.addresses().filter(is_cluster_ip).partition(IpAddr::is_ipv4);
        let pods = self.pods.iter().copied().map(CidrRange::only).collect();
        [cover(&ipv4, WIDEST), cover(&ipv6, WIDEST_IPV6), pods].concat()
    }
}

/// Returns CIDR ranges that cover the sorted cluster IPs of one family. Each range is as small as possible, so it lies within the cluster's
/// Service range.
fn cover(addresses: &[IpAddr], widest: u32) -> Vec<CidrRange> {
    let groups = addresses.chunk_by(|a, b| addresses.len() > MAX_LISTED && CidrRange::around(*a, widest).contains(*b));
    let range = |group: &[IpAddr]| {
        let (first, last) = (*group.first()?, *group.last()?);
        (widest..=128)
            .rev()
            .map(|bits| CidrRange::around(first, bits))
            .find(|range| range.contains(last))
    };
    groups.filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_cluster_ips_are_listed_and_many_become_cidr_ranges() {
        let covered = |addresses: Vec<IpAddr>, widest| Vec::from_iter(cover(&addresses, widest).into_iter().map(String::from));
        let from =
            |first: [u8; 4], count: u32| (0..count).map(move |step| IpAddr::from((u32::from_be_bytes(first) + 7 * step).to_be_bytes()));
        assert_eq!(
            covered(from([10, 96, 0, 10], 2).collect(), WIDEST),
            ["10.96.0.10/32", "10.96.0.17/32"]
        );
        let many = from([10, 96, 0, 10], 300).chain(from([172, 20, 1, 9], 1));
        assert_eq!(covered(many.collect(), WIDEST), ["10.96.0.0/20", "172.20.1.9/32"]);
        let many = (0..300_u16).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last]));
        assert_eq!(covered(many.collect(), WIDEST_IPV6), ["fd00::/119"]);
    }
}
