//! Checks that a plan contains everything that it refers to. A dangling name makes Envoy stall or answer 503, so tests check every plan.

use super::{
    ProxyConfigPlan,
    cluster::{ClusterDiscovery, TrustedCaSource},
    gateway::ListenerTransport,
    listener::{ConnectionHandler, FilterChain},
    metrics::{MetricsListener, MetricsListenerTls},
    route::{RouteActionPlan, RouteConfig},
    secret,
};

/// Returns a message for each problem of the plan.
pub fn check(plan: &ProxyConfigPlan) -> Vec<String> {
    let mut found = Vec::new();
    check_clusters(plan, &mut found);
    for (name, endpoints) in &plan.endpoints {
        if plan.clusters.get(name).is_none_or(|c| c.members != ClusterDiscovery::Eds) {
            found.push(format!("endpoints {name} belong to no EDS cluster"));
        }
        for group in &endpoints.groups {
            if group.endpoints.is_empty() || group.endpoints.iter().any(|e| e.weight == 0 || e.socket.port == 0) {
                found.push(format!("endpoints {name} have an empty group, a weight of 0 or a port of 0"));
            }
        }
    }
    let mut sockets = std::collections::BTreeSet::new();
    for (name, listener) in &plan.listeners {
        if listener.chains.is_empty() {
            found.push(format!("listener {name} has no filter chain"));
        }
        if listener.public != Some(ListenerTransport::Quic) && !sockets.insert(&listener.socket) {
            found.push(format!("listener {name} shares {} with another", listener.socket));
        }
        let chosen = listener.chains.iter().filter(|chain| chain.takes.is_some()).count();
        if chosen != 0 && (chosen != listener.chains.len() || listener.chains.iter().any(|chain| chain.name.is_none())) {
            found.push(format!(
                "listener {name} uses a matcher, but some of its chains have no match or no name"
            ));
        }
        let mut matches = std::collections::BTreeSet::new();
        for chain in &listener.chains {
            let any = chain.server_names.is_empty().then_some("");
            if !chain
                .server_names
                .iter()
                .map(String::as_str)
                .chain(any)
                .all(|sni| matches.insert((sni, &chain.addresses, chain.port, &chain.takes, chain.of_mesh, chain.only_tls)))
            {
                found.push(format!("listener {name} has two filter chains for one match"));
            }
            if !chain.server_names.is_empty() && !listener.tls_inspector && listener.public != Some(ListenerTransport::Quic) {
                found.push(format!("listener {name} chooses by SNI without reading it"));
            }
            check_chain(plan, name, chain, &mut found);
        }
    }
    for (name, way) in plan.metrics.iter().flat_map(|metrics| &metrics.listeners) {
        if !plan.clusters.contains_key(name) {
            found.push(format!("listener {name} sends to a cluster that is absent"));
        }
        let MetricsListener::Scraped { socket, tls, .. } = way else {
            continue;
        };
        if !sockets.insert(socket) {
            found.push(format!("listener {name} shares {socket} with another"));
        }
        let secrets = match tls {
            None => Vec::new(),
            Some(MetricsListenerTls::Own(secret)) => vec![secret],
            Some(MetricsListenerTls::Mesh(mesh)) => own_secrets(plan, &mesh.identity, &mesh.trust),
        };
        for secret in secrets.into_iter().filter(|secret| !plan.secrets.contains_key(*secret)) {
            found.push(format!("listener {name} names the secret {secret}, which is absent"));
        }
    }
    for (name, routes) in &plan.routes {
        check_routes(plan, name, routes, &mut found);
    }
    found
}

/// Returns the mutual TLS secrets that the plan must contain. There are none if a SPIRE agent provides them.
fn own_secrets<'a>(plan: &ProxyConfigPlan, identity: &'a String, trust: &'a String) -> Vec<&'a String> {
    match trust == secret::SPIRE_BUNDLES && plan.clusters.contains_key(secret::SPIRE_AGENT) {
        true => Vec::new(),
        false => vec![identity, trust],
    }
}

