//! Says which callers a filter chain admits, and whether a change takes that right from one of them.
//!
//! The list is a part of the version of the chain's guard ([`super::guards`]). Envoy reports its versions when it reconnects. So a
//! control plane that has just started knows whom the proxy admitted, without storing anything.
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>, "Incremental xDS", `initial_resource_versions`.

use serde::{Deserialize, Serialize};

use crate::names::CLOSED;

/// Maximum length of all lists in the versions of one proxy's filters, or of its routes, in bytes. Envoy sends them back in one request,
/// whose size is limited.
const MAX_TEXT: usize = 1024 * 1024;

/// Matches callers by SPIFFE ID, and by workload, SNI and request if those are set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallerMatcher {
    pub id: String,
    /// Whether every ID that begins with `id` matches.
    #[serde(rename = "prefix", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_prefix: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sni: Option<String>,
    /// The condition on the method and path. Two conditions count as the same only if their texts are equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

impl CallerMatcher {
    /// Returns the match for all IDs that begin with `prefix`.
    pub fn under(prefix: &str) -> Self {
        Self {
            id: prefix.into(),
            is_prefix: true,
            workload: None,
            sni: None,
            request: None,
        }
    }
}

/// A set of callers, as a sorted list of matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerSet(Vec<CallerMatcher>);

impl FromIterator<CallerMatcher> for CallerSet {
    fn from_iter<I: IntoIterator<Item = CallerMatcher>>(matches: I) -> Self {
        let mut matches = Vec::from_iter(matches);
        matches.sort_unstable();
        matches.dedup();
        Self(matches)
    }
}

impl CallerSet {
    /// Yields the matches whose ID begins with `prefix`, in order.
    pub fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a CallerMatcher> {
        let first = self.0.partition_point(|known| known.id.as_str() < prefix);
        self.0.iter().skip(first).take_while(move |known| known.id.starts_with(prefix))
    }

    /// Yields the matches that accept every ID of `caller`. Workloads, SNIs and requests are ignored.
    pub fn around<'a>(&'a self, caller: &'a CallerMatcher) -> impl Iterator<Item = &'a CallerMatcher> {
        let prefixes = (0..=caller.id.len()).filter_map(|end| caller.id.get(..end));
        let found = prefixes.flat_map(|prefix| self.below(prefix).take_while(move |known| known.id == prefix));
        found.filter(|known| known.is_prefix || (known.id == caller.id && !caller.is_prefix))
    }

    /// Whether one match accepts everybody that `caller` matches.
    fn covers(&self, caller: &CallerMatcher) -> bool {
        let includes = |known: &Option<String>, other: &Option<String>| known.is_none() || known == other;
        self.around(caller).any(|known| {
            includes(&known.workload, &caller.workload) && includes(&known.sni, &caller.sni) && includes(&known.request, &caller.request)
        })
    }

    /// Whether some ID is in this set and matches `caller` too.
    pub fn overlaps(&self, caller: &CallerMatcher) -> bool {
        self.around(caller).next().is_some() || (caller.is_prefix && self.below(&caller.id).next().is_some())
    }
}

/// The callers that may have connections at a filter chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmittedCallers {
    /// The callers that get through, unless they are denied.
    pub allowed: CallerSet,
    pub denied: CallerSet,
    /// Callers whose connections may stay open as far as this guard is concerned, because the routes of the HTTP port refuse them.
    pub tolerated: CallerSet,
    /// Set if the proxy's module ends the connections of single callers. The chain is then replaced only if it loses one of these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains: Option<Box<AdmittedCallers>>,
}

/// What must end when a guard admits fewer callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The connections of those callers, which the proxy's module ends.
    SingleCallers,
    /// All connections of the filter chain.
    Chain,
}

impl AdmittedCallers {
    /// Returns the text that follows a hash and a space in the version of a guard. `guards` is the number of the proxy's guards, which
    /// share a limit of length. Above it the text has only the `domains`, or is empty, so that any change of the guard closes connections.
    pub fn list(&self, guards: usize) -> String {
        let text = |callers: &Self| serde_json::to_string(callers).ok().filter(|list| list.len() * guards <= MAX_TEXT);
        let only_domains = || {
            text(&Self {
                domains: Some(self.domains.clone()?),
                ..Self::default()
            })
        };
        text(self).or_else(only_domains).unwrap_or_default()
    }

