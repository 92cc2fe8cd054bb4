//! Host name patterns of gateways and their routes. A pattern is an exact name, `*.DOMAIN` for all subdomains at any depth, or [`ANY`]. Source: Gateway API,
//! `Hostname` in `apis/v1/shared_types.go`.

use std::{cmp::Reverse, net::IpAddr};

use crate::{name::is_dns1123_subdomain, validate::FieldViolations};

/// The pattern for every host. Users select it by omitting the host name.
pub const ANY: &str = "*";

pub fn validate(at: &str, pattern: &str, out: &mut FieldViolations) {
    if pattern.parse::<IpAddr>().is_ok() {
        out.add(at, "cannot be an IP address: leave it out to take every host");
    } else if !is_dns1123_subdomain(pattern.strip_prefix("*.").unwrap_or(pattern)) {
        out.add(
            at,
            "must be a host name in lower case without a port, such as shop.example.com or *.example.com",
        );
    }
}

/// Whether every host that matches the pattern `narrow` also matches the pattern `wide`.
pub fn covers(wide: &str, narrow: &str) -> bool {
    wide == narrow || wide.strip_prefix('*').is_some_and(|domain| narrow.ends_with(domain))
}

/// The pattern of the hosts that match both `a` and `b`, if there are any.
pub fn intersection<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    if covers(a, b) { Some(b) } else { covers(b, a).then_some(a) }
}

/// Returns a key that sorts the most specific pattern first: exact names, then wildcards from the longest to the shortest.
pub fn precedence(pattern: &str) -> (bool, Reverse<usize>) {
    (pattern.starts_with('*'), Reverse(pattern.len()))
}

/// Returns all patterns that cover `pattern`, the most specific first.
pub fn covering(pattern: &str) -> Vec<String> {
    let domains = pattern.match_indices('.').filter_map(|(at, _)| pattern.get(at..));
    let mut all: Vec<String> = [pattern.to_owned()].into();
    all.extend(domains.map(|domain| format!("*{domain}")).chain([ANY.to_owned()]));
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_stands_for_one_label_or_more() {
        assert_eq!(intersection("*.b.c", "x.a.b.c"), Some("x.a.b.c"));
        assert_eq!(intersection("*.b.c", "*.c"), Some("*.b.c"));
        assert_eq!(intersection(ANY, "*.c"), Some("*.c"));
        for other in ["b.c", "ab.c", "*.d.c"] {
            assert_eq!(intersection("*.b.c", other), None, "{other}");
        }
    }

    #[test]
    fn covering_patterns_come_in_the_order_of_their_precedence() {
        assert_eq!(covering("a.b.c"), ["a.b.c", "*.b.c", "*.c", ANY]);
        assert_eq!(covering("*.b.c"), ["*.b.c", "*.c", ANY]);
        assert_eq!(covering(ANY), [ANY]);
        assert!(covering("a.b.c").is_sorted_by_key(|pattern| precedence(pattern)));
    }
}
