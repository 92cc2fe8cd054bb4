//! The error of a command: a message for the user and an exit code for scripts. Each code tells the caller what it can do next.
use std::fmt;
use std::process::ExitCode;

/// The exit code of a command that did not finish normally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureExitCode {
    /// The control plane refused the request, or the command cannot be carried out.
    Failed = 1,
    /// The command line, a file or the configuration is wrong. clap uses the same code.
    Usage = 2,
    /// There is no such resource.
    NotFound = 3,
    /// The change was made, but has not reached all zones yet.
    Late = 4,
    /// The control plane is unreachable or temporarily unavailable. The caller can try again.
    Unreachable = 5,
    /// The user is not logged in, or lacks the permission.
    Denied = 6,
    /// `ursactl diff` found and printed differences.
    Differs = 7,
    /// `auth can-i` answered no.
    No = 8,
    /// The program that reads the output closed the pipe, as `head` does. This is not a failure.
    Closed = 0,
}

/// The error of a command: a message and an exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    exit: FailureExitCode,
    message: String,
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn new(exit: FailureExitCode, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
        }
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(FailureExitCode::Failed, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(FailureExitCode::Usage, message)
    }

    pub fn exit(&self) -> FailureExitCode {
        self.exit
    }

    /// Prefixes the error message with `what`, such as the resource that the command was working on.
    #[must_use]
    pub fn about(mut self, what: impl fmt::Display) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<FailureExitCode> for ExitCode {
    fn from(exit: FailureExitCode) -> Self {
        match exit {
            // Exit with 1, as kubectl and diff do.
            FailureExitCode::Differs | FailureExitCode::No => Self::from(FailureExitCode::Failed as u8),
            _ => Self::from(exit as u8),
        }
    }
}
