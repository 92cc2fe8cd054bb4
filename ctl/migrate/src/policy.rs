//! Converts the policies that have a `targetRef`, apart from permissions. Their settings pass through, and validation finds unknown ones.
//! Source: Kuma 2.14, `DppSelectedByPolicy` in `pkg/plugins/policies/core/matchers`, and `ComputePolicyRole`.
use std::collections::BTreeSet;

use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels,
    labels::{self, DISPLAY_NAME, K8S_NAMESPACE, ZONE},
    role,
};
use ursa_policy::select::PolicyRole;

use self::reference::Reference;
use crate::{
    conversion::Conversion,
    fields::{Result, finish, has_all, labels_of, list, list_mut, set, take, take_list, take_number, text},
    gateway::{self, Gateway},
    mesh::{KumaMtlsMode, PolicyTarget, SERVICE},
    model::{ConvertedResource, KumaResource},
    order::{Rank, RankedPolicy},
};

mod patches;
mod reference;
pub(crate) mod settings;

const ALL_DATAPLANES: &str = "It selects all Dataplanes, and Ursa's ingresses and egresses are Dataplanes too.";
/// The kinds of a policy's own target, in Kuma's rising precedence.
const TARGET_KINDS: [&str; 7] = [
    "Mesh",
    "Dataplane",
    "MeshSubset",
    "MeshGateway",
    "MeshService",
    "MeshServiceSubset",
    "MeshHTTPRoute",
];

fn role_of(old: &KumaResource, spec: &Value) -> PolicyRole {
    let Some(namespace) = &old.namespace else {
        return PolicyRole::System;
    };
    let is_own = |item: &Value| {
        let target = &item["targetRef"];
        ["MeshService", "MeshHTTPRoute"].contains(&text(&target["kind"]))
            && target["name"].is_string()
            && ["", namespace.as_str()].contains(&text(&target["namespace"]))
    };
    match list(&spec["to"]) {
        [] => PolicyRole::WorkloadOwner,
        items if items.iter().all(is_own) => PolicyRole::Producer,
        _ => PolicyRole::Consumer,
    }
}

