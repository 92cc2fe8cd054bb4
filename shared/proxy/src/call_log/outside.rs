//! Counts the application's connections to addresses outside of the mesh, by host ([`ursa_traffic::outside`]).
//!
//! Envoy reads no byte of these connections unless a MeshPassthrough needs it. So a host's name mostly comes from the DNS answers that this
//! process has passed to the application.
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use ursa_traffic::outside::{DetectedPassthroughProtocol, PassthroughHostTraffic, is_hostname};

use crate::admin::{EnvoyAdminClient, Error};

/// The names of at least this many of the addresses that were last used are kept, and of at most twice as many.
const MAX_ADDRESSES: usize = 2048;
/// Maximum number of names of one address.
const MAX_NAMES: usize = 8;
/// The admin request for the endpoints outside of the mesh. Envoy keeps each while it has connections.
const ENDPOINTS: &str = "/clusters?filter=%5E%28self_transparentproxy_passthrough_outbound%7Cmeshpassthrough%29_";
/// Prefix of the filter chains and clusters that a MeshPassthrough allows. The protocol follows it.
const ALLOWED: &str = "meshpassthrough_";

/// The hosts that the application has called since the last report. Clones share them.
#[derive(Clone, Default)]
pub struct OutsideHosts(Arc<Mutex<State>>);

/// A name of an address, and when it was first resolved to it, in milliseconds since 1970.
type Name = (String, u128);

#[derive(Default)]
struct State {
    hosts: Vec<PassthroughHostTraffic>,
    /// The names of each address, newest first. A full map replaces `older_names`.
    names: HashMap<IpAddr, Vec<Name>>,
    older_names: HashMap<IpAddr, Vec<Name>>,
}

impl State {
    fn names_of(&mut self, address: IpAddr) -> &mut Vec<Name> {
        if self.names.len() > MAX_ADDRESSES {
            self.older_names = std::mem::take(&mut self.names);
        }
        self.names
            .entry(address)
            .or_insert_with(|| self.older_names.remove(&address).unwrap_or_default())
    }

    /// Adds the counts in `host`. `way` is the name of the connection's filter chain or cluster.
    fn add(&mut self, (to, start_ms): (SocketAddr, u128), way: &str, sni: &str, mut host: PassthroughHostTraffic) {
        let is_http = way
            .strip_prefix(ALLOWED)
            .is_some_and(|rest| rest.starts_with("http") || rest.starts_with("grpc"));
        let earlier = self.names_of(to.ip()).iter().filter(|(_, since)| *since <= start_ms);
        let (mut names, protocol) = match is_hostname(sni) {
            true => (vec![sni.to_ascii_lowercase()], DetectedPassthroughProtocol::Tls),
            false => (
                earlier.map(|(name, _)| name.clone()).collect(),
                if is_http {
                    DetectedPassthroughProtocol::Http
                } else {
                    DetectedPassthroughProtocol::Unknown
                },
            ),
        };
        names.extend(names.is_empty().then(|| to.ip().to_string()));
        (host.port, host.protocol, host.addresses) = (to.port(), protocol, [to.ip()].into());
        // The connection counts for the newest name. The other names are listed too, because an allow-list without them could break calls.
        for name in names.into_iter().take(if host.blocked > 0 { 1 } else { MAX_NAMES }) {
            host.host = name;
            host.add_to(&mut self.hosts);
            (host.connections, host.failed) = (0, 0);
        }
    }
}

impl OutsideHosts {
    /// Records that a DNS answer has given the application this address for `name`.
    pub fn resolved(&self, name: &str, address: IpAddr) {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if is_hostname(&name) {
            let mut state = self.0.lock();
            let names = state.names_of(address);
            let known = names.extract_if(.., |(known, _)| *known == name).next();
            names.insert(0, known.unwrap_or((name, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis())));
            names.truncate(MAX_NAMES);
        }
    }

    /// Counts a connection that has ended. `fields` has the format [`ursa_traffic::outside::FIELDS`].
    pub(super) fn count(&self, fields: &str) {
        let [start, address, chain, flags, sni] = fields.splitn(5, '\t').collect::<Vec<_>>()[..] else {
            return;
        };
        let is_allowed = chain == "passthrough" || chain.starts_with(ALLOWED);
        // The other chains take connections to services of the mesh, or to Envoy itself.
        let is_blocked = ["", "blocked"].contains(&chain);
        if let (Ok(to), true) = (address.parse(), is_allowed || is_blocked) {
            let host = PassthroughHostTraffic {
                connections: 1,
                failed: (is_allowed && flags.contains("UF")).into(),
                blocked: is_blocked.into(),
                ..PassthroughHostTraffic::default()
            };
            self.0.lock().add((to, start.parse().unwrap_or(u128::MAX)), chain, sni, host);
        }
    }

    /// Adds the hosts with open connections, because a pool may close none for weeks.
    pub(crate) async fn add_open(&self, admin: &EnvoyAdminClient) -> Result<(), Error> {
        let open = |line: &str| {
            let (endpoint, count) = line.split_once("::cx_active::")?;
            // Both a cluster's name and an IPv6 address can contain `::`.
            let (cluster, address) = endpoint.split_at(endpoint.rfind('[').or_else(|| Some(endpoint.rfind("::")? + 2))?);
            let is_outside = cluster.starts_with(ALLOWED) || cluster.starts_with("self_transparentproxy_passthrough_outbound_");
            let to = address.parse().ok().filter(|_| is_outside && count != "0")?;
            let sni = cluster.strip_prefix("meshpassthrough_tls_").and_then(|rest| rest.rsplit_once('_'));
            self.0.lock().add(
                (to, u128::MAX),
                cluster,
                sni.map_or("", |(name, _)| name),
                PassthroughHostTraffic::default(),
            );
            Some(())
        };
        admin.lines(ENDPOINTS, |line| open(line).unwrap_or_default()).await
    }

    /// Returns the hosts since the last call.
    pub(crate) fn take(&self) -> Vec<PassthroughHostTraffic> {
        std::mem::take(&mut self.0.lock().hosts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_counts_for_its_sni_or_for_the_newest_name_of_its_address() {
        let outside = OutsideHosts::default();
        for name in ["old.example.com.", "API.example.com.", "<b>.example.com."] {
            outside.resolved(name, [192, 0, 2, 1].into());
        }
        for fields in [
            "192.0.2.1:443\tpassthrough\t-\t",
            "192.0.2.1:443\t\tNR\tother.example.com",
            "[2001:db8::1]:25\tpassthrough\tUF,URX\t\u{1b}[2J",
            "241.0.0.7:80\ton-demand\t-\t",
        ] {
            outside.count(&format!("{}\t{fields}", u64::MAX));
        }
        outside.count("17\t192.0.2.1:80\tpassthrough\t-\t");
        let rows = Vec::from_iter(
            outside
                .take()
                .iter()
                .map(|one| format!("{one} {} {} {}", one.connections, one.failed, one.blocked)),
        );
        assert_eq!(
            rows,
            [
                "api.example.com:443 1 0 0",
                "old.example.com:443 0 0 0",
                "other.example.com:443 1 0 1",
                "[2001:db8::1]:25 1 1 0",
                "192.0.2.1:80 1 0 0"
            ]
        );
    }
}
