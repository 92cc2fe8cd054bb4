//! MeshTimeout, and the timeouts that apply without one. Source: Kuma, `pkg/plugins/policies/meshtimeout/plugin`, `…/core/defaults`.

use std::time::Duration;

use ursa_model::{Kind, Kri, duration::GoDuration, kind::mesh_timeout::MeshTimeoutConf};
use ursa_policy::{DestinationPort, InboundRules, OutboundResourceRules, ProxyPolicies};

use super::{Effect, Inbound, failover, forward, rules_of_cluster};
use crate::plan::{
    ClusterPlan,
    listener::{ConnectionHandler, FilterChain},
    protocol::HttpProtocol,
    route::ForwardAction,
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Default idle timeout of a gateway's TCP connections. Anybody can open one, and their number is limited.
const GATEWAY_IDLE: Duration = Duration::from_secs(2 * 3600);
/// Default idle timeout of a sidecar's HTTP/1.1 connections to its application. The sidecar must close first, because a request fails if
/// the application closes just as it is sent. gunicorn closes after 2 s (`--keep-alive`), and Node after 5 s (`keepAliveTimeout`).
const APPLICATION_IDLE: Duration = Duration::from_secs(1);
/// Default connect timeout of an ingress. It allows for one lost packet, which Linux sends again after 1 s. The instance's kernel answers
/// even if its proxy is slow. The ingress must give up before its caller does, in order to try another instance.
const INGRESS_CONNECT: Duration = Duration::from_millis(1500);

/// Timeouts of a destination, a route or an inbound. Zero switches one off (`connect` is never zero).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TimeoutConf {
    /// The cluster's `connect_timeout`. The default is 5 s.
    connect: Duration,
    /// The `idle_timeout` of an HTTP or HTTP/2 cluster (not gRPC). The default is 1 h. The connection manager's own idle timeout is disabled.
    idle: Duration,
    /// The `idle_timeout` of a TCP proxy, if a policy sets one. Otherwise idle connections stay, and TCP keep-alive finds the dead ones.
    tcp_idle: Option<Duration>,
    /// The route's `timeout`. The default is 15 s.
    request: Duration,
    /// The route's `idle_timeout`. The default is 30 min.
    stream_idle: Duration,
    /// The `max_stream_duration` of an HTTP or HTTP/2 cluster. It is off by default.
    max_stream: Duration,
    /// The `max_connection_duration` of an HTTP or HTTP/2 cluster. It is off by default.
    max_connection: Duration,
    /// The connection manager's `request_headers_timeout`. It is off by default.
    request_headers: Duration,
}

impl Default for TimeoutConf {
    /// Returns the timeouts that apply without policies, outbound and inbound.
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(5),
            idle: HOUR,
            tcp_idle: None,
            request: Duration::from_secs(15),
            stream_idle: 30 * MINUTE,
            max_stream: Duration::ZERO,
            max_connection: Duration::ZERO,
            request_headers: Duration::ZERO,
        }
    }
}

impl TimeoutConf {
    /// The inbound timeouts for callers that match no MeshTimeout rule, when rules exist for other callers. As in Kuma, each timeout is
    /// either disabled or twice the outbound default, so that the caller's own timeout fires first.
    const UNTOUCHED_INBOUND: Self = Self {
        connect: Duration::from_secs(10),
        idle: Duration::from_secs(2 * 3600),
        tcp_idle: None,
        request: Duration::ZERO,
        stream_idle: HOUR,
        max_stream: Duration::ZERO,
        max_connection: Duration::ZERO,
        request_headers: Duration::ZERO,
    };

    /// Applies a route's request timeouts: `request` always, and `stream_idle` only if it is set.
    fn for_route(&mut self, conf: &MeshTimeoutConf) {
        let http = conf.http.clone().unwrap_or_default();
        self.request = http.request_timeout.map_or(Self::default().request, |d| d.0);
        if let Some(stream_idle) = http.stream_idle_timeout {
            self.stream_idle = stream_idle.0;
        }
    }
}