/// Converts a policy. `spec` is that of `old`, or one in Kuma 2's form that was derived from it.
pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind, mut spec: Value) -> Result {
    for field in ["to", "from", "rules"] {
        if let Some(item) = spec.get_mut(field).filter(|items| items.is_object()) {
            *item = json!([item.take()]);
            conversion.changed(old, format!("`{field}` is not a list, which Kuma refuses. It is read as one item."));
        }
    }
    let (role, has_target) = (role_of(old, &spec), !spec["targetRef"].is_null());
    let mut top = Reference::read(take(&mut spec, "targetRef"), old)?;
    let rank = Rank {
        has_target_ref: old.kind == kind.name(),
        target_kind: TARGET_KINDS.iter().position(|kind| *kind == top.kind).unwrap_or_default(),
        narrowness: (
            top.kind == "Dataplane" && top.name.is_some(),
            top.section.is_some() || (top.kind == "MeshGateway" && !top.tags.is_empty()),
        ),
        is_of_zone: old.zone.is_some() || old.stays_object || old.namespace.is_some() || old.label(labels::ORIGIN) == Some("zone"),
        role,
    };
    let (mut to, from, mut rules) = (
        take_list(&mut spec, "to"),
        take_list(&mut spec, "from"),
        take_list(&mut spec, "rules"),
    );
    let mut default = take(&mut spec, "default");
    finish(&spec, "spec")?;
    if top.kind == "MeshHTTPRoute" {
        top = through_route(conversion, old, &top, &mut to)?;
    }
    let gateways = match top.kind.as_str() {
        "MeshGateway" => gateway::named(conversion, top.name.as_deref().unwrap_or_default(), &top.tags)?,
        _ => Vec::new(),
    };
    let targets = targets(conversion, old, &top, &gateways)?;
    if !rules.is_empty() && !from.is_empty() {
        return Err("It has both `from` and `rules`, which Kuma refuses: keep one of them.".into());
    }
    for item in from {
        rules.extend(rule(conversion, old, item)?);
    }
    settings::convert(conversion, old, kind, &mut default)?;
    for conf in to.iter_mut().chain(&mut rules).filter_map(|item| item.get_mut("default")) {
        settings::convert(conversion, old, kind, conf)?;
    }
    let mut policy = Policy {
        old,
        kind,
        rank,
        top: &top,
        has_target,
        parts: Vec::new(),
    };
    if kind.descriptor().policy.is_some_and(|policy| policy.routes) {
        for item in &mut to {
            backends(conversion, old, kind, item)?;
        }
        for gateway in &gateways {
            if let Some(items) = gateway::route(conversion, old, kind, gateway, &to)? {
                policy.add(
                    &[PolicyTarget {
                        labels: gateway.labels.clone(),
                        section: None,
                    }],
                    json!({"to": items}),
                    None,
                );
            }
        }
        if !gateways.is_empty() {
            finish(&json!({"rules": rules, "default": default}), "spec")?;
            policy.finish(conversion);
            return Ok(());
        }
    }
    if to.is_empty() && rules.is_empty() && default.is_null() {
        conversion.changed(old, "It has no setting that applies to a call, and is left out.");
    }
    let reaches_zone_proxies = [Kind::MeshProxyPatch, Kind::MeshMetric, Kind::MeshTrace].contains(&kind);
    if reaches_zone_proxies && old.namespace.is_none() && targets.contains(&PolicyTarget::default()) {
        conversion.changed(old, ALL_DATAPLANES);
    }
    if !default.is_null() {
        policy.add(&whole(&targets), json!({"default": default}), None);
    }
    // Kuma's gateways take limits and faults only from `to`, and its sidecars only from the other items.
    let is_limit = [Kind::MeshRateLimit, Kind::MeshFaultInjection].contains(&kind);
    if is_limit && !to.is_empty() {
        let items = std::mem::take(&mut to)
            .into_iter()
            .map(|item| rule(conversion, old, item))
            .collect::<Result<Vec<_>>>()?;
        policy.add(
            &targets,
            json!({"rules": Vec::from_iter(items.into_iter().flatten())}),
            gateways.is_empty().then_some("Gateway"),
        );
        conversion.changed(
            old,
            "It applies at the listeners of gateways, and no longer to each of their routes.",
        );
    }
    if !rules.is_empty() {
        if is_limit && old.namespace.is_none() && targets.contains(&PolicyTarget::default()) {
            conversion.changed(old, ALL_DATAPLANES);
        }
        let spares_gateways = is_limit && gateways.is_empty() && !conversion.all("MeshGateway").is_empty();
        policy.add(&targets, json!({"rules": rules}), spares_gateways.then_some("Sidecar"));
    }
    if !to.is_empty() {
        if !gateways.is_empty() && targets.iter().any(|target| target.section.is_some()) {
            conversion.changed(old, "Its `to` applies to all listeners of the gateway.");
        }
        let items = to
            .into_iter()
            .map(|item| destinations(conversion, old, kind, item))
            .collect::<Result<Vec<_>>>()?;
        policy.add(&whole(&targets), json!({"to": items.concat()}), None);
    }
    policy.finish(conversion);
    Ok(())
}

/// Moves a route from the policy's own target into its `to` items. Returns the target of the route.
fn through_route(conversion: &Conversion<'_>, old: &KumaResource, top: &Reference, to: &mut [Value]) -> Result<Reference> {
    let name = top.name.as_deref().unwrap_or_default();
    let route = conversion.find("MeshHTTPRoute", name);
    for item in to {
        Reference::read(item["targetRef"].clone(), old)?;
        let is_same = |own: &Value| own["targetRef"] == item["targetRef"];
        if item["targetRef"]["kind"] != "Mesh" && !route.is_some_and(|route| list(&route.spec["to"]).iter().all(is_same)) {
            return Err(format!(
                "It applies to a part of the route {name}: split the route, and name the part in `to`."
            ));
        }
        set(
            item,
            "targetRef",
            json!({"kind": "MeshHTTPRoute", "name": name, "namespace": route.and_then(|route| route.namespace.as_ref())}),
        );
    }
    Reference::read(route.map(|route| route.spec["targetRef"].clone()).unwrap_or_default(), old)
}

fn whole(targets: &[PolicyTarget]) -> Vec<PolicyTarget> {
    let all: BTreeSet<&Labels> = targets.iter().map(|target| &target.labels).collect();
    all.into_iter()
        .map(|labels| PolicyTarget {
            labels: labels.clone(),
            section: None,
        })
        .collect()
}

