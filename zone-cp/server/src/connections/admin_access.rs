//! Attaches an [`AdminListener`] to a proxy's stream, which delivers it to Envoy.

use std::{net::SocketAddr, sync::Arc};

use super::{ProxyConnection, Stale, StreamRegistration};
use crate::connections::admin_listener::AdminListener;

impl ProxyConnection {
    /// Returns the admin listener at this address. If there is none, creates it and wakes the stream to send it to Envoy.
    pub(crate) fn admin_listener(
        &self,
        at: SocketAddr,
        make: impl FnOnce() -> Result<AdminListener, String>,
    ) -> Result<Arc<AdminListener>, String> {
        let mut slot = self.state.admin_listener.lock();
        if let Some(known) = slot.as_ref().filter(|known| known.at() == at) {
            return Ok(known.clone());
        }
        let made = Arc::new(make()?);
        *slot = Some(made.clone());
        self.state.mark(Stale::All);
        Ok(made)
    }
}

impl StreamRegistration {
    pub(crate) fn admin_listener(&self) -> Option<Arc<AdminListener>> {
        self.state.admin_listener.lock().clone()
    }
}
