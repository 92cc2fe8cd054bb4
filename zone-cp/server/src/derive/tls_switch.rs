//! Delays the switch of a running service from plain text to TLS until its proxies have accepted their certificates and listeners.
//!
//! Callers begin with TLS as soon as the service's status says `Ready`. An instance that is not that far would fail their calls.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ursa_model::kind::mesh_service::{MeshServiceStatus, TlsReadiness};
use ursa_runtime::lease::Deadline;
use ursa_state::WriteOp;
use ursa_zone_world::{proxy::ProxyId, services::takes_tls, world::MeshSnapshot};

use crate::connections::{ConnectedProxies, ProxyConnection};

/// Maximum delay of a switch. A proxy that does not answer must not keep the callers of the other instances in plain text.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The services whose switch is delayed, by mesh and name.
#[derive(Default)]
pub(crate) struct TlsSwitches {
    delayed: BTreeMap<(Arc<str>, Arc<str>), Deadline>,
    /// A proxy that one of the services waits for, and the end of that wait.
    awaited: Option<(ProxyConnection, Deadline)>,
}

impl TlsSwitches {
    /// Begins a pass over the services.
    pub(super) fn begin(&mut self) {
        self.awaited = None;
    }

    /// Whether `op`, the wanted write of the service `name`, must wait.
    pub(super) fn delays(&mut self, mesh: &MeshSnapshot, name: &Arc<str>, op: Option<&WriteOp>, connected: &ConnectedProxies) -> bool {
        let is_ready =
            |status| serde_json::from_value::<MeshServiceStatus>(status).is_ok_and(|s| s.tls.status == Some(TlsReadiness::Ready));
        let switches = mesh.services.get(name).is_some_and(|stored| !takes_tls(stored))
            && matches!(op, Some(WriteOp::Put(put)) if put.status.clone().is_some_and(is_ready));
        let key = (mesh.mesh.clone(), name.clone());
        if !switches {
            self.delayed.remove(&key);
            return false;
        }
        let proxies = mesh.selection.behind(name).into_iter().flat_map(|proxies| proxies.iter());
        let mut streams = proxies.filter_map(|proxy| connected.get(&ProxyId::new(&mesh.mesh, proxy.resource.name())));
        let deadline = *self.delayed.entry(key).or_insert_with(|| Deadline::after(MAX_DELAY));
        let late = streams.find(|stream| stream.is_serving() && stream.is_behind() && !deadline.has_passed());
        if let Some(stream) = late {
            self.awaited = Some((stream.clone(), deadline));
        }
        late.is_some()
    }

    /// Whether the last pass has delayed a switch.
    pub(crate) fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Completes when another pass may end a delay. Cancel-safe.
    pub(crate) async fn changed(&self) {
        let Some((stream, deadline)) = &self.awaited else {
            return std::future::pending().await;
        };
        tokio::select! {
            () = stream.caught_up() => {}
            () = deadline.passed() => {}
        }
    }
}
