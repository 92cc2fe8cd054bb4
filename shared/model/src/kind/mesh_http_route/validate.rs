//! Validation of MeshHTTPRoute, and of the types that MeshRetry shares with it.
//!
//! In addition to Kuma's rules, it rejects values that every proxy's Envoy would reject later. These are a path rewrite without a value, a modified `host`
//! header, control characters in a header value or path, and a regular expression that RE2 does not accept.
//!
//! Source: Kuma, `pkg/plugins/policies/meshhttproute/api/v1alpha1/validation.go` and the schema beside it.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::Value;

use super::{
    BackendRef, FilterType, HeaderMatch, HeaderMatchType, HeaderModifier, HttpBackendRef, HttpRouteConf, HttpRouteFilter, HttpRouteMatch,
    MeshHTTPRoute, PathMatchType, PathRewrite, PathRewriteType, QueryParamMatchType,
};
use crate::{
    header_format::{self, HeaderValueSyntax},
    hostname,
    kind::{
        ResourceSpec,
        common::{TargetKind, TargetRef, validate_len, validate_port, validate_target_ref},
        literal::Patterns,
    },
    name::is_dns1123_subdomain,
    re2,
    validate::FieldViolations,
};

/// Maximum number of items in a route's `to` list. The same limit applies to the rules of each item.
const MAX_ITEMS: usize = 1024;
/// Maximum number of matches in one rule. The same limit applies to the rule's backends.
const MAX_BRANCHES: usize = 256;
/// Maximum number of headers, or of query parameters, in one match. The same limit applies to the filters of one rule.
const MAX_PARTS: usize = 64;
/// Maximum number of headers in one list of a header modifier. This is Kuma's limit.
const MAX_MODIFIED: usize = 16;
/// Longest path, query value or regular expression, in bytes; the Gateway API's bound.
const MAX_VALUE: usize = 1024;
/// Longest header value, in bytes; the Gateway API's bound.
const MAX_HEADER_VALUE: usize = 4096;
/// Longest name of a header or query parameter, in bytes; Kuma's bound.
const MAX_NAME: usize = 256;

const BACKEND_KINDS: [TargetKind; 3] = [
    TargetKind::MeshService,
    TargetKind::MeshExternalService,
    TargetKind::MeshMultiZoneService,
];

/// The validation message for a field that only a gateway's route may set.
const ONLY_AT_GATEWAYS: &str = "must not be defined unless targetRef is of kind MeshGateway";

/// Validates the target of an item in a route's `to`. Returns whether the target is a gateway.
pub fn validate_route_target(at: &str, target: &TargetRef, hostnames: &[String], out: &mut FieldViolations) -> bool {
    let kinds = [&BACKEND_KINDS[..], &[TargetKind::MeshGateway]].concat();
    validate_target_ref(&format!("{at}.targetRef"), target, &kinds, false, out);
    let is_gateway = target.kind == TargetKind::MeshGateway;
    if !is_gateway && !hostnames.is_empty() {
        out.add(format!("{at}.hostnames"), ONLY_AT_GATEWAYS);
    } else {
        validate_len(&format!("{at}.hostnames"), hostnames, MAX_BRANCHES, out);
        for (i, name) in hostnames.iter().enumerate() {
            hostname::validate(&format!("{at}.hostnames[{i}]"), name, out);
        }
    }
    is_gateway
}

/// Checks the length of a text that a user writes.
pub fn validate_text(at: &str, text: &str, max: usize, out: &mut FieldViolations) {
    if text.len() > max {
        out.add(at, format!("must not be longer than {max} bytes"));
    }
}

/// Validates a header value: limited length, and no line breaks or NUL.
fn validate_header_value(at: &str, value: &str, max: usize, out: &mut FieldViolations) {
    validate_text(at, value, max, out);
    if value.contains(['\0', '\r', '\n']) {
        out.add(at, "must not contain line breaks or NUL");
    }
}

