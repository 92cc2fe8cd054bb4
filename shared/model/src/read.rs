//! Parses a document into its kind's type, and reports all its violations at once.
//!
//! serde stops at the first invalid value. The parser records that value and reads the document again with a blank (a default value) in its place, until the
//! whole document parses. Then the kind's validation runs, and violations caused only by blanks are dropped.
//!
//! User input is read strictly ([`Kind::written`]): an unknown field is rejected. Otherwise a typo in a selector would make a policy apply to everything.
//! Stored resources and those from peers are read leniently ([`crate::kind::KindDescriptor::canonical`]), so that nothing once accepted is lost.

use std::cell::RefCell;

use serde::de;
use serde_json::{Map, Value};

use crate::{
    kind::{Kind, ResourceSpec, SpecEncoding},
    schema::Tracer,
    validate::{FieldViolation, FieldViolations, MAX_UNREAD},
};

mod field_path;
mod unknown;
mod value;

#[cfg(test)]
mod tests;

use field_path::{Fault, FieldPath, Step};
use unknown::RemovedFields;
pub use unknown::{MIGRATE_HINT, nearest, unknown_field};
use value::{Reader, Type};

/// Maximum number of unknown fields reported.
const MAX_UNKNOWN: usize = 100;

/// Fields that identify a resource or are added for display. In protobuf kinds they are at the same level as the spec's fields.
const IDENTITY: [&str; 7] = ["type", "mesh", "name", "labels", "creationTime", "modificationTime", "kri"];

/// The fields of `metadata` in a Kubernetes object.
/// Source: <https://kubernetes.io/docs/reference/kubernetes-api/common-definitions/object-meta/>.
pub const METADATA: [&str; 15] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The result of parsing a user-written spec: its canonical form, and warnings.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedSpec {
    pub spec: Value,
    /// Warnings about accepted fields that have no effect or a surprising one.
    pub warnings: Vec<String>,
    /// Validation errors from [`ResourceSpec::validate_new`], and protecting fields that only Kuma 2 has. A new write with such errors is rejected,
    /// but a resource that already exists stays in use.
    pub harmful: FieldViolations,
}

/// The options and the collected state of one parse.
struct ParseContext<'de> {
    /// Whether the document is in protobuf's JSON form. In that form, numbers may be quoted, field names may be in snake case, and `null` means absent.
    is_proto: bool,
    is_strict: bool,
    /// The paths of invalid or missing values. At these paths, the parser reads a default value (a "blank") instead.
    blanks: Vec<Vec<Step<'de>>>,
    passed: RefCell<SkippedFields>,
    /// The tracer that records which kind of value each type asks the deserializer for. It is set only while a schema is derived from the
    /// types. No document is parsed in that mode.
    tracer: Option<&'de Tracer<'de>>,
}

/// The fields that were skipped during a strict read.
#[derive(Default)]
struct SkippedFields {
    refused: FieldViolations,
    /// The ignored Kuma 2 fields, each with the path of its first occurrence.
    ignored: Vec<(&'static RemovedFields, String)>,
    /// The ignored fields that protected something.
    protecting: FieldViolations,
}

impl<'de> ParseContext<'de> {
    fn new(is_proto: bool, is_strict: bool) -> Self {
        Self {
            is_proto,
            is_strict,
            blanks: Vec::new(),
            passed: RefCell::default(),
            tracer: None,
        }
    }

    /// Returns the field of the type `of` that the JSON key refers to.
    fn field(&self, of: Type, key: &str) -> Option<&'static str> {
        let is_named = |field: &&&str| **field == key || (self.is_proto && key.contains('_') && is_snake_case_of(key, field));
        of.fields.iter().find(is_named).copied()
    }

    fn is_blank(&self, place: &FieldPath<'_, 'de>) -> bool {
        self.blanks.iter().any(|steps| place.is(steps))
    }

