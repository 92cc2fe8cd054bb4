//! The wait that suits a cluster, and the state that it reports when it gives up.
use std::fmt::{self, Debug};
use std::time::Duration;

use crate::wait::ConditionWaiter;

/// Each check costs the API server a request, and often this machine a process.
const PAUSE: Duration = Duration::from_millis(400);
/// Pods of several tests start at once, which takes longer than the steps of other tests.
const DEADLINE: Duration = Duration::from_secs(120);

/// Describes a wait for `what` that polls slowly enough for a cluster.
#[track_caller]
pub fn wait(what: &str) -> ConditionWaiter<'_> {
    ConditionWaiter::new(what).deadline(DEADLINE).max_pause(PAUSE)
}

/// The text of a failed command or request. `Debug` prints it without escapes, so that a wait's last state is readable.
pub struct CommandFailure(pub String);

impl Debug for CommandFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl<E: std::error::Error> From<E> for CommandFailure {
    fn from(error: E) -> Self {
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        Self(Vec::from_iter(causes.map(ToString::to_string)).join(": "))
    }
}
