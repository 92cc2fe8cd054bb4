//! Translates an HTTPRoute or GRPCRoute of the Gateway API into one MeshHTTPRoute for each attached service, and into its status. This module does no I/O.
//!
//! A route in its service's namespace applies to all callers. A route in another namespace applies only to callers in that namespace. Sources:
//! <https://gateway-api.sigs.k8s.io/mesh/>, <https://gateway-api.sigs.k8s.io/reference/spec/>; Kuma,
//! `pkg/plugins/runtime/k8s/controllers/gatewayapi`.

mod filters;
mod grants;
mod matches;
mod precedence;
pub(super) mod rules;
mod services;
pub(super) mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::labels::K8S_CONTROLLER;
use ursa_model::{
    Kind, ResourceKey,
    hash::hashed,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_http_route::{HttpRouteRule, HttpRouteTo, MeshHTTPRoute},
    },
    labels::{self, KUBERNETES, WritingControlPlane, computed},
    role,
};
use ursa_state::{PutOp, WritePrecondition};

use self::rules::{GRPC_ROUTE, ParentKind, Reader, Rules, UNSUPPORTED};
pub(super) use self::{
    grants::{Grants, Referrer},
    precedence::settle,
    services::Services,
    status::{ConditionFailure, Parent},
};
use super::{
    gateway_api::{self, GATEWAY_API, Reference, route::RouteParents},
    objects::Installation,
};

/// Kuma's label on resources that are generated from a route. Its value is the route's namespace and name.
pub(super) const OWNER: &str = "gateways.kuma.io/gateway.networking.k8s.io-owner";
/// Controller name in the status of a route that is attached to a Service. It is the name that Kuma uses, so that after a migration from
/// Kuma the status does not list two controllers.
const CONTROLLER: &str = "gateways.kuma.io/controller";
pub(super) const KUMA: &str = "kuma.io";
/// Longest value of a label.
const MAX_LABEL: usize = 63;
/// Longest name of a resource.
const MAX_NAME: usize = 253;

/// The result of translating a route: the generated policies, and the data needed to write the route's status.
#[derive(Debug)]
pub(super) struct TranslatedRoute {
    /// HTTPRoute or GRPCRoute.
    pub(super) kind: &'static str,
    pub(super) policies: Vec<PutOp>,
    parents: Vec<Parent>,
}

/// Translates a route of this `kind`, HTTPRoute or GRPCRoute.
pub(super) fn of_route(
    kind: &'static str,
    route: &DynamicObject,
    services: &Services<'_>,
    grants: &Grants,
    place: &Installation,
) -> TranslatedRoute {
    let namespace = route.namespace().unwrap_or_default();
    let mut rules = None;
    let mut found = BTreeMap::new();
    let RouteParents { parent_refs } = gateway_api::spec(route);
    let mut parents = Parent::unreadable(&parent_refs);
    for reference in &parent_refs.0 {
        let Ok(named) = &reference.read else { continue };
        // Only a Service or a MeshService is handled here. Other parents are gateways. A Service may also have the API group `core`, as in
        // Linkerd's examples.
        if !["", "core", GATEWAY_API].iter().any(|group| named.is(group, "Service")) && !named.is(KUMA, "MeshService") {
            continue;
        }
        let rules = rules.get_or_insert_with(|| {
            Rules::read(kind, &gateway_api::spec(route), ParentKind::Service, |backend| {
                // A route in the caller's namespace (a consumer route, GEP-1294) needs no ReferenceGrant for a backend that is also its
                // parent Service.
                let is_backend = |parent: &Reference| parent.namespace == backend.namespace && parent.name == backend.name;
                let home = backend.namespace.as_deref().filter(|_| parent_refs.readable().all(is_backend));
                let route = Referrer {
                    kind,
                    namespace: home.unwrap_or(&namespace),
                    grants,
                };
                Reader { route, services }.backend(backend)
            })
        });
        parents.push(Parent {
            reference: reference.written.clone(),
            accepted: attach(route, kind, named, services, &rules.rules, &mut found).and_then(|()| rules.accepted()),
            resolved: rules.resolved.clone(),
            partially_invalid: rules.partially_invalid(),
        });
    }
    let owner = owner(&namespace, &route.name_any());
    let policies = found
        .into_values()
        .map(|(key, spec)| put(key, json!(spec), &[(OWNER, &owner)], place));
    TranslatedRoute {
        kind,
        policies: policies.collect(),
        parents,
    }
}

