//! Passes the first calls of a port from an ingress' question ([`ursa_zone_xds::ingress`]) to its xDS stream, and the cluster back.

use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::watch;
use ursa_runtime::lease::within;
use ursa_zone_world::proxy::ProxyId;
use ursa_zone_xds::ingress::{IngressPorts, TIMEOUT};

use super::{ProxyRegistry, Stale, StreamRegistration, StreamState};

/// Maximum wait for a cluster. The answer must come before Envoy's timeout, after which Envoy asks nothing for some seconds.
const WAIT: Duration = TIMEOUT.saturating_sub(Duration::from_millis(50));

#[derive(Debug, Default)]
pub(super) struct Ports {
    /// The ports that have been called since the last build, and have no cluster.
    called: Mutex<BTreeSet<String>>,
    /// The ports of the last configuration whose clusters Envoy has accepted.
    accepted: watch::Sender<Arc<IngressPorts>>,
}

impl StreamState {
    fn ports(&self) -> &Ports {
        self.ports.get_or_init(Box::default)
    }
}

impl ProxyRegistry {
    /// Gives the process `instance` of an ingress the clusters of the port with this SNI. Returns the cluster for the connection, if Envoy
    /// has it in time.
    pub(crate) async fn cluster_for(&self, ingress: &ProxyId, instance: &str, sni: &str) -> Option<String> {
        let connection = self
            .now()
            .get(ingress)
            .filter(|found| found.new.peer.instance.as_deref() == Some(instance))?
            .clone();
        let (served, ports) = (connection.served()?.ingress.clone()?, connection.state.ports());
        let (port, cluster) = served.find(sni)?;
        if !served.own.clusters.contains(port) && ports.called.lock().insert(port.clone()) {
            connection.state.mark(Stale::Destinations);
        }
        let mut accepted = ports.accepted.subscribe();
        let has_cluster = accepted.wait_for(|accepted| accepted.own.clusters.contains(port) && accepted.find(sni).is_some());
        within(WAIT, has_cluster).await.ok()?.ok().map(|_| cluster)
    }
}

impl StreamRegistration {
    /// Returns and clears the ports of an ingress that have been called, and need clusters.
    pub(crate) fn take_called_ports(&self) -> BTreeSet<String> {
        mem::take(&mut self.state.ports().called.lock())
    }

    /// Records that Envoy has accepted the clusters of these ports.
    pub(crate) fn has_ports(&self, ports: &Arc<IngressPorts>) {
        self.state
            .ports()
            .accepted
            .send_if_modified(|known| !Arc::ptr_eq(&mem::replace(known, ports.clone()), ports));
    }
}
