//! Attaches a route to Gateways. An HTTPRoute or GRPCRoute becomes a MeshHTTPRoute for each of them, and a TLSRoute a MeshTCPRoute.
//! Source: Gateway API, `apis/v1/{httproute,grpcroute,tlsroute}_types.go` and `ParentReference` in `shared_types.go`.

use std::collections::{BTreeMap, BTreeSet};

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::{
    FieldViolations, Kind, ResourceKey,
    hash::hashed,
    hostname,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_gateway::ROUTE_ORDER,
        mesh_http_route::{HttpRouteRule, HttpRouteTo, MeshHTTPRoute},
        mesh_tcp_route::{self as tcp, MeshTCPRoute},
    },
};

use super::{
    OWNER,
    backends::Backends,
    inventory::Type,
    translate::{Context, Gateway},
};
use crate::{
    gateway_api::{
        self, GATEWAY_API, Reference,
        route::{RouteParents, RouteSpec},
    },
    routes::{
        ConditionFailure, Parent, Referrer, put,
        rules::{ParentKind, Rules, UNSUPPORTED, target},
    },
};

/// Maximum number of characters of a route's namespace that are included in the value of the label [`ROUTE_ORDER`].
const ORDER_NAMESPACE: usize = 50;

pub(super) struct Route<'a> {
    pub(super) kind: Type,
    pub(super) object: &'a DynamicObject,
    /// The route's parents that are Gateways of this controller.
    pub(super) parents: Vec<Parent>,
}

/// Adds a route to the Gateways that accept it. `gateways` must be sorted by namespace and name.
pub(super) fn attach<'a>(kind: Type, object: &'a DynamicObject, gateways: &mut [Gateway<'_>], context: &Context<'_>) -> Route<'a> {
    let RouteParents { parent_refs } = gateway_api::spec(object);
    let namespace = object.namespace().unwrap_or_default();
    // Group the route's references by Gateway. A route may name several listeners of the same Gateway.
    let mut wanted: BTreeMap<usize, Vec<(Value, Reference)>> = BTreeMap::new();
    for reference in &parent_refs.0 {
        let Ok(named) = &reference.read else { continue };
        let is_gateway =
            named.group.as_deref().unwrap_or(GATEWAY_API) == GATEWAY_API && named.kind.as_deref().unwrap_or("Gateway") == "Gateway";
        let name = (named.namespace.as_deref().unwrap_or(&namespace), named.name.as_str());
        if let (true, Ok(at)) = (is_gateway, gateways.binary_search_by(|gateway| gateway.name().cmp(&name))) {
            wanted.entry(at).or_default().push((reference.written.clone(), named.clone()));
        }
    }
    // Report invalid `parentRefs` only for a TLSRoute. For an HTTPRoute or GRPCRoute, the controller that applies routes to the mesh
    // already reports them.
    let mut parents = if kind == Type::TlsRoute {
        Parent::unreadable(&parent_refs)
    } else {
        Vec::new()
    };
    if wanted.is_empty() {
        return Route { kind, object, parents };
    }
    let spec: RouteSpec = gateway_api::spec(object);
    let draft = Draft {
        kind,
        object,
        namespace: &namespace,
        spec: &spec,
        // Replace a host name that cannot be parsed with an empty one. An empty name is invalid, and is treated as matching all hosts.
        hostnames: spec
            .hostnames
            .0
            .iter()
            .map(|host| host.read.as_deref().unwrap_or_default())
            .collect(),
    };
    for (at, references) in wanted {
        if let Some(gateway) = gateways.get_mut(at) {
            parents.extend(draft.attach(gateway, references, context));
        }
    }
    Route { kind, object, parents }
}

/// A parsed route. It is parsed once, and then attached to each of its parent Gateways.
struct Draft<'a> {
    kind: Type,
    object: &'a DynamicObject,
    namespace: &'a str,
    spec: &'a RouteSpec,
    hostnames: Vec<&'a str>,
}

