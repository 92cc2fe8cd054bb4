//! MeshTCPRoute sends the connections for a destination to weighted backends.
//!
//! If a backend does not exist, its share of the connections is refused, as in the Gateway API's
//! TCPRoute. Source: Kuma, `pkg/plugins/policies/meshtcproute/plugin`.

use serde::Deserialize;
use ursa_model::{
    Kind, Kri,
    kind::{
        mesh_http_route::BackendRef,
        mesh_tcp_route::{TcpRouteConf, TcpRouteRule},
    },
};

use crate::{DestinationIndex, DestinationPort, ProxyPolicies, http_route::RouteBackend, resolve_backend_near};

/// The weighted backends of TCP connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpTrafficSplit {
    /// The backends that exist and have a weight above 0.
    pub backends: Vec<RouteBackend>,
    /// Total weight of the backends that do not exist. Above 0 if no backend exists.
    pub nowhere: u32,
}

/// The merged rules of a policy's `to` item, without its `targetRef`.
#[derive(Clone, Deserialize)]
struct Rules {
    rules: Vec<TcpRouteRule>,
}

/// Returns the backends that policies give to a port, if any. A MeshHTTPRoute takes precedence.
pub fn split(matched: &ProxyPolicies, to: &DestinationPort<'_>, destinations: &DestinationIndex) -> Option<TcpTrafficSplit> {
    let own = to.kri();
    let rule = |kind| matched.outbound.get(&kind)?.exactly(&own);
    let merged = rule(Kind::MeshTCPRoute)?;
    if to.port.is_http_like() && rule(Kind::MeshHTTPRoute).is_some() {
        return None;
    }
    let said: TcpRouteConf = merged.conf::<Rules>()?.rules.into_iter().next()?.default;
    let namespace = merged.of_rules.first().map(|origin| origin.policy.namespace.as_str());
    let resolve =
        |backend: &BackendRef| Some(resolve_backend_near(backend, namespace.unwrap_or_default(), &own.namespace, destinations)?.kri());
    Some(TcpTrafficSplit::of(&said.backend_refs?, resolve))
}

impl TcpTrafficSplit {
    /// Builds the split from a rule's backends. `resolve` gives the cluster of a backend.
    pub fn of(backends: &[BackendRef], mut resolve: impl FnMut(&BackendRef) -> Option<Kri>) -> Self {
        let mut split = Self {
            backends: Vec::new(),
            nowhere: 0,
        };
        for backend in backends.iter().filter(|backend| backend.weight > 0) {
            match resolve(backend) {
                Some(destination) => split.backends.push(RouteBackend::new(destination, backend.weight)),
                None => split.nowhere = split.nowhere.saturating_add(backend.weight),
            }
        }
        if split.backends.is_empty() {
            split.nowhere = split.nowhere.max(1);
        }
        split
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        PolicyIndex,
        testing::{destinations, kri, matched, policies, west},
    };

    fn to(name: &str, zone: &str, section: &str, weight: u32) -> Value {
        let labels = json!({"kuma.io/display-name": name, "kuma.io/zone": zone});
        json!({"kind": "MeshService", "labels": labels, "sectionName": section, "weight": weight})
    }

    fn route(of: &str, backends: Value) -> Value {
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": of}});
        json!({"to": [{"targetRef": target, "rules": [{"default": {"backendRefs": backends}}]}]})
    }

    fn shown(policies: &PolicyIndex, port: &str) -> Option<(Vec<(String, u32)>, u32)> {
        let destinations = destinations();
        let split = split(&matched(policies), &destinations.port(&kri(port)).unwrap(), &destinations)?;
        let backends = split
            .backends
            .into_iter()
            .map(|backend| (backend.destination.to_string(), backend.weight));
        Some((backends.collect(), split.nowhere))
    }

    #[test]
    fn connections_are_split_and_the_share_of_unknown_backends_refused() {
        let redis = "kri_msvc_default_west__redis_tcp";
        let backends = json!([
            to("redis", "west", "tcp", 9),
            to("backend", "east", "9000", 1),
            to("nowhere", "west", "a", 5),
            to("redis", "west", "tcp", 0)
        ]);
        let all = policies(Kind::MeshTCPRoute, [("a", route("redis", backends))]);
        let want = vec![(redis.to_owned(), 9), ("kri_msvc_default_east__backend_9000".to_owned(), 1)];
        assert_eq!(shown(&all, redis), Some((want, 5)));
        assert_eq!(shown(&all, &west().to_string()), None, "nothing is said of it");
        let lost = policies(Kind::MeshTCPRoute, [("a", route("redis", json!([to("redis", "west", "tcp", 0)])))]);
        assert_eq!(shown(&lost, redis), Some((Vec::new(), 1)));
    }

    #[test]
    fn http_route_overrides_tcp_route_on_http_ports() {
        let mut all = policies(
            Kind::MeshTCPRoute,
            [("a", route("backend", json!([to("redis", "west", "tcp", 1)])))],
        );
        assert!(shown(&all, &west().to_string()).is_some());
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}});
        let rules = json!([{"matches": [{"path": {"type": "Exact", "value": "/a"}}], "default": {}}]);
        let http = policies(Kind::MeshHTTPRoute, [("b", json!({"to": [{"targetRef": target, "rules": rules}]}))]);
        http.iter().for_each(|policy| all.push(policy.clone()));
        assert_eq!(shown(&all, &west().to_string()), None);
        assert!(shown(&all, "kri_msvc_default_west__backend_9000").is_some(), "it speaks no HTTP");
    }
}
