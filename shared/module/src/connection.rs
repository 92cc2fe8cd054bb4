//! The network filter. It resets a connection after a broken response, ends the connections and calls of a caller that has lost its
//! permission, and watches for a [`crate::lost_end`].

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::Duration,
};

use crate::{
    callers::Caller,
    clock,
    event::{Event, Side, Waker},
    lost_end::{self, Ending, SocketQuery},
    ports::{Admission, PortWatch},
};

/// The name of the filter in front of an HTTP connection manager, and of a TCP proxy.
pub const HTTP: &str = "http";
pub const TCP: &str = "tcp";
/// The time in which Envoy sends what it has of a broken response. A client that gets no byte before the reset would repeat its request.
const FLUSH_TIME: Duration = Duration::from_millis(20);

thread_local! {
    /// The open HTTP connections of this thread, by Envoy's id.
    static CLIENTS: RefCell<BTreeMap<u64, Weak<Connection>>> = const { RefCell::new(BTreeMap::new()) };
}

/// A call that its connection can end.
pub trait Resettable {
    fn reset(&self);
}

/// A connection that Envoy has accepted. After its close, the methods do nothing.
pub trait EnvoyConnection {
    fn id(&self) -> u64;
    /// Whether Envoy has not begun to close it.
    fn is_open(&self) -> bool;
    /// Returns the caller. It has no URI if the connection has no client certificate.
    fn caller(&self) -> Caller;
    /// Returns how to find the socket of this side, if it has TLS.
    fn tls_socket(&self, side: Side) -> Option<SocketQuery>;
    fn waker(&self) -> Waker;
    /// Keeps Envoy from closing the connection in order.
    fn hold_open(&self);
    fn reset(&self);
}

/// The configuration of the filter.
pub struct ConnectionSettings {
    /// Whether the filter is in front of a TCP proxy. Only there does it look at data.
    pub is_tcp: bool,
    admission: Option<Admission>,
}

impl ConnectionSettings {
    /// Returns `None` if the name is unknown, or the callers are invalid. A port without permissions has an empty text.
    pub fn new(name: &str, callers: &str) -> Option<Self> {
        Some(Self {
            is_tcp: [HTTP, TCP].contains(&name).then_some(name == TCP)?,
            admission: if callers.is_empty() {
                None
            } else {
                Some(Admission::publish(callers)?)
            },
        })
    }
}

/// The running calls of a connection at a port with permissions, by the address of each.
type Calls = BTreeMap<usize, (Weak<dyn Resettable>, Admission)>;

/// One connection. Drop it when Envoy closes the connection.
pub struct Connection {
    envoy: Rc<dyn EnvoyConnection>,
    id: u64,
    /// Set at a TCP port with permissions.
    admission: Option<Admission>,
    watch: OnceCell<PortWatch>,
    calls: RefCell<Calls>,
    /// Set at a TCP port: the data for each side.
    endings: Option<[RefCell<Ending>; 2]>,
}

impl Connection {
    pub fn new(settings: &ConnectionSettings, envoy: Rc<dyn EnvoyConnection>) -> Rc<Self> {
        let connection = Rc::new(Self {
            id: envoy.id(),
            envoy,
            admission: settings.admission.clone(),
            watch: OnceCell::new(),
            calls: RefCell::default(),
            endings: settings.is_tcp.then(Default::default),
        });
        settings.admission.iter().for_each(|admission| connection.watch(admission));
        if !settings.is_tcp {
            CLIENTS.with_borrow_mut(|all| all.insert(connection.id, Rc::downgrade(&connection)));
        }
        connection
    }

    fn watch(&self, admission: &Admission) {
        self.watch.get_or_init(|| admission.watch(self.id, self.envoy.waker()));
    }

    fn wake_after(&self, delay: Duration, event: Event) {
        let wake = self.envoy.waker();
        clock::after(delay, move || wake(event));
    }

    /// Notes bytes that are on their way to one side.
    pub fn on_data(&self, to: Side, count: usize, is_end: bool) {
        let Some(endings) = &self.endings else { return };
        if endings[to as usize].borrow_mut().add(count, is_end) {
            self.wake_after(lost_end::TICK, Event::Tick(to));
        }
    }