    fn loses_callers(&self, next: &Self) -> bool {
        let is_kept = |caller: &CallerMatcher| next.allowed.covers(caller) || next.tolerated.covers(caller) || self.denied.covers(caller);
        let is_new_denial = |caller: &CallerMatcher| !self.denied.covers(caller) && self.allowed.overlaps(caller);
        !self.allowed.0.iter().all(is_kept) || next.denied.0.iter().any(is_new_denial)
    }
}

/// Returns the part of a guard's version that follows its hash.
pub fn list_in(version: &str) -> Option<&str> {
    Some(version.split_once(' ')?.1.trim_end_matches(CLOSED))
}

/// Returns what must end when a guard goes from one version to another. If the lists differ and one cannot be read, that is the chain.
pub fn loss(before: &str, after: &str) -> Option<Loss> {
    let lists = [before, after].map(|version| list_in(version).filter(|list| !list.is_empty()));
    if before == after || matches!(lists, [Some(before), Some(after)] if before == after) {
        return None;
    }
    match lists.map(|list| serde_json::from_str::<AdmittedCallers>(list?).ok()) {
        [Some(before), Some(after)] => match (&before.domains, &after.domains) {
            (Some(old), Some(new)) if old.loses_callers(new) => Some(Loss::Chain),
            (Some(_), Some(_)) => before.loses_callers(&after).then_some(Loss::SingleCallers),
            // The lists may be too long to say whom the module was to end.
            (Some(_), None) if before.allowed == CallerSet::default() => Some(Loss::Chain),
            _ => before.loses_callers(&after).then_some(Loss::Chain),
        },
        _ => Some(Loss::Chain),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    /// Parses matches such as `a/x`, `a/*`, `a/x@sni` and `a/x#request`.
    fn callers(text: &str) -> CallerSet {
        let caller = |word: &str| {
            let (word, request) = word
                .split_once('#')
                .map_or((word, None), |(word, request)| (word, Some(request.to_owned())));
            let (id, sni) = word.split_once('@').map_or((word, None), |(id, sni)| (id, Some(sni.to_owned())));
            CallerMatcher {
                id: id.trim_end_matches('*').into(),
                is_prefix: id.ends_with('*'),
                workload: None,
                sni,
                request,
            }
        };
        text.split_whitespace().map(caller).collect()
    }

    impl AdmittedCallers {
        fn version(&self, hash: &str, guards: usize) -> String {
            format!("{hash} {}", self.list(guards))
        }
    }

    fn admission(allowed: &str, denied: &str) -> AdmittedCallers {
        AdmittedCallers {
            allowed: callers(allowed),
            denied: callers(denied),
            ..AdmittedCallers::default()
        }
    }

    fn loses_callers(before: &str, after: &str) -> bool {
        loss(before, after) == Some(Loss::Chain)
    }

    #[test]
    fn module_spares_the_chain_unless_a_trust_domain_goes() {
        let with_module = |allowed, domains, guards| {
            let domains = Some(Box::new(admission(domains, "")));
            AdmittedCallers {
                domains,
                ..admission(allowed, "")
            }
            .version("1", guards)
        };
        let before = with_module("a/x a/y b/x", "a/* b/*", 1);
        for (after, wanted) in [
            (with_module("a/* b/x", "a/* b/*", 1), None),
            (with_module("a/x b/x", "a/* b/*", 1), Some(Loss::SingleCallers)),
            (with_module("a/x a/y", "a/*", 1), Some(Loss::Chain)),
            (admission("a/x b/x", "").version("2", 1), Some(Loss::Chain)),
        ] {
            assert_eq!(loss(&before, &after), wanted, "{after}");
        }
        let many = Vec::from_iter((0..50).map(|number| format!("a/{number}"))).join(" ");
        let too_long = with_module(&many, "a/*", MAX_TEXT / 300);
        assert!(too_long.len() < 300 && !loses_callers(&too_long, &with_module("a/1", "a/*", 1)));
        assert!(loses_callers(&too_long, &admission("a/1", "").version("2", 1)));
    }

    #[test]
    fn only_a_more_restrictive_permission_counts_as_losing_callers() {
        for (before, after, loses) in [
            (("a/x", ""), ("a/x a/y", ""), false),
            (("a/x a/y", ""), ("a/*", ""), false),
            (("a/x@s", ""), ("a/x", ""), false),
            (("a/*", "a/x"), ("a/*", ""), false),
            (("a/*", ""), ("a/*", "b/x"), false),
            (("a/*", "a/n/*"), ("a/*", "a/n/x"), false),
            (("a/x a/y", "a/y"), ("a/x", ""), false),
            (("", ""), ("", "*"), false),
            (("a/x#get", ""), ("a/x", ""), false),
            (("a/x#get", ""), ("a/x#get a/x#put", ""), false),
            (("a/*", "a/x"), ("a/*", "a/x#get"), false),
            (("a/x", ""), ("a/x#get", ""), true),
            (("a/*", "a/x#get"), ("a/*", "a/x"), true),
            (("a/x a/y", ""), ("a/x", ""), true),
            (("a/*", ""), ("a/x", ""), true),
            (("a/x*", ""), ("a/x", ""), true),
            (("a/x", ""), ("a/x@s", ""), true),
            (("a/*", ""), ("a/*", "a/x"), true),
            (("a/x", ""), ("a/x", "a/*"), true),
        ] {
            let versions = [
                admission(before.0, before.1).version("1", 1),
                admission(after.0, after.1).version("2", 1),
            ];
            assert_eq!(loses_callers(&versions[0], &versions[1]), loses, "{before:?} to {after:?}");
        }
    }

    #[test]
    fn oversized_or_unparsable_caller_list_counts_any_change_as_a_loss() {
        let (few, more) = (admission("a/x", ""), admission("a/x a/y", ""));
        let long = few.version("1", MAX_TEXT);
        assert!(!loses_callers(&long, &long));
        assert!(loses_callers(&long, &more.version("2", 1)));
        assert!(loses_callers(&few.version("1", 1), &more.version("2", MAX_TEXT)));
        assert!(loses_callers("1 {", &more.version("2", 1)));
        assert!(loses_callers(&long, &few.version("2", MAX_TEXT)));
    }

    #[test]
    fn equal_hashes_of_a_list_and_closed_fallbacks_lose_no_caller() {
        assert!(!loses_callers("1 abc", "2 abc") && loses_callers("1 abc", "2 abd"));
        let closed = admission("a/x", "").version("1", 1) + CLOSED;
        assert!(!loses_callers(&closed, &admission("a/x a/y", "").version("2", 1)));
    }

    fn any_admission() -> impl Strategy<Value = AdmittedCallers> {
        let list = || vec(r"[ab]{0,2}\*?(@[st])?", 0..3).prop_map(|words| words.join(" "));
        (list(), list()).prop_map(|(allowed, denied)| admission(&allowed, &denied))
    }

    fn admits(admission: &AdmittedCallers, id: &str, sni: &str) -> bool {
        let matches = |known: &CallerMatcher| {
            (known.id == id || (known.is_prefix && id.starts_with(&known.id))) && known.sni.as_ref().is_none_or(|known| known == sni)
        };
        admission.allowed.0.iter().any(matches) && !admission.denied.0.iter().any(matches)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_lost_caller_is_detected(before in any_admission(), after in any_admission()) {
            let ids = ["a", "b", "aa", "ab", "ba", "bb", "aab", "abb", "bab", "bba", "c"];
            let mut all = ids.iter().flat_map(|id| ["s", "t", "u"].map(|sni| (id, sni)));
            let is_lost = all.any(|(id, sni)| admits(&before, id, sni) && !admits(&after, id, sni));
            prop_assert!(!is_lost || before.loses_callers(&after));
        }
    }
}
