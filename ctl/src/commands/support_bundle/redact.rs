//! Reduces a support bundle to what is known to be harmless.
//!
//! Users can write a credential into almost any text of a policy. From there it reaches Envoy's configuration, in any encoding, and the
//! messages of events and checks. So nothing here looks for secrets.
//!
//! Invariant: a text is removed unless a list allows it. [`resources`] and [`envoy`] list fields, [`NAMES`] lists the fields of other
//! responses, and [`filter`] lists the words of messages. The tests plant a secret in every text field of every kind and Envoy message.
use std::collections::BTreeMap;

use serde_json::Value;

use self::filter::Filter;

mod envoy;
mod filter;
mod resources;
#[cfg(test)]
mod tests;

/// The prefix of the parts that are lists of resources.
pub(super) const RESOURCES: &str = "resources/";

/// The prefix of a trace collector's cluster. The type of the backend follows, and then its whole URL, whose path may have a token.
const TRACE_CLUSTER: &str = "system_meshtrace_";

/// The fields that hold a name, an address or a version, in the responses that a control plane or an Envoy writes itself.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "name", "mesh", "zone", "zones", "kri", "sni", "service", "workload", "namespace", "check", "issuedBackend", "supportedBackends",
    "id", "instanceId", "clusterId", "controlPlaneInstanceId", "globalInstanceId", "zoneInstanceId", "history",
    "address", "addresses", "hostname", "ip", "listen", "endpoint", "issuer_url", "extra_sans", "data_dir", "sidecar_image",
    "version", "reported_version", "gitTag", "gitCommit", "build", "buildDate",
    "cluster", "cluster_name", "version_info", "serial_number", "uri", "dns", "@type", "category", "type_urls", "socketPath", "workdir",
];

/// Redacts all parts of a bundle, and the reasons for its missing parts.
pub(super) fn bundle(parts: &mut BTreeMap<String, Value>, missing: &mut BTreeMap<String, String>) {
    let mut filter = Filter::new();
    for value in parts.values_mut() {
        if let Some(shorter) = without_collector_urls(&value.to_string()) {
            *value = serde_json::from_str(&shorter).unwrap_or_default();
        }
    }
    // A message may use a name that only a later part has, so collect the names from copies first.
    for (name, value) in parts.iter() {
        part(&mut filter, name, &mut value.clone());
    }
    filter.restart_placeholders();
    for (name, value) in parts {
        part(&mut filter, name, value);
    }
    missing.values_mut().for_each(|reason| filter.message(reason));
}

/// Cuts the URLs from the names of the clusters of trace collectors, in any text. Returns `None` if the text has no such name.
fn without_collector_urls(text: &str) -> Option<String> {
    let mut pieces = text.split(TRACE_CLUSTER);
    let mut kept = pieces.next()?.to_owned();
    for piece in pieces {
        let is_of_name = |sign: char| sign.is_ascii_alphanumeric() || "-_".contains(sign);
        let (name, rest) = piece.split_at(piece.find(|sign| !is_of_name(sign)).unwrap_or(piece.len()));
        let backend = name.split('_').next().unwrap_or_default();
        kept.extend([TRACE_CLUSTER, backend, rest]);
    }
    (kept.len() < text.len()).then_some(kept)
}

fn part(filter: &mut Filter, name: &str, value: &mut Value) {
    match value {
        Value::Array(all) if name.starts_with(RESOURCES) => all.iter_mut().for_each(|one| resources::resource(filter, one)),
        Value::Array(lines) if name.ends_with("/stats") || name.ends_with("/clusters") => {
            lines.iter_mut().for_each(|line| envoy::statistic(filter, line));
        }
        value => response(filter, value, ""),
    }
}

/// Redacts what a control plane or an Envoy has written itself. `field` is the name of the field that holds `value`.
fn response(filter: &mut Filter, value: &mut Value, field: &str) {
    if value["type"] == "Dataplane" || value["type"] == "DataplaneOverview" {
        return resources::resource(filter, value);
    }
    if value["@type"].as_str().is_some_and(|url| !url.starts_with(envoy::ADMIN)) {
        return envoy::any(filter, value);
    }
    match value {
        Value::Object(_) if matches!(field, "labels" | "tags") => resources::labels(filter, value),
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(field, value)| response(filter, value, field));
            filter.keys(fields, filter::is_name);
        }
        Value::Array(items) => items.iter_mut().for_each(|item| response(filter, item, field)),
        Value::String(text) if NAMES.contains(&field) || field.ends_with("_file") => filter.name(text),
        // A zone reports its settings as a string of JSON, and a proxy reports its Dataplane so.
        Value::String(text) => match serde_json::from_str::<Value>(text) {
            Ok(mut inner) if inner.is_object() && matches!(field, "config" | "dataplane.resource") => {
                response(filter, &mut inner, field);
                *text = inner.to_string();
            }
            _ => filter.message(text),
        },
        _ => {}
    }
}
