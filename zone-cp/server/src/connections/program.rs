//! Provides the hostnames and metrics settings for a proxy's sidecar process. They are tracked per
//! stream, because the sidecar may get them only after Envoy has the matching listeners.

use std::sync::Arc;
use ursa_zone_world::directory::Records;
use ursa_zone_xds::snapshot::Settings;

use super::{Connection, Registration};

impl Connection {
    /// Waits until Envoy has listeners for hostnames with a version other than `known`, and returns
    /// them. Returns `None` if the stream ends first.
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
        let mut metrics = self.state.metrics.subscribe();
        let differ = |metrics: &Option<Arc<Settings>>| metrics.as_ref().is_some_and(|metrics| Some(metrics.version.as_ref()) != known);
        tokio::select! {
            metrics = metrics.wait_for(differ) => metrics.ok()?.clone(),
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

    /// Records that Envoy has the listeners for these metrics settings.
    pub(crate) fn has_metrics(&self, next: &Arc<Settings>) {
        self.state.metrics.send_if_modified(|metrics| {
            let differs = metrics.as_ref() != Some(next);
            *metrics = Some(next.clone());
            differs
        });
    }
}
