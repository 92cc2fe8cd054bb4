//! Sections that the configurations of both control planes share.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use ursa_runtime::{
    address::{self, host_port},
    config::ConfigProblems,
};

mod encryption;
mod events;
mod history;
mod links;
mod login;
mod store;
mod timings;

pub use encryption::EncryptionConfig;
pub use events::EventsConfig;
pub use history::HistoryConfig;
pub use links::ExternalLinksConfig;
pub use login::AuthConfig;
pub use store::StoreLimits;
pub(crate) use timings::{Timing, apply};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenConfig {
    /// Address and port to listen on. `0.0.0.0` is every address of the machine, of IPv4 and IPv6.
    pub address: SocketAddr,
}

impl ListenConfig {
    /// Listens on this port on every interface.
    pub fn everywhere(port: u16) -> Self {
        Self { address: everywhere(port) }
    }
}

/// The wildcard address with `port`. It accepts `localhost` over both IPv4 and IPv6.
pub fn everywhere(port: u16) -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, port).into()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeIdConfig {
    /// This node's id in its control plane, 1 or greater. It is tied to the data folder, and must never change. Default 1.
    pub id: u64,
}

impl Default for NodeIdConfig {
    fn default() -> Self {
        Self { id: 1 }
    }
}

/// The certificate for all servers of the process. If no files are set, a CA and a certificate are generated under `<data_dir>/tls`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerTlsConfig {
    /// Server certificate chain, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// The server certificate's private key, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// The CA that signed the server certificate, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Additional names and addresses for the generated certificate, such as those of a load balancer.
    pub extra_sans: Vec<String>,
}

impl ServerTlsConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check(self.cert_file.is_some() == self.key_file.is_some(), || {
            "tls.cert_file and tls.key_file go together".into()
        });
    }
}

/// The cluster settings of a control plane with several nodes. All nodes must have the same list of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSettings {
    /// Address and port to listen on for the other nodes. Default `0.0.0.0:5683`, which is every address of the machine.
    pub listen: SocketAddr,
    /// All members, including this node, with the addresses at which the other nodes reach them. The list creates the Raft group on the first start. Use an
    /// odd number of three or more members: the cluster survives the loss of any minority.
    pub members: Vec<MemberConfig>,
    /// Overrides the addresses at which this node connects to some members, for example to go through a forwarder. Default empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dial: Vec<MemberConfig>,
    /// Interval of the leader's heartbeats. This interval and the two election timeouts must be the same on all nodes. If all three
    /// settings have their defaults, they grow automatically with the round-trip time between the nodes. Default 80ms.
    #[serde(with = "humantime_serde")]
    pub heartbeat: Duration,
    /// Minimum time without a heartbeat before a node starts an election. It must be at least three heartbeat intervals. Default 240ms.
    #[serde(with = "humantime_serde")]
    pub election_timeout_min: Duration,
    /// Maximum time without a heartbeat before a node starts an election. It is also the length of the leader's lease. It must exceed the minimum by at least
    /// one heartbeat interval. A fail-over takes up to about twice this time. Default 450ms.
    #[serde(with = "humantime_serde")]
    pub election_timeout_max: Duration,
    /// How this node enters a cluster when it starts with an empty data folder. The setting is ignored once the folder has data. Default
    /// `found`.
    ///
    /// `found` creates a new Raft group with the other members. `join` joins a running group. `wait` waits until a node with data adds this node. To grow a
    /// single node into a cluster, use `found` on that node and `wait` on the new ones.
    pub first_start: FirstStartSetting,
    /// The file with this node's join token, for `first_start: join`. `POST /cluster/members` or `global-cp member add` creates the token. The file may be
    /// deleted once the node has joined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_token_file: Option<PathBuf>,
    /// Whether this node reports ready only while it is a Raft voter. Set it if nodes are replaced one by one based on `/ready`, as in
    /// Kubernetes. The next node is then not stopped until the new node can vote. Default false.
    pub ready_with_vote_only: bool,
    /// This node's certificate, PEM; `global-cp pki node` makes it. It also serves the REST API and zone sync unless `tls` is configured.
    pub cert_file: PathBuf,
    /// The private key of this node's certificate, PEM.
    pub key_file: PathBuf,
    /// The cluster's CA, PEM.
    pub ca_file: PathBuf,
}

