//! Ranges of IP addresses, and the setting that says from which ranges a zone takes its virtual IPs.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use serde::{Deserialize, Serialize};
use ursa_model::Kind;

/// The prefix lengths of a range of virtual IPs. The smallest range holds 65,024 services.
const VIRTUAL_BITS: RangeInclusive<u32> = 8..=16;
/// The ranges to which no connection can be redirected: this network, loopback, link-local, multicast and broadcast (RFC 6890).
const UNUSABLE: [([u8; 4], u32); 5] = [
    ([0; 4], 8),
    ([127, 0, 0, 0], 8),
    ([169, 254, 0, 0], 16),
    ([224, 0, 0, 0], 4),
    ([255; 4], 32),
];

/// A CIDR range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CidrRange {
    pub first: IpAddr,
    /// The length of the prefix.
    pub bits: u32,
}

impl CidrRange {
    /// Returns the range with a prefix of at most `bits` that holds the address.
    pub fn around(address: IpAddr, bits: u32) -> Self {
        let first = match address {
            IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() & !u32::MAX.checked_shr(bits).unwrap_or(0)).into(),
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::MAX.checked_shr(bits).unwrap_or(0)).into(),
        };
        let bits = bits.min(if address.is_ipv4() { 32 } else { 128 });
        Self { first, bits }
    }

    /// Returns the range that holds only this address.
    pub fn only(address: IpAddr) -> Self {
        Self::around(address, 128)
    }

    pub fn contains(self, address: IpAddr) -> bool {
        Self::around(address, self.bits) == self
    }

    fn overlaps(self, other: Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }
}

impl fmt::Display for CidrRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.bits)
    }
}

impl From<CidrRange> for String {
    fn from(range: CidrRange) -> Self {
        range.to_string()
    }
}

impl TryFrom<String> for CidrRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parts = text
            .split_once('/')
            .and_then(|(first, bits)| first.parse().ok().zip(bits.parse().ok()));
        let range = parts.map(|(first, bits)| Self { first, bits });
        range
            .filter(|range| range.contains(range.first))
            .ok_or_else(|| format!("{text:?} must be the first address of a range and its prefix length, such as 241.0.0.0/8"))
    }
}

/// The range of virtual IPs for each kind of destination. Source of the defaults: Kuma, `ipam` in `pkg/config/app/kuma-cp/config.go`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VirtualIpRanges {
    pub mesh_service: CidrRange,
    pub mesh_external_service: CidrRange,
    pub mesh_multi_zone_service: CidrRange,
}

impl Default for VirtualIpRanges {
    fn default() -> Self {
        let range = |octet: u8| CidrRange::around([octet, 0, 0, 0].into(), 8);
        Self {
            mesh_service: range(241),
            mesh_external_service: range(242),
            mesh_multi_zone_service: range(243),
        }
    }
}

impl VirtualIpRanges {
    pub fn all(&self) -> [CidrRange; 3] {
        [self.mesh_service, self.mesh_external_service, self.mesh_multi_zone_service]
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.all().iter().any(|range| range.contains(address))
    }

    pub(crate) fn of_kind(&self, kind: Kind) -> Option<CidrRange> {
        match kind {
            Kind::MeshService => Some(self.mesh_service),
            Kind::MeshExternalService => Some(self.mesh_external_service),
            Kind::MeshMultiZoneService => Some(self.mesh_multi_zone_service),
            _ => None,
        }
    }

    /// Returns the flag of `dataplane transparent-proxy install` for these ranges. The defaults need none, which suits older sidecars.
    pub fn flag(&self) -> Option<String> {
        (*self != Self::default()).then(|| format!("--virtual-ips={}", self.all().map(String::from).join(",")))
    }

    /// Returns a message for each range that cannot be used.
    pub fn problems(&self) -> Vec<String> {
        let problem = |(index, range): (usize, CidrRange)| {
            if !range.first.is_ipv4() || !VIRTUAL_BITS.contains(&range.bits) {
                return Some(format!(
                    "virtual_ips: {range} must be an IPv4 range with a prefix length from 8 to 16"
                ));
            }
            let unusable = UNUSABLE.map(|(first, bits)| CidrRange::around(first.into(), bits));
            let other = self
                .all()
                .into_iter()
                .take(index)
                .chain(unusable)
                .find(|other| other.overlaps(range))?;
            Some(format!("virtual_ips: {range} overlaps {other}: choose another range"))
        };
        self.all().into_iter().enumerate().filter_map(problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_ip_range_is_validated_and_applied() {
        let read = |range: &str| serde_json::from_value::<VirtualIpRanges>(serde_json::json!({"mesh_service": range}));
        for (range, words) in [
            ("198.18.0.1/16", "first address"),
            ("198.18.0.0", "first address"),
            ("198.18.0.0/33", "first address"),
            ("198.18.0.0/17", "from 8 to 16"),
            ("0.0.0.0/0", "from 8 to 16"),
            ("fd00::/16", "IPv4"),
            ("242.7.0.0/16", "242.0.0.0/8 overlaps 242.7.0.0/16"),
            ("127.1.0.0/16", "overlaps 127.0.0.0/8"),
        ] {
            let problems = read(range).map_or_else(|error| error.to_string(), |ranges| ranges.problems().concat());
            assert!(problems.contains(words), "{range}: {problems}");
        }
        let moved = read("198.18.0.0/16").unwrap();
        assert!(moved.problems().is_empty() && moved.contains([198, 18, 255, 1].into()) && !moved.contains([241, 0, 1, 1].into()));
        assert_eq!(moved.flag().unwrap(), "--virtual-ips=198.18.0.0/16,242.0.0.0/8,243.0.0.0/8");
        assert_eq!(VirtualIpRanges::default().flag(), None);
    }
}