/// Checks that Envoy accepts a regular expression.
fn validate_regex(at: &str, pattern: &str, out: &mut FieldViolations) {
    if pattern.is_empty() {
        out.add(at, "must not be empty");
    } else if pattern.len() > MAX_VALUE {
        out.add(at, format!("must not be longer than {MAX_VALUE} bytes"));
    } else if let Err(why) = re2::check(pattern) {
        out.add(at, format!("must be a valid regular expression in RE2 syntax: {why}"));
    }
}

/// Checks a header name by Kuma's rules: 1..=256 bytes, lower case, no ':'.
pub fn validate_header_name(at: &str, name: &str, out: &mut FieldViolations) {
    let allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(&c);
    if name.is_empty() || name.len() > MAX_NAME || !name.bytes().all(allowed) {
        out.add(at, "must be 1 to 256 characters of lower case letters, digits and !#$%&'*+-.^_`|~");
    }
}

impl HeaderMatch {
    pub fn validate(&self, at: &str, out: &mut FieldViolations) {
        validate_header_name(&format!("{at}.name"), &self.name, out);
        let value = format!("{at}.value");
        match self.kind {
            HeaderMatchType::Present | HeaderMatchType::Absent => {
                if !self.value.is_empty() {
                    out.add(value, "must not be defined");
                }
            }
            HeaderMatchType::RegularExpression => validate_regex(&value, &self.value, out),
            HeaderMatchType::Exact | HeaderMatchType::Prefix => validate_text(&value, &self.value, MAX_HEADER_VALUE, out),
        }
    }
}

impl BackendRef {
    /// Validates a backend. `at_gateway` says whether it belongs to a gateway's route.
    pub fn validate(&self, at: &str, at_gateway: bool, out: &mut FieldViolations) {
        let target = TargetRef {
            kind: self.kind,
            labels: self.labels.clone(),
            section_name: self.section_name.clone(),
            ..TargetRef::default()
        };
        let kinds = BACKEND_KINDS.into_iter().chain(at_gateway.then_some(TargetKind::GatewayBackend));
        validate_target_ref(at, &target, &kinds.collect::<Vec<_>>(), true, out);
        match self.port {
            None if self.kind == TargetKind::MeshMultiZoneService => {
                out.add(format!("{at}.port"), "must be defined with kind MeshMultiZoneService");
            }
            None => {}
            Some(port) => validate_port(&format!("{at}.port"), port, out),
        }
    }
}

impl HttpBackendRef {
    fn validate(&self, at: &str, at_gateway: bool, out: &mut FieldViolations) {
        self.reference().validate(at, at_gateway, out);
        if let Some(modifier) = &self.request_header_modifier {
            modifier.validate(&format!("{at}.requestHeaderModifier"), out);
        }
        if let Some(modifier) = &self.response_header_modifier {
            modifier.validate(&format!("{at}.responseHeaderModifier"), out);
        }
    }
}

impl HttpRouteMatch {
    pub(crate) fn validate(&self, at: &str, out: &mut FieldViolations) {
        if let Some(path) = &self.path {
            let value = format!("{at}.path.value");
            match path.kind {
                PathMatchType::RegularExpression => validate_regex(&value, &path.value, out),
                PathMatchType::PathPrefix if path.value == "/" => {}
                PathMatchType::PathPrefix | PathMatchType::Exact => {
                    validate_text(&value, &path.value, MAX_VALUE, out);
                    if path.kind == PathMatchType::PathPrefix && path.value.ends_with('/') {
                        out.add(
                            value.clone(),
                            "does not need a trailing slash because only a `/`-separated prefix or an entire path is matched",
                        );
                    }
                    if !path.value.starts_with('/') {
                        out.add(value, "must be an absolute path");
                    }
                }
            }
        }
        let params = self.query_params.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.queryParams"), params, MAX_PARTS, out);
        let mut names = BTreeSet::new();
        for (i, param) in params.iter().enumerate() {
            let at = format!("{at}.queryParams[{i}]");
            if param.name.is_empty() {
                out.add(format!("{at}.name"), "must not be empty");
            } else if !names.insert(&param.name) {
                out.add(format!("{at}.name"), "multiple entries for this name");
            }
            validate_text(&format!("{at}.name"), &param.name, MAX_NAME, out);
            match param.kind {
                QueryParamMatchType::Exact => validate_text(&format!("{at}.value"), &param.value, MAX_VALUE, out),
                QueryParamMatchType::RegularExpression => validate_regex(&format!("{at}.value"), &param.value, out),
            }
        }
        let headers = self.headers.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.headers"), headers, MAX_PARTS, out);
        for (i, header) in headers.iter().enumerate() {
            header.validate(&format!("{at}.headers[{i}]"), out);
        }
    }
}

