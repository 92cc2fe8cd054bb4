//! Which release of Ursa knows which kind, field and label. One table, `capabilities/table.txt`, decides three things:
//!
//! - A node refuses a write that another node of its control plane cannot store, or would misread.
//! - A zone that would ignore a protecting field gets a stricter policy instead ([`fallback`]).
//! - Data that an older release would misread raises the store's feature level, so that release refuses to start on it.
//!
//! A line of the table has these words:
//!
//! 1. A path: `Kind`, `Kind.field.field`, `Kind.field=Value` or `Kind[label!=value]`. A list needs no step, and `*` is any key of a map.
//! 2. The first release that knows the path. 0.7 stands for the earlier ones too, and `Kuma` for what Ursa has always had.
//! 3. `level=N`, if stored data with the path needs a lower feature level than that of the release.
//! 4. `protects`, if a program that ignores the path allows more than the user wrote.

use std::{fmt, sync::LazyLock};

use serde_json::Value;

pub use crate::release::UrsaRelease;
use crate::{
    Kind, Labels,
    request_rules::{self, OldZonePolicyFallback},
};

#[cfg(test)]
mod tests;

const TABLE: &str = include_str!("capabilities/table.txt");

/// The part of a resource that a line of the table describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CapabilityScope {
    Kind,
    /// A field of the spec, by its path. With a value, only that value of the field.
    Field(&'static str, Option<&'static str>),
    /// A label, unless it has this harmless value.
    Label(&'static str, &'static str),
}

/// One line of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReleaseCapability {
    pub kind: Kind,
    pub part: CapabilityScope,
    /// The first release that knows the part.
    pub since: UrsaRelease,
    /// The lowest feature level of a program that knows the part.
    pub level: u32,
    /// Whether a program that ignores the part allows more than the user wrote.
    pub protects: bool,
}

impl ReleaseCapability {
    fn parse(line: &'static str) -> Option<Self> {
        let mut words = line.split(' ').peekable();
        let (path, since) = (words.next()?, words.next()?);
        let since = if since == "Kuma" { UrsaRelease::KUMA } else { since.parse().ok()? };
        let level = match words.next_if(|word| word.starts_with("level=")) {
            Some(word) => word.strip_prefix("level=")?.parse().ok()?,
            None => since.level(),
        };
        let protects = words.next().map_or(Some(false), |word| (word == "protects").then_some(true))?;
        let (kind, part) = match (path.split_once('['), path.split_once('.')) {
            (Some((kind, label)), _) => {
                let (key, harmless) = label.strip_suffix(']')?.split_once("!=")?;
                (kind, CapabilityScope::Label(key, harmless))
            }
            (None, Some((kind, field))) => match field.split_once('=') {
                Some((field, value)) => (kind, CapabilityScope::Field(field, Some(value))),
                None => (kind, CapabilityScope::Field(field, None)),
            },
            (None, None) => (path, CapabilityScope::Kind),
        };
        Some(Self {
            kind: kind.parse().ok()?,
            part,
            since,
            level,
            protects,
        })
    }

    /// Whether a resource of this capability's kind has the part.
    pub fn is_used(&self, labels: &Labels, spec: &Value) -> bool {
        match self.part {
            CapabilityScope::Kind => true,
            CapabilityScope::Field(path, wanted) => has_field(spec, path, wanted),
            CapabilityScope::Label(key, harmless) => labels.get(key).is_some_and(|value| value != harmless),
        }
    }

    /// Whether the part is a value that a release of a lower feature level cannot parse. That release would skip the whole resource.
    pub fn is_unreadable_before(&self) -> bool {
        matches!(self.part, CapabilityScope::Field(_, Some(_))) && self.level > 1
    }

    /// Whether only zones act on the part. A global control plane of any release stores such a label, and passes it on unchanged.
    pub fn is_only_for_zones(&self) -> bool {
        matches!(self.part, CapabilityScope::Label(..)) && !self.is_only_for_the_global()
    }

    /// Whether only the global control plane acts on the part. The labels of a secret decide which zones it is sent to.
    pub fn is_only_for_the_global(&self) -> bool {
        matches!(
            (self.kind, self.part),
            (Kind::Secret | Kind::GlobalSecret, CapabilityScope::Label(..))
        )
    }
}

impl fmt::Display for ReleaseCapability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.part {
            CapabilityScope::Kind => write!(f, "the type {}", self.kind),
            CapabilityScope::Field(path, None) => write!(f, "the field {path} of a {}", self.kind),
            CapabilityScope::Field(path, Some(value)) => write!(f, "the value {value} of the field {path} of a {}", self.kind),
            CapabilityScope::Label(key, _) => write!(f, "the label {key} of a {}", self.kind),
        }
    }
}

fn has_field(value: &Value, path: &str, wanted: Option<&str>) -> bool {
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    match value {
        Value::Array(items) => items.iter().any(|item| has_field(item, path, wanted)),
        Value::Null => false,
        _ if path.is_empty() => wanted.is_none_or(|wanted| value == wanted),
        Value::Object(fields) if step == "*" => fields.values().any(|field| has_field(field, rest, wanted)),
        _ => value.get(step).is_some_and(|field| has_field(field, rest, wanted)),
    }
}

fn lines() -> impl Iterator<Item = &'static str> {
    TABLE.lines().filter(|line| !line.starts_with('#'))
}

/// Returns the line of the table with this path, such as `MeshRetry.to.default.http`.
pub fn find(path: &str) -> Option<ReleaseCapability> {
    lines()
        .find(|line| line.split(' ').next() == Some(path))
        .and_then(ReleaseCapability::parse)
}

/// Returns what `release` must not be given: the kinds that it cannot store, the values that it cannot read, and the protecting fields and
/// labels that it would ignore.
pub fn unknown_to(release: UrsaRelease) -> impl Iterator<Item = &'static ReleaseCapability> {
    static DECISIVE: LazyLock<Vec<ReleaseCapability>> = LazyLock::new(|| {
        let all = lines().filter_map(ReleaseCapability::parse);
        all.filter(|one| one.protects || one.part == CapabilityScope::Kind || one.is_unreadable_before())
            .collect()
    });
    DECISIVE.iter().filter(move |capability| capability.since > release)
}

/// Returns the form in which a zone of this release gets a policy. Pass [`UrsaRelease::KUMA`] for Kuma.
pub fn fallback(release: UrsaRelease, kind: Kind, spec: &Value) -> OldZonePolicyFallback {
    // A zone that ignores `workload` treats the entry as it treats a certificate that names none. Dropping the entry would cut its caller off.
    let has_stricter_form = |part| matches!(part, CapabilityScope::Field(path, _) if !path.ends_with(".workload"));
    let is_ignored = |one: &ReleaseCapability| one.kind == kind && has_stricter_form(one.part) && one.is_used(&Labels::new(), spec);
    match unknown_to(release).any(is_ignored) {
        true => request_rules::fallback(kind, spec),
        false => OldZonePolicyFallback::Unchanged,
    }
}
