//! Deadlines for tests. The environment variable `SLACK` (a number, default 1) scales all of them.
//!
//! A deadline exists only to end a test that would otherwise hang. It does not check speed, so it is far longer than the step needs.
use std::ffi::OsStr;
use std::time::Duration;

const DEFAULT_DEADLINE: Duration = Duration::from_secs(60);

/// Returns the deadline for one step of a test: 60 s times `SLACK`.
pub fn deadline() -> Duration {
    scaled(DEFAULT_DEADLINE)
}

/// Returns `duration` times `SLACK`.
pub fn scaled(duration: Duration) -> Duration {
    duration.mul_f64(factor())
}

/// Returns the value of `SLACK`, or 1 if it is not set.
///
/// # Panics
/// If `SLACK` is not a positive number.
pub fn factor() -> f64 {
    let value = std::env::var_os("SLACK").unwrap_or_default();
    parse(&value).unwrap_or_else(|| panic!("SLACK must be a positive number, such as 3, but it is {value:?}"))
}

fn parse(value: &OsStr) -> Option<f64> {
    if value.is_empty() {
        return Some(1.0);
    }
    let factor: f64 = value.to_str()?.parse().ok()?;
    (factor.is_finite() && factor > 0.0).then_some(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_is_a_positive_number_and_defaults_to_one() {
        for (text, factor) in [("", 1.0), ("3", 3.0), ("0.5", 0.5)] {
            assert_eq!(parse(text.as_ref()), Some(factor), "{text}");
        }
        for text in ["0", "-1", "inf", "NaN", "much"] {
            assert_eq!(parse(text.as_ref()), None, "{text}");
        }
    }
}
