//! The door to a proxy's Envoy ([`Door`]): it belongs to the proxy's stream, by which Envoy learns of it.

use std::{net::SocketAddr, sync::Arc};

use super::{Connection, Registration, Stale};
use crate::connections::door::Door;

impl Connection {
    /// The door at this address. If there is none yet it is made, and the stream is woken to tell Envoy.
    pub(crate) fn door(&self, at: SocketAddr, make: impl FnOnce() -> Result<Door, String>) -> Result<Arc<Door>, String> {
        let mut door = self.state.door.lock();
        if let Some(door) = door.as_ref().filter(|door| door.at() == at) {
            return Ok(door.clone());
        }
        let made = Arc::new(make()?);
        *door = Some(made.clone());
        self.state.mark(Stale::All);
        Ok(made)
    }
}

impl Registration {
    pub(crate) fn door(&self) -> Option<Arc<Door>> {
        self.state.door.lock().clone()
    }
}
