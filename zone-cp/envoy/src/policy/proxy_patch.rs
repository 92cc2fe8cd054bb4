//! MeshProxyPatch changes the encoded Envoy resources after everything else, so it is not among [`super::EFFECTS`].
//!
//! A modification that cannot be applied changes nothing, and counts as a refusal ([`ProxySnapshot::failed_patch`]). A patched resource has
//! fallbacks in case Envoy rejects it ([`ProxySnapshot::fallbacks`]).
//!
//! Ursa sends routes over RDS, so virtual hosts are patched in the route configuration. Source:
//! Kuma, `pkg/plugins/policies/meshproxypatch/plugin`.

use std::collections::BTreeSet;

use prost::Message;
use ursa_model::{
    Kind,
    envoy::{self, DynamicMessage, Field, ReflectMessage},
    kind::mesh_proxy_patch::{EnvoyModification, EnvoyPatch, FilterMatch, PatchOperation, ProxyPatchConf},
};
use ursa_policy::ProxyPolicies;

use super::metric;
use crate::{
    encode::{ByType, changed, hidden_filters::HiddenFilters},
    names,
    plan::{ProxyConfigPlan, cluster::ClusterDiscovery, listener::ListenerDirection},
    snapshot::{XdsResource, XdsResourceFallbacks, XdsType},
};

mod filters;
mod merge;

/// Kuma's `origin` for resources that a MeshProxyPatch adds.
const OWN: &str = "mesh-proxy-patch";
/// Maximum number of modifications of one resource for which individual fallbacks are built. A fallback is a version of the resource that
/// is sent if Envoy rejects the patched one. Each individual fallback omits one modification. The last fallback always omits all of them.
const MAX_ALONE: usize = 8;

/// Returns the modifications that apply to a proxy.
pub(crate) fn of(matched: &ProxyPolicies) -> Vec<EnvoyModification> {
    let said = matched
        .proxy
        .get(&Kind::MeshProxyPatch)
        .and_then(|rule| rule.conf::<ProxyPatchConf>());
    said.and_then(|conf| conf.append_modifications).unwrap_or_default()
}

/// Whether a modification patches the `lbPolicy` of this cluster. Envoy would ignore it beside the `loadBalancingPolicy` of an adaptive cluster.
pub(crate) fn sets_balancer(matched: &ProxyPolicies, plan: &ProxyConfigPlan, cluster: &str) -> bool {
    sets_field(matched, plan, cluster, ["lbPolicy", "lb_policy"])
}

/// Whether a modification of this cluster names a field, in one of its spellings.
pub(crate) fn sets_field(matched: &ProxyPolicies, plan: &ProxyConfigPlan, cluster: &str, spellings: [&str; 2]) -> bool {
    of(matched).iter().any(|modification| {
        let written = serde_json::to_string(&modification.cluster).unwrap_or_default();
        spellings.iter().any(|field| written.contains(field))
            && is_about(
                plan,
                modification,
                XdsType::Cluster,
                cluster,
                origin(plan, XdsType::Cluster, cluster),
            )
    })
}

/// Returns the names of the plan's listeners that its modifications match or replace.
pub(crate) fn listeners(plan: &ProxyConfigPlan) -> Vec<String> {
    let all: Vec<(usize, &EnvoyModification)> = plan.patches.iter().enumerate().collect();
    let added = added(&all, &mut BTreeSet::new());
    let is_patched = |name: &&String| {
        let matches = |modification| is_about(plan, modification, XdsType::Listener, name, origin(plan, XdsType::Listener, name));
        plan.patches.iter().any(matches) || added.iter().any(|other| other.kind == XdsType::Listener && other.name == **name)
    };
    plan.listeners.keys().filter(is_patched).cloned().collect()
}

/// A resource as it is without modifications.
struct Original<'a> {
    kind: XdsType,
    name: String,
    origin: &'static str,
    message: DynamicMessage,
    /// The original encoding, or `None` if a modification added the resource.
    encoded: Option<XdsResource>,
    /// If a modification added this resource, the definition that the modification contains. Otherwise `None`.
    added: Option<&'a str>,
    /// The filters of a listener that `message` lacks, because modifications must not see them.
    hidden_filters: Option<HiddenFilters>,
    /// Index of the first modification that can apply to the resource.
    since: usize,
}

