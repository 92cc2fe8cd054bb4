//! A client of Envoy's admin interface.
//!
//! The client reads statistics, certificates and listeners through the unix socket in the proxy's work folder. It never calls a
//! route that changes the Envoy. Source: Envoy documentation, "Administration interface".
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;

use crate::client::{ConnectionMode, HttpTarget, TestHttpClient};

/// Name of the admin socket in a proxy's work folder, as kuma-dp names it.
pub const SOCKET: &str = "kuma-envoy-admin.sock";

/// The admin interface of one Envoy.
#[derive(Clone, Debug)]
pub struct EnvoyAdmin {
    api: TestHttpClient,
}

impl EnvoyAdmin {
    /// Returns a client of the Envoy that has this work folder.
    #[must_use]
    pub fn in_work_dir(dir: &Path) -> Self {
        Self::at(dir.join(SOCKET))
    }

    /// Returns a client of the Envoy behind this socket.
    #[must_use]
    pub fn at(socket: PathBuf) -> Self {
        Self {
            api: TestHttpClient::new(HttpTarget::Unix(socket)).with_mode(ConnectionMode::NewConnection),
        }
    }

    /// Fetches all Envoy counters and gauges that have been updated at least once.
    ///
    /// # Errors
    /// If the socket does not answer.
    pub async fn stats(&self) -> anyhow::Result<EnvoyStats> {
        let answer = self
            .api
            .get("/stats?usedonly")
            .await
            .with_context(|| format!("stats of {}", self.api.target()))?;
        Ok(EnvoyStats::parse(&answer.success()?.text()))
    }

    /// Returns the bytes that Envoy has allocated on its heap.
    ///
    /// # Errors
    /// If the socket does not answer.
    pub async fn heap(&self) -> anyhow::Result<u64> {
        let memory = self.api.get_json("/memory").await?;
        Ok(memory["allocated"].as_str().context("Envoy names no allocated memory")?.parse()?)
    }

    /// The URI names (SPIFFE IDs) of all certificates that this Envoy presents.
    ///
    /// # Errors
    /// If the socket does not answer, or the answer has an unexpected format.
    pub async fn certificate_uris(&self) -> anyhow::Result<Vec<String>> {
        let certs = self
            .api
            .get_json("/certs")
            .await
            .with_context(|| format!("certs of {}", self.api.target()))?;
        Ok(certificate_uris(&certs))
    }

    /// Fetches the whole configuration, with endpoints.
    ///
    /// # Errors
    /// If the socket does not answer, or the answer is not JSON.
    pub async fn config_dump(&self) -> anyhow::Result<Value> {
        let dump = self.api.get_json("/config_dump?include_eds").await;
        dump.with_context(|| format!("config dump of {}", self.api.target()))
    }

    /// The listeners that came over xDS and are active.
    ///
    /// # Errors
    /// If the socket does not answer, or the answer has an unexpected format.
    pub async fn listeners(&self) -> anyhow::Result<Vec<ActiveListener>> {
        let dump = self
            .api
            .get_json("/config_dump")
            .await
            .with_context(|| format!("config dump of {}", self.api.target()))?;
        Ok(listeners(&dump))
    }

    /// The addresses of the endpoints of each cluster that came over xDS.
    ///
    /// # Errors
    /// If the socket does not answer, or the answer has an unexpected format.
    pub async fn endpoints(&self) -> anyhow::Result<EndpointsByCluster> {
        let dump = self
            .api
            .get_json("/config_dump?include_eds&resource=dynamic_endpoint_configs")
            .await;
        Ok(endpoints(&dump.with_context(|| format!("endpoints of {}", self.api.target()))?))
    }

    /// Envoy's version, as in "1.40.0".
    ///
    /// # Errors
    /// If the socket does not answer, or the answer has an unexpected format.
    pub async fn version(&self) -> anyhow::Result<String> {
        let info = self.api.get_json("/server_info").await?;
        let version = info["version"].as_str().context("no version in /server_info")?;
        // The format is commit/version/state/build type/TLS library.
        Ok(version.split('/').nth(1).unwrap_or(version).to_owned())
    }
}

