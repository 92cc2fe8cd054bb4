//! The table of all labels and annotations, `table.txt`. Validation, `ursactl explain`, the list of computed labels and the manual's
//! reference page are derived from it.
//!
//! A line has the fields of a [`LabelDefinition`], separated by `|`. A fence fails if the code names a key that has no line.

use std::{collections::HashMap, sync::LazyLock};

use super::Labels;
use crate::{kind::Kind, read::nearest};

const TABLE: &str = include_str!("table.txt");
const DOMAINS: [&str; 2] = ["ursa.io", "kuma.io"];

/// Whether a key belongs into an object's labels or into its annotations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelOrAnnotation {
    Label,
    Annotation,
}

impl LabelOrAnnotation {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Label => "label",
            Self::Annotation => "annotation",
        }
    }
}

/// Who sets a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelOwner {
    User,
    /// A control plane computes the label at each write, so a client may leave it out.
    Computed,
    /// One of Ursa's programs sets the key. A client that changes a resource must keep it.
    Ursa,
}

/// A rule about the writes of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelWriteRule {
    /// A protection is lost if the key is misspelt, so a similar key is refused.
    Protects,
    /// An unknown value is refused.
    Strict,
    /// An unknown value is a [`LabelMistakeSeverity::Defect`].
    Defect,
    /// The stored value stays if a write omits the label. Of Kubernetes' objects, that holds only for a Mesh.
    Stays,
    /// A write that removes the label gets a warning, unless the label had the first of its values.
    WarnsIfRemoved,
}

/// One label or annotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelDefinition {
    /// The key. A `*` stands for any text.
    pub name: &'static str,
    pub form: LabelOrAnnotation,
    /// The objects that can have the key: kinds of Ursa or Kubernetes, every `policy`, or every `resource`.
    pub on: Vec<&'static str>,
    /// The valid values. Empty if they cannot be listed.
    pub values: Vec<&'static str>,
    pub writer: LabelOwner,
    /// The first release that knows the key.
    pub since: &'static str,
    pub rules: Vec<LabelWriteRule>,
    pub meaning: &'static str,
}

impl LabelDefinition {
    fn parse(line: &'static str) -> Option<Self> {
        let cells: [&'static str; 8] = Vec::from_iter(line.split('|').map(str::trim)).try_into().ok()?;
        let [name, form, on, values, writer, since, rules, meaning] = cells;
        let rule = |word: &str| match word {
            "protects" => Some(LabelWriteRule::Protects),
            "strict" => Some(LabelWriteRule::Strict),
            "defect" => Some(LabelWriteRule::Defect),
            "stays" => Some(LabelWriteRule::Stays),
            "warns-if-removed" => Some(LabelWriteRule::WarnsIfRemoved),
            _ => None,
        };
        Some(Self {
            name,
            form: [LabelOrAnnotation::Label, LabelOrAnnotation::Annotation]
                .into_iter()
                .find(|one| one.as_str() == form)?,
            on: on.split_terminator(", ").collect(),
            values: values.split_terminator(", ").collect(),
            writer: match writer {
                "user" => LabelOwner::User,
                "computed" => LabelOwner::Computed,
                "ursa" => LabelOwner::Ursa,
                _ => return None,
            },
            since,
            rules: rules.split_whitespace().map(rule).collect::<Option<_>>()?,
            meaning,
        })
    }

    pub fn has(&self, rule: LabelWriteRule) -> bool {
        self.rules.contains(&rule)
    }

    /// Whether the key has a meaning on a resource of this kind.
    pub fn is_for(&self, kind: Kind) -> bool {
        let is_policy = kind.descriptor().policy.is_some();
        self.on
            .iter()
            .any(|on| *on == "resource" || *on == kind.name() || (*on == "policy" && is_policy))
    }

    /// Returns the meaning, the values, and what happens if a write omits the key.
    pub fn description(&self) -> String {
        let mut text = self.meaning.to_owned();
        if !self.values.is_empty() {
            text += &format!(" Values: {}.", self.values.join(", "));
        }
        if self.has(LabelWriteRule::Stays) {
            text += " It stays if a write by the REST API omits it.";
        }
        text
    }

    /// Whether `name`, a key in lower case without its domain, was probably meant to be this key.
    fn resembles(&self, name: &str) -> bool {
        let own = self.name.rsplit('/').next().unwrap_or_default();
        name.starts_with(own) || name.ends_with(own) || nearest(name, &[own]).is_some()
    }
}

fn lines() -> impl Iterator<Item = &'static str> {
    TABLE.lines().filter(|line| !line.starts_with('#'))
}

