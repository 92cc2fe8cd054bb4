//! Attaches a route to Gateways. An HTTPRoute or GRPCRoute becomes a MeshHTTPRoute for each of them, and a TLSRoute a MeshTCPRoute.
//! Source: Gateway API, `apis/v1/{httproute,grpcroute,tlsroute}_types.go` and `ParentReference` in `shared_types.go`.

use std::collections::{BTreeMap, BTreeSet};

use kube::{ResourceExt, api::DynamicObject};
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::{Kind, ResourceKey, duration::GoDuration, hash::hashed, hostname, kind::mesh_gateway::ROUTE_ORDER};

use super::{
    OWNER,
    backends::Backends,
    inventory::Type,
    translate::{Context, Gateway},
};
use crate::routes::{
    GATEWAY_API, Named, Parent, Referrer, Why, put,
    rules::{Rule, without_effect},
};

/// Most characters of a namespace in [`ROUTE_ORDER`], which is a label.
const ORDER_NAMESPACE: usize = 50;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    parent_refs: Vec<Value>,
    hostnames: Vec<String>,
    rules: Vec<Rule>,
}

pub(super) struct Route<'a> {
    pub(super) kind: Type,
    pub(super) object: &'a DynamicObject,
    /// Those of its parents that are Gateways of this controller.
    pub(super) parents: Vec<Parent>,
}

/// Adds a route to the Gateways that take it. They are sorted by namespace and name.
pub(super) fn attach<'a>(kind: Type, object: &'a DynamicObject, gateways: &mut [Gateway<'_>], context: &Context<'_>) -> Route<'a> {
    let mut spec = Spec::deserialize(&object.data["spec"]).unwrap_or_default();
    let namespace = object.namespace().unwrap_or_default();
    // By Gateway: the references to it. A route may name several of its listeners.
    let mut wanted: BTreeMap<usize, Vec<(Value, Named)>> = BTreeMap::new();
    for reference in std::mem::take(&mut spec.parent_refs) {
        let Ok(named) = Named::deserialize(&reference) else { continue };
        let is_gateway =
            named.group.as_deref().unwrap_or(GATEWAY_API) == GATEWAY_API && named.kind.as_deref().unwrap_or("Gateway") == "Gateway";
        let name = (named.namespace.as_deref().unwrap_or(&namespace), named.name.as_str());
        if let (true, Ok(at)) = (is_gateway, gateways.binary_search_by(|gateway| gateway.name().cmp(&name))) {
            wanted.entry(at).or_default().push((reference, named));
        }
    }
    if kind == Type::GrpcRoute {
        spec.rules.iter_mut().flat_map(|rule| &mut rule.matches).for_each(grpc_match);
    }
    let timeouts: Vec<_> = spec.rules.iter_mut().map(|rule| request_timeout(rule.timeouts.take())).collect();
    let draft = Draft {
        kind,
        object,
        namespace: &namespace,
        spec: &spec,
        timeouts: &timeouts,
    };
    let mut parents = Vec::new();
    for (at, references) in wanted {
        if let Some(gateway) = gateways.get_mut(at) {
            parents.extend(draft.attach(gateway, references, context));
        }
    }
    Route { kind, object, parents }
}

/// A route, read once for all of its Gateways.
struct Draft<'a> {
    kind: Type,
    object: &'a DynamicObject,
    namespace: &'a str,
    spec: &'a Spec,
    /// One for each rule.
    timeouts: &'a [Option<GoDuration>],
}