impl HeaderModifier {
    pub(crate) fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.set.is_none() && self.add.is_none() && self.remove.is_none() {
            out.add(at, "must have at least one defined: set, add, remove");
            return;
        }
        let mut names = BTreeSet::new();
        let mut check_name = |at: String, name: &str, out: &mut FieldViolations| {
            if name.eq_ignore_ascii_case("host") {
                out.add(at, "must not be host; use a URLRewrite filter with hostname");
            } else if !names.insert(name.to_ascii_lowercase()) {
                out.add(at, "duplicate header name");
            }
        };
        for (list, items) in [("set", &self.set), ("add", &self.add)] {
            let items = items.as_deref().unwrap_or_default();
            validate_len(&format!("{at}.{list}"), items, MAX_MODIFIED, out);
            for (i, header) in items.iter().enumerate() {
                let at = format!("{at}.{list}[{i}]");
                validate_header_name(&format!("{at}.name"), &header.name, out);
                check_name(format!("{at}.name"), &header.name, out);
                validate_header_value(&format!("{at}.value"), &header.value, MAX_HEADER_VALUE, out);
                if let HeaderValueSyntax::Unknown(command) = header_format::read(&header.value) {
                    out.add(
                        format!("{at}.value"),
                        format!("{}; write %% for a percent sign", header_format::refusal(command)),
                    );
                }
            }
        }
        let remove = self.remove.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.remove"), remove, MAX_MODIFIED, out);
        for (i, name) in remove.iter().enumerate() {
            let at = format!("{at}.remove[{i}]");
            validate_header_name(&at, &name.to_ascii_lowercase(), out);
            check_name(at, name, out);
        }
    }
}

impl PathRewrite {
    /// Validates a path rewrite. `prefixes` is true if all matches of the rule are path prefixes. Only then may the rewrite replace the
    /// matched prefix.
    fn validate(&self, at: &str, prefixes: bool, out: &mut FieldViolations) {
        if self.replace_prefix_match.is_some() && !prefixes {
            out.add(
                format!("{at}.replacePrefixMatch"),
                "can only appear if all matches match a path prefix",
            );
        }
        let (field, value) = match self.kind {
            PathRewriteType::ReplaceFullPath => ("replaceFullPath", &self.replace_full_path),
            PathRewriteType::ReplacePrefixMatch => ("replacePrefixMatch", &self.replace_prefix_match),
        };
        match value {
            None => out.add(format!("{at}.{field}"), "must be defined"),
            Some(path) => validate_header_value(&format!("{at}.{field}"), path, MAX_VALUE, out),
        }
    }
}

fn validate_hostname(at: &str, hostname: Option<&str>, out: &mut FieldViolations) {
    match hostname {
        None => {}
        Some(name) if name.parse::<IpAddr>().is_ok() => out.add(at, "cannot be an IP address"),
        Some(name) if !is_dns1123_subdomain(name) => out.add(
            at,
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character",
        ),
        Some(_) => {}
    }
}

