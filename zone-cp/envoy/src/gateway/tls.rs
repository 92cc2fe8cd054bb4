//! Builds the filter chains of a gateway's TLS listener, one for each server name in its MeshTCPRoutes.

use std::collections::BTreeMap;

use ursa_model::{
    Kind, hostname,
    kind::{mesh_gateway::GatewayListener, mesh_tcp_route::TcpRouteRule},
};

use super::{Port, backends::Backends, for_host, routes::rules, with_policies};
use crate::{
    Builder,
    guard::{self, Entrance},
    outbound,
    plan::listener::{ConnectionHandler, FilterChain, TcpProxy},
    policy::{failover, retry, tcp_route::TcpTrafficSplit},
};

pub(super) fn chains(
    builder: &mut Builder<'_>,
    backends: &mut Backends<'_>,
    port: &Port<'_>,
    listener: &GatewayListener,
    name: &str,
) -> Vec<FilterChain> {
    let rules = rules::<TcpRouteRule>(builder.matched, Kind::MeshTCPRoute, port, listener);
    let mut named = Vec::new();
    for (rule, origin) in &rules {
        named.extend(
            rule.hosts(port, listener)
                .into_iter()
                .map(|(own, host)| (own, host, &rule.rule, *origin)),
        );
    }
    // For each host, the rule with the more specific host name wins. On a tie, the rule with the
    // higher precedence wins.
    named.sort_by_key(|(own, ..)| hostname::precedence(own));
    let mut splits = BTreeMap::new();
    for (_, host, rule, origin) in named {
        let wanted = rule.default.backend_refs.as_deref().unwrap_or_default();
        splits
            .entry(host)
            .or_insert_with(|| TcpTrafficSplit::of(wanted, |backend| backends.cluster(builder, backend, &origin.policy)));
    }
    // Add an empty chain for the listener's own host name. Otherwise a less specific listener on
    // the port would get the connections that match no route.
    if port
        .listeners
        .iter()
        .any(|other| other.name != listener.name && hostname::covers(other.host(), listener.host()))
    {
        splits.entry(listener.host()).or_insert_with(|| TcpTrafficSplit::of(&[], |_| None));
    }
    let chain = |(host, split): (&str, TcpTrafficSplit)| {
        let mut inbound = with_policies(builder, listener, name);
        if let ConnectionHandler::Tcp(tcp) = &mut inbound.chain.handler {
            tcp.targets = outbound::tcp_targets(&mut builder.plan, &split);
            set_connect_attempts(builder, &split, tcp);
        }
        guard::protect(builder, &listener.name, Entrance::Gateway(port.gateway, listener), &mut inbound);
        for_host(inbound.chain, &format!("{name}_{host}"), host)
    };
    splits.into_iter().map(chain).collect()
}

/// Gives a TCP proxy the connection attempts of its backends.
fn set_connect_attempts(builder: &Builder<'_>, split: &TcpTrafficSplit, tcp: &mut TcpProxy) {
    let rules = builder.matched.outbound.get(&Kind::MeshRetry);
    if let Some(rules) = rules.filter(|_| builder.updates_filters_in_place()) {
        let attempts = split
            .backends
            .iter()
            .map(|backend| retry::connect_attempts(rules, &backend.destination));
        tcp.max_connect_attempts = attempts.min().flatten();
        failover::pause_between_attempts(tcp);
    }
}