/// Adds the route's rules for one parent service.
fn attach(
    route: &DynamicObject,
    kind: &str,
    named: &Reference,
    services: &Services<'_>,
    rules: &[HttpRouteRule],
    found: &mut BTreeMap<String, (ResourceKey, MeshHTTPRoute)>,
) -> Result<(), ConditionFailure> {
    let own = route.namespace().unwrap_or_default();
    let namespace = named.namespace.clone().unwrap_or_else(|| own.clone());
    let no = |why: String| ConditionFailure("NoMatchingParent", why);
    let called = format!("{} {namespace}/{}", named.kind.as_deref().unwrap_or_default(), named.name);
    let service = services.find(&namespace, named).ok_or_else(|| {
        no(format!(
            "{called} is not in the mesh: it does not exist, or no Pod behind it has a sidecar"
        ))
    })?;
    let sections = service.sections(named.port, named.section_name.as_deref());
    if sections.is_empty() {
        return Err(no(format!("{called} has no such port")));
    }
    let target = match own == namespace {
        true => TargetRef::default(),
        false => rules::target(TargetKind::Dataplane, &[(labels::K8S_NAMESPACE, &own)]),
    };
    let of_section = |section: String| {
        let mut rules = rules.to_vec();
        // The rule that returns 404 for unmatched requests has a backend. It must not be the only reason to proxy a TCP port as HTTP.
        if service.takes_http(&section) || rules.iter().any(ursa_policy::http_route::names_backends) {
            rules.push(precedence::unmatched());
        }
        let target_ref = TargetRef {
            kind: TargetKind::MeshService,
            labels: Some(service.labels()),
            section_name: Some(section),
            ..TargetRef::default()
        };
        let hostnames = Vec::new();
        HttpRouteTo {
            target_ref,
            hostnames,
            rules,
        }
    };
    // Joining with dots gives a unique name, because only the first part (the route's name) can itself contain dots.
    let name = format!("{}.{own}.{}.{namespace}", route.name_any(), named.name);
    let name = match kind {
        // Hash a GRPCRoute's name, because an HTTPRoute may have the same name.
        GRPC_ROUTE => hashed("", &name, &[GRPC_ROUTE]),
        _ if name.len() > MAX_NAME => hashed("", &name, &[]),
        _ => name,
    };
    let unusable = |why: String| ConditionFailure(UNSUPPORTED, why);
    let key = ResourceKey::new(Kind::MeshHTTPRoute, service.resource.key.mesh(), &name).map_err(|error| unusable(error.to_string()))?;
    // Extend the policy if it exists already, because the route may have several `parentRefs` for different ports of one service.
    let mut spec = found.get(&name).map(|(_, spec)| spec.clone()).unwrap_or_default();
    spec.target_ref = Some(target);
    for to in sections.into_iter().map(of_section) {
        if !spec.to.contains(&to) {
            spec.to.push(to);
        }
    }
    Kind::MeshHTTPRoute
        .written(&json!(spec))
        .map_err(|found| unusable(found.to_string()))?;
    found.insert(name, (key, spec));
    Ok(())
}

/// Builds a zone resource that is generated from a Gateway API object. `marks` are the labels that name that object.
pub(super) fn put(key: ResourceKey, spec: Value, marks: &[(&str, &str)], place: &Installation) -> PutOp {
    let fixed = [
        (labels::MESH, key.mesh()),
        (labels::ENV, KUBERNETES),
        (labels::ZONE, &place.zone),
        (labels::MANAGED_BY, K8S_CONTROLLER),
    ];
    let role = key.kind().descriptor().policy.map(|_| (labels::POLICY_ROLE, role::SYSTEM));
    // A resource that is in no mesh has no mesh label.
    let given = fixed.iter().filter(|(_, value)| !value.is_empty()).chain(&role).chain(marks);
    let given = given.map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect();
    PutOp {
        labels: computed(
            WritingControlPlane::Zone(&place.zone),
            key.kind(),
            key.mesh(),
            key.name(),
            given,
            None,
        ),
        spec,
        status: None,
        owner: ResourceKey::mesh_itself(key.mesh()).ok(),
        expect: WritePrecondition::Any,
        key,
    }
}

/// Returns an object's namespace and name as a label value.
pub(super) fn owner(namespace: &str, name: &str) -> String {
    let full = format!("{namespace}.{name}");
    if full.len() <= MAX_LABEL {
        return full;
    }
    let hash = hashed(namespace, name, &[]);
    let hash = &hash[hash.len() - 17..];
    format!("{}{hash}", full[..MAX_LABEL - hash.len()].trim_end_matches(['-', '.']))
}

impl TranslatedRoute {
    /// Appends a note to the status message of an accepted route.
    fn note(&mut self, more: &str) {
        for accepted in self.parents.iter_mut().filter_map(|parent| parent.accepted.as_mut().ok()) {
            if !accepted.is_empty() {
                accepted.push_str("; ");
            }
            accepted.push_str(more);
        }
    }

    /// Returns the desired `status.parents`, or `None` if it is current. Entries of other controllers stay.
    pub(super) fn status(&self, route: &DynamicObject, now: &Time) -> Option<Value> {
        status::parents(route, CONTROLLER, &self.parents, now)
    }
}