    /// Returns the fields that the object at `place` lacks, and for which the parser supplies default values.
    fn missing(&self, place: &FieldPath<'_, 'de>, object: &Map<String, Value>, of: Type) -> Vec<&'de str> {
        let below = |steps: &Vec<Step<'de>>| match steps.split_last() {
            Some((Step::Field(name), above)) if place.is(above) => Some(*name),
            _ => None,
        };
        let is_there = |name: &str| {
            object
                .iter()
                .any(|(key, value)| !value.is_null() && self.field(of, key) == Some(name))
        };
        self.blanks.iter().filter_map(below).filter(|name| !is_there(name)).collect()
    }

    /// Records an error for a null field, if parsing is strict. In YAML, a `labels:` key with only a comment below it is null. Accepting
    /// that would make the policy select all proxies.
    fn pass_null(&self, place: &FieldPath<'_, 'de>, name: &'de str) {
        if self.is_strict && !self.is_proto {
            self.refuse(place, name, "has no value: write one, or leave the field out".to_owned());
        }
    }

    fn pass_unknown(&self, place: &FieldPath<'_, 'de>, key: &'de str, value: &Value, of: Type) {
        let is_beside_identity = self.is_proto && place.is_document();
        if !self.is_strict || (is_beside_identity && IDENTITY.contains(&key)) {
            return;
        }
        match unknown::former(of.name, key) {
            Some(former) if former.is_ignored => {
                let mut passed = self.passed.borrow_mut();
                if !passed
                    .ignored
                    .iter()
                    .any(|(told, at)| std::ptr::eq(*told, former) && at.ends_with(key))
                {
                    let at = field_path::text(&place.below(Step::Field(key)).steps());
                    if let Some(reason) = former.lost_protection(key, value) {
                        passed.protecting.add(at.clone(), reason);
                    }
                    passed.ignored.push((former, at));
                }
            }
            Some(former) => self.refuse(place, key, former.refusal()),
            None => {
                let identity: &'static [&'static str] = if is_beside_identity { &IDENTITY } else { &[] };
                let known: Vec<&str> = of.fields.iter().chain(identity).copied().collect();
                self.refuse(place, key, unknown_field(key, &known));
            }
        }
    }

    fn refuse(&self, place: &FieldPath<'_, 'de>, name: &'de str, reason: String) {
        let refused = &mut self.passed.borrow_mut().refused;
        if refused.0.len() < MAX_UNKNOWN {
            refused.add(field_path::text(&place.below(Step::Field(name)).steps()), reason);
        }
    }
}

/// Whether `snake` is how a .proto file writes the field that protobuf's JSON form calls `camel`.
fn is_snake_case_of(snake: &str, camel: &str) -> bool {
    let mut words = snake.split('_');
    let mut rest = words.next().and_then(|first| camel.strip_prefix(first));
    for word in words {
        let (first, others) = word.split_at(word.chars().next().map_or(0, char::len_utf8));
        rest = rest
            .and_then(|rest| rest.strip_prefix(first.to_ascii_uppercase().as_str()))
            .and_then(|rest| rest.strip_prefix(others));
    }
    rest == Some("")
}

/// Parses a stored spec or one from a peer. See [`crate::kind::KindDescriptor::canonical`].
pub(crate) fn canonical<T: ResourceSpec>(kind: Kind, spec: &Value) -> Result<Value, FieldViolations> {
    read::<T>(kind, spec, false).map(|read| read.spec)
}

/// Parses a spec that a user wrote. See [`Kind::written`].
pub(crate) fn written<T: ResourceSpec>(kind: Kind, spec: &Value) -> Result<ParsedSpec, FieldViolations> {
    read::<T>(kind, spec, true).map_err(|found| unknown::name_converter(found, spec))
}

/// Parses a stored spec, without validation.
pub(crate) fn stored<T: ResourceSpec>(spec: &Value) -> Result<T, serde_json::Error> {
    let (document, notes) = (FieldPath::default(), ParseContext::new(false, false));
    let read = T::deserialize(Reader {
        value: Some(spec),
        place: &document,
        notes: &notes,
    });
    read.map_err(|fault| {
        let fault = fault.at(&document);
        de::Error::custom(format!("{}: {fault}", field_path::text(fault.place())))
    })
}

/// Runs `T`'s `Deserialize` implementation, so that `tracer` can record which kind of value `T` asks for.
pub(crate) fn ask<T: ResourceSpec>(tracer: &Tracer<'_>) {
    let (document, mut notes) = (FieldPath::default(), ParseContext::new(false, false));
    notes.tracer = Some(tracer);
    // Ignore the error. The tracer always aborts deserialization with an error after it has recorded the expected kind of value.
    let _ = T::deserialize(Reader {
        value: None,
        place: &document,
        notes: &notes,
    });
}

