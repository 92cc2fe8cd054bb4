//! Lets GET requests for some paths into an inbound without mutual TLS, as the scrapes of a Prometheus without a sidecar need.
//!
//! A strict port gets a second chain, which answers 403 to every other request in plain text. A `Permissive` port lets everybody in anyway,
//! but must not count such requests as callers without a sidecar: `ursactl lock` would keep the whole port open for them.

use std::{collections::BTreeSet, time::Duration};

use ursa_model::{
    Kind,
    kind::{
        dataplane::DataplaneInbound,
        mesh_http_route::{HeaderMatch, HeaderMatchType},
    },
    labels::UNLOCKED,
};
use ursa_policy::{
    InboundRule,
    access::{self, AcceptedCallers},
};

use super::{InboundTarget, made_for};
use crate::{
    Builder, CONNECT_TIMEOUT,
    guard::{self, Entrance},
    names,
    plan::{
        ClusterPlan, IpAndPort, RouteConfig,
        cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
        listener::{ConnectionHandler, FilterChain},
        protocol::HttpProtocol,
        route::{PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
    },
};

/// Request headers by which some frameworks let a client replace the method or the path.
const OVERRIDES: [&str; 5] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];

/// An inbound with its plain-text paths.
pub(super) struct Port<'a> {
    pub(super) inbound: &'a DataplaneInbound,
    /// Where the sidecar listens.
    pub(super) socket: IpAndPort,
    pub(super) application: IpAndPort,
    pub(super) accepts: AcceptedCallers,
    pub(super) paths: BTreeSet<String>,
}

impl Port<'_> {
    /// Changes the chains of the inbound, of which the first is for the callers of the mesh.
    pub(super) fn add_to(&self, builder: &mut Builder<'_>, chains: &mut Vec<FilterChain>) {
        match (self.accepts, &mut chains[..]) {
            _ if self.paths.is_empty() => {}
            (AcceptedCallers::Certified, [of_mesh]) => {
                of_mesh.only_tls = true;
                chains.push(self.chain(builder, |routes| self.keep_only_paths(routes)));
            }
            (AcceptedCallers::CertifiedOrPlainText, [_, others, ..]) => {
                if self.needs_http_chain(builder, others) {
                    let mut http = self.chain(builder, lift_timeouts);
                    http.only_http1 = true;
                    builder.count_calls(&names::inbound(&self.inbound.section()), std::slice::from_mut(&mut http));
                    chains.push(http);
                }
                for chain in chains.iter_mut().skip(1) {
                    if let ConnectionHandler::Http(http) = &mut chain.handler
                        && let Some(counting) = &mut http.counted_as
                    {
                        counting.except_paths.clone_from(&self.paths);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether the chain of a TCP port counts scrapes that `ursactl lock` must tell from other calls. A port that the user has opened stays
    /// TCP, and one that a guard has closed stays closed.
    fn needs_http_chain(&self, builder: &Builder<'_>, others: &FilterChain) -> bool {
        let ConnectionHandler::Tcp(tcp) = &others.handler else {
            return false;
        };
        let is_users = |rule: &InboundRule| {
            let mut all = builder.mesh.policies.of(Kind::MeshTLS).iter();
            !all.any(|policy| policy.resource.label(UNLOCKED).is_some() && policy.kri() == rule.origin.policy)
        };
        tcp.counted_as.is_some()
            && tcp.targets.iter().all(|target| target.cluster != names::GUARD_REFUSAL)
            && !access::is_permissive_by(builder.matched, &self.inbound.section(), is_users)
    }

    /// Builds a chain that passes HTTP/1 requests to the application, with the port's policies and guards. `edit` changes its routes.
    fn chain(&self, builder: &mut Builder<'_>, edit: impl FnOnce(&mut RouteConfig)) -> FilterChain {
        let section = self.inbound.section();
        let name = names::plain_text_paths(&section);
        let target = InboundTarget {
            name: name.clone(),
            protocol: Some(HttpProtocol::Http1),
            tls: None,
            accepts: AcceptedCallers::PlainText,
            sni: None,
            cluster: ClusterPlan {
                http: Some(UpstreamHttp::plain(HttpVersion::Http1)),
                source: builder.redirected.to_application(self.application.ip),
                ..ClusterPlan::new(ClusterDiscovery::Static(self.application.clone()), CONNECT_TIMEOUT)
            },
        };
        let mut made = made_for(builder.matched, &section, target);
        made.separate_logins(builder.has_peer_defaults);
        crate::capacity::fit_application(builder.capacity, builder.dataplane.spec.networking.inbound.len(), &mut made.cluster);
        match builder.is_unlisted(self.inbound) && HttpProtocol::parse(self.inbound.protocol()).is_none() {
            true => guard::protect_unlisted(builder, &section, &mut made),
            false => drop(guard::protect(builder, &section, Entrance::Inbound(self.inbound), &mut made)),
        }
        if let Some(routes) = &mut made.routes {
            edit(routes);
        }
        builder.plan.routes.extend(made.take_routes());
        builder.plan.clusters.insert(name, made.cluster);
        if let ConnectionHandler::Http(http) = &mut made.chain.handler {
            http.plain_text_paths = Some(self.socket.clone());
        }
        made.chain
    }

    /// Replaces the route for all requests by one for each path. An upgrade would open a tunnel to the application.
    fn keep_only_paths(&self, config: &mut RouteConfig) {
        let Some(all) = config.routes.pop() else { return };
        let no_upgrade = HeaderMatch {
            kind: HeaderMatchType::Absent,
            name: "upgrade".into(),
            value: String::new(),
        };
        config.routes = Vec::from_iter(self.paths.iter().map(|path| RoutePlan {
            matcher: RouteMatch {
                method: Some("GET".into()),
                headers: vec![no_upgrade.clone()],
                ..RouteMatch::all(PathMatchPlan::Exact(path.clone()))
            },
            ..all.clone()
        }));
        let refusal = RoutePlan::responding(names::NEEDS_TLS, all.matcher, 403, "this request needs mutual TLS");
        config.routes.push(refusal);
        config.strip_request_headers.extend(OVERRIDES.map(str::to_owned));
    }
}

/// Lets requests last as long as they do on a TCP connection.
fn lift_timeouts(config: &mut RouteConfig) {
    for route in &mut config.routes {
        if let RouteActionPlan::Forward(forward) = &mut route.action {
            (forward.timeout, forward.idle_timeout) = (Some(Duration::ZERO), Some(Duration::ZERO));
        }
    }
}
