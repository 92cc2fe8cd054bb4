//! Computes the address ranges of a Kubernetes cluster for on-demand mode. A sidecar's first
//! connection to an address in these ranges waits for the control plane.
//!
//! Every sidecar gets the ranges, so they should be few and rarely change. They must not include
//! internet addresses or Pods outside of the mesh.

use std::net::Ipv4Addr;

use super::{Directory, is_virtual};

/// Maximum number of cluster IPs that are sent to sidecars individually. With more IPs, CIDR ranges are sent instead. The benefit is that a
/// new Service inside a range needs no sidecar update. The cost is that the first call to a non-mesh Service inside a range also waits for
/// the control plane.
const MAX_LISTED: usize = 256;
/// The prefix length of the widest possible range of cluster IPs. Source: Kubernetes, `--service-cluster-ip-range`, which allows at most 20
/// host bits.
const WIDEST: u32 = 12;

/// The first address of a CIDR range, and the length of its prefix.
pub type Range = (Ipv4Addr, u32);

impl Directory {
    /// Returns ranges that hold the cluster IPs and Pod addresses of all destinations.
    pub(crate) fn cluster_ranges(&self) -> Vec<Range> {
        let is_cluster_ip = |address: &Ipv4Addr| !is_virtual(*address) && !self.is_of_pod(*address);
        let cluster_ips: Vec<Ipv4Addr> = self.addresses().filter(is_cluster_ip).collect();
        let pods = self.pods.iter().map(|address| (*address, 32));
        cover(&cluster_ips).into_iter().chain(pods).collect()
    }
}

/// Returns CIDR ranges that cover the sorted cluster IPs. Each range is as small as possible, so it
/// lies within the cluster's Service range.
fn cover(addresses: &[Ipv4Addr]) -> Vec<Range> {
    let common_bits = |a: &Ipv4Addr, b: &Ipv4Addr| (a.to_bits() ^ b.to_bits()).leading_zeros();
    let groups = addresses.chunk_by(|a, b| addresses.len() > MAX_LISTED && common_bits(a, b) >= WIDEST);
    let range = |group: &[Ipv4Addr]| {
        let (first, last) = (group.first()?, group.last()?);
        let bits = common_bits(first, last);
        Some((Ipv4Addr::from_bits(first.to_bits() & (u32::MAX << (32 - bits))), bits))
    };
    groups.filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_cluster_ips_are_listed_and_many_are_covered() {
        let from = |first: [u8; 4], count: u32| (0..count).map(move |step| Ipv4Addr::from_bits(u32::from_be_bytes(first) + 7 * step));
        let few: Vec<_> = from([10, 96, 0, 10], 2).collect();
        assert_eq!(cover(&few), [(few[0], 32), (few[1], 32)]);
        let many: Vec<_> = from([10, 96, 0, 10], 300).chain(from([172, 20, 1, 9], 1)).collect();
        assert_eq!(cover(&many), [([10, 96, 0, 0].into(), 20), ([172, 20, 1, 9].into(), 32)]);
    }
}