/// Applies a plan's modifications to its resources. Returns the fallbacks for resources that Envoy rejects, and warnings.
pub(crate) fn apply(plan: &ProxyConfigPlan, resources: &mut ByType) -> (XdsResourceFallbacks, Vec<String>) {
    let (mut fallbacks, mut problems) = (XdsResourceFallbacks::new(), BTreeSet::new());
    if plan.patches.is_empty() {
        return (fallbacks, Vec::new());
    }
    let all: Vec<(usize, &EnvoyModification)> = plan.patches.iter().enumerate().collect();
    let mut originals = added(&all, &mut problems);
    for (kind, message) in [
        (XdsType::Cluster, envoy::CLUSTER),
        (XdsType::Listener, envoy::LISTENER),
        (XdsType::Route, envoy::ROUTES),
    ] {
        for (name, resource) in resources.get(&kind).into_iter().flatten() {
            let origin = origin(plan, kind, name);
            if !all.iter().any(|(_, modification)| is_about(plan, modification, kind, name, origin)) {
                continue;
            }
            let parts = (kind == XdsType::Listener).then(|| HiddenFilters::take_out(&resource.bytes));
            let (rest, hidden_filters) = parts.flatten().unzip();
            match envoy::decode(message, rest.as_deref().unwrap_or(&resource.bytes)) {
                Ok(message) => originals.push(Original {
                    kind,
                    name: name.to_string(),
                    origin,
                    message,
                    encoded: Some(resource.clone()),
                    added: None,
                    hidden_filters,
                    since: 0,
                }),
                Err(why) => drop(problems.insert(format!("MeshProxyPatch cannot change {name}: {why}"))),
            }
        }
    }
    for original in originals {
        let about = all.iter().filter(|(index, modification)| {
            *index >= original.since && is_about(plan, modification, original.kind, &original.name, original.origin)
        });
        let about: Vec<(usize, &EnvoyModification)> = about.copied().collect();
        let made = original.with(&about);
        problems.extend(
            made.problems
                .iter()
                .map(|(index, why)| format!("modification {index} of MeshProxyPatch does not change {}: {why}", original.name)),
        );
        let others = original.instead(&about, &made.by);
        if original.kind == XdsType::Cluster && (original.added.is_some() || !made.by.is_empty()) {
            fallbacks.insert((original.kind, original.name.clone()), Vec::new());
        }
        let of_kind = resources.entry(original.kind).or_default();
        match made.resource {
            Some(resource) => {
                if !others.is_empty() {
                    fallbacks.insert((original.kind, original.name.clone()), others);
                }
                of_kind.insert(original.name.into(), resource);
            }
            None => drop(of_kind.remove(original.name.as_str())),
        }
    }
    (fallbacks, problems.into_iter().collect())
}

/// Returns the resources that modifications add.
fn added<'a>(all: &[(usize, &'a EnvoyModification)], problems: &mut BTreeSet<String>) -> Vec<Original<'a>> {
    let mut out: Vec<Original<'a>> = Vec::new();
    for (index, modification) in all {
        let cluster = modification.cluster.as_ref().map(|change| (change.operation, &change.value));
        let listener = modification.listener.as_ref().map(|change| (change.operation, &change.value));
        let parts = [
            (XdsType::Cluster, envoy::CLUSTER, cluster),
            (XdsType::Listener, envoy::LISTENER, listener),
        ];
        for (kind, message, change) in parts {
            let Some((PatchOperation::Add, Some(value))) = change else {
                continue;
            };
            let read = envoy::from_yaml(message, value, false).and_then(|message| match text(&message, "name") {
                name if name.is_empty() => Err("it has no name".to_owned()),
                name => Ok((name, message)),
            });
            match read {
                // If two added resources have the same name, the later one wins.
                Ok((name, message)) => {
                    out.retain(|other| (other.kind, &other.name) != (kind, &name));
                    out.push(Original {
                        kind,
                        name,
                        origin: OWN,
                        message,
                        encoded: None,
                        added: Some(value),
                        hidden_filters: None,
                        since: index + 1,
                    });
                }
                Err(why) => drop(problems.insert(format!("modification {index} of MeshProxyPatch adds nothing: {why}"))),
            }
        }
    }
    out
}

