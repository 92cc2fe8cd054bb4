//! How policies match a caller: by the SPIFFE ID in its certificate and by the SNI that it requests.
//! Source: Kuma, `api/common/v1alpha1/match.go`; the SPIFFE-ID standard.

use serde::{Deserialize, Serialize};

use super::common::{MAX_ITEMS, validate_len};
use crate::{name::is_dns1123_subdomain, validate::FieldViolations};

/// Maximum number of callers in one list.
pub const MAX_MATCHES: usize = 4096;
/// Longest SPIFFE ID, in bytes (SPIFFE-ID standard, 2.3).
pub const MAX_SPIFFE_ID: usize = 2048;
/// The beginning of a match for one path in every trust domain.
pub const ANY_DOMAIN: &str = "spiffe://*";

/// Matches callers by SPIFFE ID and SNI. All fields that are set must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CallerMatch {
    /// Matches the identity in the caller's certificate.
    #[serde(rename = "spiffeID", default, skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<SpiffeIdMatch>,
    /// Matches the server name (SNI) that the caller requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sni: Option<SniMatch>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SpiffeIdMatch {
    /// How `value` is compared with the caller's SPIFFE ID.
    #[serde(rename = "type")]
    pub kind: SpiffeIdMatchType,
    /// A SPIFFE ID or its prefix, such as `spiffe://default.east.mesh.local/ns/shop/sa/web`.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SpiffeIdMatchType {
    Exact,
    /// The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
    Prefix,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SniMatch {
    /// How `value` is compared with the SNI.
    #[serde(rename = "type")]
    pub kind: SniMatchType,
    /// The server name.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SniMatchType {
    Exact,
}

/// An item of `rules`, in a policy whose configuration can depend on the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerCallerRule<C> {
    /// The callers that the rule applies to. Absent or empty means all traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matches: Vec<CallerMatch>,
    /// The settings for these callers. A more specific policy overrides them field by field.
    #[serde(default)]
    pub default: C,
}

impl SpiffeIdMatch {
    /// Whether this matches the caller with the SPIFFE ID `id`.
    pub fn matches(&self, id: &str) -> bool {
        match (self.kind, self.path_in_any_domain()) {
            (SpiffeIdMatchType::Prefix, _) => id.starts_with(&self.value),
            (SpiffeIdMatchType::Exact, None) => id == self.value,
            (SpiffeIdMatchType::Exact, path) => spiffe_path(id) == path,
        }
    }

    /// Returns the match for this exact ID's path in every trust domain. Validation refuses that form, so it is never stored.
    pub fn in_any_domain(&self) -> Option<Self> {
        let path = spiffe_path(&self.value).filter(|_| self.kind == SpiffeIdMatchType::Exact)?;
        Some(Self {
            kind: self.kind,
            value: format!("{ANY_DOMAIN}{path}"),
        })
    }

    /// Returns the path, if [`Self::in_any_domain`] has made this match.
    pub fn path_in_any_domain(&self) -> Option<&str> {
        self.value.strip_prefix(ANY_DOMAIN)
    }

    /// Whether this is a prefix that ends within a segment of the path, and so also matches the longer names of other workloads.
    pub fn ends_within_segment(&self) -> bool {
        self.kind == SpiffeIdMatchType::Prefix && spiffe_path(&self.value).is_some_and(|path| !path.is_empty() && !path.ends_with('/'))
    }

    fn check(&self) -> Result<(), &'static str> {
        let without_slash = self.value.strip_suffix('/').filter(|_| self.kind == SpiffeIdMatchType::Prefix);
        check_spiffe_id(without_slash.unwrap_or(&self.value))
    }

    /// Warns if a prefix ends inside a name and so matches longer names too. A prefix that ends in a separator is taken as intended.
    fn warning(&self) -> Option<String> {
        let value = &self.value;
        let is_within_name = self.kind == SpiffeIdMatchType::Prefix && value.ends_with(|last: char| last.is_ascii_alphanumeric());
        is_within_name
            .then(|| format!("is a prefix that also matches \"{value}-other\": write \"{value}/\" to match a path, or use type Exact"))
    }
}