    pub fn on_event(&self, event: Event) {
        match (event, &self.endings) {
            (Event::Reset, _) => self.envoy.reset(),
            (Event::Review, _) => self.review(),
            (Event::Tick(side), Some(endings)) => {
                // Each tick asks for the next. Otherwise a busy worker would run several at once, with no write between them.
                if self.envoy.is_open() && endings[side as usize].borrow_mut().tick(|| self.envoy.tls_socket(side)) {
                    self.wake_after(lost_end::TICK, event);
                }
            }
            (Event::Tick(_), None) => {}
        }
    }

    /// Ends what the caller may no longer do. An HTTP connection stays, because RBAC decides about each further request.
    fn review(&self) {
        let caller = self.envoy.caller();
        // Plain text shares the routes of its port, but no permission applies to it. A handshake that is running still meets RBAC.
        if caller.uris.is_empty() {
            return;
        }
        if self
            .admission
            .as_ref()
            .is_some_and(|admission| admission.has_lost_connection(&caller))
        {
            return self.envoy.reset();
        }
        // A reset ends the call at once, which changes the table.
        let (calls, mut is_lost) = (Vec::from_iter(self.calls.borrow().values().cloned()), BTreeMap::new());
        for (call, admission) in calls {
            if *is_lost
                .entry(admission.number())
                .or_insert_with(|| admission.has_lost_call(&caller))
            {
                call.upgrade().inspect(|call| call.reset());
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // A thread that is ending has no table any more.
        let _ = CLIENTS.try_with(|all| all.borrow_mut().remove(&self.id));
    }
}

fn client(id: u64) -> Option<Rc<Connection>> {
    CLIENTS.with_borrow(|all| all.get(&id)?.upgrade())
}

/// Replaces the orderly close that Envoy is about to make by a reset.
pub(crate) fn reset_soon(id: u64) {
    if let Some(connection) = client(id) {
        connection.envoy.hold_open();
        connection.wake_after(FLUSH_TIME, Event::Reset);
    }
}

/// Keeps a call in its connection's table until it is dropped.
pub(crate) struct CallRegistration(Rc<Connection>, usize);

pub(crate) fn register_call(connection: u64, call: Weak<dyn Resettable>, admission: Admission) -> Option<CallRegistration> {
    let (connection, key) = (client(connection)?, call.as_ptr().addr());
    connection.watch(&admission);
    connection.calls.borrow_mut().insert(key, (call, admission));
    Some(CallRegistration(connection, key))
}

impl Drop for CallRegistration {
    fn drop(&mut self) {
        self.0.calls.borrow_mut().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        call::Call,
        testing::{FakeCall, FakeConnection, callers_text},
    };

    #[test]
    fn denial_resets_only_the_tcp_connections_of_its_caller() {
        let open = |who| FakeConnection::open(TCP, &callers_text("db", "+a/x +a/y"), who);
        let all = ["a/x", "a/y", ""].map(open);
        ConnectionSettings::new(TCP, &callers_text("db", "+a/y")).unwrap();
        let is_reset = all.map(|(connection, envoy)| {
            assert_eq!(envoy.run_next_event(&connection), Event::Review);
            envoy.is_reset.get()
        });
        assert_eq!(is_reset, [true, false, false]);
        assert!(ConnectionSettings::new("udp", "").is_none() && ConnectionSettings::new(TCP, "?").is_none());
    }

    #[test]
    fn denial_resets_only_the_calls_that_began_with_more_rights() {
        let (connection, envoy) = FakeConnection::open(HTTP, "", "a/x");
        let start = |entries| {
            let fake = Rc::new(FakeCall::new("", ""));
            fake.admission.replace(Admission::publish(&callers_text("web", entries)));
            let call = Call::new(fake.clone());
            call.on_request_headers(true);
            (call, fake)
        };
        let calls = [start("+a/x"), start("+a/x"), start("+a/x#get")];
        calls[1].0.on_complete();
        assert_eq!(envoy.run_next_event(&connection), Event::Review);
        assert_eq!(calls.map(|(_, fake)| fake.is_reset.get()), [true, false, false]);
        assert!(!envoy.is_reset.get());
    }
}
