//! Converts the modifications of a MeshProxyPatch. They match Envoy's resources by names, tags and origins, which differ in Ursa.
//!
//! Invariant: a match that the input does not suffice to translate fails, because it would match nothing.
//! Source: Kuma 2.14, `pkg/plugins/policies/meshproxypatch/plugin`; Ursa's names are in `zone-cp/envoy/src/names.rs`.
use serde_json::{Value, json};
use ursa_model::Labels;
use ursa_runtime::document::from_yaml;

use crate::{
    conversion::Conversion,
    fields::{Result, list, set, take_labels, take_list, text},
    mesh::{KubernetesTag, SERVICE},
    model::KumaResource,
};

/// The origins that both Kuma and Ursa have.
const ORIGINS: [&str; 9] = [
    "inbound",
    "outbound",
    "transparent",
    "ingress",
    "egress",
    "meshpassthrough",
    "prometheus",
    "open-telemetry",
    "mesh-proxy-patch",
];

/// Converts the `default` of a patch. A modification is repeated for each name that replaces the one in its match.
pub(super) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource, conf: &mut Value) -> Result {
    let written = take_list(conf, "appendModifications");
    let mut all = Vec::new();
    for modification in &written {
        let parts = modification.as_object().filter(|parts| parts.len() == 1);
        let (part, patch) = parts
            .and_then(|parts| parts.iter().next())
            .ok_or("Each modification must have one field, such as `cluster`.")?;
        let values = format!("{} {}", text(&patch["value"]), patch["jsonPatches"]);
        if let Some(cluster) = kuma_cluster(conversion, &values) {
            return Err(format!(
                "It names Kuma's cluster {cluster}, which has another name in Ursa: find that with `ursactl describe proxy NAME --type config-dump`."
            ));
        }
        for found in matches(conversion, part, patch["match"].clone(), &written)? {
            if found != patch["match"] {
                conversion.changed(
                    old,
                    "It matches Ursa's names for the zones and ports in the input. Convert it again if these change.",
                );
            }
            let mut patch = patch.clone();
            set(&mut patch, "match", found);
            all.push(json!({part: patch}));
        }
        if !list(&patch["jsonPatches"]).is_empty() {
            conversion.changed(old, "The paths in `jsonPatches` may lead to other items, or to none.");
        } else if patch["operation"] == "Patch" {
            conversion.changed(old, "A `false` or 0 in `value` now replaces the existing value.");
        }
    }
    if !all.is_empty() {
        conversion.changed(
            old,
            "Ursa builds another configuration of Envoy, and skips a patch that fails: check the effect with `ursactl describe proxy NAME --type config-dump`.",
        );
        set(conf, "appendModifications", all.into());
    }
    Ok(())
}

fn untranslated(part: &str, field: &str, value: &Value) -> String {
    format!(
        "`{part}.match.{field}` is {value}, but Ursa gives Envoy other names, tags and origins: find them with `ursactl describe proxy NAME --type config-dump`."
    )
}

/// Returns a copy of a match with these fields.
fn with(matching: &Value, fields: &[(&str, Value)]) -> Value {
    let mut new = matching.clone();
    fields.iter().for_each(|(field, value)| set(&mut new, field, value.clone()));
    new
}

/// Returns the matches that replace the one of a modification's `part`. `written` has all modifications of the policy.
fn matches(conversion: &Conversion<'_>, part: &str, mut matching: Value, written: &[Value]) -> Result<Vec<Value>> {
    let (resource, name_field, tags_field) = match part {
        "networkFilter" | "httpFilter" => ("listener", "listenerName", "listenerTags"),
        _ => (part, "name", "tags"),
    };
    let (name, origin) = (text(&matching[name_field]).to_owned(), text(&matching["origin"]).to_owned());
    if !origin.is_empty() && !ORIGINS.contains(&origin.as_str()) {
        return Err(untranslated(part, "origin", &matching["origin"]));
    }
    if let Some(routes) = matching.get("routeConfigurationName") {
        return Err(untranslated(part, "routeConfigurationName", routes));
    }
    let tags = take_labels(&mut matching, tags_field);
    if !tags.is_empty() {
        let found = by_tags(conversion, &matching, &tags, [name_field, tags_field]).filter(|_| name.is_empty());
        return found
            .ok_or_else(|| untranslated(part, tags_field, &json!(tags)) + " For a service, add its proxies to the input, and use --zone.");
    }
    let adds =
        |one: &Value| one[resource]["operation"] == "Add" && from_yaml(text(&one[resource]["value"])).is_ok_and(|own| own["name"] == name);
    if name.is_empty() || name.starts_with("self_transparentproxy_") {
        return Ok(vec![matching]);
    }
    if let [direction @ ("inbound" | "outbound"), "passthrough", family] = name.split(':').collect::<Vec<_>>()[..] {
        let name = format!("self_transparentproxy_passthrough_{direction}_{family}");
        return Ok(vec![with(&matching, &[(name_field, json!(name))])]);
    }
    let is_service = KubernetesTag::parse(&name).is_some() || conversion.mesh.services.contains_key(&name);
    if part == "cluster" && is_service && ["", "outbound"].contains(&origin.as_str()) {
        let names = conversion.services.envoy_names(&name).ok_or_else(|| {
            format!("`cluster.match.name` is {name}. Ursa's name has the zone and the port's name: add the service to the input, and use --zone.")
        })?;
        // An ingress has clusters of the same names.
        let outbound = |name| with(&matching, &[("name", json!(name)), ("origin", json!("outbound"))]);
        return Ok(names.into_iter().map(outbound).collect());
    }
    match written.iter().any(adds) {
        true => Ok(vec![matching]),
        false => Err(untranslated(part, name_field, &json!(name))),
    }
}

/// Returns the matches for the listeners with these tags. In Ursa, an inbound has its proxy's labels as tags, and an outbound only its name.
fn by_tags(conversion: &Conversion<'_>, matching: &Value, tags: &Labels, [name_field, tags_field]: [&str; 2]) -> Option<Vec<Value>> {
    let (mesh, origin, mut all) = (conversion.mesh, text(&matching["origin"]), Vec::new());
    if ["", "inbound"].contains(&origin) {
        let proxies = mesh.with_tags(tags);
        if proxies.is_empty() || proxies.iter().any(|proxy| proxy.gateway.is_some()) {
            return None;
        }
        for target in mesh.targets(tags).ok()? {
            let name = target.section.map(|section| format!("self_inbound_dp_{section}"));
            all.push(with(
                matching,
                &[
                    ("origin", json!("inbound")),
                    (name_field, json!(name)),
                    (tags_field, json!(target.labels)),
                ],
            ));
        }
    }
    if ["", "outbound"].contains(&origin) {
        for name in conversion.services.envoy_names(tags.get(SERVICE).filter(|_| tags.len() == 1)?)? {
            all.push(with(
                matching,
                &[("origin", json!("outbound")), (tags_field, json!({"kuma.io/unified-name": name}))],
            ));
        }
    }
    Some(all).filter(|all| !all.is_empty())
}

/// Finds a reference to one of Kuma's clusters in the value of a patch.
fn kuma_cluster<'a>(conversion: &Conversion<'_>, value: &'a str) -> Option<&'a str> {
    let words = value
        .split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c))
        .filter(|word| !word.is_empty());
    let named = words
        .clone()
        .zip(words.skip(1))
        .filter(|(key, _)| ["cluster", "clusterName", "cluster_name"].contains(key));
    named
        .map(|(_, name)| name)
        .find(|name| name.contains("svc_") || conversion.mesh.services.contains_key(*name) || conversion.services.is_external(name))
}
