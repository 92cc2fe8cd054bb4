//! Connections to addresses outside of the mesh, by host.
//!
//! They are a detail of a workload's one edge to `passthrough`, so a crawler cannot fill the zone's edges or metrics.
use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The name of the entry that sums the hosts above [`MAX_HOSTS`].
const OTHERS: &str = "others";
/// Maximum number of hosts of one workload. Further ones are summed.
pub const MAX_HOSTS: usize = 100;
/// Maximum number of addresses that are kept for one host.
pub const MAX_ADDRESSES: usize = 16;
/// The first field of a connection's line in the [`crate::call_log`].
pub const LINE: &str = "outside\t";
/// The further fields of a connection's line.
pub const FIELDS: &str =
    "%START_TIME(%s%3f)%\t%DOWNSTREAM_LOCAL_ADDRESS%\t%FILTER_CHAIN_NAME%\t%RESPONSE_FLAGS%\t%REQUESTED_SERVER_NAME%\n";

/// The end of the name that a zone gives a host if a Pod of the mesh has its address. `WORKLOAD.NAMESPACE` comes before it.
pub const POD_SUFFIX: &str = ".pod.mesh.local";

/// The protocol that a MeshPassthrough has made Envoy detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OutsideProtocol")]
pub enum DetectedPassthroughProtocol {
    #[default]
    Unknown,
    Tls,
    Http,
}

/// The connections to one port of a host. This is also the stored form, so a new field needs a new format of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "OutsideHost")]
pub struct PassthroughHostTraffic {
    /// The host's name, or its address if the sidecar knows no name.
    pub host: String,
    pub port: u16,
    pub protocol: DetectedPassthroughProtocol,
    pub addresses: BTreeSet<IpAddr>,
    /// Connections that have ended. A host without any had open connections, or shares its address with a host that was called.
    pub connections: u64,
    /// Connections that could not be made.
    pub failed: u64,
    /// Connections that the sidecar has refused, because no MeshPassthrough allows them.
    pub blocked: u64,
}

/// Whether `name` can be a DNS name.
pub fn is_hostname(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=63).contains(&label.len()) && label.bytes().all(is_allowed) && !label.starts_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns the host and port of the Envoy cluster that a MeshPassthrough has for HTTP requests, or `None` for another cluster.
pub fn host_of_cluster(cluster: &str) -> Option<String> {
    let (protocol, rest) = cluster.strip_prefix("meshpassthrough_")?.split_once('_')?;
    let (host, port) = rest.rsplit_once('_')?;
    ["http", "http2", "grpc"].contains(&protocol).then(|| format!("{host}:{port}"))
}

impl PassthroughHostTraffic {
    /// Returns `WORKLOAD.NAMESPACE` if the host is a Pod of the mesh that was called in plain text, as at a port that it does not declare.
    pub fn pod(&self) -> Option<&str> {
        self.host.strip_suffix(POD_SUFFIX)
    }

    /// Whether this entry sums the hosts above [`MAX_HOSTS`].
    pub fn is_others(&self) -> bool {
        self.port == 0
    }

    /// Whether the entry keeps to the limits. Check that for one that another process has sent.
    pub(crate) fn is_valid(&self) -> bool {
        self.addresses.len() <= MAX_ADDRESSES && (is_hostname(&self.host) || self.host.parse::<IpAddr>().is_ok())
    }

    /// Adds these connections to a list of hosts.
    pub fn add_to(&self, hosts: &mut Vec<Self>) {
        let find = |hosts: &[Self], host: &str, port| hosts.iter().position(|known| known.port == port && known.host == host);
        let has_room = hosts.len() < MAX_HOSTS || find(hosts, &self.host, self.port).is_some();
        let (host, port) = if has_room { (self.host.as_str(), self.port) } else { (OTHERS, 0) };
        let place = find(hosts, host, port).unwrap_or_else(|| {
            hosts.push(Self {
                host: host.to_owned(),
                port,
                ..Self::default()
            });
            hosts.len() - 1
        });
        let sum = &mut hosts[place];
        sum.protocol = sum.protocol.max(self.protocol);
        sum.connections = sum.connections.saturating_add(self.connections);
        sum.failed = sum.failed.saturating_add(self.failed);
        sum.blocked = sum.blocked.saturating_add(self.blocked);
        for address in self.addresses.iter().filter(|_| has_room) {
            if sum.addresses.len() < MAX_ADDRESSES {
                sum.addresses.insert(*address);
            }
        }
    }
}

/// Formats as `api.example.com:443`.
impl std::fmt::Display for PassthroughHostTraffic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host {
            _ if self.is_others() => write!(f, "hosts beyond the first {MAX_HOSTS}"),
            host if host.contains(':') => write!(f, "[{host}]:{}", self.port),
            host => write!(f, "{host}:{}", self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{TrafficSums, decode};
    use crate::ledger::EdgeTraffic;

    #[test]
    fn hosts_above_the_limit_are_summed_and_the_history_keeps_them() {
        let mut flow = EdgeTraffic::default();
        for n in 0..=255 {
            for host in ["same".to_owned(), format!("host-{n}")] {
                let addresses = [IpAddr::from([10, 0, 0, n])].into();
                PassthroughHostTraffic {
                    host,
                    port: 443,
                    addresses,
                    connections: 1,
                    ..PassthroughHostTraffic::default()
                }
                .add_to(&mut flow.counts.hosts);
            }
        }
        let hosts = flow.counts.hosts.clone();
        assert!(flow.counts.is_valid());
        assert_eq!(
            (hosts[0].connections, hosts[MAX_HOSTS].is_others(), hosts[MAX_HOSTS].connections),
            (256, true, 157)
        );
        let mut sums = TrafficSums::default();
        sums.add(flow);
        assert_eq!(decode(&sums.encode()).unwrap()[0].counts.hosts, hosts);
    }
}