/// Returns all labels and annotations, in the order of the table.
pub fn all() -> &'static [LabelDefinition] {
    static KEYS: LazyLock<Vec<LabelDefinition>> = LazyLock::new(|| lines().filter_map(LabelDefinition::parse).collect());
    &KEYS
}

/// Returns the label or annotation with this key.
pub fn find(key: &str) -> Option<&'static LabelDefinition> {
    static BY_NAME: LazyLock<HashMap<&str, &LabelDefinition>> = LazyLock::new(|| all().iter().map(|one| (one.name, one)).collect());
    let fits = |(start, end): (&str, &str)| key.starts_with(start) && key.ends_with(end);
    let by_pattern = || all().iter().find(|one| one.name.split_once('*').is_some_and(fits));
    BY_NAME.get(key).copied().or_else(by_pattern)
}

/// Whether a control plane computes this label at each write.
pub fn is_computed(key: &str) -> bool {
    find(key).is_some_and(|known| known.writer == LabelOwner::Computed)
}

/// Whether a key is in the domain of Ursa or Kuma, or in a subdomain.
pub fn is_reserved(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let mut subdomains = DOMAINS.into_iter().filter_map(|ours| domain.strip_suffix(ours));
    subdomains.any(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
}

/// The effect of a [`LabelMistake`] on a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelMistakeSeverity {
    /// The key is unknown or misplaced, and resembles no key of this kind. A write gets a warning.
    Unused,
    /// A setting is misspelt, but no protection is lost. A write gets a warning.
    Misspelt,
    /// A user's new write is refused.
    Refused,
    /// A user's new write is refused, and a peer's version does not replace a valid one.
    Defect,
}

/// A label or annotation that does not do what its author meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelMistake {
    /// The path of the key, such as `labels["ursa.io/outbond"]`.
    pub field: String,
    pub reason: String,
    pub severity: LabelMistakeSeverity,
}

impl LabelMistake {
    /// Whether a new write with this mistake is accepted.
    pub fn is_warning(&self) -> bool {
        matches!(self.severity, LabelMistakeSeverity::Unused | LabelMistakeSeverity::Misspelt)
    }
}

impl std::fmt::Display for LabelMistake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.field, self.reason)
    }
}

/// Checks the labels of a resource, or the annotations of its Kubernetes object. Skips the keys of other programs, and stops after
/// [`MAX_LABELS`](super::MAX_LABELS) keys.
pub fn mistakes(kind: Kind, form: LabelOrAnnotation, written: &Labels) -> Vec<LabelMistake> {
    let mistake = |(key, value): (&String, &String)| {
        let (severity, reason) = judge(kind, form, key, value)?;
        let field = format!("{}s[\"{key}\"]", form.as_str());
        Some(LabelMistake { field, reason, severity })
    };
    written.iter().take(super::MAX_LABELS).filter_map(mistake).collect()
}

fn judge(kind: Kind, form: LabelOrAnnotation, key: &str, value: &str) -> Option<(LabelMistakeSeverity, String)> {
    let candidates = || all().iter().filter(|one| one.writer != LabelOwner::Ursa && one.is_for(kind));
    let suggest = |meant: &LabelDefinition| {
        let severity = if meant.has(LabelWriteRule::Protects) {
            LabelMistakeSeverity::Refused
        } else {
            LabelMistakeSeverity::Misspelt
        };
        (
            severity,
            format!("has no effect, did you mean the {} {}?", meant.form.as_str(), meant.name),
        )
    };
    if !is_reserved(key) {
        // Another domain may belong to another program, so only a single slip counts.
        let may_be_ours = key.len() <= 64 && (key.starts_with(['k', 'u']) || key.contains("a.io/"));
        let is_slip = |one: &&LabelDefinition| one.has(LabelWriteRule::Protects) && strsim::osa_distance(key, one.name) == 1;
        return may_be_ours.then(|| candidates().find(is_slip))?.map(suggest);
    }
    let known = find(key);
    if let Some(known) = known.filter(|known| known.form == form) {
        return judge_known(kind, known, value);
    }
    let name = key.split_once('/')?.1.to_lowercase();
    let similar = candidates().filter(|one| name.len() <= 63 && one.resembles(&name));
    let rank = |one: &&LabelDefinition| {
        (
            one.name != key,
            !one.has(LabelWriteRule::Protects),
            strsim::osa_distance(key, one.name),
        )
    };
    Some(match (similar.min_by_key(rank), known) {
        (Some(meant), _) => suggest(meant),
        (None, Some(known)) => misplaced(known),
        (None, None) => (
            LabelMistakeSeverity::Unused,
            "is unknown to Ursa: remove it, or use a domain of your own".to_owned(),
        ),
    })
}

