//! The question with which an ingress tells the control plane of a connection to a port in its tables. It travels as a call of Envoy's rate
//! limit service, because that filter pauses a TCP connection, and lets it go on if no answer comes. The answer names the port's cluster.
//! Source: Envoy, `extensions/filters/network/ratelimit/v3/rate_limit.proto`.

use std::{collections::BTreeMap, time::Duration};

use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind};
use ursa_zone_world::demand::DedicatedIngressPorts;

use crate::message;
use crate::rate_limits::{self, RateLimitResponse};

/// Keys of the question's entries: the ingress' name, the instance id of its process, and the connection's SNI.
pub const KEYS: [&str; 3] = ["ingress", "instance", "sni"];
/// Key of the cluster's name in the metadata of the answer.
pub const CLUSTER: &str = "cluster";
/// How long Envoy waits for the answer. A caller that can fail over gives its whole connection attempt 500 ms.
pub const TIMEOUT: Duration = Duration::from_millis(250);
/// Name of the cluster and the statistics of the connections that the tables direct.
pub const TABLES: &str = "self_zoneingress_tables";

/// The ports in the configuration of an ingress.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct IngressPorts {
    pub own: DedicatedIngressPorts,
    /// The KRI of each port in the tables, by SNI. A key that begins with `*.` stands for the SNIs that name an instance.
    pub by_sni: BTreeMap<String, String>,
}

impl IngressPorts {
    /// Returns the KRI of the port with this SNI, and the name of the cluster for its connections.
    pub fn find(&self, sni: &str) -> Option<(&String, String)> {
        if let Some(port) = self.by_sni.get(sni) {
            return Some((port, port.clone()));
        }
        let port = self.by_sni.get(&format!("*.{}", sni.split_once('.')?.1))?;
        Some((port, lanes(port)))
    }
}

/// Returns the name of a port's filter chain and cluster for the SNIs that name an instance.
pub fn lanes(port: &str) -> String {
    format!("{port}_lanes")
}

/// Builds the answer. Without a cluster, the connection goes to an address from the table.
pub fn answer(cluster: Option<String>) -> RateLimitResponse {
    let metadata = |cluster| {
        message!(Struct {
            fields: [(
                CLUSTER.to_owned(),
                message!(Value {
                    kind: Some(Kind::StringValue(cluster)),
                }),
            )]
            .into(),
        })
    };
    message!(RateLimitResponse {
        dynamic_metadata: cluster.map(metadata),
        ..rate_limits::answer(1, false, [])
    })
}
