//! Which release of Ursa knows which kind, field and label. One table, `capabilities/table.txt`, decides three things:
//!
//! - A node refuses a write that another node of its control plane cannot store, or would misread.
//! - A zone that would ignore a protecting field gets a stricter policy instead ([`fallback`]).
//! - Data that an older release would misread raises the store's feature level, so that release refuses to start on it.
//!
//! A line of the table has a path, the first release that knows it, and the word `protects` if a program that ignores it allows more than
//! the user wrote. A path is `Kind`, `Kind.field.field`, `Kind.field=Value` or `Kind[label!=value]`. A list needs no step, and `*` is any
//! key of a map.

use std::{fmt, str::FromStr, sync::LazyLock};

use serde_json::Value;

use crate::{
    Kind, Labels,
    request_rules::{self, Fallback},
};

#[cfg(test)]
mod tests;

const TABLE: &str = include_str!("capabilities/table.txt");
/// The text before Ursa's own number, in the version that control planes report to Kuma's tools.
const OWN_NUMBER: &str = ".ursa.";

/// A release of Ursa, such as 0.4. Releases that differ only in the third number know the same resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Release(u16, u16);

impl Release {
    pub const V0_1: Self = Self(0, 1);
    pub const V0_2: Self = Self(0, 2);
    pub const V0_3: Self = Self(0, 3);
    pub const V0_4: Self = Self(0, 4);
    pub const V0_5: Self = Self(0, 5);
    /// The release of this build.
    pub const CURRENT: Self = Self::V0_5;
    /// All releases with their feature levels, oldest first. A release that adds a kind or a protecting field needs a new level.
    const LEVELS: [(Self, u32); 5] = [(Self::V0_1, 1), (Self::V0_2, 1), (Self::V0_3, 1), (Self::V0_4, 1), (Self::V0_5, 2)];

    /// Returns all releases up to that of this build, oldest first.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> {
        Self::LEVELS.into_iter().map(|(release, _)| release)
    }

    /// Returns the highest feature level that this release supports.
    pub fn level(self) -> u32 {
        let reached = Self::LEVELS.into_iter().rfind(|(release, _)| *release <= self);
        reached.map_or(1, |(_, level)| level)
    }

    /// Returns the newest release that a node can run if it supports levels up to `level`.
    pub fn of_level(level: u32) -> Self {
        Self::all().rfind(|release| release.level() <= level).unwrap_or(Self::V0_1)
    }

    /// Reads a version such as `0.5.1` or `3.0.0-preview.ursa.0.5.1`. Returns `None` for the number 0.1, which 0.1 to 0.4 all report.
    pub fn of_version(version: &str) -> Option<Self> {
        let own = version.rsplit_once(OWN_NUMBER).map_or(version, |(_, own)| own);
        own.parse().ok().filter(|release| *release >= Self::V0_5)
    }

    /// Like [`Release::of_version`], for the version of a control plane. Returns `None` for Kuma.
    pub fn of_control_plane(version: &str) -> Option<Self> {
        Self::of_version(version).filter(|_| version.contains(OWN_NUMBER))
    }
}

/// The error for a text that does not begin with two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a version such as 0.4")]
pub struct InvalidRelease;

impl FromStr for Release {
    type Err = InvalidRelease;

    fn from_str(text: &str) -> Result<Self, InvalidRelease> {
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        let (major, minor) = numbers.next().flatten().zip(numbers.next().flatten()).ok_or(InvalidRelease)?;
        Ok(Self(major, minor))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The part of a resource that a line of the table describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Kind,
    /// A field of the spec, by its path. With a value, only that value of the field.
    Field(&'static str, Option<&'static str>),
    /// A label, unless it has this harmless value.
    Label(&'static str, &'static str),
}

/// One line of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capability {
    pub kind: Kind,
    pub part: Part,
    /// The first release that knows the part.
    pub since: Release,
    /// Whether a program that ignores the part allows more than the user wrote.
    pub protects: bool,
}

impl Capability {
    fn parse(line: &'static str) -> Option<Self> {
        let mut words = line.split(' ');
        let (path, since) = (words.next()?, words.next()?.parse().ok()?);
        let protects = words.next().map_or(Some(false), |word| (word == "protects").then_some(true))?;
        let (kind, part) = match (path.split_once('['), path.split_once('.')) {
            (Some((kind, label)), _) => {
                let (key, harmless) = label.strip_suffix(']')?.split_once("!=")?;
                (kind, Part::Label(key, harmless))
            }
            (None, Some((kind, field))) => match field.split_once('=') {
                Some((field, value)) => (kind, Part::Field(field, Some(value))),
                None => (kind, Part::Field(field, None)),
            },
            (None, None) => (path, Part::Kind),
        };
        Some(Self {
            kind: kind.parse().ok()?,
            part,
            since,
            protects,
        })
    }

    /// Whether a resource of this capability's kind has the part.
    pub fn is_used(&self, labels: &Labels, spec: &Value) -> bool {
        match self.part {
            Part::Kind => true,
            Part::Field(path, wanted) => has_field(spec, path, wanted),
            Part::Label(key, harmless) => labels.get(key).is_some_and(|value| value != harmless),
        }
    }

    /// Whether only zones act on the part. A global control plane of any release stores a label, and passes it on unchanged.
    pub fn is_only_for_zones(&self) -> bool {
        matches!(self.part, Part::Label(..))
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.part {
            Part::Kind => write!(f, "the type {}", self.kind),
            Part::Field(path, None) => write!(f, "the field {path} of a {}", self.kind),
            Part::Field(path, Some(value)) => write!(f, "the value {value} of the field {path} of a {}", self.kind),
            Part::Label(key, _) => write!(f, "the label {key} of a {}", self.kind),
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
pub fn find(path: &str) -> Option<Capability> {
    lines()
        .find(|line| line.split(' ').next() == Some(path))
        .and_then(Capability::parse)
}

/// Returns what `release` must not be given: the kinds that it cannot store, and the protecting fields and labels that it would ignore.
pub fn unknown_to(release: Release) -> impl Iterator<Item = &'static Capability> {
    static DECISIVE: LazyLock<Vec<Capability>> = LazyLock::new(|| {
        let all = lines().filter_map(Capability::parse);
        all.filter(|one| one.protects || one.part == Part::Kind).collect()
    });
    DECISIVE.iter().filter(move |capability| capability.since > release)
}

/// Returns the form in which a zone of this release gets a policy. Pass [`Release::V0_1`] for Kuma.
pub fn fallback(release: Release, kind: Kind, spec: &Value) -> Fallback {
    let is_ignored = |one: &Capability| one.kind == kind && matches!(one.part, Part::Field(..)) && one.is_used(&Labels::new(), spec);
    match unknown_to(release).any(is_ignored) {
        true => request_rules::fallback(kind, spec),
        false => Fallback::Unchanged,
    }
}