fn targets(conversion: &mut Conversion<'_>, old: &KumaResource, top: &Reference, gateways: &[Gateway]) -> Result<Vec<PolicyTarget>> {
    let mesh = conversion.mesh;
    match top.kind.as_str() {
        "MeshGateway" => Ok(gateways.iter().flat_map(Gateway::targets).collect()),
        "Dataplane" if top.is_out_of_reach(old) => {
            conversion.by_hand(old, "It is left out, because it selects no proxy in Kuma, which looks for a name only in the policy's own zone and namespace. If it should apply, select by labels.");
            Ok(Vec::new())
        }
        "Dataplane" => {
            let labels = top.resource_labels(old, false);
            if labels.contains_key(labels::PROXY_TYPE) {
                return Err(format!("Ursa has no label `{}`: select by `proxyTypes`.", labels::PROXY_TYPE));
            }
            let mut proxies = mesh
                .candidates(&labels)
                .into_iter()
                .filter(|proxy| old.namespace.is_none() || proxy.namespace == old.namespace);
            if let Some(proxy) =
                proxies.find(|proxy| has_all(&proxy.labels, &labels) != (has_all(&proxy.old_labels, &labels) && !proxy.is_builtin_gateway))
            {
                let change = if has_all(&proxy.labels, &labels) {
                    "now also select"
                } else {
                    "no longer select"
                };
                let text = format!(
                    "Its labels {change} the proxy {}: if that is wrong, choose other labels.",
                    proxy.name
                );
                if ["MeshTLS", "MeshPassthrough"].contains(&old.kind.as_str()) && !proxy.is_builtin_gateway {
                    return Err(text);
                }
                conversion.changed(old, text);
            }
            Ok(vec![PolicyTarget {
                labels,
                section: top.section.clone(),
            }])
        }
        _ => {
            let tags = top.all_tags()?;
            if top.namespace.is_some() || top.section.is_some() || !top.labels.is_empty() {
                conversion.changed(
                    old,
                    "Kuma reads only the name of this target, as a service tag. Its other fields are left out.",
                );
            }
            match tags.get(SERVICE) {
                Some(tag) if conversion.services.is_external(tag) => {
                    return Err(format!("It selects the external service {tag}: write it for the egress."));
                }
                Some(tag) if !mesh.services.contains_key(tag) => {
                    conversion.changed(
                        old,
                        format!("The input has no instance of {tag}, so it selects only proxies that have no other service."),
                    );
                }
                _ => {}
            }
            let mut found = mesh.targets(&tags)?;
            if old.kind == "MeshTLS" && old.spec.to_string().contains("Permissive") {
                found = Vec::from_iter(found.into_iter().flat_map(|target| mesh.only_service(&tags, target)));
            }
            if found.is_empty() {
                conversion.changed(old, "It selects no proxy, and is left out.");
            }
            Ok(found)
        }
    }
}

/// Turns an item of `from` into one of `rules`. Returns `None` if it applies to no caller.
fn rule(conversion: &mut Conversion<'_>, old: &KumaResource, mut item: Value) -> Result<Option<Value>> {
    let (mesh, tags) = (conversion.mesh, Reference::read(take(&mut item, "targetRef"), old)?.all_tags()?);
    if tags.is_empty() {
        return Ok(Some(item));
    }
    if matches!(mesh.mtls, KumaMtlsMode::Off | KumaMtlsMode::Identity) {
        return Err("Ursa knows a caller only by its SPIFFE ID: give the mesh a MeshIdentity, and write `rules` with `matches`.".into());
    }
    if !["MeshFaultInjection", "FaultInjection", "RateLimit"].contains(&old.kind.as_str()) {
        conversion.changed(
            old,
            "Kuma 2.14 refuses this policy if it names callers. In Ursa, it applies to them.",
        );
    }
    if mesh.mtls == KumaMtlsMode::Permissive {
        conversion.changed(old, "Ursa recognises a caller only if it uses mutual TLS.");
    }
    let callers = mesh.with_tags(&tags);
    let mut services: BTreeSet<&str> = callers.iter().filter_map(|proxy| proxy.services().first().copied()).collect();
    services.extend(tags.get(SERVICE).map(String::as_str));
    if services.is_empty() && !mesh.is_complete {
        return Err(format!(
            "The input has no caller with the tags {}: add its Dataplane or Deployment.",
            json!(tags)
        ));
    }
    if tags.len() > 1 || services.len() > 1 || !tags.contains_key(SERVICE) {
        conversion.changed(
            old,
            format!(
                "The callers with the tags {} are now all instances of {}.",
                json!(tags),
                json!(services)
            ),
        );
    }
    set(
        &mut item,
        "matches",
        services
            .iter()
            .map(|service| json!({"spiffeID": {"type": "Exact", "value": mesh.id(service)}}))
            .collect(),
    );
    Ok((!services.is_empty()).then_some(item))
}

