//! The hostnames and settings for a proxy's sidecar process. They are tracked with the proxy's xDS stream, because the sidecar may get them
//! only after Envoy has the matching listeners.

use std::sync::Arc;

use tokio::sync::watch;
use ursa_zone_world::directory::Records;
use ursa_zone_xds::snapshot::{ProxySnapshot, Settings};

use super::{Connection, Registration};

impl Connection {
    /// Waits until the version of the proxy's hostnames differs from `known`, and returns the hostnames. Only names that Envoy has
    /// listeners for count. Returns `None` if the stream ends first.
    pub async fn names_other_than(&self, known: Option<&str>) -> Option<Arc<Records>> {
        let mut names = self.state.names.subscribe();
        let differ = |names: &Option<Arc<Records>>| names.as_ref().is_some_and(|names| Some(names.version.as_ref()) != known);
        tokio::select! {
            names = names.wait_for(differ) => names.ok()?.clone(),
            () = self.state.ended.cancelled() => None,
        }
    }

    /// Waits for metrics settings with a version other than `known`. Returns `None` if the stream ends first.
    pub async fn metrics_other_than(&self, known: Option<&str>) -> Option<Arc<Settings>> {
        self.other_than(self.state.metrics.subscribe(), known).await
    }

    /// Waits until the version of the settings for tunnels differs from `known`. `None`: the stream ended first.
    pub async fn tunnels_other_than(&self, known: Option<&str>) -> Option<Arc<Settings>> {
        self.other_than(self.state.tunnels.subscribe(), known).await
    }

    async fn other_than(&self, mut settings: watch::Receiver<Option<Arc<Settings>>>, known: Option<&str>) -> Option<Arc<Settings>> {
        let differ = |settings: &Option<Arc<Settings>>| settings.as_ref().is_some_and(|settings| Some(settings.version.as_ref()) != known);
        tokio::select! {
            settings = settings.wait_for(differ) => settings.ok()?.clone(),
            () = self.state.ended.cancelled() => None,
        }
    }
}

impl Registration {
    /// Records that Envoy has listeners for these hostnames.
    pub(crate) fn has_names(&self, next: Option<&Arc<Records>>) {
        self.state.names.send_if_modified(|names| {
            let version = |names: Option<&Arc<Records>>| names.map(|names| names.version.clone());
            let differs = names.is_none() || version(names.as_ref()) != version(next);
            if differs {
                *names = Some(next.cloned().unwrap_or_default());
            }
            differs
        });
    }

    /// Records that Envoy has the listeners for the settings in this snapshot.
    pub(crate) fn has_settings(&self, snapshot: &ProxySnapshot) {
        for (current, next) in [(&self.state.metrics, &snapshot.metrics), (&self.state.tunnels, &snapshot.tunnels)] {
            current.send_if_modified(|current| current.replace(next.clone()).as_ref() != Some(next));
        }
    }
}
