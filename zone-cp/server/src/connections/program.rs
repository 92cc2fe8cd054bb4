//! The hostnames and settings for a proxy's sidecar process. They are tracked with the proxy's xDS stream, because the sidecar may get them
//! only after Envoy has the matching listeners.

use std::sync::{Arc, atomic::Ordering};

use serde_json::{Value, json};
use tokio::sync::watch;
use ursa_zone_world::directory::DnsRecords;
use ursa_zone_xds::snapshot::{ProxySnapshot, SidecarSettings};

use super::{ProxyConnection, StreamRegistration};

/// Maximum number of characters of a refusal that a proxy gets.
const MAX_REFUSAL: usize = 600;

/// Whether a proxy may become ready, and what its Envoy refuses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Acceptance {
    serves: bool,
    refusal: Option<Arc<str>>,
}

impl Acceptance {
    fn version(&self) -> String {
        format!("{}-{}", self.serves, self.refusal.is_some())
    }

    fn json(&self) -> Value {
        let refusal = self.refusal.as_ref().map(|text| String::from_iter(text.chars().take(MAX_REFUSAL)));
        json!({"version": self.version(), "serves": self.serves, "refusal": refusal})
    }
}

impl ProxyConnection {
    /// Whether Envoy refuses a part of its configuration, or runs a fallback for it.
    pub(crate) fn is_refusing(&self) -> bool {
        self.state.acceptance.borrow().as_ref().is_some_and(|now| now.refusal.is_some())
    }

    /// Waits for an answer to `POST /acceptance` with a version other than `known`. Returns `None` if the stream ends first.
    pub(crate) async fn acceptance_other_than(&self, known: Option<&str>) -> Option<Value> {
        let mut acceptance = self.state.acceptance.subscribe();
        let differs = |now: &Option<Acceptance>| now.as_ref().is_some_and(|now| Some(now.version().as_str()) != known);
        tokio::select! {
            now = acceptance.wait_for(differs) => now.ok()?.as_ref().map(Acceptance::json),
            () = self.state.ended.cancelled() => None,
        }
    }

    /// Waits until the version of the proxy's hostnames differs from `known`, and returns the hostnames. Only names that Envoy has
    /// listeners for count. Returns `None` if the stream ends first.
    pub async fn names_other_than(&self, known: Option<&str>) -> Option<Arc<DnsRecords>> {
        let mut names = self.state.names.subscribe();
        let differ = |names: &Option<Arc<DnsRecords>>| names.as_ref().is_some_and(|names| Some(names.version.as_ref()) != known);
        tokio::select! {
            names = names.wait_for(differ) => names.ok()?.clone(),
            () = self.state.ended.cancelled() => None,
        }
    }

    /// Waits for metrics settings with a version other than `known`. Returns `None` if the stream ends first.
    pub async fn metrics_other_than(&self, known: Option<&str>) -> Option<Arc<SidecarSettings>> {
        self.other_than(self.state.metrics.subscribe(), known).await
    }

    /// Waits until the version of the settings for tunnels differs from `known`. `None`: the stream ended first.
    pub async fn tunnels_other_than(&self, known: Option<&str>) -> Option<Arc<SidecarSettings>> {
        self.other_than(self.state.tunnels.subscribe(), known).await
    }

    async fn other_than(
        &self,
        mut settings: watch::Receiver<Option<Arc<SidecarSettings>>>,
        known: Option<&str>,
    ) -> Option<Arc<SidecarSettings>> {
        let differ =
            |settings: &Option<Arc<SidecarSettings>>| settings.as_ref().is_some_and(|settings| Some(settings.version.as_ref()) != known);
        tokio::select! {
            settings = settings.wait_for(differ) => settings.ok()?.clone(),
            () = self.state.ended.cancelled() => None,
        }
    }
}

impl StreamRegistration {
    pub(crate) fn is_serving(&self) -> bool {
        self.state.serving.load(Ordering::Acquire)
    }

    /// Whether the proxy may become ready, by the last call of [`Self::accepts`].
    pub(crate) fn is_ready(&self) -> bool {
        self.state.acceptance.borrow().as_ref().is_some_and(|now| now.serves)
    }

    /// Records whether the proxy may become ready, and what its Envoy refuses now.
    pub(crate) fn accepts(&self, serves: bool, refusal: Option<Arc<str>>) {
        let next = Acceptance { serves, refusal };
        self.state.acceptance.send_if_modified(|now| now.replace(next) != *now);
    }

    /// Records that Envoy has listeners for these hostnames.
    pub(crate) fn has_names(&self, next: Option<&Arc<DnsRecords>>) {
        self.state.names.send_if_modified(|names| {
            let version = |names: Option<&Arc<DnsRecords>>| names.map(|names| names.version.clone());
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