/// Returns the items of `to` that replace `item`.
fn destinations(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind, mut item: Value) -> Result<Vec<Value>> {
    let target = Reference::read(take(&mut item, "targetRef"), old)?;
    let is_route = kind.descriptor().policy.is_some_and(|policy| policy.routes);
    let mut all = match (target.kind.as_str(), target.tag(old, conversion)) {
        ("Mesh", _) => vec![json!({"kind": "Mesh"})],
        ("MeshSubset" | "MeshServiceSubset", _) => {
            return Err("A subset is no destination: write a MeshService for it, and name that in `to`.".into());
        }
        (_, Some(tag)) => conversion.services.destinations(tag, is_route, old.id, &mut conversion.out)?,
        ("MeshHTTPRoute", _) => {
            let mut route = target.to_resource(old);
            let is_system = conversion
                .find("MeshHTTPRoute", text(&route["labels"][DISPLAY_NAME]))
                .is_some_and(|route| route.namespace.is_none());
            if is_system && route["labels"][K8S_NAMESPACE].as_str() != old.namespace.as_deref() {
                route["labels"][K8S_NAMESPACE] = Value::Null;
            }
            vec![route]
        }
        _ => vec![target.to_service(old, conversion)?],
    };
    if target.kind == "MeshService" {
        let is_off = |mesh: &&KumaResource| ["", "Disabled"].contains(&text(&mesh.spec["meshServices"]["mode"]));
        let is_lost = match target.tag(old, conversion) {
            Some(tag) => {
                old.is_object && !tag.contains('_') && !conversion.mesh.services.contains_key(tag) && !conversion.services.is_external(tag)
            }
            None => conversion.all("Mesh").iter().any(is_off),
        };
        if is_lost {
            conversion.changed(
                old,
                "A `to` item names a MeshService that Kuma may not have found. In Ursa, it applies to each service that matches.",
            );
        }
    }
    let crosses_zones = item["default"]["localityAwareness"]["crossZone"].is_object();
    if let Some(own) = all
        .first()
        .filter(|own| crosses_zones && own["kind"] == "MeshService")
        .map(|own| labels_of(&own["labels"]))
    {
        let namespace = own.get(K8S_NAMESPACE).map_or("default", String::as_str);
        all.push(json!({"kind": "MeshMultiZoneService", "labels": {labels::MULTI_ZONE_SERVICE: own.get(DISPLAY_NAME), labels::MULTI_ZONE_NAMESPACE: namespace}}));
        conversion.changed(
            old,
            "`crossZone` applies to a MeshService only if its Service or Dataplanes have the label `ursa.io/multi-zone=true`.",
        );
    }
    let with_target = |target: Value| {
        let mut item = item.clone();
        if target["kind"] == "MeshService" {
            take(&mut item, "default.localityAwareness.crossZone");
        }
        set(&mut item, "targetRef", target);
        item
    };
    Ok(all.into_iter().map(with_target).collect())
}

/// Converts the backends in an item of a route.
fn backends(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind, item: &mut Value) -> Result {
    let mut convert = |backend: &mut Value| -> Result {
        let (weight, port) = (take(backend, "weight"), take_number(backend, "port"));
        let target = Reference::read(backend.take(), old)?;
        let is_tag = target.kind.ends_with("Subset") || target.tag(old, conversion).is_some_and(|tag| port.is_none() || tag.contains('_'));
        if is_tag {
            let protocol = if kind == Kind::MeshHTTPRoute { "http" } else { "tcp" };
            *backend = conversion
                .services
                .backend(&target.all_tags()?, protocol, old.id, &mut conversion.out)?;
            if port.is_some() || target.namespace.is_some() {
                conversion.changed(
                    old,
                    "The name of a backend is read as a service tag, so its `port` and `namespace` are left out.",
                );
            }
        } else {
            *backend = target.to_service(old, conversion)?;
            backend["port"] = json!(port);
        }
        backend["weight"] = weight;
        Ok(())
    };
    for rule in list_mut(item, "/rules") {
        list_mut(rule, "/default/backendRefs").iter_mut().try_for_each(&mut convert)?;
        let filters = list_mut(rule, "/default/filters").iter_mut();
        filters
            .filter_map(|filter| filter.pointer_mut("/requestMirror/backendRef"))
            .try_for_each(&mut convert)?;
        settings::convert_route_rule(rule);
    }
    if kind == Kind::MeshTCPRoute && list(&item["rules"][0]["default"]["backendRefs"]).len() > 1 {
        conversion.changed(old, "If a backend does not exist, its share of the connections is refused.");
    }
    if list(&item["rules"])
        .iter()
        .flat_map(|rule| list(&rule["default"]["filters"]))
        .any(|filter| filter["type"] == "RequestMirror")
    {
        conversion.changed(old, "A mirrored request keeps its host, without the suffix `-shadow`.");
    }
    Ok(())
}

