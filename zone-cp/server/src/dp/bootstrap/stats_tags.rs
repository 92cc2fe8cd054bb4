//! Regular expressions with which Envoy extracts labels from metric names, in addition to its
//! default ones. The resulting names and labels are Kuma's, and dashboards rely on them
//! (`pkg/xds/bootstrap/template_v3.go`).
//!
//! Every pattern must be fast. During startup, Envoy tries each pattern on every metric name, and each service adds 250 metric names. Envoy
//! uses `std::regex`, which tries to match at every position of a name, even if the pattern begins with `^`. So a pattern must do one of
//! these:
//!
//! - Begin with `^word\.`. Envoy then tries it only on names whose first part is `word`.
//! - Stop matching before the first dot of a metric name that it does not apply to.
//!
//! Source: Envoy, `source/common/stats/tag_extractor_impl.cc` (`extractRegexPrefix`) and
//! `tag_producer_impl.cc` (`forEachExtractorMatching`).

use serde_json::{Value, json};

/// Pairs of a metric label and the regular expression that extracts it. Envoy removes the first capture group from the metric's name, and
/// uses the second capture group as the label's value. If a label has several patterns, a metric name matches at most one of them.
const TAGS: [(&str, &str); 7] = [
    ("name", r"^grpc\.((.+)\.)"),
    ("status", r"^grpc\..*streams_closed(_([0-9]+))"),
    // Only these four prefixes have per-worker metrics. Source: Envoy's release notes on its `worker_id` label.
    ("worker", r"^listener\..*?\.(worker_([0-9]+)\.)"),
    ("worker", r"^listener_manager\.(worker_([0-9]+)\.)"),
    ("worker", r"^server\.(worker_([0-9]+)\.)"),
    ("worker", r"^thread_local_cluster_manager\.(worker_([0-9]+)\.)"),
    // Matches `http.<inbound>.rbac.allowed`, and `<inbound>.rbac.allowed` for protocols other than HTTP.
    ("listener", r"^(((?:http\.)?[^.]+)\.)rbac\."),
];

/// The field `stats_tags` of the bootstrap.
pub(super) fn all() -> Value {
    TAGS.iter().map(|(name, regex)| json!({"tag_name": name, "regex": regex})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the literal prefix `word` of a pattern that begins with `^word\.`. Envoy tries such a pattern only on metric names with that
    /// prefix. `None` means that Envoy tries the pattern on all names.
    fn first_part(regex: &str) -> Option<&str> {
        let rest = regex.strip_prefix('^')?;
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')?;
        (end > 0 && rest[end..].starts_with(r"\.")).then(|| &rest[..end])
    }

    /// Whether a pattern is fast. It must be anchored at the start, and must either have a literal prefix or contain no `.*` or `.+`.
    fn is_quick(regex: &str) -> bool {
        let runs_on = regex.contains(".*") || regex.contains(".+");
        regex.starts_with('^') && (first_part(regex).is_some() || !runs_on)
    }

    #[test]
    fn stats_tag_patterns_are_cheap_for_envoy_to_match() {
        for slow in [
            r"((.+?)\.)rbac\.",
            r"^((.+?)\.)rbac\.",
            r"^grpc.*closed(_([0-9]+))",
            r"(worker_([0-9]+)\.)",
        ] {
            assert!(!is_quick(slow), "{slow} makes Envoy start slowly");
        }
        for (label, regex) in TAGS {
            assert!(
                is_quick(regex),
                "label {label}: {regex} makes Envoy start slowly; see the header of this file"
            );
        }
        // With 1,000 services, each pattern that is tried on all names costs Envoy one second of CPU time.
        let for_all_names: Vec<_> = TAGS.iter().filter(|(_, regex)| first_part(regex).is_none()).collect();
        assert!(for_all_names.len() <= 1, "Envoy tries these with every name: {for_all_names:?}");
    }
}
