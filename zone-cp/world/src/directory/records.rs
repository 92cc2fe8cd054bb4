//! The table of hostnames and addresses that is sent to a sidecar's DNS resolver.

use std::{net::Ipv4Addr, sync::Arc};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// How long an application may remember an address, in seconds. Source: Kuma, `pkg/xds/generator/dns_generator.go`.
const TTL: u32 = 30;

/// The hostnames and addresses that a sidecar's DNS resolver serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsRecords {
    /// Hash of the content.
    pub version: Arc<str>,
    /// The records, sorted by hostname and without duplicates.
    pub all: Vec<(Arc<str>, Ipv4Addr)>,
    /// Whether the mesh has more names under `mesh.local`. The resolver asks the zone control plane for those.
    pub is_partial: bool,
}

impl DnsRecords {
    /// Creates the table. `all` must be sorted by hostname.
    pub fn new(all: impl Iterator<Item = (Arc<str>, Ipv4Addr)>, is_partial: bool) -> Self {
        let all: Vec<_> = all.collect();
        let mut hash = Sha256::new_with_prefix(if is_partial { "partial" } else { "" });
        for (hostname, address) in &all {
            hash.update(hostname.as_bytes());
            hash.update([0]);
            hash.update(address.octets());
        }
        let [a, b, c, d, e, f, g, h, ..] = <[u8; 32]>::from(hash.finalize());
        Self {
            version: format!("{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h])).into(),
            all,
            is_partial,
        }
    }

    /// Returns the records that are in both tables. These records are correct both before and after a proxy switches from one table to the
    /// other.
    pub fn common(&self, other: &Self) -> Self {
        if self.version == other.version {
            return self.clone();
        }
        let is_there = |record: &&(Arc<str>, Ipv4Addr)| other.all.binary_search(record).is_ok();
        Self::new(self.all.iter().filter(is_there).cloned(), self.is_partial)
    }

    /// Returns the table in Kuma's JSON format, plus the version. Source: Kuma, `pkg/dns/dpapi`.
    pub fn json(&self) -> Value {
        let records = self.all.iter().map(|(name, address)| json!({"name": name, "ips": [address]}));
        let mut table = json!({"version": self.version, "ttl": TTL, "records": records.collect::<Vec<_>>()});
        if self.is_partial {
            table["partial"] = true.into();
        }
        table
    }
}