fn check_clusters(plan: &ProxyConfigPlan, found: &mut Vec<String>) {
    for (name, cluster) in &plan.clusters {
        if cluster.members == ClusterDiscovery::Eds && !plan.endpoints.contains_key(name) {
            found.push(format!("EDS cluster {name} has no endpoints resource"));
        }
        if cluster.connect_timeout.is_zero() {
            found.push(format!("cluster {name} has no connect timeout"));
        }
        if let Some(tls) = &cluster.tls {
            for secret in own_secrets(plan, &tls.identity, &tls.trust) {
                if !plan.secrets.contains_key(secret) {
                    found.push(format!("cluster {name} names the secret {secret}, which is absent"));
                }
            }
            if tls.sans.is_empty() {
                found.push(format!("cluster {name} would accept any identity"));
            }
        }
        if let Some(tls) = &cluster.server_tls {
            let authorities = match &tls.authorities {
                Some(TrustedCaSource::Secret(secret)) => Some(secret),
                Some(TrustedCaSource::File(_)) | None => None,
            };
            for secret in authorities.into_iter().chain(&tls.certificate) {
                if !plan.secrets.contains_key(secret) {
                    found.push(format!("cluster {name} names the secret {secret}, which is absent"));
                }
            }
        }
        if matches!(&cluster.members, ClusterDiscovery::Outside(servers) if servers.is_empty()) {
            found.push(format!("cluster {name} has no server"));
        }
    }
}

fn check_chain(plan: &ProxyConfigPlan, name: &str, chain: &FilterChain, found: &mut Vec<String>) {
    if let Some(tls) = &chain.tls {
        for secret in own_secrets(plan, &tls.identity, &tls.trust) {
            if !plan.secrets.contains_key(secret) {
                found.push(format!("listener {name} names the secret {secret}, which is absent"));
            }
        }
        if tls.prefixes.is_empty() {
            found.push(format!("listener {name} would accept any trust domain"));
        }
    }
    let certificates = chain.public_tls.iter().flat_map(|tls| &tls.certificates);
    for secret in certificates.filter(|secret| !plan.secrets.contains_key(*secret)) {
        found.push(format!("listener {name} names the secret {secret}, which is absent"));
    }
    let (protected, targets) = match &chain.handler {
        ConnectionHandler::Http(http) => {
            match plan.routes.get(&http.routes) {
                None => found.push(format!("listener {name} names the routes {}, which are absent", http.routes)),
                Some(routes) if http.deny_by_default && routes.routes.iter().any(|r| r.permissions.is_none()) => {
                    found.push(format!("routes {} hold one that nobody may use", http.routes));
                }
                Some(routes)
                    if !http.has_guard_slot && (!routes.guards.is_empty() || routes.hosts.iter().any(|h| !h.guards.is_empty())) =>
                {
                    found.push(format!("listener {name} cannot run the guards of its routes"));
                }
                Some(_) => {}
            }
            (http.deny_by_default, &[][..])
        }
        ConnectionHandler::Tcp(tcp) => (tcp.permissions.is_some(), tcp.targets.as_slice()),
    };
    if chain.tls.is_some() != protected {
        found.push(format!("listener {name} has TLS without permissions, or permissions without TLS"));
    }
    if matches!(&chain.handler, ConnectionHandler::Tcp(tcp) if tcp.targets.is_empty()) {
        found.push(format!("listener {name} sends nowhere"));
    }
    for target in targets {
        if !plan.clusters.contains_key(&target.cluster) || target.weight == 0 {
            found.push(format!(
                "listener {name} sends to {}, which is absent or without weight",
                target.cluster
            ));
        }
    }
}

fn check_routes(plan: &ProxyConfigPlan, name: &str, routes: &RouteConfig, found: &mut Vec<String>) {
    for route in routes.routes.iter().chain(routes.hosts.iter().flat_map(|host| &host.routes)) {
        let RouteActionPlan::Forward(forward) = &route.action else {
            continue;
        };
        if forward.targets.is_empty() {
            found.push(format!("routes {name} have one that sends nowhere"));
        }
        let named = forward
            .targets
            .iter()
            .map(|t| &t.cluster)
            .chain(forward.mirrors.iter().map(|m| &m.cluster));
        for cluster in named {
            if !plan.clusters.contains_key(cluster) {
                found.push(format!("routes {name} send to the cluster {cluster}, which is absent"));
            }
        }
        if forward.targets.iter().any(|t| t.weight == 0) {
            found.push(format!("routes {name} have a weight of 0"));
        }
    }
}