impl From<&MeshTimeoutConf> for TimeoutConf {
    /// Converts a merged MeshTimeout, and uses the defaults for missing fields.
    fn from(conf: &MeshTimeoutConf) -> Self {
        let default = Self::default();
        let or = |set: Option<GoDuration>, default: Duration| set.map_or(default, |d| d.0);
        let http = conf.http.clone().unwrap_or_default();
        Self {
            connect: or(conf.connection_timeout, default.connect),
            idle: or(conf.idle_timeout, default.idle),
            tcp_idle: conf.idle_timeout.map(|d| d.0),
            request: or(http.request_timeout, default.request),
            stream_idle: or(http.stream_idle_timeout, default.stream_idle),
            max_stream: or(http.max_stream_duration, default.max_stream),
            max_connection: or(http.max_connection_duration, default.max_connection),
            request_headers: or(http.request_headers_timeout, default.request_headers),
        }
    }
}

pub(super) struct Timeouts;

impl Effect for Timeouts {
    fn kind(&self) -> Kind {
        Kind::MeshTimeout
    }

    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        let mut common = match rules.for_all::<MeshTimeoutConf>() {
            Some(conf) => TimeoutConf::from(&conf),
            None if rules.is_empty() && inbound.sni.is_none() => TimeoutConf::default(),
            None => TimeoutConf::UNTOUCHED_INBOUND,
        };
        if common.tcp_idle.is_none() && inbound.sni.is_none() && inbound.protocol == Some(HttpProtocol::Http1) {
            common.idle = APPLICATION_IDLE;
        }
        common.tcp_idle = common.tcp_idle.or(inbound.at_gateway.then_some(GATEWAY_IDLE));
        common.set_cluster(inbound.protocol, &mut inbound.cluster);
        common.set_handler(&mut inbound.chain.handler);
        let callers = rules.of_callers();
        for (caller, route) in inbound.routes() {
            let own = caller
                .and_then(|caller| callers.get::<MeshTimeoutConf>(&caller))
                .and_then(|conf| conf.http)
                .unwrap_or_default();
            if let Some(forward) = forward(route) {
                forward.timeout = Some(own.request_timeout.map_or(common.request, |d| d.0));
                forward.idle_timeout = Some(own.stream_idle_timeout.map_or(common.stream_idle, |d| d.0));
            }
        }
    }

    /// Sets the timeouts of a zone ingress' filter chain. It uses the rules that match exactly this SNI without naming a caller. If there
    /// are none, it uses the rules for all traffic.
    fn ingress(&self, rules: &InboundRules, sni: &str, chain: &mut FilterChain, cluster: &mut ClusterPlan) {
        let conf: Option<MeshTimeoutConf> = rules.for_sni(sni).or_else(|| rules.for_all());
        let stated = conf.as_ref().and_then(|conf| conf.connection_timeout).map(|d| d.0);
        let mut timeout = conf.map_or(TimeoutConf::UNTOUCHED_INBOUND, |conf| TimeoutConf::from(&conf));
        // The default policy of a mesh states the timeout of sidecars for all proxies.
        if stated.is_none_or(|stated| stated == TimeoutConf::UNTOUCHED_INBOUND.connect) {
            timeout.connect = INGRESS_CONNECT;
        }
        timeout.set_cluster(None, cluster);
        timeout.set_handler(&mut chain.handler);
    }

    fn outbound(&self, rules: &OutboundResourceRules, destination: &Kri, handler: &mut ConnectionHandler) {
        TimeoutConf::of(rules, destination).set_handler(handler);
    }

    fn cluster(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
        let conf: MeshTimeoutConf = rules.get(&to.kri()).and_then(|rule| rule.conf()).unwrap_or_default();
        let mut timeout = TimeoutConf::from(&conf);
        if conf.connection_timeout.is_none() && to.destination.spans_zones() {
            let pings = cluster.http.as_ref().and_then(|http| http.pings);
            timeout.connect = pings.map_or(failover::CONNECT_TIMEOUT, |pings| pings.timeout);
        }
        timeout.set_cluster(HttpProtocol::parse(&to.port.app_protocol), cluster);
    }

    fn route(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, over: Option<&Kri>, forward: &mut ForwardAction) {
        let destination = to.kri();
        let mut timeout = TimeoutConf::of(rules, &destination);
        let of_route = over.and_then(|route| rules.get_for_route(route, &destination)?.conf());
        if let Some(conf) = of_route {
            timeout.for_route(&conf);
        }
        forward.timeout = Some(timeout.request);
        forward.idle_timeout = Some(timeout.stream_idle);
    }

    /// Applies an external service's connection timeouts at the zone egress, because the egress opens the connections to the external
    /// servers. Request timeouts are set in the caller's proxy, or by the `rules` of a policy that targets the egress.
    fn outside(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, way: &mut Inbound) {
        let Some(conf) = rules.get(&to.kri()).and_then(|rule| rule.conf::<MeshTimeoutConf>()) else {
            return;
        };
        if let Some(connect) = conf.connection_timeout {
            way.cluster.connect_timeout = connect.0;
        }
        let Some(http) = way.cluster.http.as_mut().filter(|_| has_limits(way.protocol)) else {
            return;
        };
        if let Some(idle) = conf.idle_timeout {
            http.idle_timeout = Some(idle.0);
        }
        if let Some(longest) = conf.http.and_then(|http| http.max_connection_duration) {
            http.max_connection_duration = Some(longest.0).filter(|longest| !longest.is_zero());
        }
    }
}

