//! Violations: what is wrong with a resource, field by field. The REST API shows them as `invalid_parameters`; a KDS
//! receiver joins them into the text of a NACK.

use std::fmt;

/// One field and what is wrong with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// Path of the field, such as `spec.rules[0].default`.
    pub field: String,
    pub reason: String,
}

/// Maximum number of parse errors that are reported for one document. Each error requires parsing the document again.
pub(crate) const MAX_UNREAD: usize = 20;

/// All violations found; empty means valid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldViolations(pub Vec<FieldViolation>);

impl FieldViolations {
    pub fn add(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.0.push(FieldViolation {
            field: field.into(),
            reason: reason.into(),
        });
    }

    /// Returns the parse error for `field`, if there is one. Parse errors come first in the list and their number is limited, so only the
    /// start of the list is searched.
    pub(crate) fn unread_at(&mut self, field: &str) -> Option<&mut FieldViolation> {
        self.0.iter_mut().take(MAX_UNREAD).find(|violation| violation.field == field)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `Ok` if there are no violations.
    pub fn into_result(self) -> Result<(), Self> {
        if self.is_empty() { Ok(()) } else { Err(self) }
    }
}

/// The violation message for a value that is not among the `allowed` ones.
pub fn one_of(allowed: impl IntoIterator<Item = &'static str>) -> String {
    let allowed: Vec<&str> = allowed.into_iter().collect();
    format!("must be one of: {}", allowed.join(", "))
}

impl fmt::Display for FieldViolations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, v) in self.0.iter().enumerate() {
            if i > 0 {
                f.write_str("; ")?;
            }
            write!(f, "{}: {}", v.field, v.reason)?;
        }
        Ok(())
    }
}

impl std::error::Error for FieldViolations {}
