//! Judges what a node does with damaged files.
//!
//! A node must rebuild damaged data if it can. If it has lost entries that it acknowledged, or cannot tell whether it has, it
//! must refuse to start and name the damaged file. Starting anyway is an error, even if the other nodes prevent any harm. See
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
use crate::faults::damage::ExpectedCorruptionOutcome;

/// The outcome of starting a node on a damaged folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataCorruptionOutcome {
    /// The node became ready.
    Started,
    /// The node exited cleanly, with this message.
    Refused(String),
    /// Anything else: a panic, an exit without the message, or no exit at all.
    Neither(String),
}

/// Returns the line of a node's error message that contains `says`. A match inside the path `folder`, the node's own folder, does
/// not count.
#[must_use]
pub fn refusal(told: &str, folder: &str, says: &str) -> Option<String> {
    let last = told.lines().skip_while(|line| !line.starts_with("Error:"));
    // The backtrace is left out, since one of its paths could contain the expected text by chance.
    let mut words = last.take_while(|line| !line.starts_with("Stack backtrace:"));
    let line = words.find(|line| line.replace(folder, "").contains(says))?;
    Some(line.trim().to_owned())
}

/// Compares what a node did on damaged files with `expected`. If they match, returns a description of the outcome.
///
/// # Errors
/// If the outcome is not the expected one. The error describes the difference.
pub fn judged(expected: ExpectedCorruptionOutcome, outcome: &DataCorruptionOutcome) -> Result<String, String> {
    match (expected, outcome) {
        (ExpectedCorruptionOutcome::Repaired | ExpectedCorruptionOutcome::Either(_), DataCorruptionOutcome::Started) => {
            Ok("it repaired it".to_owned())
        }
        (ExpectedCorruptionOutcome::Refused(_) | ExpectedCorruptionOutcome::Either(_), DataCorruptionOutcome::Refused(words)) => {
            Ok(format!("it refuses to start: {words}"))
        }
        (ExpectedCorruptionOutcome::Refused(_), DataCorruptionOutcome::Started) => {
            Err("it starts as if nothing were missing, and lacks what it had confirmed".to_owned())
        }
        (ExpectedCorruptionOutcome::Repaired, DataCorruptionOutcome::Refused(words)) => {
            Err(format!("it could have repaired it, and refuses to start: {words}"))
        }
        (_, DataCorruptionOutcome::Neither(what)) => Err(what.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: ExpectedCorruptionOutcome = ExpectedCorruptionOutcome::Refused("/log");

    #[test]
    fn oracle_detects_a_node_that_starts_without_acknowledged_data() {
        let refused = DataCorruptionOutcome::Refused("the log is not all of it".into());
        assert!(judged(CUT, &refused).is_ok());
        assert!(
            judged(CUT, &DataCorruptionOutcome::Started)
                .unwrap_err()
                .contains("lacks what it had confirmed")
        );
        assert!(
            judged(ExpectedCorruptionOutcome::Repaired, &DataCorruptionOutcome::Started).is_ok()
                && judged(ExpectedCorruptionOutcome::Repaired, &refused).is_err()
        );
        assert!(
            judged(ExpectedCorruptionOutcome::Either("/log"), &DataCorruptionOutcome::Started).is_ok()
                && judged(ExpectedCorruptionOutcome::Either("/log"), &refused).is_ok()
        );
        for expected in [CUT, ExpectedCorruptionOutcome::Repaired, ExpectedCorruptionOutcome::Either("/log")] {
            assert!(judged(expected, &DataCorruptionOutcome::Neither("exit code 101".into())).is_err());
        }
    }

    #[test]
    fn startup_refusal_must_name_the_damaged_file() {
        let told = |cause: &str| {
            format!(
                "INFO /a/log/1.log\nError: store in /a/log/node\n\nCaused by:\n    {cause}\n\nStack backtrace:\n  at src/log/mod.rs:1\n"
            )
        };
        let named = |cause: &str| refusal(&told(cause), "/a/log/node", "/log");
        let gone = "the log in /a/log/node/log is gone";
        assert_eq!(named(gone).as_deref(), Some(gone));
        assert_eq!(named("something else about /a/log/node"), None);
        assert_eq!(
            refusal("the log in /a/log/node/log is gone", "/a/log/node", "/log"),
            None,
            "no last words"
        );
    }
}
