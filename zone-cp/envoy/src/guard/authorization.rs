//! Builds the guards that ask an authorization service, and connects the proxy to these services.

use ursa_model::{
    Kri,
    kind::{
        external_auth::{AuthProtocol, ExternalAuth},
        mesh_service::is_behind,
        mesh_traffic_permission::PermissionConf,
    },
    labels,
};
use ursa_policy::{DestinationPort, InboundRules, UnresolvedAuthService, resolve_guard};

use super::Entrance;
use crate::{
    Builder, names, outbound,
    plan::cluster::HttpVersion,
    policy::{
        external_auth::Check,
        forged_headers,
        guard::{Built, Guard, Refusal},
    },
};

/// Maximum number of services that the warning about an ambiguous reference names.
const MAX_NAMED: usize = 5;

impl Entrance<'_> {
    /// Whether this inbound or egress filter chain receives the calls to `service`. Always false for a gateway.
    fn serves(self, builder: &Builder<'_>, service: &DestinationPort<'_>) -> bool {
        match self {
            Self::Gateway(..) => false,
            Self::Egress(to) => *to == service.kri(),
            Self::Inbound(inbound) => service.destination.members().iter().any(|member| {
                let mut ports = member.spec.ports.iter().filter(|port| port.port == service.port.port);
                is_behind(&member.resource, &member.spec.selector, &builder.dataplane.resource)
                    && ports.any(|port| inbound.serves(&port.target()))
            }),
        }
    }
}

/// Builds a guard for each `externalAuth` in the rules of MeshTrafficPermissions.
pub(super) fn guards(builder: &mut Builder<'_>, rules: &InboundRules, entrance: Entrance<'_>, is_http: bool) -> Vec<Built> {
    let mut checks: Vec<(ExternalAuth, &Kri)> = Vec::new();
    for rule in rules.iter().filter(|rule| rule.conf.get("externalAuth").is_some()) {
        let policy = &rule.origin.policy;
        let auth = rule.conf::<PermissionConf>().and_then(|conf| conf.external_auth);
        let is_new = |auth: &ExternalAuth| checks.iter().all(|(known, of)| known != auth || of.namespace != policy.namespace);
        checks.extend(auth.filter(is_new).map(|auth| (auth, policy)));
    }
    // An authorization service must not check the calls to its own inbound, because each check would call the service again. So if a policy
    // names this proxy as its authorization service, skip all checks from that policy's namespace. Checks from other namespaces still
    // apply, so a namespace cannot escape them by naming its own service.
    let is_own = |(auth, policy): &&(ExternalAuth, &Kri)| {
        let service = resolve_guard(&auth.backend_ref, &policy.namespace, builder.destinations);
        service.is_ok_and(|service| entrance.serves(builder, &service))
    };
    let waived: Vec<String> = checks.iter().filter(is_own).map(|(_, policy)| policy.namespace.clone()).collect();
    let mut guards = Vec::new();
    for (conf, policy) in checks {
        builder.reads.record_lookup(display_name(&conf));
        if waived.contains(&policy.namespace) {
            continue;
        }
        guards.push(match is_http {
            true => guard(
                &conf,
                policy,
                connect(builder, &conf, policy),
                matches!(entrance, Entrance::Gateway(..)),
            ),
            false => Err(Refusal::NotHttp(format!("the external authorization of {policy}"))),
        });
    }
    guards
}

/// Builds the guard for one `externalAuth` of `policy`. `cluster` is the cluster of its service.
pub(crate) fn guard(conf: &ExternalAuth, policy: &Kri, cluster: Result<String, UnresolvedAuthService>, at_gateway: bool) -> Built {
    let mut guard = Guard {
        filters: Vec::from_iter(forged_headers::remove(conf.written_headers())),
        reads_paths: true,
        written_headers: conf.written_headers().map(str::to_owned).collect(),
        ..Guard::default()
    };
    let missing = || format!("the authorization service of {policy} does not exist");
    match cluster {
        Ok(cluster) => {
            let conf = conf.clone();
            guard.filters.push(Check { conf, cluster, at_gateway }.filter());
        }
        // A service on machines ceases to exist some time after its last proxy has stopped, so `failOpen` covers this failure too.
        Err(UnresolvedAuthService::Missing) if conf.fail_open => guard.warnings.push(format!("{}, so requests pass unchecked", missing())),
        Err(UnresolvedAuthService::Missing) => return Err(Refusal::Broken(missing())),
        // Refuse even with `failOpen`. Otherwise anybody who can create a service could switch the check off.
        Err(UnresolvedAuthService::Ambiguous(all)) => {
            let named: Vec<String> = all.iter().take(MAX_NAMED).map(Kri::to_string).collect();
            return Err(Refusal::Broken(format!(
                "the authorization service of {policy} is ambiguous ({} services match, such as {}; add the label {} or {} to its backendRef)",
                all.len(),
                named.join(", "),
                labels::K8S_NAMESPACE,
                labels::ZONE
            )));
        }
    }
    Ok(guard)
}

fn display_name(auth: &ExternalAuth) -> Option<&str> {
    auth.backend_ref.labels.as_ref()?.get(labels::DISPLAY_NAME).map(String::as_str)
}

/// Adds the cluster of an authorization service in the mesh to the plan, and returns its name.
pub(crate) fn connect(builder: &mut Builder<'_>, auth: &ExternalAuth, policy: &Kri) -> Result<String, UnresolvedAuthService> {
    builder.reads.record_lookup(display_name(auth));
    let service = resolve_guard(&auth.backend_ref, &policy.namespace, builder.destinations)?;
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
    Ok(name)
}