fn read<T: ResourceSpec>(kind: Kind, spec: &Value, is_strict: bool) -> Result<ParsedSpec, FieldViolations> {
    let mut reading = ParseAttempt::new(kind, is_strict);
    let document = FieldPath::default();
    loop {
        let reader = Reader {
            value: Some(spec),
            place: &document,
            notes: &reading.notes,
        };
        match T::deserialize(reader) {
            Ok(typed) => {
                let unread = reading.found.0.len();
                typed.validate(&mut reading.found);
                let mut harmful = FieldViolations::default();
                if is_strict {
                    typed.validate_written(spec, &mut reading.found);
                    typed.validate_new(&mut harmful);
                }
                reading.forget_blanks(unread);
                let mut written = reading.end(harmful, &|| serde_json::to_value(&typed))?;
                if is_strict {
                    typed.warn(&mut written.warnings);
                }
                return Ok(written);
            }
            Err(fault) => {
                if !reading.record_and_retry(fault.at(&document)) {
                    return Err(reading.found);
                }
            }
        }
    }
}

/// The state of parsing one document, across repeated attempts.
struct ParseAttempt<'de> {
    notes: ParseContext<'de>,
    found: FieldViolations,
    /// The paths at which validation results are unreliable, because invalid values there were replaced by defaults.
    unvalidated_paths: Vec<String>,
}

impl<'de> ParseAttempt<'de> {
    fn new(kind: Kind, is_strict: bool) -> Self {
        Self {
            notes: ParseContext::new(matches!(kind.descriptor().encoding, SpecEncoding::Proto(_)), is_strict),
            found: FieldViolations::default(),
            unvalidated_paths: Vec::new(),
        }
    }

    /// Records an invalid value, so that the next attempt replaces it with a default. Returns whether to try again: `false` if the default
    /// at this path is invalid too, or after `MAX_UNREAD` errors.
    fn record_and_retry(&mut self, fault: Fault<'de>) -> bool {
        let place = fault.place().to_vec();
        if self.notes.blanks.contains(&place) || self.notes.blanks.len() == MAX_UNREAD {
            return false;
        }
        self.found.add(field_path::text(&place), fault.to_string());
        self.unvalidated_paths.push(field_path::text(fault.extent()));
        self.notes.blanks.push(place);
        *self.notes.passed.get_mut() = SkippedFields::default();
        true
    }

    /// Drops validation errors that may be caused by a default value which the parser substituted for an invalid one. These are the errors
    /// at that value's path, or at a parent or child path. The first `unread` errors come from parsing and are always kept.
    fn forget_blanks(&mut self, unread: usize) {
        let judged = self.found.0.split_off(unread);
        self.add_judged(judged);
    }

    fn add_judged(&mut self, judged: Vec<FieldViolation>) {
        let is_judged = |field: &str| {
            !self
                .unvalidated_paths
                .iter()
                .any(|place| is_within(field, place) || is_within(place, field))
        };
        let judged = judged.into_iter().filter(|violation| is_judged(&violation.field));
        self.found.0.extend(judged);
    }

    fn end(mut self, mut harmful: FieldViolations, spec: &dyn Fn() -> serde_json::Result<Value>) -> Result<ParsedSpec, FieldViolations> {
        let SkippedFields {
            refused,
            ignored,
            protecting,
        } = self.notes.passed.take();
        harmful.0.extend(protecting.0);
        for violation in refused.0 {
            if !self.found.0.iter().any(|known| known.field == violation.field) {
                self.found.0.push(violation);
            }
        }
        if !self.found.is_empty() {
            // The document is rejected anyway, so also report the violations from `validate_new`.
            self.add_judged(harmful.0);
            // An outbound of Kuma 2 is refused because its tags were ignored.
            for (former, at) in ignored.iter().filter(|(_, at)| at.starts_with("networking.outbound[")) {
                self.found.add(at.as_str(), former.refusal());
            }
            return Err(self.found);
        }
        let Ok(spec) = spec() else {
            self.found.add("", "cannot be written as JSON");
            return Err(self.found);
        };
        let warnings = ignored.iter().map(|(former, at)| former.warning(at)).collect();
        Ok(ParsedSpec { spec, warnings, harmful })
    }
}

/// Whether the path `place` equals `around` or lies below it.
fn is_within(place: &str, around: &str) -> bool {
    let rest = place.strip_prefix(around);
    rest.is_some_and(|rest| around.is_empty() || rest.is_empty() || rest.starts_with(['.', '[']))
}
