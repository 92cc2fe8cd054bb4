//! Merges the configurations of several policies, in rising precedence. Source: RFC 7396; Kuma, `pkg/plugins/policies/core/rules/merge`.
//!
//! An absent field keeps its earlier value. No field is ever deleted, because a stored configuration contains no null. Objects are merged field by field.
//!
//! A list replaces the earlier list, with two exceptions. Lists whose name starts with `append` are concatenated. Route rules are merged by their `matches`.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Map, Value};

/// Merges `patch` into `target` as RFC 7396 specifies, except that lists named `append…` are concatenated.
pub fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(fields) = target else { return };
    for (key, value) in patch {
        if value.is_null() {
            fields.remove(key);
            continue;
        }
        let have = fields.entry(key.as_str()).or_insert(Value::Null);
        match (have, value) {
            (Value::Array(have), Value::Array(more)) if is_appended(key) => have.extend(more.iter().cloned()),
            (have, value) => merge_patch(have, value),
        }
    }
}

/// Whether lists with this key are concatenated, as `appendModifications`, `appendMatch` and `appendProfiles` are. `appendix` is not.
fn is_appended(key: &str) -> bool {
    key.strip_prefix("append")
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_uppercase()))
}

/// Merges configurations of rising precedence; `None` when there are none.
pub fn merge_confs<'a>(confs: impl IntoIterator<Item = &'a Arc<Value>>) -> Option<Arc<Value>> {
    let mut confs = confs.into_iter();
    let first = confs.next()?;
    let Some(second) = confs.next() else {
        return Some(first.clone());
    };
    let mut merged = Value::clone(first);
    merge_patch(&mut merged, second);
    for conf in confs {
        merge_patch(&mut merged, conf);
    }
    Some(Arc::new(merged))
}

/// A merged route rule. `list` is the index of the highest-precedence input list of `merge_rules` that contributed to the rule.
#[derive(Clone, Debug, PartialEq)]
pub struct MergedRouteRule {
    pub rule: Value,
    pub list: usize,
}

/// Merges lists of route rules, given in rising precedence. Rules with equal `matches` are combined into one rule with a merged `default`.
/// The combined rule takes the position of its highest-precedence input rule.
///
/// Within one list, the *first* rule has the highest precedence. So each list is reversed before the merge, and the result is reversed after it.
pub fn merge_rules<'a>(lists: impl IntoIterator<Item = &'a [Value]>) -> Vec<MergedRouteRule> {
    struct Group<'a> {
        matches: Option<&'a Value>,
        defaults: Vec<&'a Value>,
        list: usize,
    }
    // Each group collects the rules with equal `matches`. The groups are in rising precedence: when a later rule joins a group, that group
    // moves to the end.
    let mut groups: Vec<Option<Group<'a>>> = Vec::new();
    let mut by_matches: BTreeMap<String, usize> = BTreeMap::new();
    for (list, rules) in lists.into_iter().enumerate() {
        for rule in rules.iter().rev() {
            let matches = rule.get("matches");
            let before = by_matches.insert(matches.map(Value::to_string).unwrap_or_default(), groups.len());
            let mut group = before.and_then(|at| groups.get_mut(at)?.take()).unwrap_or(Group {
                matches,
                defaults: Vec::new(),
                list,
            });
            group.defaults.extend(rule.get("default"));
            group.list = list;
            groups.push(Some(group));
        }
    }
    let merged = groups.into_iter().flatten().rev().map(|group| {
        let mut default = Value::Object(Map::new());
        group.defaults.iter().for_each(|more| merge_patch(&mut default, more));
        let mut rule = Map::new();
        rule.extend(group.matches.map(|matches| ("matches".to_owned(), matches.clone())));
        rule.insert("default".to_owned(), default);
        MergedRouteRule {
            rule: Value::Object(rule),
            list: group.list,
        }
    });
    merged.collect()
}

#[cfg(test)]
mod tests;