/// How a node enters a cluster when it starts with an empty data folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FirstStartSetting {
    #[default]
    Found,
    Wait,
    Join,
}

/// A node and where it is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// The node's `node.id`.
    pub id: u64,
    /// The `host:port` at which the node's `cluster.listen` is reached.
    pub address: String,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let timings = ursa_store::RaftTimings::default();
        Self {
            listen: everywhere(5683),
            members: Vec::new(),
            dial: Vec::new(),
            heartbeat: timings.heartbeat,
            election_timeout_min: timings.election_min,
            election_timeout_max: timings.election_max,
            first_start: FirstStartSetting::default(),
            join_token_file: None,
            ready_with_vote_only: false,
            cert_file: PathBuf::new(),
            key_file: PathBuf::new(),
            ca_file: PathBuf::new(),
        }
    }
}

impl ClusterSettings {
    pub fn validate(&self, node: u64, problems: &mut ConfigProblems) {
        let members = self.addresses();
        problems.check(!self.members.is_empty(), || {
            "cluster.members must name every node, this one too".into()
        });
        problems.check(members.len() == self.members.len(), || "cluster.members names a node twice".into());
        problems.check(self.members.is_empty() || members.contains_key(&node), || {
            format!("node.id {node} is not among cluster.members")
        });
        for member in self.members.iter().chain(&self.dial) {
            problems.check(member.id > 0, || "cluster.members: an id is 1 or greater".into());
            if let Err(why) = address::parse(&member.address) {
                problems.check(false, || {
                    format!("cluster.members: the address {:?} of node {} {why}", member.address, member.id)
                });
            }
        }
        let distinct: std::collections::BTreeSet<&String> = members.values().collect();
        problems.check(distinct.len() == members.len(), || {
            "cluster.members: two nodes have the same address".into()
        });
        for member in &self.dial {
            problems.check(members.contains_key(&member.id), || {
                format!("cluster.dial: node {} is not among cluster.members", member.id)
            });
        }
        timings::check(self, problems);
        problems.check(
            (self.first_start == FirstStartSetting::Join) == self.join_token_file.is_some(),
            || "cluster.join_token_file goes with cluster.first_start: join, and is needed for it".into(),
        );
        problems.check(
            self.first_start == FirstStartSetting::Found || members.len() > 1 || self.members.is_empty(),
            || "cluster.members must name the nodes of the group that this one waits for or joins".into(),
        );
        for (name, file) in [
            ("cert_file", &self.cert_file),
            ("key_file", &self.key_file),
            ("ca_file", &self.ca_file),
        ] {
            problems.check(file.is_file(), || match file.as_os_str().is_empty() {
                true => format!("cluster.{name} must be set; `global-cp pki node` makes it"),
                false => format!("cluster.{name}: there is no file {}; `global-cp pki node` makes it", file.display()),
            });
        }
    }

    /// Advice about settings that are valid but probably not intended.
    pub fn advice(&self) -> Option<String> {
        let count = self.members.len();
        // A joining node may not list all members, so do not check its count.
        (count.is_multiple_of(2) && self.first_start != FirstStartSetting::Join).then(|| {
            format!(
                "{count} members survive the loss of {} only, as {} do: an odd number is better",
                count.saturating_sub(1) / 2,
                count.saturating_sub(1)
            )
        })
    }

    pub(crate) fn addresses(&self) -> std::collections::BTreeMap<u64, String> {
        addresses(&self.members)
    }

    pub(crate) fn detours(&self) -> std::collections::BTreeMap<u64, String> {
        addresses(&self.dial)
    }
}

