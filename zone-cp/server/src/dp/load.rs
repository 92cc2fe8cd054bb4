//! Serves load reporting (LRS), by which the Envoy of a stock kuma-dp reports its calls. The
//! reports are counted like those of Ursa's sidecar ([`super::traffic`]), but have only calls and
//! failures: no latency, bytes or 4xx statuses.

use tonic::{Request, Response, Status, Streaming};
use ursa_runtime::tasks::TaskGroup;
use ursa_traffic::{
    CallCounts, TrafficReport,
    counts::AttemptCounts,
    report::{ClusterTraffic, limit},
};
use ursa_zone_world::proxy::ProxyId;
use ursa_zone_xds::load::{self, LoadReportingService, LoadReportingServiceServer, LoadStatsRequest, LoadStatsResponse, LocalityLoadStats};

use super::{
    side_stream::{self, Answers, Sender},
    traffic::TrafficReportHandler,
};

/// Maximum size of a load report, in bytes. Each report contains Envoy's node metadata and the names of all clusters.
const MAX_MESSAGE: usize = 4 * 1024 * 1024;
/// Envoy's load report interval, as a multiple of the traffic report interval of Ursa's sidecars. Envoy reports less often because each of
/// its reports is at least 60 KB.
const SLOWER: u64 = 5;
/// Minimum and maximum report interval, in seconds. The maximum must stay below 30 s: after 30 s without a report, a proxy's connections no
/// longer count as open.
const PAUSE: (u64, u64) = (10, 25);

/// Serves the streams of load reports.
#[derive(Clone)]
pub struct LoadReportServer {
    reports: TrafficReportHandler,
    tasks: TaskGroup,
}

#[tonic::async_trait]
impl LoadReportingService for LoadReportServer {
    type StreamLoadStatsStream = Answers<LoadStatsResponse>;

    async fn stream_load_stats(
        &self,
        request: Request<Streaming<LoadStatsRequest>>,
    ) -> Result<Response<Answers<LoadStatsResponse>>, Status> {
        let (server, token) = (self.clone(), side_stream::token(&request));
        let serve = |intervals| server.serve(request.into_inner(), intervals, token);
        Ok(side_stream::spawn(&self.tasks, "load-stream", serve))
    }
}

impl LoadReportServer {
    /// Builds the load reporting service, which shares the port of ADS.
    pub fn service(reports: TrafficReportHandler, tasks: TaskGroup) -> LoadReportingServiceServer<Self> {
        LoadReportingServiceServer::new(Self { reports, tasks }).max_decoding_message_size(MAX_MESSAGE)
    }

    async fn serve(
        self,
        mut messages: Streaming<LoadStatsRequest>,
        intervals: Sender<LoadStatsResponse>,
        token: Option<String>,
    ) -> Result<(), Status> {
        let Some(first) = side_stream::first(&mut messages).await? else {
            return Ok(());
        };
        let node = load::node_id(&first).ok_or_else(|| Status::invalid_argument("the first request names no node"))?;
        let (proxy, key) = side_stream::authenticate(&self.reports.registrar, node, token.as_deref()).await?;
        let mut report = TrafficReport {
            mesh: proxy.mesh.to_string(),
            name: proxy.name.to_string(),
            instance: format!("{:016x}", rand::random::<u64>()),
            ..TrafficReport::default()
        };
        let (mut next, mut asked) = (Some(first), None);
        while let Some(message) = next {
            // If traffic counting is off, keep the stream open and send no response. Envoy then sends no more reports. If the stream were
            // rejected, Envoy would log an error every 5 s.
            if self.reports.traffic.is_enabled() {
                report.number += 1;
                report.seconds = asked.unwrap_or(0);
                report.clusters = self.clusters(&proxy, &message);
                let dataplane = self.reports.registrar.view().get(&key).cloned();
                let pause = dataplane.and_then(|dataplane| self.reports.count(&proxy, &dataplane, &report));
                let pause = (pause.unwrap_or(0) * SLOWER).clamp(PAUSE.0, PAUSE.1);
                if asked.replace(pause) != Some(pause) && intervals.send(Ok(load::every(pause))).await.is_err() {
                    break;
                }
            }
            drop(message);
            // The end of this stream does not mean that the proxy has left. Only the ADS stream decides that.
            next = messages.message().await.unwrap_or(None);
        }
        Ok(())
    }

    fn clusters(&self, proxy: &ProxyId, message: &LoadStatsRequest) -> Vec<ClusterTraffic> {
        let world = self.reports.worlds.borrow().clone();
        let cluster = |(name, loads): (&str, Vec<LocalityLoadStats<'_>>)| {
            let called = world.mesh(&proxy.mesh)?.destinations.port(&name.parse().ok()?)?;
            let mut cluster = ClusterTraffic {
                name: name.to_owned(),
                ..ClusterTraffic::default()
            };
            for load in loads {
                let mut counts = CallCounts::default();
                if called.port.is_http_like() {
                    (counts.requests, counts.status_5xx) = (load.succeeded.saturating_add(load.failed), load.failed);
                } else {
                    (counts.connections, cluster.open) = (load.begun, cluster.open.saturating_add(load.active));
                }
                if called.destination.spans_zones() {
                    let (calls, failed) = (counts.calls(), counts.failed());
                    counts.add_tries(load.zone, AttemptCounts { calls, failed });
                }
                cluster.counts.add(&counts);
            }
            Some(cluster).filter(|cluster| cluster.counts.is_valid())
        };
        limit(load::loads(message).filter_map(cluster).collect())
    }
}