/// Whether a policy sets the connect timeout of a port.
pub(super) fn limits_connecting(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> bool {
    let rules = matched.outbound.get(&Kind::MeshTimeout);
    let conf: Option<MeshTimeoutConf> = rules.and_then(|rules| rules.get(&to.kri())?.conf());
    conf.is_some_and(|conf| conf.connection_timeout.is_some())
}

/// Whether some requests to a port have a request timeout.
pub(super) fn limits_requests(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> bool {
    let timeouts =
        rules_of_cluster(matched, Kind::MeshTimeout, to).map(|rule| TimeoutConf::from(&rule.conf::<MeshTimeoutConf>().unwrap_or_default()));
    timeouts.map(|timeouts| timeouts.request).max() != Some(Duration::ZERO)
}

/// Whether a cluster gets connection and stream timeouts. Only HTTP and HTTP/2 clusters do. gRPC
/// clusters do not, because their calls may last indefinitely.
fn has_limits(protocol: Option<HttpProtocol>) -> bool {
    matches!(protocol, Some(HttpProtocol::Http1 | HttpProtocol::Http2))
}

impl TimeoutConf {
    /// Returns the timeouts that apply to a destination as a whole.
    fn of(rules: &OutboundResourceRules, destination: &Kri) -> Self {
        let conf: Option<MeshTimeoutConf> = rules.get(destination).and_then(|rule| rule.conf());
        Self::from(&conf.unwrap_or_default())
    }

    fn set_cluster(&self, protocol: Option<HttpProtocol>, cluster: &mut ClusterPlan) {
        cluster.connect_timeout = self.connect;
        if let Some(http) = cluster.http.as_mut().filter(|_| has_limits(protocol)) {
            let on = |d: Duration| (!d.is_zero()).then_some(d);
            http.idle_timeout = Some(self.idle);
            http.max_stream_duration = on(self.max_stream);
            http.max_connection_duration = on(self.max_connection);
        }
    }

    fn set_handler(&self, handler: &mut ConnectionHandler) {
        match handler {
            ConnectionHandler::Http(http) => http.request_headers_timeout = self.request_headers,
            ConnectionHandler::Tcp(tcp) => tcp.idle_timeout = self.tcp_idle,
        }
    }
}

#[cfg(test)]
mod tests;