/// The endpoints, as `ip:port`, of each cluster.
pub type EndpointsByCluster = BTreeMap<String, BTreeSet<String>>;

/// Lists the clusters and endpoints that are in `before` but not in `now`.
#[must_use]
pub fn lost(before: &EndpointsByCluster, now: &EndpointsByCluster) -> Vec<String> {
    let mut lost = Vec::new();
    for (cluster, addresses) in before {
        match now.get(cluster) {
            None => lost.push(format!("cluster {cluster}")),
            Some(left) => lost.extend(addresses.difference(left).map(|address| format!("{address} of {cluster}"))),
        }
    }
    lost
}

fn endpoints(dump: &Value) -> EndpointsByCluster {
    // An endpoint in another zone has two addresses. One is a multicast address that serves only as the endpoint's ID. The other is the
    // address of that zone's ingress. Read both from the config dump, because Envoy's `/clusters` omits the ingress address.
    let addresses = |host: &Value| -> Vec<String> {
        let all = std::iter::once(&host["endpoint"]).chain(each(&host["endpoint"]["additional_addresses"]));
        let sockets = all.map(|one| &one["address"]["socket_address"]);
        sockets
            .filter_map(|socket| Some(format!("{}:{}", socket["address"].as_str()?, socket["port_value"])))
            .collect()
    };
    each(&dump["configs"])
        .map(|config| {
            let cluster = &config["endpoint_config"];
            let hosts = each(&cluster["endpoints"]).flat_map(|group| each(&group["lb_endpoints"]));
            let name = cluster["cluster_name"].as_str().unwrap_or_default().to_owned();
            (name, hosts.flat_map(addresses).collect())
        })
        .collect()
}

/// A snapshot of an Envoy's counters and gauges.
#[derive(Clone, Debug, Default)]
pub struct EnvoyStats(BTreeMap<String, u64>);

impl EnvoyStats {
    fn parse(text: &str) -> Self {
        // Skip histograms and text values.
        Self(
            text.lines()
                .filter_map(|line| line.rsplit_once(": "))
                .filter_map(|(k, v)| Some((k.to_owned(), v.parse().ok()?)))
                .collect(),
        )
    }

    /// Sums the values of all statistics for whose name `wanted` returns true.
    pub fn sum(&self, wanted: impl Fn(&str) -> bool) -> u64 {
        self.0.iter().filter(|(name, _)| wanted(name)).map(|(_, value)| value).sum()
    }

    /// Sums `listener.<address>.<stat>` over all listeners except the admin listener. Per-worker statistics are not counted.
    #[must_use]
    pub fn of_listeners(&self, stat: &str) -> u64 {
        let end = format!(".{stat}");
        self.sum(|name| {
            name.starts_with("listener.") && name.ends_with(&end) && !name.contains(".worker_") && !name.starts_with("listener.admin.")
        })
    }

    /// Sums `cluster.<name>.<stat>` over all clusters except the control plane's cluster.
    #[must_use]
    pub fn of_clusters(&self, stat: &str) -> u64 {
        let end = format!(".{stat}");
        self.sum(|name| name.starts_with("cluster.") && name.ends_with(&end) && !name.starts_with("cluster.system_ads."))
    }
}

/// One active listener.
#[derive(Clone, Debug)]
pub struct ActiveListener {
    /// The listener's name.
    pub name: String,
    /// The listener's port.
    pub port: u64,
    /// Number of filter chains, including the default chain.
    pub chains: usize,
    /// Number of filter chains that terminate TLS, which means that they have a transport socket.
    pub chains_with_tls: usize,
    /// The server names (SNI) that the listener's filter chains match.
    pub server_names: Vec<String>,
}

