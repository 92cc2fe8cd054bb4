//! Keeps the versions of each port's callers, and wakes the port's connections when a change has lasted for the grace period.
//!
//! The callers travel beside the permissions: in the routes of an HTTP port, and as a discovered filter of a TCP port. Envoy replaces both
//! without closing a connection. A permission that comes back within the grace period ends nothing.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use crate::{
    callers::{Caller, Callers},
    clock,
    event::{Event, Waker},
    lock,
};

pub(crate) static GRACE: OnceLock<Duration> = OnceLock::new();
pub(crate) static LOSS_FILE: OnceLock<OsString> = OnceLock::new();
static PORTS: Mutex<BTreeMap<String, Weak<Port>>> = Mutex::new(BTreeMap::new());

struct Version {
    number: u64,
    callers: Callers,
}

struct Port(Mutex<PortState>);

struct PortState {
    newest: Arc<Version>,
    /// The newest version whose grace period is over.
    settled: Arc<Version>,
    connections: BTreeMap<u64, Waker>,
}

/// The version of a port's callers under which a connection or a call has begun.
#[derive(Clone)]
pub struct Admission {
    port: Arc<Port>,
    version: Arc<Version>,
}

impl Admission {
    /// Makes the callers in this text the newest of their port. Returns `None` if the text is invalid.
    pub fn publish(text: &str) -> Option<Self> {
        let callers = Callers::parse(text)?;
        let mut ports = lock(&PORTS);
        let Some(port) = ports.get(&callers.port).and_then(Weak::upgrade) else {
            let version = Arc::new(Version { number: 0, callers });
            let port = Arc::new(Port(Mutex::new(PortState {
                newest: version.clone(),
                settled: version.clone(),
                connections: BTreeMap::new(),
            })));
            ports.retain(|_, port| port.strong_count() > 0);
            ports.insert(version.callers.port.clone(), Arc::downgrade(&port));
            return Some(Self { port, version });
        };
        let newest = lock(&port.0).newest.clone();
        if newest.callers == callers {
            return Some(Self { port, version: newest });
        }
        if let Some(file) = LOSS_FILE.get().filter(|_| newest.callers.may_be_narrowed_by(&callers)) {
            // The file is in memory, and has room for this byte.
            let _written = std::fs::write(file, "1");
        }
        let number = newest.number + 1;
        let version = Arc::new(Version { number, callers });
        lock(&port.0).newest = version.clone();
        let admission = Self { port, version };
        let later = admission.clone();
        clock::after(GRACE.get().copied().unwrap_or_default(), move || later.settle());
        Some(admission)
    }

    fn settle(&self) {
        let mut state = lock(&self.port.0);
        state.settled = self.version.clone();
        let connections = Vec::from_iter(state.connections.values().cloned());
        drop(state);
        connections.iter().for_each(|wake| wake(Event::Review));
    }

    /// Has a connection woken after each change of the port's callers, until the result is dropped.
    pub(crate) fn watch(&self, connection: u64, waker: Waker) -> PortWatch {
        lock(&self.port.0).connections.insert(connection, waker);
        PortWatch(self.port.clone(), connection)
    }

    pub(crate) fn number(&self) -> u64 {
        self.version.number
    }

    /// Whether a call must end, because its caller has had fewer rights for the grace period than at the call's start.
    pub(crate) fn has_lost_call(&self, caller: &Caller) -> bool {
        let rights = self.version.callers.rights(caller);
        self.later_versions()
            .is_some_and(|later| later.iter().all(|version| rights.is_narrowed_by(&version.callers.rights(caller))))
    }

    /// Whether a TCP connection must end. Its own version does not count, because the RBAC filter may have had an older one.
    pub(crate) fn has_lost_connection(&self, caller: &Caller) -> bool {
        self.later_versions()
            .is_some_and(|later| later.iter().all(|version| version.callers.rights(caller).is_empty()))
    }

    /// Returns the settled and the newest version, unless this one is still in its grace period.
    fn later_versions(&self) -> Option<[Arc<Version>; 2]> {
        let state = lock(&self.port.0);
        (self.version.number <= state.settled.number).then(|| [state.settled.clone(), state.newest.clone()])
    }
}

pub(crate) struct PortWatch(Arc<Port>, u64);

impl Drop for PortWatch {
    fn drop(&mut self) {
        lock(&self.0.0).connections.remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{caller, callers_text};

    #[test]
    fn loss_counts_only_after_its_grace_period_and_while_it_lasts() {
        let port = Admission::publish(&callers_text("grace", "+a/x")).unwrap().port;
        // The test settles each version itself.
        let publish = |entries| {
            let (callers, mut state) = (Callers::parse(&callers_text("grace", entries)).unwrap(), lock(&port.0));
            let number = state.newest.number + 1;
            state.newest = Arc::new(Version { number, callers });
            let (port, version) = (port.clone(), state.newest.clone());
            Admission { port, version }
        };
        let lost = |admission: &Admission| {
            [
                admission.has_lost_call(&caller("a/x")),
                admission.has_lost_connection(&caller("a/x")),
            ]
        };
        let first = publish("+a/x +a/y");
        let denial = publish("+a/y");
        first.settle();
        assert_eq!(lost(&first), [false; 2]);
        denial.settle();
        assert_eq!((lost(&first), lost(&denial)), ([true; 2], [false, true]));
        let lifted = publish("+a/*");
        assert_eq!(lost(&first), [false; 2]);
        publish("");
        assert_eq!(lost(&lifted), [false; 2]);
    }
}
