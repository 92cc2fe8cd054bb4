//! A fuzzer for Ursa's parsers. It mutates valid inputs at random and checks how each parser handles them.
//!
//! An input is reported as a bug (a finding) if the parser panics, ends the process, hangs, or breaks an invariant. One such invariant is
//! that written output can be parsed again. The fuzzer also repeats one part of an input ten times as often, and reports a finding if the
//! parse time grows much faster than the input.
//!
//! The fuzzer runs on stable Rust and does not measure coverage. Instead, it keeps mutating inputs that are accepted, or rejected with a new reason.
//! `proptest`, which the unit tests use, generates values by type and has no such feedback. `bolero` and `cargo-fuzz` need a rebuild of everything
//! with another compiler flag.
//!
//! - [`mutate`]: mutates inputs.
//! - [`trial`]: runs one input.
//! - [`search`]: runs many inputs, and shrinks one that fails.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may"))]

pub mod mutate;
pub mod search;
pub mod trial;

/// A parser's result for one input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseOutcome {
    /// The parser accepted the input.
    Accepted,
    /// The parser rejected the input, for this reason.
    Refused(String),
}

impl ParseOutcome {
    /// Builds the answer for a rejected input.
    pub fn refused(why: impl std::fmt::Display) -> Self {
        Self::Refused(why.to_string())
    }
}

/// The result of a [`FuzzCheck`]. The error describes the invariant that the parser broke.
pub type FuzzCheckResult = Result<ParseOutcome, String>;

/// Passes an input to a parser, and checks the invariants of the result.
pub type FuzzCheck = Box<dyn Fn(&[u8]) -> FuzzCheckResult>;

/// A parser under test.
pub struct FuzzTarget {
    /// Valid inputs to start from.
    pub seeds: Vec<Vec<u8>>,
    /// Keywords of the format, separated by spaces.
    pub words: &'static str,
    /// Runs the parser on an input.
    pub check: FuzzCheck,
}
