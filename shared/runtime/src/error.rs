//! Prints an error with all of its causes on one line: `outer: middle: inner`. Some libraries include the cause in their own message. So a
//! cause is skipped if the text before it already ends with it.
use std::error::Error;
use std::fmt;

/// Maximum number of causes that are printed. Without a limit, a cyclic `source()` would never end.
const MAX_DEPTH: usize = 32;

/// Displays `self.0` followed by its sources, separated by `": "`.
pub struct ErrorChain<'a>(pub &'a (dyn Error + 'static));

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut printed = self.0.to_string();
        f.write_str(&printed)?;
        let mut source = self.0.source();
        for _ in 0..MAX_DEPTH {
            let Some(error) = source else { break };
            let text = error.to_string();
            if !printed.ends_with(&text) {
                write!(f, ": {text}")?;
                printed = text;
            }
            source = error.source();
        }
        Ok(())
    }
}

impl fmt::Debug for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Sample {
        #[error("cannot read the log")]
        Outer(#[source] Box<Sample>),
        #[error("segment 7: disk full")]
        PrintsItsSource(#[source] std::io::Error),
        #[error("segment 7")]
        Inner(#[source] std::io::Error),
    }

    #[test]
    fn error_chain_prints_all_sources() {
        let error = Sample::Outer(Box::new(Sample::Inner(std::io::Error::other("disk full"))));
        assert_eq!(ErrorChain(&error).to_string(), "cannot read the log: segment 7: disk full");
    }

    #[test]
    fn source_that_was_printed_is_not_repeated() {
        let error = Sample::Outer(Box::new(Sample::PrintsItsSource(std::io::Error::other("disk full"))));
        assert_eq!(ErrorChain(&error).to_string(), "cannot read the log: segment 7: disk full");
    }
}
