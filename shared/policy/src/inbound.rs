//! The rules that apply to one inbound or listener of a proxy. Source: Kuma, `pkg/plugins/policies/core/rules/inbound`.
//!
//! A rule applies to all traffic or to specific callers. The proxy gets separate Envoy routes for each caller that a rule names
//! ([`callers`]). For each policy kind, such a route gets the merged configuration of all rules that apply to its caller
//! ([`CallerRules::get`]).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use ursa_model::{
    Kri,
    kind::caller::{CallerMatch, SpiffeIdMatchType},
};

use crate::{
    merge::merge_confs,
    outbound::RuleOrigin,
    policy::ParsedPolicy,
    typed::{self, ParsedConfCache, TypedPolicyConf},
};

/// An inbound rule with at most one match. An item of a policy's `rules` that has several `matches` becomes one `InboundRule` per match.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct InboundRule {
    /// The callers that the rule applies to. `None` means all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matching: Option<CallerMatch>,
    pub conf: Arc<Value>,
    pub origin: RuleOrigin,
    /// Whether the rule's policy [is an audit](ParsedPolicy::is_audit).
    #[serde(skip)]
    pub is_audit: bool,
}

impl InboundRule {
    /// Parses the configuration into `C`, the Rust type for this policy kind. Validation ensures that this succeeds.
    pub fn conf<C: DeserializeOwned>(&self) -> Option<C> {
        typed::read(&self.conf)
    }
}

/// The rules of one policy kind for one inbound or listener. They are sorted by what they match: exact SPIFFE ID, SPIFFE ID prefix, SNI, all traffic. Within
/// each group, they are in rising precedence.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(transparent)]
pub struct InboundRules {
    rules: Vec<InboundRule>,
    /// Cache of the merged configuration for all traffic.
    #[serde(skip)]
    for_all: ParsedConfCache,
    #[serde(skip)]
    unreadable: Option<Kri>,
}

impl InboundRules {
    /// Builds the rules from policies of one kind, given in rising precedence.
    pub(crate) fn new<'a>(policies: impl IntoIterator<Item = &'a ParsedPolicy>) -> Self {
        let (mut rules, mut unreadable) = (Vec::new(), None);
        for policy in policies {
            let (kri, is_audit) = (policy.kri(), policy.is_audit());
            if policy.unreadable.is_some() {
                unreadable = Some(kri.clone());
            }
            for (index, item) in policy.rules.iter().enumerate() {
                let all_traffic = item.matches.is_empty().then_some(None);
                rules.extend(
                    all_traffic
                        .into_iter()
                        .chain(item.matches.iter().cloned().map(Some))
                        .map(|matching| InboundRule {
                            matching,
                            conf: item.conf.clone(),
                            origin: RuleOrigin {
                                policy: kri.clone(),
                                rule_index: index,
                            },
                            is_audit,
                        }),
                );
            }
        }
        rules.sort_by_key(|r| specificity(r.matching.as_ref()));
        Self {
            rules,
            for_all: ParsedConfCache::default(),
            unreadable,
        }
    }

    /// Returns a policy that selects the inbound, but whose rules cannot be read ([`ParsedPolicy::unreadable`]).
    pub fn unreadable(&self) -> Option<&Kri> {
        self.unreadable.as_ref()
    }

    pub fn iter(&self) -> impl Iterator<Item = &InboundRule> {
        self.rules.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    fn merged<C: DeserializeOwned>(&self, rules: impl Fn(&InboundRule) -> bool) -> Option<C> {
        let applicable = || self.rules.iter().filter(|r| rules(r)).map(|r| &r.conf);
        let merged = merge_confs(applicable())?;
        // If the merged value does not parse as the kind's type, use only the rule with the highest precedence.
        typed::read(&merged).or_else(|| typed::read(applicable().last()?))
    }

    /// The merged configuration for all traffic, if there is any.
    pub fn for_all<C: TypedPolicyConf>(&self) -> Option<C> {
        self.for_all.get(|| self.merged(|rule| rule.matching.is_none()))
    }

    /// The merged configuration for traffic with exactly this SNI from any caller, if there is any.
    pub fn for_sni<C: DeserializeOwned>(&self, sni: &str) -> Option<C> {
        let names_it = |m: &CallerMatch| m.spiffe_id.is_none() && m.sni.as_ref().is_some_and(|s| s.value == sni);
        self.merged(|rule| rule.matching.as_ref().is_some_and(names_it))
    }

    /// Returns the rules for traffic that always has the SNI `sni`. Rules for other SNIs are dropped. Rules for `sni` override the rules
    /// that match on no SNI.
    #[must_use]
    pub fn for_fixed_sni(self: &Arc<Self>, sni: &str) -> Arc<Self> {
        let asked = |rule: &InboundRule| rule.matching.as_ref().and_then(|m| m.sni.clone());
        if !self.rules.iter().any(|rule| asked(rule).is_some()) {
            return self.clone();
        }
        let applicable = self.rules.iter().filter(|rule| asked(rule).is_none_or(|asked| asked.value == sni));
        let without_sni = |rule: &InboundRule| InboundRule {
            matching: rule
                .matching
                .clone()
                .map(|m| CallerMatch { sni: None, ..m })
                .filter(|m| !m.is_empty()),
            ..rule.clone()
        };
        let mut rules: Vec<(bool, InboundRule)> = applicable.map(|rule| (asked(rule).is_some(), without_sni(rule))).collect();
        // Among equally specific rules, the last one wins.
        rules.sort_by_key(|(names_sni, rule)| (specificity(rule.matching.as_ref()), *names_sni));
        Arc::new(Self {
            rules: rules.into_iter().map(|(_, rule)| rule).collect(),
            for_all: ParsedConfCache::default(),
            unreadable: self.unreadable.clone(),
        })
    }

    /// Returns the origin of the highest-precedence rule for all traffic whose configuration passes the predicate `says`.
    pub fn source(&self, says: impl Fn(&Value) -> bool) -> Option<&RuleOrigin> {
        let mut for_all = self.rules.iter().rev().filter(|rule| rule.matching.is_none());
        for_all.find(|rule| says(&rule.conf)).map(|rule| &rule.origin)
    }

    /// Builds an index of the rules that apply to specific callers, to speed up repeated lookups.
    pub fn of_callers(&self) -> CallerRules<'_> {
        let named: Vec<(&CallerMatch, &InboundRule)> = self
            .rules
            .iter()
            .filter_map(|r| r.matching.as_ref().filter(|m| m.spiffe_id.is_some()).map(|m| (m, r)))
            .collect();
        let mut by_text: BTreeMap<(SpiffeIdMatchType, &str), Vec<usize>> = BTreeMap::new();
        for (i, (matching, _)) in named.iter().enumerate() {
            if let Some(id) = &matching.spiffe_id {
                by_text.entry((id.kind, id.value.as_str())).or_default().push(i);
            }
        }
        let all = merge_confs(self.rules.iter().filter(|r| r.matching.is_none()).map(|r| &r.conf));
        CallerRules { all, named, by_text }
    }
}

