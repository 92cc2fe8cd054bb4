//! What an HTTPRoute of the Gateway API is in the mesh: a MeshHTTPRoute for each service that it is attached to, and what its status says. Pure.
//!
//! A route in the namespace of its service holds for all who call the service, one in another namespace for callers in that namespace alone.
//! Sources: <https://gateway-api.sigs.k8s.io/mesh/>, <https://gateway-api.sigs.k8s.io/reference/spec/>; Kuma,
//! `pkg/plugins/runtime/k8s/controllers/gatewayapi`.

mod grants;
pub(super) mod rules;
mod services;
pub(super) mod status;
#[cfg(test)]
mod tests;
mod together;

use std::collections::BTreeMap;

use kube::{ResourceExt, api::DynamicObject};
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::labels::OF_CLUSTER;
use ursa_model::{
    Kind, ResourceKey,
    hash::hashed,
    labels::{self, KUBERNETES, Site, computed},
    role,
};
use ursa_state::{Expect, Put};

use self::rules::{Read, Reader, Rule, without_effect};
pub(super) use self::{
    grants::Referrer,
    services::{Named, Services},
    status::{Parent, Why},
    together::settle,
};
use super::objects::Place;

/// Label of what is made of a route: its namespace and name. Kuma's.
pub(super) const OWNER: &str = "gateways.kuma.io/gateway.networking.k8s.io-owner";
/// Who writes the status of a route for the mesh. Kuma's, so that a cluster that comes from there has one entry.
const CONTROLLER: &str = "gateways.kuma.io/controller";
pub(super) const GATEWAY_API: &str = "gateway.networking.k8s.io";
pub(super) const KUMA: &str = "kuma.io";
/// Longest value of a label.
const MAX_LABEL: usize = 63;
/// Longest name of a resource.
const MAX_NAME: usize = 253;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Route {
    parent_refs: Vec<Value>,
    rules: Vec<Rule>,
}

/// What follows from a route.
#[derive(Debug, Default)]
pub(super) struct Made {
    pub(super) policies: Vec<Put>,
    parents: Vec<Parent>,
}

/// Reads a route. `grants`: the ReferenceGrants of the cluster.
pub(super) fn of_route(route: &DynamicObject, services: &Services<'_>, grants: &[&DynamicObject], place: &Place) -> Made {
    let (namespace, spec) = (route.namespace().unwrap_or_default(), &route.data["spec"]);
    let Ok(read) = Route::deserialize(spec) else {
        return Made::default();
    };
    let reader = Reader {
        route: Referrer {
            kind: "HTTPRoute",
            namespace: &namespace,
            grants,
        },
        services,
    };
    let rules: Result<Vec<Read>, Why> = read.rules.iter().map(|rule| rule.read(|backend| reader.backend(backend))).collect();
    let mut found: BTreeMap<String, (ResourceKey, Value)> = BTreeMap::new();
    let mut parents = Vec::new();
    for reference in &read.parent_refs {
        let Ok(named) = Named::deserialize(reference) else { continue };
        // Others are for gateways.
        if !named.is("", "Service") && !named.is(GATEWAY_API, "Service") && !named.is(KUMA, "MeshService") {
            continue;
        }
        let (accepted, resolved) = match &rules {
            Err(why) => (Err(why.clone()), Ok(())),
            Ok(rules) => {
                let accepted = attach(route, &named, services, rules, &mut found);
                let missing = rules.iter().find_map(|rule| rule.missing.clone());
                (accepted.map(|()| without_effect(&read.rules)), missing.map_or(Ok(()), Err))
            }
        };
        parents.push(Parent {
            reference: reference.clone(),
            accepted,
            resolved,
        });
    }
    let owner = owner(&namespace, &route.name_any());
    let policies = found.into_values().map(|(key, spec)| put(key, spec, &[(OWNER, &owner)], place));
    Made {
        policies: policies.collect(),
        parents,
    }
}