/// Returns Kuma's `origin` of a resource.
fn origin(plan: &ProxyConfigPlan, kind: XdsType, name: &str) -> &'static str {
    if name.starts_with("self_transparentproxy_") {
        return "transparent";
    }
    if name.starts_with("meshpassthrough_") {
        return "meshpassthrough";
    }
    if name.starts_with(metric::PROMETHEUS) {
        return "prometheus";
    }
    if name.starts_with(metric::COLLECTOR) {
        return "open-telemetry";
    }
    if name.starts_with("system_") {
        return "system";
    }
    if name.starts_with("self_inbound_") {
        return "inbound";
    }
    if name.starts_with("self_zoneingress_") {
        return "ingress";
    }
    if name.starts_with("self_zoneegress_") {
        return "egress";
    }
    // Zone proxies and sidecars both name their clusters and routes after services. So the name alone does not show the origin, and the
    // kind of proxy must be checked too.
    let is_of_zone = plan
        .listeners
        .values()
        .any(|listener| listener.direction == ListenerDirection::Unspecified);
    let leads_outside = plan
        .clusters
        .get(name)
        .is_some_and(|cluster| matches!(cluster.members, ClusterDiscovery::Outside(_)));
    match is_of_zone {
        true if leads_outside || kind == XdsType::Route => "egress",
        true => "ingress",
        false => "outbound",
    }
}

fn fits(wanted: Option<&String>, is: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == is)
}

/// Whether a modification matches this resource. Its content is not checked.
fn is_about(plan: &ProxyConfigPlan, modification: &EnvoyModification, kind: XdsType, name: &str, origin: &str) -> bool {
    let tagged = |wanted: Option<&ursa_model::Labels>| {
        let tags = plan.listeners.get(name).map(|listener| &listener.tags);
        let has = |(key, value): (&String, &String)| tags.and_then(|tags| tags.get(key)).is_some_and(|is| value == "*" || is == value);
        wanted.into_iter().flatten().all(has)
    };
    let name = name.strip_suffix(names::SECOND_ADDRESS).unwrap_or(name);
    let of_filter = |change: &Option<EnvoyPatch<FilterMatch>>| {
        change.as_ref().is_some_and(|change| {
            change.matching.as_ref().is_none_or(|matching| {
                fits(matching.listener_name.as_ref(), name)
                    && fits(matching.origin.as_ref(), origin)
                    && tagged(matching.listener_tags.as_ref())
            })
        })
    };
    match kind {
        XdsType::Cluster => modification.cluster.as_ref().is_some_and(|change| {
            let matching = change.matching.clone().unwrap_or_default();
            change.operation != PatchOperation::Add && fits(matching.name.as_ref(), name) && fits(matching.origin.as_ref(), origin)
        }),
        XdsType::Listener => {
            let of_listener = modification.listener.as_ref().is_some_and(|change| {
                let matching = change.matching.clone().unwrap_or_default();
                change.operation != PatchOperation::Add
                    && fits(matching.name.as_ref(), name)
                    && fits(matching.origin.as_ref(), origin)
                    && tagged(matching.tags.as_ref())
            });
            of_listener || of_filter(&modification.network_filter) || of_filter(&modification.http_filter)
        }
        XdsType::Route => modification.virtual_host.as_ref().is_some_and(|change| {
            let matching = change.matching.clone().unwrap_or_default();
            fits(matching.route_configuration_name.as_ref(), names::without_variant(name)) && fits(matching.origin.as_ref(), origin)
        }),
        XdsType::Secret | XdsType::Endpoint | XdsType::Filter => false,
    }
}