fn listeners(dump: &Value) -> Vec<ActiveListener> {
    each(&dump["configs"])
        .flat_map(|config| each(&config["dynamic_listeners"]))
        .map(|dynamic| &dynamic["active_state"]["listener"])
        .filter(|listener| listener.is_object())
        .map(|listener| {
            let default = &listener["default_filter_chain"];
            let chains: Vec<&Value> = each(&listener["filter_chains"])
                .chain(default.is_object().then_some(default))
                .collect();
            ActiveListener {
                name: listener["name"].as_str().unwrap_or_default().to_owned(),
                port: listener["address"]["socket_address"]["port_value"].as_u64().unwrap_or_default(),
                chains: chains.len(),
                chains_with_tls: chains.iter().filter(|chain| chain["transport_socket"].is_object()).count(),
                server_names: chains
                    .iter()
                    .flat_map(|chain| each(&chain["filter_chain_match"]["server_names"]))
                    .filter_map(|name| name.as_str().map(str::to_owned))
                    .collect(),
            }
        })
        .collect()
}

fn certificate_uris(certs: &Value) -> Vec<String> {
    let mut uris: Vec<String> = each(&certs["certificates"])
        .flat_map(|certificate| each(&certificate["cert_chain"]))
        .flat_map(|part| each(&part["subject_alt_names"]))
        .filter_map(|name| name["uri"].as_str().map(str::to_owned))
        .collect();
    uris.sort_unstable();
    uris.dedup();
    uris
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stats_are_summed_by_listener() {
        let stats = EnvoyStats::parse(
            "listener.127.0.2.10_8080.ssl.versions.TLSv1.3: 2\nlistener.127.0.2.10_8080.worker_0.ssl.versions.TLSv1.3: 2\n\
             listener.admin.downstream_cx_total: 9\ncluster.system_ads.ssl.versions.TLSv1.3: 1\ncluster.k.ssl.versions.TLSv1.3: 4\n\
             cluster.k.name: \"text\"\nlistener.x.downstream_cx_length_ms: P0(1,1)\n",
        );
        assert_eq!(stats.of_listeners("ssl.versions.TLSv1.3"), 2);
        assert_eq!(stats.of_clusters("ssl.versions.TLSv1.3"), 4);
        assert_eq!(stats.of_listeners("downstream_cx_total"), 0);
    }

    #[test]
    fn config_dump_parser_counts_filter_chains_with_tls() {
        let dump = json!({"configs": [{"@type": "type.googleapis.com/envoy.admin.v3.BootstrapConfigDump"}, {"dynamic_listeners": [
            {"name": "ingress", "active_state": {"listener": {"name": "ingress", "address": {"socket_address": {"port_value": 10001}},
                "filter_chains": [{"filter_chain_match": {"server_names": ["sni.a"]}}, {"transport_socket": {"name": "tls"}}]}}},
            {"name": "warming", "warming_state": {}}]}]});
        let found = listeners(&dump);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].port, found[0].chains, found[0].chains_with_tls), (10001, 2, 1));
        assert_eq!(found[0].server_names, ["sni.a"]);
    }

    #[test]
    fn only_removed_endpoints_are_reported_as_lost() {
        let host = |ip: &str| json!({"endpoint": {"address": {"socket_address": {"address": ip, "port_value": 8080}}}});
        let clusters = |hosts: Vec<Value>| {
            let cluster = json!({"cluster_name": "k", "endpoints": [{"lb_endpoints": hosts}]});
            endpoints(&json!({"configs": [{"endpoint_config": cluster}]}))
        };
        let (two, one) = (
            clusters(vec![host("127.0.2.10"), host("127.0.2.11")]),
            clusters(vec![host("127.0.2.10")]),
        );
        assert_eq!(two.len(), 1);
        assert_eq!(lost(&two, &one), ["127.0.2.11:8080 of k"]);
        assert_eq!(lost(&one, &two), Vec::<String>::new());
        assert_eq!(lost(&one, &EndpointsByCluster::new()), ["cluster k"]);
    }

    #[test]
    fn certificates_are_known_by_their_uri() {
        let certs = json!({"certificates": [{"ca_cert": [], "cert_chain": [{"subject_alt_names": [{"uri": "spiffe://a/b"}, {"dns": "x"}]}]},
            {"cert_chain": [{"subject_alt_names": [{"uri": "spiffe://a/b"}]}]}]});
        assert_eq!(certificate_uris(&certs), ["spiffe://a/b"]);
    }
}