impl Draft<'_> {
    fn attach(&self, gateway: &mut Gateway<'_>, references: Vec<(Value, Named)>, context: &Context<'_>) -> Vec<Parent> {
        let found: Vec<_> = references
            .iter()
            .map(|(_, named)| self.listeners(gateway, named, context))
            .collect();
        let sections: BTreeSet<&String> = found.iter().flatten().flatten().collect();
        let mesh = gateway.mesh().to_owned();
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
        let mut resolved = Ok(());
        let made = self
            .rules(&mut backends, &mut resolved)
            .and_then(|rules| self.policy(gateway, &sections, &rules));
        if let (Ok((key, spec)), false) = (&made, sections.is_empty()) {
            let marks = [(OWNER, gateway.owner.as_str()), (ROUTE_ORDER, &self.order())];
            gateway.routes.push(put(key.clone(), spec.clone(), &marks, &context.zone.place));
            gateway.backends.extend(backends.direct);
            let listeners = gateway
                .listeners
                .iter_mut()
                .filter(|listener| sections.contains(&listener.model.name));
            listeners.for_each(|listener| listener.attached_routes += 1);
        }
        let parent = |((reference, _), found): ((Value, Named), &Result<_, Why>)| Parent {
            reference,
            accepted: found
                .as_ref()
                .and(made.as_ref())
                .map(|_| without_effect(&self.spec.rules))
                .map_err(Clone::clone),
            resolved: resolved.clone(),
        };
        references.into_iter().zip(&found).map(parent).collect()
    }

    /// Names of the listeners that a reference means and that take this route.
    fn listeners(&self, gateway: &Gateway<'_>, named: &Named, context: &Context<'_>) -> Result<Vec<String>, Why> {
        let (own, name) = gateway.name();
        let mut left: Vec<_> = gateway.listeners.iter().collect();
        left.retain(|l| {
            named.section_name.as_ref().is_none_or(|name| *name == l.model.name) && named.port.is_none_or(|port| port == l.model.port)
        });
        if left.is_empty() {
            return Err(Why(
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
            return Err(Why("NotAllowedByListeners", why));
        }
        let hosts = &self.spec.hostnames;
        left.retain(|listener| {
            hosts.is_empty()
                || hosts
                    .iter()
                    .any(|host| hostname::intersection(host, listener.model.host()).is_some())
        });
        if left.is_empty() {
            return Err(Why(
                "NoMatchingListenerHostname",
                "no listener has one of the route's hostnames".into(),
            ));
        }
        Ok(left.into_iter().map(|listener| listener.model.name.clone()).collect())
    }

    /// The rules as the mesh's route has them. `resolved` gets the first reference that leads nowhere.
    fn rules(&self, backends: &mut Backends<'_>, resolved: &mut Result<(), Why>) -> Result<Vec<Value>, Why> {
        let mut rules = Vec::new();
        for (rule, timeout) in self.spec.rules.iter().zip(self.timeouts) {
            let mut read = rule.read(|named| backends.find(named))?;
            if let Some(why) = read.missing.filter(|_| resolved.is_ok()) {
                *resolved = Err(why);
            }
            if let Some(timeout) = timeout {
                read.rule["default"]["requestTimeout"] = json!(timeout);
            }
            rules.push(match self.kind {
                Type::TlsRoute => json!({"default": read.rule["default"]}),
                _ => read.rule,
            });
        }
        Ok(rules)
    }

    fn policy(&self, gateway: &Gateway<'_>, sections: &BTreeSet<&String>, rules: &[Value]) -> Result<(ResourceKey, Value), Why> {
        let kind = if self.kind == Type::TlsRoute {
            Kind::MeshTCPRoute
        } else {
            Kind::MeshHTTPRoute
        };
        let item = |section: Option<&String>| {
            let mut target = json!({"kind": "MeshGateway", "labels": {OWNER: gateway.owner}});
            if let Some(section) = section {
                target["sectionName"] = json!(section);
            }
            json!({"targetRef": target, "hostnames": self.spec.hostnames, "rules": rules})
        };
        // Without a listener it is still checked, for its status.
        let to: Vec<Value> = match sections.is_empty() || sections.len() == gateway.listeners.len() {
            true => vec![item(None)],
            false => sections.iter().map(|section| item(Some(section))).collect(),
        };
        let unusable = |why: String| Why("UnsupportedValue", why);
        let spec = kind
            .written(&json!({"targetRef": gateway.proxies(), "to": to}))
            .map_err(|found| unusable(found.to_string()))?;
        let place = format!("/{}/{}/{}", self.kind.kind(), self.namespace, gateway.owner);
        let key = ResourceKey::new(kind, gateway.mesh(), &hashed("", &self.object.name_any(), &[&place]));
        Ok((key.map_err(|why| unusable(why.to_string()))?, spec.spec))
    }

    /// The older route comes first, and then the one whose namespace is first in the alphabet. The name decides after that.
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

/// Without retries of the route's own, the time for the backend is the time for the request. Zero means no limit.
fn request_timeout(timeouts: Option<Value>) -> Option<GoDuration> {
    let timeouts = timeouts?;
    let given = ["request", "backendRequest"]
        .into_iter()
        .filter_map(|field| GoDuration::deserialize(&timeouts[field]).ok());
    given.min_by_key(|timeout| (timeout.0.is_zero(), timeout.0))
}

/// Turns the match of a GRPCRoute into that of an HTTPRoute. A call's path is `/service/method`.
fn grpc_match(matching: &mut Value) {
    let Some(method) = matching.as_object_mut().and_then(|fields| fields.remove("method")) else {
        return;
    };
    let part = |field: &str| method[field].as_str().filter(|part| !part.is_empty());
    let group = |part: Option<&str>| format!("(?:{})", part.unwrap_or("[^/]+"));
    let (kind, value) = match (part("service"), part("method")) {
        (Some(service), Some(name)) if method["type"] != "RegularExpression" => ("Exact", format!("/{service}/{name}")),
        (Some(service), None) if method["type"] != "RegularExpression" => ("PathPrefix", format!("/{service}")),
        // The exact name of a method has only letters, digits and `_`.
        (service, name) => ("RegularExpression", format!("/{}/{}", group(service), group(name))),
    };
    matching["path"] = json!({"type": kind, "value": value});
}