fn addresses(members: &[MemberConfig]) -> std::collections::BTreeMap<u64, String> {
    let address = |m: &MemberConfig| host_port(&m.address).unwrap_or_else(|| m.address.clone());
    members.iter().map(|m| (m.id, address(m))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(cluster: &ClusterSettings) -> String {
        let mut problems = ConfigProblems::new();
        cluster.validate(1, &mut problems);
        problems.into_result().err().map(|e| e.to_string()).unwrap_or_default()
    }

    fn member(id: u64, address: &str) -> MemberConfig {
        let address = address.to_owned();
        MemberConfig { id, address }
    }

    #[test]
    fn every_invalid_cluster_setting_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let good = ClusterSettings {
            members: vec![member(1, "a:5683"), member(2, "b:5683"), member(3, "[::1]:5683")],
            cert_file: file.clone(),
            key_file: file.clone(),
            ca_file: file,
            ..ClusterSettings::default()
        };
        assert_eq!(problems(&good), "");
        assert_eq!(good.advice(), None);
        let with = |members: &[(u64, &str)]| ClusterSettings {
            members: members.iter().map(|(id, address)| member(*id, address)).collect(),
            ..good.clone()
        };
        let by_url = with(&[(1, "https://a:5683"), (2, "https://b:5683/"), (3, "[::1]:5683")]);
        assert_eq!((problems(&by_url), by_url.addresses()), (String::new(), good.addresses()));
        for (members, wanted) in [
            (&[][..], "must name every node"),
            (&[(1, "a:1"), (1, "b:1")], "names a node twice"),
            (&[(2, "a:1")], "node.id 1 is not among cluster.members"),
            (&[(1, "a")], "\"a\" of node 1 is not host:port"),
            (&[(1, "a:0")], "ports are numbers from 1 to 65535"),
            (
                &[(1, "http://a:1")],
                "\"http://a:1\" of node 1 is not host:port: it names another protocol",
            ),
            (&[(1, "https://a:1/x")], "remove everything after the port"),
            (&[(1, "a:1"), (2, "https://a:1")], "two nodes have the same address"),
            (&[(1, "a:1"), (2, "a:1")], "two nodes have the same address"),
            (&[(1, "a:1"), (0, "b:1")], "an id is 1 or greater"),
        ] {
            assert!(problems(&with(members)).contains(wanted), "{}", problems(&with(members)));
        }
        let waits = |first_start, token: Option<&str>, cluster: &ClusterSettings| {
            problems(&ClusterSettings {
                first_start,
                join_token_file: token.map(PathBuf::from),
                ..cluster.clone()
            })
        };
        assert_eq!(waits(FirstStartSetting::Wait, None, &good), "");
        assert_eq!(waits(FirstStartSetting::Join, Some("token"), &good), "", "it may be gone by now");
        for (first_start, token) in [
            (FirstStartSetting::Join, None),
            (FirstStartSetting::Wait, Some("token")),
            (FirstStartSetting::Found, Some("token")),
        ] {
            assert!(waits(first_start, token, &good).contains("cluster.join_token_file goes with"));
        }
        assert!(waits(FirstStartSetting::Wait, None, &with(&[(1, "a:1")])).contains("that this one waits for or joins"));
        let detour = ClusterSettings {
            dial: vec![member(9, "x:1")],
            ..good.clone()
        };
        assert!(problems(&detour).contains("cluster.dial: node 9"));
        let no_files = problems(&ClusterSettings {
            cert_file: "/nowhere/node.crt".into(),
            key_file: PathBuf::new(),
            ..good.clone()
        });
        assert!(
            no_files.contains("there is no file /nowhere/node.crt") && no_files.contains("cluster.key_file must be set"),
            "{no_files}"
        );
        assert!(
            with(&[(1, "a:1"), (2, "b:1")])
                .advice()
                .unwrap()
                .contains("loss of 0 only, as 1 do")
        );
        assert!(
            with(&[(1, "a:1"), (2, "b:1"), (3, "c:1"), (4, "d:1")])
                .advice()
                .unwrap()
                .contains("loss of 1 only, as 3 do")
        );
    }
}