impl HttpRouteFilter {
    fn validate(&self, at: &str, prefixes: bool, at_gateway: bool, out: &mut FieldViolations) {
        match self.kind {
            FilterType::RequestHeaderModifier => match &self.request_header_modifier {
                Some(modifier) => modifier.validate(&format!("{at}.requestHeaderModifier"), out),
                None => out.add(format!("{at}.requestHeaderModifier"), "must be defined"),
            },
            FilterType::ResponseHeaderModifier => match &self.response_header_modifier {
                Some(modifier) => modifier.validate(&format!("{at}.responseHeaderModifier"), out),
                None => out.add(format!("{at}.responseHeaderModifier"), "must be defined"),
            },
            FilterType::RequestRedirect => {
                let at = format!("{at}.requestRedirect");
                let Some(redirect) = &self.request_redirect else {
                    out.add(at, "must be defined");
                    return;
                };
                if let Some(path) = &redirect.path {
                    path.validate(&format!("{at}.path"), prefixes, out);
                }
                validate_hostname(&format!("{at}.hostname"), redirect.hostname.as_deref(), out);
                if let Some(port) = redirect.port {
                    validate_port(&format!("{at}.port"), port, out);
                }
                if !matches!(redirect.status_code, 301 | 302 | 303 | 307 | 308) {
                    out.add(format!("{at}.statusCode"), "must be one of: 301, 302, 303, 307, 308");
                }
            }
            FilterType::UrlRewrite => {
                let at = format!("{at}.urlRewrite");
                let Some(rewrite) = &self.url_rewrite else {
                    out.add(at, "must be defined");
                    return;
                };
                if let Some(path) = &rewrite.path {
                    path.validate(&format!("{at}.path"), prefixes, out);
                }
                validate_hostname(&format!("{at}.hostname"), rewrite.hostname.as_deref(), out);
                if rewrite.host_to_backend_hostname == Some(true) {
                    out.add(format!("{at}.hostToBackendHostname"), "must not be set");
                }
            }
            FilterType::RequestMirror => {
                let at = format!("{at}.requestMirror");
                let Some(mirror) = &self.request_mirror else {
                    out.add(at, "must be defined");
                    return;
                };
                if let Some(percentage) = &mirror.percentage {
                    percentage.validate_percentage(&format!("{at}.percentage"), out);
                }
                mirror.backend_ref.validate(&format!("{at}.backendRef"), at_gateway, out);
            }
            FilterType::Cors => match &self.cors {
                _ if !at_gateway => out.add(
                    format!("{at}.type"),
                    "CORS is only for routes whose targetRef is of kind MeshGateway",
                ),
                Some(cors) => cors.validate(&format!("{at}.cors"), out),
                None => out.add(format!("{at}.cors"), "must be defined"),
            },
            FilterType::ExternalAuth => match &self.external_auth {
                _ if !at_gateway => out.add(
                    format!("{at}.type"),
                    "ExternalAuth is only for routes of a gateway: protect a service by externalAuth of a MeshTrafficPermission",
                ),
                Some(auth) => auth.validate(&format!("{at}.externalAuth"), true, out),
                None => out.add(format!("{at}.externalAuth"), "must be defined"),
            },
        }
        if self.external_auth.is_some() && self.kind != FilterType::ExternalAuth {
            out.add(format!("{at}.externalAuth"), "needs a filter of its own, with type ExternalAuth");
        }
    }
}

impl HttpRouteConf {
    fn validate_limits(&self, at: &str, at_gateway: bool, out: &mut FieldViolations) {
        match self.max_request_bytes {
            Some(_) if !at_gateway => out.add(format!("{at}.maxRequestBytes"), ONLY_AT_GATEWAYS),
            Some(0) => out.add(format!("{at}.maxRequestBytes"), "must be greater than 0"),
            _ => {}
        }
    }
}

/// Returns the items of the field `list` in a document, or an empty slice if the field is not a list.
fn items<'a>(document: &'a Value, list: &str) -> &'a [Value] {
    document.get(list).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