/// A resource after modifications.
struct Patched {
    /// The patched resource. `None` if it was removed.
    resource: Option<XdsResource>,
    /// Indexes of the modifications that changed the resource.
    by: Vec<usize>,
    /// Indexes of the modifications that failed, each with the reason.
    problems: Vec<(usize, String)>,
}

impl Original<'_> {
    fn with(&self, modifications: &[(usize, &EnvoyModification)]) -> Patched {
        let (mut by, mut problems, mut because) = (Vec::new(), Vec::new(), Vec::new());
        let mut now = Some(self.message.clone());
        for (index, modification) in modifications {
            let Some(before) = &now else { break };
            let mut next = Some(before.clone());
            match change(&mut next, modification) {
                Ok(()) if next == now => {}
                Ok(()) => {
                    now = next;
                    by.push(*index);
                    because.push(*modification);
                }
                Err(why) => problems.push((*index, why)),
            }
        }
        let unchanged = self.encoded.clone().filter(|_| by.is_empty());
        let version = self.encoded.as_ref().map(|resource| resource.version.as_ref());
        let encode = |mut message: DynamicMessage| {
            let is_named = self.kind == XdsType::Listener && sets_server_name(&because) && filters::use_server_name(&mut message);
            let inputs = (version, self.added, &because);
            let bytes = self
                .hidden_filters
                .iter()
                .fold(message.encode_to_vec(), |bytes, hidden| hidden.put_back(bytes));
            match is_named {
                true => changed(self.kind, &self.name, version, &(inputs, "server name"), bytes),
                false => changed(self.kind, &self.name, version, &inputs, bytes),
            }
        };
        Patched {
            resource: now.map(|message| unchanged.unwrap_or_else(|| encode(message))),
            by,
            problems,
        }
    }

    /// Returns the versions to send if Envoy rejects the patched resource: first versions that each omit one modification, then the
    /// unmodified resource.
    fn instead(&self, modifications: &[(usize, &EnvoyModification)], by: &[usize]) -> Vec<XdsResource> {
        let without = |left_out: &usize| {
            let others: Vec<(usize, &EnvoyModification)> = modifications.iter().filter(|(index, _)| index != left_out).copied().collect();
            self.with(&others).resource
        };
        let alone = by.iter().filter(|_| (2..=MAX_ALONE).contains(&by.len())).filter_map(without);
        alone.chain(self.encoded.clone().filter(|_| !by.is_empty())).collect()
    }
}

/// Whether modifications may set a `serverName`, and do not ask for the application's `server` header themselves.
fn sets_server_name(modifications: &[&EnvoyModification]) -> bool {
    let written = serde_json::to_string(modifications).unwrap_or_default();
    (written.contains("serverName") || written.contains("server_name")) && !written.contains("PASS_THROUGH")
}

/// Returns a string field of a message, or an empty text if it is missing.
fn text(message: &DynamicMessage, field: &str) -> String {
    let value = message.get_field_by_name(field);
    value.as_deref().and_then(Field::as_str).unwrap_or_default().to_owned()
}

/// Applies a modification to a cluster, listener or route configuration that it matches. `resource` becomes `None` if it is removed.
fn change(resource: &mut Option<DynamicMessage>, modification: &EnvoyModification) -> Result<(), String> {
    let Some(message) = resource else { return Ok(()) };
    let whole = match message.descriptor().full_name() {
        envoy::CLUSTER => modification.cluster.as_ref().map(|c| (c.operation, &c.value, &c.json_patches)),
        envoy::LISTENER => modification.listener.as_ref().map(|c| (c.operation, &c.value, &c.json_patches)),
        _ => None,
    };
    match whole {
        Some((PatchOperation::Remove, ..)) => *resource = None,
        Some((PatchOperation::Patch, value, patches)) => merge::patch(message, value.as_deref(), patches.as_deref())?,
        Some(_) => {}
        None => {
            if let Some(change) = &modification.network_filter {
                filters::of_listener(message, change)?;
            }
            if let Some(change) = &modification.http_filter {
                filters::of_http(message, change)?;
            }
            if let Some(change) = &modification.virtual_host {
                filters::virtual_hosts(message, change)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
