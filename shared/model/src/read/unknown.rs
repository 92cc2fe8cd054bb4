//! Messages for unknown fields: the likely intended name, or the replacement of a Kuma 2 field.

use serde_json::Value;

use crate::validate::FieldViolations;

/// Maximum length of a field name for which a correction is suggested.
const MAX_NAME: usize = 64;

/// Fields of Kuma 2 that Kuma 3 no longer has. Source: `reserved` in Kuma's `api/mesh/v1alpha1/{mesh,dataplane}.proto`, and a comparison of
/// the CRDs of Kuma 2.14 and 3.0.
pub(super) struct RemovedFields {
    /// The names of the Ursa types that correspond to the object in which Kuma 2 had these fields, separated by spaces.
    of: &'static str,
    fields: &'static [&'static str],
    /// Whether the fields are accepted and ignored, so that exports from Kuma 2 work. It is false if ignoring the fields would make the
    /// resource apply to more than its author intended.
    pub(super) is_ignored: bool,
    instead: &'static str,
}

const fn ignored(of: &'static str, fields: &'static [&'static str], instead: &'static str) -> RemovedFields {
    RemovedFields {
        of,
        fields,
        is_ignored: true,
        instead,
    }
}

const fn refused(of: &'static str, fields: &'static [&'static str], instead: &'static str) -> RemovedFields {
    RemovedFields {
        of,
        fields,
        is_ignored: false,
        instead,
    }
}

/// The end of every message about a form of Kuma 2.
pub const MIGRATE_HINT: &str = "`ursactl migrate` converts the files of Kuma 2";

const SELECTORS: &[&str] = &["name", "namespace", "mesh", "tags"];
const BY_LABELS: &str = "select by labels, such as kuma.io/display-name";

static FORMER: [RemovedFields; 30] = [
    ignored("Mesh", &["mtls"], "mutual TLS comes with a MeshIdentity"),
    ignored("Mesh", &["meshServices"], "every mesh has MeshServices"),
    ignored("Mesh", &["networking"], "a MeshPassthrough limits calls to the outside"),
    ignored("Mesh", &["constraints"], "a proxy's token decides what may join the mesh"),
    ignored("Mesh", &["tracing", "logging", "metrics", "routing"], "policies took its place"),
    ignored("Dataplane", &["metrics", "probes"], "policies took its place"),
    ignored(
        "DataplaneNetworking",
        &["advertisedAddress"],
        "other proxies use networking.address",
    ),
    ignored("DataplaneInbound", &["tags"], "labels of the Dataplane took their place"),
    ignored("DataplaneOutbound", &["tags"], "backendRef took their place"),
    ignored("TransparentProxying", &["reachableServices"], "reachableBackends took its place"),
    ignored(
        "ServiceSelector MultiZoneSelector HostnameSelector MetricSelector",
        &["dataplaneTags"],
        "dataplaneLabels took their place",
    ),
    ignored("MeshTrust", &["origin"], "it is in the status"),
    refused(
        "MeshTrafficPermission",
        &["from"],
        "write rules instead, which name callers by their SPIFFE IDs",
    ),
    refused("Dataplane", &["envoy"], "leave it out"),
    refused("DataplaneOutbound", &["service"], "write backendRef"),
    refused(
        "TransparentProxying",
        &["redirectPortInboundV6"],
        "IPv6 uses redirectPortInbound too",
    ),
    refused("TargetRef", SELECTORS, BY_LABELS),
    refused("BackendRef OtelBackendRef", SELECTORS, BY_LABELS),
    refused("BackendRef OtelBackendRef", &["proxyTypes"], "leave it out"),
    refused("MeshAccessLog", &["from"], "write rules instead"),
    refused("MeshFaultInjection", &["from"], "write rules instead"),
    refused("MeshRateLimit", &["from"], "write rules instead"),
    refused("MeshTls", &["from"], "write rules instead"),
    refused("MeshGateway", &["selectors", "conf", "tags"], "write targetRef and listeners"),
    refused(
        "OtelMetricBackend OtelTraceBackend",
        &["endpoint"],
        "name a MeshOpenTelemetryBackend in backendRef",
    ),
    refused("OtelLogBackend", &["endpoint"], "name a MeshOpenTelemetryBackend in backendRef"),
    refused("RingHash", &["hashPolicies"], "move it beside loadBalancer"),
    refused("MaglevConf", &["hashPolicies"], "move it beside loadBalancer"),
    refused(
        "HealthCheckConf CircuitBreakerConf",
        &["healthyPanicThreshold"],
        "it is in outlierDetection of a MeshCircuitBreaker",
    ),
    refused(
        "SecureDataSource",
        &["secret", "inline", "inlineString"],
        "write type and secretRef",
    ),
];

impl RemovedFields {
    pub(super) fn refusal(&self) -> String {
        format!("only Kuma 2 has this field: {}; {MIGRATE_HINT}", self.instead)
    }

    /// Returns the violation if ignoring this value of the field loses a protection. Source: `MTLSEnabled` of Kuma 2's `MeshResource`.
    pub(super) fn lost_protection(&self, field: &str, value: &Value) -> Option<String> {
        let lost = match (self.of, field) {
            ("Mesh", "mtls") if has_content(value, "backends") => "callers without a certificate would get in",
            ("Mesh", "networking")
                if value
                    .pointer("/outbound/passthrough")
                    .is_some_and(|on| *on == false || *on == "false") =>
            {
                "proxies could call every address"
            }
            ("Mesh", "constraints") if has_content(value, "") => "any proxy with a token could join",
            _ => return None,
        };
        Some(format!(
            "only Kuma 2 has this field, and without it {lost}. Here {}: set that up, then remove the field; {MIGRATE_HINT}",
            self.instead
        ))
    }

    pub(super) fn warning(&self, at: &str) -> String {
        format!("{at} has no effect, only Kuma 2 has this field: {}; {MIGRATE_HINT}", self.instead)
    }
}

/// Whether a value sets anything, apart from the fields with the name `except`.
fn has_content(value: &Value, except: &str) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.iter().any(|(name, field)| name != except && has_content(field, except)),
        Value::Bool(true) | Value::Number(_) => true,
    }
}

