//! The result of building a guard: a check that decides whether a call gets in. A guard is either built, or it refuses and says why.

use std::fmt;

use crate::plan::FilterExtension;

/// A guard, or the reason why it cannot be built. There is no third outcome that skips the guard.
pub(crate) type Built = Result<Guard, Refusal>;

/// A guard that can run.
#[derive(Debug, Default)]
pub(crate) struct Guard {
    /// The HTTP filters, in the order in which they run.
    pub(crate) filters: Vec<FilterExtension>,
    /// Whether a filter decides by the path, so that the listener must normalize paths.
    pub(crate) reads_paths: bool,
    /// Whether the filters must be in the listener: it has to wait for their secrets, or this Envoy cannot run them in a route.
    pub(crate) needs_listener: bool,
    /// The request headers that the filters set for the application.
    pub(crate) written_headers: Vec<String>,
    /// A message for each way in which the guard differs from what its policy seems to ask for.
    pub(crate) warnings: Vec<String>,
}

/// Why a guard cannot be built.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The guard with this description checks requests, and the port is not HTTP.
    NotHttp(String),
    /// The guard lacks something that it needs. The text says what.
    Broken(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotHttp(what) => write!(
                f,
                "it is not HTTP, so {what} cannot check it; declare the port's protocol, or select only the HTTP ports with sectionName"
            ),
            Self::Broken(why) => f.write_str(why),
        }
    }
}
