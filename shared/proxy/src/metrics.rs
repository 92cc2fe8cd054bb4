//! Metrics of a proxy's process.
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Counters of one supervisor. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SupervisorMetrics {
    /// Failed attempts to fetch the bootstrap.
    pub bootstrap_retries: Counter,
    /// 1 while Envoy says that it is live.
    pub envoy_live: Gauge,
    /// Connections that were still open when the drain time was over.
    pub drain_connections_cut: Counter,
    /// Lines of Envoy's log that did not reach the container's standard output.
    pub log_lines_dropped: Counter,
    /// 1 from a start from the stored configuration until a control plane answers.
    pub stored_config_in_use: Gauge,
    /// 1 if this process has started from the stored configuration.
    pub stored_config_starts: Counter,
    /// Failed attempts to store the configuration.
    pub stored_config_write_failures: Counter,
}

impl SupervisorMetrics {
    /// Creates and registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "proxy_bootstrap_retries",
            "Failed tries to get a bootstrap",
            self.bootstrap_retries.clone(),
        );
        registry.register("proxy_envoy_live", "1 while Envoy is live", self.envoy_live.clone());
        registry.register(
            "proxy_drain_connections_cut",
            "Connections still open at the end of the drain time",
            self.drain_connections_cut.clone(),
        );
        registry.register(
            "proxy_log_lines_dropped",
            "Lines of Envoy's log that did not reach the container's standard output",
            self.log_lines_dropped.clone(),
        );
        registry.register(
            "proxy_stored_config_in_use",
            "1 from a start from the stored configuration until a control plane answers",
            self.stored_config_in_use.clone(),
        );
        registry.register(
            "proxy_stored_config_starts",
            "Starts from the stored configuration",
            self.stored_config_starts.clone(),
        );
        registry.register(
            "proxy_stored_config_write_failures",
            "Failed attempts to store the configuration",
            self.stored_config_write_failures.clone(),
        );
    }
}
