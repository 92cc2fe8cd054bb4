//! Plans how the metrics of a proxy and its applications are exported.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;

use super::{IpAndPort, listener::DownstreamTls};
use crate::snapshot::SidecarSettings;

/// The listeners that export a proxy's metrics, and the settings for the sidecar process that collects them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MetricsPlan {
    /// The listeners by name. Each has a cluster of the same name.
    pub listeners: BTreeMap<String, MetricsListener>,
    pub settings: Arc<SidecarSettings>,
}

/// A listener through which metrics pass.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum MetricsListener {
    /// Prometheus scrapes the sidecar process through this listener.
    Scraped {
        socket: IpAndPort,
        path: String,
        tls: Option<MetricsListenerTls>,
    },
    /// The sidecar process pushes to the collector `host` through this listener.
    Sent { pipe: String, host: String },
}

/// How the listener for Prometheus is secured.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum MetricsListenerTls {
    /// TLS with the certificate of this secret. Clients need no certificate.
    Own(String),
    /// Mutual TLS for mesh callers, as on an inbound.
    Mesh(DownstreamTls),
}
