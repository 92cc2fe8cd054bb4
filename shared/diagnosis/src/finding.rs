//! The result of one check: a verdict, a message and advice.

use serde::{Deserialize, Serialize};

/// Maximum number of names in one message.
const NAMES: usize = 5;

/// The result of a check, from good to bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    Ok,
    /// The result is not known, or the user may not see it.
    Unknown,
    /// The checked part works, but unreliably or in an unexpected way.
    Warning,
    Failed,
}

/// The result of a check, with advice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Finding {
    pub verdict: Verdict,
    pub message: String,
    /// The action that the user should take. Empty if no action is needed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub advice: String,
}

impl Finding {
    pub fn new(verdict: Verdict, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            verdict,
            message: message.into(),
            advice: advice.into(),
        }
    }

    pub fn ok(message: impl Into<String>) -> Self {
        Self::new(Verdict::Ok, message, "")
    }
}

/// Returns `zone a` or `zones a, b`.
pub(crate) fn named_zones(zones: &[impl AsRef<str>]) -> String {
    format!("zone{} {}", if zones.len() == 1 { "" } else { "s" }, listed(zones))
}

/// Joins the first few names, and counts the rest.
pub fn listed<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    let mut names = names.into_iter();
    let first: Vec<String> = names.by_ref().take(NAMES).map(|name| name.as_ref().to_owned()).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
