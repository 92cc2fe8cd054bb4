//! The error of an `ursactl vm` command. Its exit codes differ from those of the other commands: they tell provisioning scripts what state the
//! machine is in.
use std::fmt;
use std::process::ExitCode;

use ursa_runtime::error::ErrorChain;

/// The state in which the machine was left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineStateAfterError {
    /// The command failed, and its changes were rolled back.
    AsBefore = 1,
    /// The command line is wrong; nothing was done.
    WrongUse = 2,
    /// A precondition check failed, and nothing was changed.
    Refused = 3,
    /// Everything is installed and running, but did not become ready in time.
    NotReady = 4,
}

/// An error message with advice, and the state in which the machine was left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallError {
    pub left: MachineStateAfterError,
    message: String,
}

pub(crate) type Result<T> = std::result::Result<T, InstallError>;

impl InstallError {
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(MachineStateAfterError::AsBefore, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(MachineStateAfterError::WrongUse, message)
    }

    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(MachineStateAfterError::Refused, message)
    }

    pub fn late(message: impl Into<String>) -> Self {
        Self::new(MachineStateAfterError::NotReady, message)
    }

    fn new(left: MachineStateAfterError, message: impl Into<String>) -> Self {
        Self {
            left,
            message: message.into(),
        }
    }

    /// Wraps an underlying error, such as an I/O error.
    pub fn because(what: impl fmt::Display, error: &(dyn std::error::Error + 'static)) -> Self {
        Self::failed(format!("{what}: {}", ErrorChain(error)))
    }

    /// Marks the error as one that occurred before anything was changed.
    #[must_use]
    pub fn before_any_change(mut self) -> Self {
        self.left = MachineStateAfterError::Refused;
        self
    }
}

impl fmt::Display for InstallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<&InstallError> for ExitCode {
    fn from(stop: &InstallError) -> Self {
        Self::from(stop.left as u8)
    }
}
