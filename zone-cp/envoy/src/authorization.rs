//! Connects a proxy to the services that authorize its requests, and adds the checks of
//! MeshTrafficPermissions to an inbound. Invariant: a check is never skipped because its service is
//! missing. The service then gets a cluster without hosts, so the check fails.

use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::Inbound as ModelInbound,
        external_auth::{AuthProtocol, ExternalAuth},
        mesh_http_route::UNRESOLVED,
        mesh_service::is_behind,
        mesh_traffic_permission::RuleConf,
    },
    labels,
};
use ursa_policy::{Backend, resolve_backend};

use crate::{
    Builder, CONNECT_TIMEOUT, endpoints, names, outbound,
    plan::{
        Cluster,
        cluster::{HttpVersion, Members, UpstreamHttp},
        listener::Handler,
    },
    policy::{self, external_auth::Check},
};

/// The part of a proxy that receives the requests to authorize.
#[derive(Clone, Copy)]
pub(crate) enum Entrance<'a> {
    Inbound(&'a ModelInbound),
    /// An egress' filter chain for this external service.
    Egress(&'a Kri),
    Gateway,
}

impl Entrance<'_> {
    /// Whether this inbound or egress filter chain receives the calls to `service`. Always false for a gateway.
    fn serves(self, builder: &Builder<'_>, service: &Backend<'_>) -> bool {
        match self {
            Self::Gateway => false,
            Self::Egress(to) => *to == service.kri(),
            Self::Inbound(inbound) => service.destination.members().iter().any(|member| {
                let mut ports = member.spec.ports.iter().filter(|port| port.port == service.port.port);
                is_behind(&member.resource, &member.spec.selector, &builder.dataplane.resource)
                    && ports.any(|port| endpoints::serves_port(inbound, &port.target()))
            }),
        }
    }
}

/// Adds the external authorization checks that a section's MeshTrafficPermissions require. Call it after authentication has been added.
pub(crate) fn require(builder: &mut Builder<'_>, section: &str, entrance: Entrance<'_>, inbound: &mut policy::Inbound) {
    let kinds = builder.matched.inbound.get(section);
    let Some(rules) = kinds.and_then(|kinds| kinds.get(&Kind::MeshTrafficPermission)) else {
        return;
    };
    let title = match entrance {
        Entrance::Inbound(_) => format!("inbound {section}"),
        Entrance::Egress(to) => to.to_string(),
        Entrance::Gateway => format!("listener {section}"),
    };
    for warning in policy::permission::complete(rules, &title, inbound) {
        builder.plan.warn(warning);
    }
    let mut checks: Vec<(ExternalAuth, &Kri)> = Vec::new();
    for rule in rules.iter().filter(|rule| rule.conf.get("externalAuth").is_some()) {
        let policy = &rule.origin.policy;
        let auth = rule.conf::<RuleConf>().and_then(|conf| conf.external_auth);
        let is_new = |auth: &ExternalAuth| checks.iter().all(|(known, of)| known != auth || of.namespace != policy.namespace);
        checks.extend(auth.filter(is_new).map(|auth| (auth, policy)));
    }
    // An authorization service must not check the calls to its own inbound, because each check would call the service again. So if a policy
    // names this proxy as its authorization service, skip all checks from that policy's namespace. Checks from other namespaces still
    // apply, so a namespace cannot escape them by naming its own service.
    let is_own = |(auth, policy): &&(ExternalAuth, &Kri)| {
        let service = resolve_backend(&auth.backend_ref, &policy.namespace, builder.destinations);
        service.is_some_and(|service| entrance.serves(builder, &service))
    };
    let waived: Vec<String> = checks.iter().filter(is_own).map(|(_, policy)| policy.namespace.clone()).collect();
    for (conf, policy) in checks {
        builder.reads.looked_for(display_name(&conf));
        if waived.contains(&policy.namespace) {
            continue;
        }
        let Handler::Http(http) = &mut inbound.chain.handler else {
            builder.plan.warn(format!(
                "{title} is not HTTP, so the external authorization of {policy} checks nothing there"
            ));
            continue;
        };
        http.protect_paths();
        let check = Check {
            cluster: connect(builder, &conf, policy),
            conf,
            at_gateway: inbound.at_gateway,
        };
        http.guards.extend(check.filters());
    }
}

fn display_name(auth: &ExternalAuth) -> Option<&str> {
    auth.backend_ref.labels.as_ref()?.get(labels::DISPLAY_NAME).map(String::as_str)
}

/// Adds the cluster of an authorization service in the mesh to the plan, and returns its name.
pub(crate) fn connect(builder: &mut Builder<'_>, auth: &ExternalAuth, policy: &Kri) -> String {
    builder.reads.looked_for(display_name(auth));
    let is_resolved = auth.backend_ref.labels.iter().all(|labels| !labels.contains_key(UNRESOLVED));
    let service = resolve_backend(&auth.backend_ref, &policy.namespace, builder.destinations);
    let Some(service) = service.filter(|_| is_resolved) else {
        return missing(builder, auth, policy);
    };
    // If the HTTP authorization service has a port that is declared as TCP, call it with HTTP/1. Its sidecar then only forwards bytes, so
    // the service gets exactly the protocol that this proxy sends.
    let is_http1 = auth.protocol == AuthProtocol::Http && !service.port.is_http_like();
    let name = names::authorization(&service.kri(), is_http1);
    outbound::build_system_cluster(builder, &service, &name);
    if let Some(http) = builder
        .plan
        .clusters
        .get_mut(&name)
        .and_then(|cluster| cluster.http.as_mut())
        .filter(|_| is_http1)
    {
        (http.version, http.pings) = (HttpVersion::Http1, None);
    }
    name
}

/// Warns that a policy's authorization service does not exist. Returns the name of a cluster without hosts.
pub(crate) fn missing(builder: &mut Builder<'_>, auth: &ExternalAuth, policy: &Kri) -> String {
    let effect = if auth.fail_open { "pass unchecked" } else { "get 503" };
    builder.plan.warn(format!(
        "the authorization service of {policy} does not exist, so requests {effect}"
    ));
    let nobody = Cluster {
        http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
        ..Cluster::new(Members::Nobody, CONNECT_TIMEOUT)
    };
    builder.plan.clusters.insert(names::NO_AUTHORIZATION.into(), nobody);
    names::NO_AUTHORIZATION.into()
}