pub(super) fn former(of: &str, field: &str) -> Option<&'static RemovedFields> {
    FORMER
        .iter()
        .find(|former| former.of.split(' ').any(|name| name == of) && former.fields.contains(&field))
}

/// Adds [`MIGRATE_HINT`] to each violation about a value that Kuma 2 allows in that place of `spec`.
pub(super) fn name_converter(mut found: FieldViolations, spec: &Value) -> FieldViolations {
    for violation in &mut found.0 {
        let field = violation.field.as_str();
        let pointer = format!("/{}", field.replace(['.', '['], "/").replace(']', ""));
        let is_former = match spec.pointer(&pointer).and_then(Value::as_str) {
            Some("MeshSubset" | "MeshServiceSubset") => field.ends_with(".kind"),
            Some("MeshService" | "MeshGateway" | "MeshHTTPRoute") => field == "targetRef.kind" || field.starts_with("from["),
            Some("BUILTIN" | "SourceIP") => field.ends_with(".type"),
            _ => false,
        };
        if is_former {
            violation.reason += &format!("; {MIGRATE_HINT}");
        }
    }
    found
}

/// The violation message for a field that is not among the `known` ones.
pub fn unknown_field(name: &str, known: &[&str]) -> String {
    match nearest(name, known) {
        // Kuma 2's MeshGateway has no `spec` on machines.
        _ if ["conf", "selectors"].contains(&name) && known.contains(&"spec") => {
            format!("unknown field, the settings belong in spec; {MIGRATE_HINT}")
        }
        Some(near) => format!("unknown field, did you mean {near:?}?"),
        None if known.is_empty() => "unknown field, there are none here".to_owned(),
        None => format!("unknown field, known here are: {}", known.join(", ")),
    }
}

/// Returns the name in `known` that is most similar to `name`, if at most a third of the letters differ. Ignores case.
pub fn nearest<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    if name.len() > MAX_NAME {
        return None;
    }
    let plain = |name: &str| name.replace(['_', '-'], "").to_lowercase();
    let name = plain(name);
    let by_distance = known.iter().map(|known| {
        let plain = plain(known);
        (strsim::damerau_levenshtein(&name, &plain), plain.len().max(name.len()), *known)
    });
    let (distance, length, nearest) = by_distance.min_by_key(|(distance, ..)| *distance)?;
    (distance * 3 <= length).then_some(nearest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_field_error_suggests_nearest_name_or_lists_all() {
        const TARGET: &[&str] = &["kind", "labels", "sectionName", "proxyTypes"];
        for (name, near) in [
            ("label", "labels"),
            ("lables", "labels"),
            ("Kind", "kind"),
            ("section_name", "sectionName"),
            ("sectionname", "sectionName"),
            ("proxyType", "proxyTypes"),
        ] {
            assert_eq!(
                unknown_field(name, TARGET),
                format!("unknown field, did you mean {near:?}?"),
                "{name}"
            );
        }
        for name in ["matchLabels", "x", "", &"l".repeat(1_000_000)] {
            assert_eq!(
                unknown_field(name, TARGET),
                "unknown field, known here are: kind, labels, sectionName, proxyTypes"
            );
        }
        assert!(unknown_field("conf", &["spec"]).ends_with(MIGRATE_HINT) && !unknown_field("conf", TARGET).contains(MIGRATE_HINT));
        assert_eq!(unknown_field("a", &[]), "unknown field, there are none here");
    }
}