impl CallerMatch {
    /// Whether neither field is set. Such a match selects no caller.
    pub fn is_empty(&self) -> bool {
        self.spiffe_id.is_none() && self.sni.is_none()
    }

    /// Checks that at least one field is set, and that the set fields are valid.
    pub fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.is_empty() {
            out.add(at, "must specify at least one of 'spiffeID' or 'sni'");
        }
        if let Some(id) = &self.spiffe_id
            && let Err(why) = id.check()
        {
            out.add(format!("{at}.spiffeID.value"), format!("must be a valid Spiffe ID: {why}"));
        }
        if let Some(sni) = &self.sni {
            if sni.value.is_empty() {
                out.add(format!("{at}.sni.value"), "must be set");
            } else if !is_dns1123_subdomain(&sni.value) {
                out.add(
                    format!("{at}.sni.value"),
                    "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character",
                );
            }
        }
    }
}

/// Adds a warning for each match that may select unintended callers. `at` is the list's path.
pub fn warn_of_callers(at: &str, callers: &[CallerMatch], out: &mut Vec<String>) {
    for (i, caller) in callers.iter().enumerate() {
        let warning = caller.spiffe_id.as_ref().and_then(SpiffeIdMatch::warning);
        out.extend(warning.map(|warning| format!("{at}[{i}].spiffeID.value {warning}")));
    }
}

/// Calls [`warn_of_callers`] for the matches of each rule.
pub fn warn_of_rules<C>(rules: &[PerCallerRule<C>], out: &mut Vec<String>) {
    for (i, rule) in rules.iter().enumerate() {
        warn_of_callers(&format!("rules[{i}].matches"), &rule.matches, out);
    }
}

/// Validates a policy's `rules`. It checks the matches itself, and calls `conf` to check each rule's configuration.
pub fn validate_rules<C>(
    rules: &[PerCallerRule<C>],
    out: &mut FieldViolations,
    conf: impl Fn(&PerCallerRule<C>, &str, &mut FieldViolations),
) {
    validate_len("rules", rules, MAX_ITEMS, out);
    for (i, rule) in rules.iter().enumerate() {
        let at = format!("rules[{i}]");
        validate_len(&format!("{at}.matches"), &rule.matches, MAX_MATCHES, out);
        for (j, caller) in rule.matches.iter().enumerate() {
            caller.validate(&format!("{at}.matches[{j}]"), out);
        }
        conf(rule, &format!("{at}.default"), out);
    }
}

/// Returns the path of a SPIFFE ID with its first slash, or `None` if it has no path.
pub fn spiffe_path(id: &str) -> Option<&str> {
    let rest = id.strip_prefix("spiffe://")?;
    rest.get(rest.find('/')?..)
}

/// Checks the syntax of a SPIFFE ID (SPIFFE-ID standard, 2.1 to 2.3).
pub fn check_spiffe_id(text: &str) -> Result<(), &'static str> {
    let rest = text.strip_prefix("spiffe://").ok_or("scheme is missing or invalid")?;
    if text.len() > MAX_SPIFFE_ID {
        return Err("must not be longer than 2048 bytes");
    }
    let (domain, path) = rest.split_once('/').map_or((rest, None), |(d, p)| (d, Some(p)));
    if domain.is_empty() {
        return Err("trust domain is missing");
    }
    if !domain
        .bytes()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, b'-' | b'.' | b'_'))
    {
        return Err("trust domain characters are limited to lowercase letters, numbers, dots, dashes, and underscores");
    }
    let Some(path) = path else { return Ok(()) };
    for segment in path.split('/') {
        match segment {
            "" => return Err("path cannot have empty segments or a trailing slash"),
            "." | ".." => return Err("path cannot contain dot segments"),
            _ if !segment
                .bytes()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'.' | b'_')) =>
            {
                return Err("path segment characters are limited to letters, numbers, dots, dashes, and underscores");
            }
            _ => {}
        }
    }
    Ok(())
}
