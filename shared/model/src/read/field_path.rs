//! Field paths in Kuma's notation (`to[0].targetRef.labels["kuma.io/zone"]`), and the errors of values at such paths.

use std::fmt;

use serde::de;

use crate::validate::one_of;

/// The fields whose value determines which other fields their object needs.
const DISCRIMINATORS: [&str; 7] = ["type", "kind", "operation", "op", "protocol", "from", "cloud"];

/// One step of a field path, from a value to one of its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step<'de> {
    /// A step to a named field of a struct.
    Field(&'de str),
    /// A step to an entry of a map, which may have any key.
    Key(&'de str),
    /// A step to an item of a list.
    Item(usize),
}

/// The path of the value being read. It links to its parent, so descending allocates nothing.
#[derive(Clone, Copy, Default)]
pub(super) struct FieldPath<'a, 'de> {
    above: Option<(&'a FieldPath<'a, 'de>, Step<'de>)>,
}

impl<'a, 'de> FieldPath<'a, 'de> {
    pub(super) fn below(&'a self, step: Step<'de>) -> Self {
        Self { above: Some((self, step)) }
    }

    /// Whether the field's name indicates a port number.
    pub(super) fn is_port(&self) -> bool {
        matches!(self.above, Some((_, Step::Field(name))) if name == "port" || name.ends_with("Port"))
    }

    pub(super) fn is_document(&self) -> bool {
        self.above.is_none()
    }

    /// Returns the number of steps in this path, counted from the root of the document.
    pub(super) fn depth(&self) -> usize {
        self.above.map_or(0, |(above, _)| above.depth() + 1)
    }

    /// Returns the steps of this path, starting at the root of the document.
    pub(super) fn steps(&self) -> Vec<Step<'de>> {
        let Some((above, step)) = self.above else { return Vec::new() };
        let mut steps = above.steps();
        steps.push(step);
        steps
    }

    /// Whether this path consists of exactly these steps.
    pub(super) fn is(&self, steps: &[Step<'de>]) -> bool {
        match (self.above, steps.split_last()) {
            (None, None) => true,
            (Some((above, step)), Some((last, rest))) => step == *last && above.is(rest),
            _ => false,
        }
    }
}

/// Formats a path.
pub(super) fn text(steps: &[Step<'_>]) -> String {
    let mut text = String::new();
    for step in steps {
        match step {
            Step::Field(name) if text.is_empty() => text.push_str(name),
            Step::Field(name) => text.extend([".", name]),
            Step::Key(key) => text.extend(["[\"", key, "\"]"]),
            Step::Item(index) => text.push_str(&format!("[{index}]")),
        }
    }
    text
}

/// A value that could not be read.
#[derive(Debug)]
pub(super) struct Fault<'de> {
    /// The path of the invalid value. It is `None` at first, and is set when the error propagates to the reader of that value.
    place: Option<Vec<Step<'de>>>,
    why: Why,
}

#[derive(Debug)]
enum Why {
    /// The value has the wrong type.
    Unfit,
    Missing(&'static str),
    /// The value is not one of the allowed ones.
    NotAmong(&'static [&'static str]),
    Message(String),
}

impl<'de> Fault<'de> {
    fn new(why: Why) -> Self {
        Self { place: None, why }
    }

    pub(super) fn message(reason: impl Into<String>) -> Self {
        Self::new(Why::Message(reason.into()))
    }

    /// Creates the error that aborts deserialization once the schema tracer has recorded the expected kind of value.
    pub(super) fn noted() -> Self {
        Self::new(Why::Unfit)
    }

    pub(super) fn not_among(values: &'static [&'static str]) -> Self {
        Self::new(Why::NotAmong(values))
    }

    /// Returns `other` if this fault only says that the type is wrong. Otherwise returns `self`.
    pub(super) fn or(self, other: Self) -> Self {
        match self.why {
            Why::Unfit => other,
            _ => self,
        }
    }

    /// Sets the fault's path, unless a deeper reader has set it. For a missing field, appends the field's name.
    pub(super) fn at(mut self, place: &FieldPath<'_, 'de>) -> Self {
        if self.place.is_none() {
            let mut steps = place.steps();
            if let Why::Missing(field) = self.why {
                steps.push(Step::Field(field));
            }
            self.place = Some(steps);
        }
        self
    }

    /// Returns the path of the invalid or missing value.
    pub(super) fn place(&self) -> &[Step<'de>] {
        self.place.as_deref().unwrap_or_default()
    }

    /// Returns the path of the part of the document that cannot be validated without this value. Usually that is the value itself. For a
    /// field such as `type`, which determines the meaning of the other fields, it is the whole object.
    pub(super) fn extent(&self) -> &[Step<'de>] {
        let is_undecided = match self.why {
            // If the field has only one allowed value, the meaning of the other fields is still known, so they can be validated.
            Why::NotAmong(values) => named(values).count() > 1,
            Why::Missing(field) => matches!(field, "type" | "kind"),
            Why::Unfit | Why::Message(_) => false,
        };
        match self.place() {
            [above @ .., Step::Field(name)] if is_undecided && DISCRIMINATORS.contains(name) && !above.is_empty() => above,
            place => place,
        }
    }
}

/// The values of an enum, without the empty text that some enums accept for their default.
fn named(values: &'static [&'static str]) -> impl Iterator<Item = &'static str> {
    values.iter().copied().filter(|value| !value.is_empty())
}

impl fmt::Display for Fault<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.why {
            Why::Unfit => f.write_str("has an invalid type or format"),
            Why::Missing(_) => f.write_str("is required"),
            Why::NotAmong(values) => f.write_str(&one_of(named(values))),
            Why::Message(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for Fault<'_> {}

/// serde's default messages name Rust types, so only custom messages are kept.
impl de::Error for Fault<'_> {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::message(reason.to_string())
    }

    fn invalid_type(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::new(Why::Unfit)
    }

    fn invalid_value(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::new(Why::Unfit)
    }

    fn invalid_length(_: usize, _: &dyn de::Expected) -> Self {
        Self::new(Why::Unfit)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(Why::Missing(field))
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::message(format!("has {field:?} twice"))
    }
}