fn misplaced(known: &LabelDefinition) -> (LabelMistakeSeverity, String) {
    let (form, on) = (known.form.as_str(), alternatives(&known.on));
    (
        LabelMistakeSeverity::Unused,
        format!("has an effect only among the {form}s of a {on}"),
    )
}

fn judge_known(kind: Kind, known: &LabelDefinition, value: &str) -> Option<(LabelMistakeSeverity, String)> {
    // Generated resources inherit the labels of their Pod or Service.
    let is_inherited = matches!(kind, Kind::Dataplane | Kind::MeshService) && known.on.iter().any(|on| matches!(*on, "Pod" | "Service"));
    if !known.is_for(kind) {
        return (known.writer == LabelOwner::User && !is_inherited).then(|| misplaced(known));
    }
    if known.values.is_empty() || known.values.contains(&value) {
        return None;
    }
    let wanted = format!("must be {}", alternatives(&known.values));
    match (known.has(LabelWriteRule::Defect), known.has(LabelWriteRule::Strict)) {
        (true, _) => Some((LabelMistakeSeverity::Defect, wanted)),
        (_, true) => Some((LabelMistakeSeverity::Refused, wanted)),
        _ if value.is_empty() => None,
        _ if known.has(LabelWriteRule::Protects) && nearest(&value.to_lowercase(), &known.values).is_some() => {
            Some((LabelMistakeSeverity::Refused, wanted))
        }
        _ => Some((
            LabelMistakeSeverity::Misspelt,
            format!("{value:?} has no effect: the value {wanted}"),
        )),
    }
}

/// Joins words as in `a, b or c`.
fn alternatives(words: &[&str]) -> String {
    match words.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => words.concat(),
    }
}

/// Copies the `stored` labels that [stay](LabelWriteRule::Stays) on this very kind into a write that omits them, and returns their keys. The labels of
/// a resource's owner have their own rule. A label with only one valid value gets that value.
pub fn keep_omitted(kind: Kind, stored: &Labels, written: &mut Labels) -> Vec<&'static str> {
    let mut kept = Vec::new();
    for key in all().iter().filter(|key| stays(kind, key.name)) {
        if let Some(value) = stored.get(key.name).filter(|_| !written.contains_key(key.name)) {
            let value = if let [only] = key.values[..] { only } else { value.as_str() };
            written.insert(key.name.to_owned(), value.to_owned());
            kept.push(key.name);
        }
    }
    kept
}

/// Whether a label [stays](LabelWriteRule::Stays) on a resource of this very kind.
pub fn stays(kind: Kind, key: &str) -> bool {
    find(key).is_some_and(|key| key.has(LabelWriteRule::Stays) && key.on.contains(&kind.name()))
}

/// Returns a warning for each restriction in the `stored` labels that the `written` ones omit.
pub fn removals(kind: Kind, stored: &Labels, written: &Labels) -> Vec<String> {
    let warning = |key: &LabelDefinition| {
        let value = stored.get(key.name).filter(|value| key.values.first() != Some(&value.as_str()))?;
        Some(format!(
            "this write removes the label {}: {value}. To keep that restriction, write the label again",
            key.name
        ))
    };
    let watched = all()
        .iter()
        .filter(|key| key.has(LabelWriteRule::WarnsIfRemoved) && key.is_for(kind));
    watched.filter(|key| !written.contains_key(key.name)).filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kind::mesh::INITIAL_LABELS;

    #[test]
    fn label_table_rows_are_valid_and_have_unique_keys() {
        let others = ["resource", "policy", "Pod", "Namespace", "Service", "ServiceImport", "Gateway"];
        for line in lines() {
            let key = LabelDefinition::parse(line).expect(line);
            assert_eq!(find(key.name), Some(&key));
            assert!(key.on.iter().all(|on| others.contains(on) || on.parse::<Kind>().is_ok()), "{line}");
        }
        for (name, _) in INITIAL_LABELS {
            assert!(find(name).is_some_and(|key| key.has(LabelWriteRule::Stays)), "{name}");
        }
    }
}