impl Draft<'_> {
    fn attach(&self, gateway: &mut Gateway<'_>, references: Vec<(Value, Reference)>, context: &Context<'_>) -> Vec<Parent> {
        let found: Vec<_> = references
            .iter()
            .map(|(_, named)| self.listeners(gateway, named, context))
            .collect();
        let sections: BTreeSet<&String> = found.iter().flatten().flatten().collect();
        let mesh = gateway.mesh.clone();
        let mut backends = Backends {
            context,
            route: Referrer {
                kind: self.kind.kind(),
                namespace: self.namespace,
                grants: &context.grants,
            },
            mesh: &mesh,
            direct: BTreeMap::new(),
        };
        let mut rules = Rules::read(self.kind.kind(), self.spec, ParentKind::Gateway, |named| backends.find(named));
        let unreadable = self.spec.hostnames.unreadable("spec.hostnames").next().map(|(_, why)| why);
        if let Some(problem) = unreadable.or_else(|| self.hostnames.iter().find_map(|host| hostname_problem(host))) {
            rules.fail_all(problem);
        }
        let made = self.policy(gateway, &sections, &rules.rules);
        let accepted = made.as_ref().map_err(Clone::clone).and_then(|_| rules.accepted());
        // A route whose rules are all invalid is not accepted. Store it anyway, so that the requests that it matches fail instead of going
        // to another route.
        if let (Ok((key, spec)), false) = (made, sections.is_empty()) {
            let marks = [(OWNER, gateway.owner.as_str()), (ROUTE_ORDER, &self.order())];
            gateway.routes.push(put(key, spec, &marks, &context.zone.place));
            gateway.backends.extend(backends.direct);
            let listeners = gateway
                .listeners
                .iter_mut()
                .filter(|listener| accepted.is_ok() && sections.contains(&listener.model.name));
            listeners.for_each(|listener| listener.attached_routes += 1);
        }
        let parent = |((reference, _), found): ((Value, Reference), &Result<Vec<String>, ConditionFailure>)| Parent {
            reference,
            accepted: found.as_ref().and(accepted.as_ref()).cloned().map_err(Clone::clone),
            resolved: rules.resolved.clone(),
            partially_invalid: rules.partially_invalid(),
        };
        references.into_iter().zip(&found).map(parent).collect()
    }

    /// Returns the names of the listeners that a parent reference selects and that accept this route.
    fn listeners(&self, gateway: &Gateway<'_>, named: &Reference, context: &Context<'_>) -> Result<Vec<String>, ConditionFailure> {
        let (own, name) = gateway.name();
        let mut left: Vec<_> = gateway.listeners.iter().collect();
        left.retain(|l| {
            named.section_name.as_ref().is_none_or(|name| *name == l.model.name) && named.port.is_none_or(|port| port == l.model.port)
        });
        if left.is_empty() {
            return Err(ConditionFailure(
                "NoMatchingParent",
                format!("Gateway {own}/{name} has no listener with that name and port"),
            ));
        }
        left.retain(|listener| listener.allows(self.kind, self.namespace, own, context.inventory));
        if left.is_empty() {
            let why = format!(
                "no listener takes {}s of namespace {}: see the Gateway's allowedRoutes",
                self.kind.kind(),
                self.namespace
            );
            return Err(ConditionFailure("NotAllowedByListeners", why));
        }
        let hosts = &self.hostnames;
        left.retain(|listener| {
            hosts.is_empty()
                || hosts
                    .iter()
                    .any(|host| hostname::intersection(host, listener.model.host()).is_some())
        });
        if left.is_empty() {
            return Err(ConditionFailure(
                "NoMatchingListenerHostname",
                "no listener has one of the route's hostnames".into(),
            ));
        }
        Ok(left.into_iter().map(|listener| listener.model.name.clone()).collect())
    }

    fn policy(
        &self,
        gateway: &Gateway<'_>,
        sections: &BTreeSet<&String>,
        rules: &[HttpRouteRule],
    ) -> Result<(ResourceKey, Value), ConditionFailure> {
        let hostnames: Option<Vec<String>> = self.hostnames.iter().map(|host| valid_pattern(host)).collect();
        let hostnames = hostnames.unwrap_or_default();
        let item = |section: Option<&String>| HttpRouteTo {
            target_ref: TargetRef {
                section_name: section.cloned(),
                ..target(TargetKind::MeshGateway, &[(OWNER, &gateway.owner)])
            },
            hostnames: hostnames.clone(),
            rules: rules.to_vec(),
        };
        // Validate the route even if no listener accepts it, because its status must report the errors.
        let to: Vec<HttpRouteTo> = match sections.is_empty() || sections.len() == gateway.listeners.len() {
            true => vec![item(None)],
            false => sections.iter().map(|section| item(Some(section))).collect(),
        };
        let unusable = |why: String| ConditionFailure(UNSUPPORTED, why);
        let target_ref = Some(gateway.proxies());
        let (kind, spec) = match self.kind == Type::TlsRoute {
            true => {
                let to = to.into_iter().map(for_connections).collect();
                (Kind::MeshTCPRoute, json!(MeshTCPRoute { target_ref, to }))
            }
            false => (Kind::MeshHTTPRoute, json!(MeshHTTPRoute { target_ref, to })),
        };
        let spec = kind.written(&spec).map_err(|found| unusable(found.to_string()))?;
        let place = format!("/{}/{}/{}", self.kind.kind(), self.namespace, gateway.owner);
        let key = ResourceKey::new(kind, &gateway.mesh, &hashed("", &self.object.name_any(), &[&place]));
        Ok((key.map_err(|why| unusable(why.to_string()))?, spec.spec))
    }

    /// Returns the route's sort key: older routes come first, then namespaces in alphabetical order. The route's name breaks ties.
    fn order(&self) -> String {
        let created = self
            .object
            .metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |time| time.0.as_second());
        let namespace = self.namespace.get(..ORDER_NAMESPACE).unwrap_or(self.namespace);
        format!("{created:012}.{}", namespace.trim_end_matches('-'))
    }
}

/// Converts the translated rules of a TLSRoute, which have only backends.
fn for_connections(to: HttpRouteTo) -> tcp::TcpRouteTo {
    let rule = |rule: HttpRouteRule| tcp::TcpRouteRule {
        default: tcp::TcpRouteConf {
            backend_refs: rule.default.backend_refs.is_some().then(|| rule.default.references()),
        },
    };
    tcp::TcpRouteTo {
        target_ref: to.target_ref,
        hostnames: to.hostnames,
        rules: to.rules.into_iter().map(rule).collect(),
    }
}

/// Returns the narrowest valid pattern that covers a host name. That is the name itself if it is valid, or for example `*.2.3.4` for the address
/// `1.2.3.4`. Returns `None` if only "all hosts" covers it.
fn valid_pattern(host: &str) -> Option<String> {
    hostname::covering(host)
        .into_iter()
        .find(|pattern| hostname_problem(pattern).is_none())
}

fn hostname_problem(host: &str) -> Option<String> {
    let mut found = FieldViolations::default();
    hostname::validate(&format!("host name {host}"), host, &mut found);
    found.into_result().err().map(|found| found.to_string())
}