/// The policies of Ursa that replace one policy.
struct Policy<'a> {
    old: &'a KumaResource,
    kind: Kind,
    rank: Rank,
    top: &'a Reference,
    has_target: bool,
    /// The target, the spec without a target, and the only type of proxy, of each new policy.
    parts: Vec<(PolicyTarget, Value, Option<&'static str>)>,
}

impl Policy<'_> {
    fn add(&mut self, targets: &[PolicyTarget], spec: Value, only: Option<&'static str>) {
        self.parts.extend(targets.iter().map(|target| (target.clone(), spec.clone(), only)));
    }

    /// Whether Ursa gives the spec the same scope in its namespace as Kuma did.
    fn fits_namespace(&self, spec: &Value, namespace: &str) -> bool {
        let mut backends = list(&spec["to"])
            .iter()
            .flat_map(|item| list(&item["rules"]))
            .flat_map(|rule| list(&rule["default"]["backendRefs"]));
        let is_placed = |target: &Value| target["kind"] != "MeshService" || target["labels"][K8S_NAMESPACE].is_string();
        let is_producer = self.rank.role == PolicyRole::Producer;
        role::in_namespace(spec, namespace).is_ok_and(|role| (role == role::PRODUCER) == is_producer)
            && backends.all(is_placed)
            && !(is_producer && role::creates_files(spec))
    }

    fn finish(mut self, conversion: &mut Conversion<'_>) {
        let old = self.old;
        let has_both = self.parts.iter().any(|(_, spec, _)| spec["to"].is_null());
        for (mut target, mut spec, only) in std::mem::take(&mut self.parts) {
            let mut new = ConvertedResource {
                zone: None,
                ..ConvertedResource::replacing(old, self.kind, Value::Null)
            };
            if has_both && spec["to"].is_array() {
                new.name = match new.name.strip_prefix("mesh-timeout-all-") {
                    Some(mesh) => format!("mesh-timeout-to-all-{mesh}"),
                    None => format!("{}-to", new.name),
                };
            }
            let left = new
                .namespace
                .take_if(|namespace| !old.stays_object || !self.fits_namespace(&spec, namespace));
            if left.is_some() && old.stays_object {
                conversion.same(
                    old,
                    "It moves to the namespace of the control plane, because it would have another scope in its own.",
                );
            }
            let mut is_empty = only.is_some_and(|only| !self.top.proxy_types.is_empty() && !self.top.proxy_types.contains(&json!(only)));
            for (key, scope) in [(K8S_NAMESPACE, left), (ZONE, old.zone.clone())] {
                let Some(scope) = scope else { continue };
                new.name = format!("{}.{scope}", new.name);
                if self.rank.role != PolicyRole::Producer {
                    is_empty |= *target.labels.entry(key.into()).or_insert_with(|| scope.clone()) != scope;
                }
            }
            if is_empty {
                conversion.changed(
                    old,
                    "A target is left out, because it is outside of the policy's namespace, zone or type of proxy.",
                );
                continue;
            }
            let is_mesh = self.top.kind == "Mesh" && target == PolicyTarget::default() && self.kind != Kind::MeshRateLimit;
            if !is_mesh || self.has_target || only.is_some() {
                spec["targetRef"] = if is_mesh { json!({"kind": "Mesh"}) } else { target.to_ref() };
            }
            if only.is_some() || !self.top.proxy_types.is_empty() {
                spec["targetRef"]["proxyTypes"] = only.map_or_else(|| json!(self.top.proxy_types), |only| json!([only]));
            }
            new.spec = spec;
            conversion.policies.push(RankedPolicy {
                new,
                rank: self.rank,
                old_name: old.name.clone(),
                old_namespace: old.namespace.clone(),
                is_object: old.stays_object,
            });
        }
    }
}