/// The rules that apply to specific callers, indexed by SPIFFE ID so that a lookup does not scan them all.
#[derive(Debug, Default)]
pub struct CallerRules<'a> {
    /// The merged configuration for all traffic.
    all: Option<Arc<Value>>,
    named: Vec<(&'a CallerMatch, &'a InboundRule)>,
    by_text: BTreeMap<(SpiffeIdMatchType, &'a str), Vec<usize>>,
}

impl CallerRules<'_> {
    /// The merged configuration for a caller, if there is any. Rules that match the caller override those for all traffic; the most specific one
    /// wins.
    pub fn get<C: DeserializeOwned>(&self, caller: &CallerMatch) -> Option<C> {
        let named = self.applicable(caller)?.into_iter().map(|rule| &rule.conf);
        typed::read(&*merge_confs(self.all.iter().chain(named))?)
    }

    /// The origin of the most specific rule that matches the caller and whose configuration passes the predicate `says`. If `None`, the rules for all traffic
    /// apply ([`InboundRules::source`]).
    pub fn source(&self, caller: &CallerMatch, says: impl Fn(&Value) -> bool) -> Option<&RuleOrigin> {
        let mut named = self.applicable(caller)?.into_iter().rev();
        named.find(|rule| says(&rule.conf)).map(|rule| &rule.origin)
    }

    /// The rules that match the caller exactly or by prefix, the most specific last.
    fn applicable(&self, caller: &CallerMatch) -> Option<Vec<&InboundRule>> {
        let id = caller.spiffe_id.as_ref()?;
        let prefixes = (0..=id.value.len())
            .filter_map(|end| id.value.get(..end))
            .map(|text| (SpiffeIdMatchType::Prefix, text));
        let itself = (id.kind == SpiffeIdMatchType::Exact).then_some((id.kind, id.value.as_str()));
        let mut applicable: Vec<&(&CallerMatch, &InboundRule)> = itself
            .into_iter()
            .chain(prefixes)
            .filter_map(|text| self.by_text.get(&text))
            .flatten()
            .filter_map(|i| self.named.get(*i))
            .filter(|(wide, _)| wide.sni.is_none() || wide.sni == caller.sni)
            .collect();
        // The sort is stable, so equally specific rules stay in rising precedence.
        applicable.sort_by_key(|(m, _)| Reverse(rank(m)));
        Some(applicable.into_iter().map(|(_, rule)| *rule).collect())
    }
}

/// Returns the distinct SPIFFE ID matches of these rules, in the order in which a proxy must try them. Exact IDs come before prefixes, matches with an SNI
/// before those without, and longer prefixes before shorter ones.
pub fn callers<'a>(kinds: impl IntoIterator<Item = &'a InboundRules>) -> Vec<&'a CallerMatch> {
    let named = kinds
        .into_iter()
        .flat_map(InboundRules::iter)
        .filter_map(|rule| rule.matching.as_ref());
    let mut seen = BTreeSet::new();
    let mut callers: Vec<&CallerMatch> = named.filter(|m| m.spiffe_id.is_some() && seen.insert(*m)).collect();
    callers.sort_by_key(|m| rank(m));
    callers
}

/// How specific a match is. A smaller value is more specific.
fn specificity(matching: Option<&CallerMatch>) -> (u8, bool) {
    let spiffe_id = matching.and_then(|m| m.spiffe_id.as_ref()).map(|id| id.kind);
    let by_caller = match spiffe_id {
        Some(SpiffeIdMatchType::Exact) => 0,
        Some(SpiffeIdMatchType::Prefix) => 1,
        None => 2,
    };
    (by_caller, matching.is_none_or(|m| m.sni.is_none()))
}

/// Like [`specificity`], but a longer prefix is also more specific than a shorter one.
fn rank(matching: &CallerMatch) -> ((u8, bool), Reverse<usize>) {
    let prefix = matching.spiffe_id.as_ref().filter(|id| id.kind == SpiffeIdMatchType::Prefix);
    (specificity(Some(matching)), Reverse(prefix.map_or(0, |id| id.value.len())))
}

#[cfg(test)]
mod tests;
