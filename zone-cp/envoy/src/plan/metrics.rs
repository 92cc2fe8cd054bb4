//! Plans how the metrics of a proxy and its applications are exported.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;

use super::{Socket, listener::DownstreamTls};
use crate::snapshot::Settings;

/// The listeners that export a proxy's metrics, and the settings for the sidecar process that collects them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Metrics {
    /// The listeners by name. Each has a cluster of the same name.
    pub listeners: BTreeMap<String, MetricsListener>,
    pub settings: Arc<Settings>,
}

/// A listener through which metrics pass.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum MetricsListener {
    /// Prometheus scrapes the sidecar process through this listener.
    Scraped { socket: Socket, path: String, tls: Option<Tls> },
    /// The sidecar process pushes to the collector `host` through this listener.
    Sent { pipe: String, host: String },
}

/// How the listener for Prometheus is secured.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Tls {
    /// TLS with the certificate of this secret. Clients need no certificate.
    Own(String),
    /// Mutual TLS for mesh callers, as on an inbound.
    Mesh(DownstreamTls),
}