impl MeshHTTPRoute {
    /// Finds the paths and header names that are written as patterns, in rules with external authorization. Requests that such a rule does not
    /// match go to other rules, unchecked.
    fn patterns(&self) -> Patterns {
        let mut found = Patterns::default();
        for (i, to) in self.to.iter().enumerate() {
            let rules = to.rules.iter().enumerate();
            for (j, rule) in rules.filter(|(_, rule)| rule.default.external_auth().next().is_some()) {
                for (k, request) in rule.matches.iter().enumerate() {
                    found.request(&format!("to[{i}].rules[{j}].matches[{k}]"), request);
                }
                let filters = rule.default.filters.iter().flatten().enumerate();
                for (k, auth) in filters.filter_map(|(k, filter)| Some((k, filter.external_auth.as_ref()?))) {
                    auth.find_patterns(&format!("to[{i}].rules[{j}].default.filters[{k}].externalAuth"), &mut found);
                }
            }
        }
        found
    }
}

impl ResourceSpec for MeshHTTPRoute {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        validate_len("to", &self.to, MAX_ITEMS, out);
        for (i, to) in self.to.iter().enumerate() {
            let at = format!("to[{i}]");
            let at_gateway = validate_route_target(&at, &to.target_ref, &to.hostnames, out);
            validate_len(&format!("{at}.rules"), &to.rules, MAX_ITEMS, out);
            for (j, rule) in to.rules.iter().enumerate() {
                let at = format!("{at}.rules[{j}]");
                if rule.matches.is_empty() {
                    out.add(format!("{at}.matches"), "must have at least 1 item");
                }
                validate_len(&format!("{at}.matches"), &rule.matches, MAX_BRANCHES, out);
                for (k, m) in rule.matches.iter().enumerate() {
                    m.validate(&format!("{at}.matches[{k}]"), out);
                }
                rule.default.validate_limits(&format!("{at}.default"), at_gateway, out);
                let prefixes = rule
                    .matches
                    .iter()
                    .all(|m| m.path.as_ref().is_some_and(|p| p.kind == PathMatchType::PathPrefix));
                let filters = rule.default.filters.as_deref().unwrap_or_default();
                validate_len(&format!("{at}.default.filters"), filters, MAX_PARTS, out);
                for (k, filter) in filters.iter().enumerate() {
                    filter.validate(&format!("{at}.default.filters[{k}]"), prefixes, at_gateway, out);
                }
                let backends = rule.default.backend_refs.as_deref().unwrap_or_default();
                validate_len(&format!("{at}.default.backendRefs"), backends, MAX_BRANCHES, out);
                // Envoy requires that the sum of the weights fits in 32 bits.
                if backends.iter().map(|b| u64::from(b.weight)).sum::<u64>() > u64::from(u32::MAX) {
                    out.add(format!("{at}.default.backendRefs"), "sum of weights must not exceed 4294967295");
                }
                for (k, backend) in backends.iter().enumerate() {
                    backend.validate(&format!("{at}.default.backendRefs[{k}]"), at_gateway, out);
                }
            }
        }
    }

    fn validate_new(&self, out: &mut FieldViolations) {
        out.0.extend(self.patterns().refused.0);
    }

    fn warn(&self, out: &mut Vec<String>) {
        out.extend(self.patterns().warnings);
    }

    /// Requires `rules` and `default` in a route that a user writes, as Kuma's schema does. A stored route may lack these fields, but such
    /// a route has no effect.
    fn validate_written(&self, written: &Value, out: &mut FieldViolations) {
        for (i, to) in items(written, "to").iter().enumerate() {
            if to.get("rules").is_none() {
                out.add(format!("to[{i}].rules"), "is required");
            }
            for (j, rule) in items(to, "rules").iter().enumerate() {
                if rule.get("default").is_none() {
                    out.add(format!("to[{i}].rules[{j}].default"), "is required");
                }
            }
        }
    }
}
