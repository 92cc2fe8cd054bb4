//! Selects which of Envoy's thousands of metrics are exported. Source: Kuma, `app/kuma-dp/pkg/dataplane/metrics/profiles.go`.
use regex::Regex;
use tracing::warn;

use super::exposition::MetricFamily;
use super::settings::{MetricNameSelector, SidecarMetricSettings};

/// The basic profile exports the metrics whose names contain one of these strings. It is meant for dashboards and alerts.
const BASIC: [&str; 32] = [
    "rq_time",
    "cx_length_ms",
    "cx_count",
    "_rq",
    "bytes",
    "timeout",
    "health_check",
    "lb_healthy_panic",
    "cx_destroy",
    "error",
    "fail",
    "reset",
    "eject",
    "overflow",
    "cancelled",
    "max_duration_reached",
    "no_cluster",
    "no_route",
    "no_filter_chain",
    "reject",
    "denied",
    "days_until_first_cert_expiring",
    "rbac",
    "cx_active",
    "cx_connect",
    "circuit_breakers",
    "cx_total",
    "ssl_handshake",
    "ssl_context_update_by_sds",
    "envoy_cluster_membership_degraded",
    "envoy_cluster_membership_healthy",
    "envoy_cluster_membership_total",
];
/// The basic profile also exports the metrics whose names begin with one of these prefixes.
const BASIC_PREFIXES: [&str; 4] = ["envoy_server", "envoy_control_plane", "envoy_dns_filter", "envoy_dns_cares"];
/// Labels that name the Envoy resource of a series.
const ENTITIES: [&str; 3] = ["envoy_cluster_name", "envoy_http_conn_manager_prefix", "envoy_listener_address"];
/// Name prefix of the Envoy resources that the control plane adds for its own use.
const SYSTEM: &str = "system_";

/// Filter that selects the Envoy metrics to export.
#[derive(Debug)]
pub struct MetricFilter {
    base: Base,
    exclude: Vec<NameMatcher>,
    include: Vec<NameMatcher>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Base {
    All,
    Basic,
    None,
}

#[derive(Debug)]
enum NameMatcher {
    Prefix(String),
    Exact(String),
    Contains(String),
    Regex(Regex),
}

impl NameMatcher {
    fn of(selector: &MetricNameSelector) -> Option<Self> {
        let text = selector.matching.clone();
        match selector.kind.as_str() {
            "Prefix" => Some(Self::Prefix(text)),
            "Exact" => Some(Self::Exact(text)),
            "Contains" => Some(Self::Contains(text)),
            "Regex" => match Regex::new(&text) {
                Ok(regex) => Some(Self::Regex(regex)),
                Err(error) => {
                    warn!(regex = text, %error, "a selector of a MeshMetric selects nothing");
                    None
                }
            },
            other => {
                warn!(
                    kind = other,
                    "a selector of a MeshMetric is of an unknown type, and selects nothing"
                );
                None
            }
        }
    }

    fn takes(&self, name: &str) -> bool {
        match self {
            Self::Prefix(text) => name.starts_with(text),
            Self::Exact(text) => name == text,
            Self::Contains(text) => name.contains(text),
            Self::Regex(regex) => regex.is_match(name),
        }
    }
}

impl MetricFilter {
    /// Builds the filter from a MeshMetric policy. If the policy lists several profiles, the one that selects the most metrics applies.
    pub fn new(sidecar: Option<&SidecarMetricSettings>) -> Self {
        let profiles = sidecar.and_then(|sidecar| sidecar.profiles.clone()).unwrap_or_default();
        let names = profiles.append_profiles.unwrap_or_default();
        let has = |name: &str| names.iter().any(|profile| profile.name == name);
        let tests = |selectors: Option<Vec<MetricNameSelector>>| selectors.iter().flatten().filter_map(NameMatcher::of).collect();
        Self {
            base: if has("All") {
                Base::All
            } else if has("Basic") || names.is_empty() {
                Base::Basic
            } else {
                Base::None
            },
            exclude: tests(profiles.exclude),
            include: tests(profiles.include),
        }
    }

    fn takes(&self, name: &str) -> bool {
        let of_base = match self.base {
            Base::All => true,
            Base::Basic => BASIC.iter().any(|part| name.contains(part)) || BASIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
            Base::None => false,
        };
        let any = |tests: &[NameMatcher]| tests.iter().any(|test| test.takes(name));
        // Do not export Ursa's counters of call outcomes (`envoy_ursa_*`). Their format is internal, and the zone control plane exports the
        // same data. The counters of diverted calls have an address in their name.
        let of_base = of_base && !name.starts_with("envoy_ursa_") && !name.contains("_lua_diverted_");
        (of_base && !any(&self.exclude)) || any(&self.include)
    }

    /// Removes the metrics that the profile does not select. The basic profile also drops the series of the Envoy clusters and listeners
    /// that the control plane adds for its own use.
    pub fn apply(&self, families: &mut Vec<MetricFamily<'_>>) {
        families.retain(|family| self.takes(family.name));
        if self.base == Base::Basic {
            for family in &mut *families {
                family.samples.retain(|sample| {
                    let mut labels = sample.labels();
                    !labels.any(|(name, value)| value.starts_with(SYSTEM) && ENTITIES.contains(&name))
                });
            }
            families.retain(|family| !family.samples.is_empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::exposition;
    use super::*;

    const TEXT: &str = "envoy_cluster_upstream_rq{envoy_cluster_name=\"backend\"} 1\nenvoy_cluster_upstream_rq{envoy_cluster_name=\"system_ads\"} 2\n\
        envoy_cluster_assignment_stale 3\nenvoy_server_live 1\nenvoy_listener_manager_lds_version 4\n";

    fn left(sidecar: Value) -> Vec<(String, usize)> {
        let sidecar: SidecarMetricSettings = serde_json::from_value(sidecar).unwrap();
        let mut families = exposition::parse(TEXT).unwrap();
        MetricFilter::new(Some(&sidecar)).apply(&mut families);
        let short = |family: &MetricFamily<'_>| (family.name.replace("envoy_", ""), family.samples.len());
        families.iter().map(short).collect()
    }

    fn has(left: &[(String, usize)], names: &[&str]) {
        assert_eq!(left.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), names);
    }

    #[test]
    fn profiles_and_selectors_filter_the_metrics() {
        let (rq, stale, live, lds) = (
            "cluster_upstream_rq",
            "cluster_assignment_stale",
            "server_live",
            "listener_manager_lds_version",
        );
        assert_eq!(left(json!({})), [(rq.to_owned(), 1), (live.to_owned(), 1)]);
        let with = |names: &[&str], more: Value| {
            let names: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
            let mut profiles = json!({"appendProfiles": names});
            profiles.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            left(json!({"profiles": profiles}))
        };
        assert_eq!(with(&["None", "All"], json!({}))[0], (rq.to_owned(), 2));
        has(&with(&["All"], json!({})), &[rq, stale, live, lds]);
        has(&with(&["None"], json!({})), &[]);
        let select = |kind: &str, text: &str| json!([{"type": kind, "match": text}]);
        has(&with(&["None"], json!({"include": select("Regex", "lds_v.*n$")})), &[lds]);
        has(&with(&["All"], json!({"exclude": select("Prefix", "envoy_cluster")})), &[live, lds]);
        let both = json!({"exclude": select("Contains", "envoy"), "include": select("Exact", "envoy_server_live")});
        has(&with(&["All"], both), &[live]);
        has(&with(&["None"], json!({"include": select("Regex", "(")})), &[]);
    }
}