/// Adds what a route says of one service.
fn attach(
    route: &DynamicObject,
    named: &Named,
    services: &Services<'_>,
    rules: &[Read],
    found: &mut BTreeMap<String, (ResourceKey, Value)>,
) -> Result<(), Why> {
    let own = route.namespace().unwrap_or_default();
    let namespace = named.namespace.clone().unwrap_or_else(|| own.clone());
    let no = |why: String| Why("NoMatchingParent", why);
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
        true => json!({"kind": "Mesh"}),
        false => json!({"kind": "Dataplane", "labels": {labels::K8S_NAMESPACE: own}}),
    };
    let of_section = |section: String| {
        let mut rules: Vec<Value> = rules.iter().map(|read| read.rule.clone()).collect();
        // Others are HTTP only as far as a route leads somewhere.
        if service.takes_http(&section) {
            rules.push(together::unmatched());
        }
        let to = json!({"kind": "MeshService", "labels": service.labels(), "sectionName": section});
        json!({"targetRef": to, "rules": rules})
    };
    let to: Vec<Value> = sections.into_iter().map(of_section).collect();
    // No part but the first has dots.
    let name = format!("{}.{own}.{}.{namespace}", route.name_any(), named.name);
    let name = if name.len() > MAX_NAME { hashed("", &name, &[]) } else { name };
    let unusable = |why: String| Why("UnsupportedValue", why);
    let key = ResourceKey::new(Kind::MeshHTTPRoute, service.resource.key.mesh(), &name).map_err(|error| unusable(error.to_string()))?;
    // The route may name several ports of one service.
    let mut spec = found
        .get(&name)
        .map_or_else(|| json!({"targetRef": target, "to": []}), |(_, spec)| spec.clone());
    if let Some(all) = spec["to"].as_array_mut() {
        let new: Vec<Value> = to.into_iter().filter(|one| !all.contains(one)).collect();
        all.extend(new);
    }
    let checked = Kind::MeshHTTPRoute.written(&spec).map_err(|found| unusable(found.to_string()))?;
    found.insert(name, (key, checked.spec));
    Ok(())
}

/// A resource of this zone that is made of an object of the Gateway API. `marks` say of which one.
pub(super) fn put(key: ResourceKey, spec: Value, marks: &[(&str, &str)], place: &Place) -> Put {
    let fixed = [
        (labels::MESH, key.mesh()),
        (labels::ENV, KUBERNETES),
        (labels::ZONE, &place.zone),
        (labels::MANAGED_BY, OF_CLUSTER),
    ];
    let role = key.kind().descriptor().policy.map(|_| (labels::POLICY_ROLE, role::SYSTEM));
    let given = fixed.iter().chain(&role).chain(marks);
    let given = given.map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect();
    Put {
        labels: computed(Site::Zone(&place.zone), key.kind(), key.mesh(), key.name(), given, None),
        spec,
        status: None,
        owner: ResourceKey::mesh_itself(key.mesh()).ok(),
        expect: Expect::Any,
        key,
    }
}

/// An object's namespace and name as the value of a label.
pub(super) fn owner(namespace: &str, name: &str) -> String {
    let full = format!("{namespace}.{name}");
    if full.len() <= MAX_LABEL {
        return full;
    }
    let hash = hashed(namespace, name, &[]);
    let hash = &hash[hash.len() - 17..];
    format!("{}{hash}", full[..MAX_LABEL - hash.len()].trim_end_matches(['-', '.']))
}

impl Made {
    /// Adds to what the status says of a route that is accepted.
    fn note(&mut self, more: &str) {
        for accepted in self.parents.iter_mut().filter_map(|parent| parent.accepted.as_mut().ok()) {
            if !accepted.is_empty() {
                accepted.push_str("; ");
            }
            accepted.push_str(more);
        }
    }

    /// The route's `status.parents` as it ought to be; `None`: it is so. Entries of others stay.
    pub(super) fn status(&self, route: &DynamicObject, now: &str) -> Option<Value> {
        status::parents(route, CONTROLLER, &self.parents, now)
    }
}
