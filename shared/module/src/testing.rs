//! Stand-ins for Envoy's calls and connections, and short forms for callers.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc, Once,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver},
    },
    time::Duration,
};

use crate::{
    call::{EnvoyCall, Message},
    callers::{self, Caller, CallerEntry, IdTest},
    connection::{Connection, ConnectionSettings, EnvoyConnection},
    event::{Event, Side, Waker},
    lost_end::SocketQuery,
    ports::Admission,
};

/// The id of each call's upstream connection.
pub(crate) const SERVER: u64 = 1;

thread_local! {
    /// The id of the connection that the test has opened last. New calls belong to it.
    static LAST_CLIENT: Cell<u64> = const { Cell::new(0) };
}

/// Writes entries such as `+domain/path`, `-domain/*`, `-*/path`, `+domain/path=workload@sni#request`, and `!revoked`.
pub(crate) fn callers_text(port: &str, entries: &str) -> String {
    let words = || entries.split(' ').filter(|word| !word.is_empty());
    let revoked = Vec::from_iter(words().filter_map(|word| Some(word.strip_prefix('!')?.to_owned())));
    let entry = |word: &str| {
        let (rest, request) = word[1..].split_once('#').unwrap_or((&word[1..], ""));
        let (rest, sni) = rest.split_once('@').unwrap_or((rest, ""));
        let (id, workload) = rest
            .split_once('=')
            .map_or((rest, String::new()), |(id, name)| (id, format!("={name},")));
        let (test, id) = match (id.strip_suffix('*'), id.strip_prefix('*')) {
            (Some(start), _) => (IdTest::Prefix, format!("spiffe://{start}")),
            (_, Some(path)) => (IdTest::Path, path.into()),
            _ => (IdTest::Exact, format!("spiffe://{id}")),
        };
        CallerEntry {
            is_allowed: word.starts_with('+'),
            test,
            id,
            workload,
            sni: sni.into(),
            request: request.into(),
        }
    };
    callers::encode(port, ",DC=ursa", &revoked, words().filter(|word| !word.starts_with('!')).map(entry))
}

/// Reads a caller's URIs, subject and SNI, such as `a/x,b/y OU=1 db`.
pub(crate) fn caller(text: &str) -> Caller {
    let mut words = text.split(' ');
    let mut next = || words.next().unwrap_or_default();
    Caller {
        uris: next().split_terminator(',').map(|id| format!("spiffe://{id}")).collect(),
        subject: next().into(),
        sni: next().into(),
    }
}

#[derive(Default)]
pub(crate) struct FakeCall {
    /// The headers of the request and of the response, as `name=value name=value`.
    headers: [&'static str; 2],
    client: u64,
    pub(crate) protocol: Cell<&'static str>,
    pub(crate) identity: Cell<&'static str>,
    pub(crate) admission: RefCell<Option<Admission>>,
    pub(crate) is_unfinished: Cell<bool>,
    pub(crate) is_reset: Cell<bool>,
}

impl FakeCall {
    pub(crate) fn new(request: &'static str, response: &'static str) -> Self {
        Self {
            headers: [request, response],
            client: LAST_CLIENT.get(),
            ..Self::default()
        }
    }
}

impl EnvoyCall for Rc<FakeCall> {
    fn header(&self, of: Message, name: &str) -> Option<Vec<u8>> {
        let mut all = self.headers[of as usize].split(' ');
        all.find_map(|header| Some(header.strip_prefix(name)?.strip_prefix('=')?.into()))
    }
    fn has_header(&self, of: Message, name: &str) -> bool {
        self.header(of, name).is_some()
    }
    fn piece_size(&self, _: Message) -> usize {
        2
    }
    fn protocol(&self) -> Vec<u8> {
        self.protocol.get().into()
    }
    fn client_connection(&self) -> Option<u64> {
        Some(self.client)
    }
    fn server_connection(&self) -> u64 {
        SERVER
    }
    fn server_identity(&self) -> Vec<u8> {
        self.identity.get().into()
    }
    fn admission(&self) -> Option<Admission> {
        self.admission.borrow().clone()
    }
    fn is_response_unfinished(&self) -> bool {
        self.is_unfinished.get()
    }
    fn reset(&self) {
        self.is_reset.set(true);
    }
}

pub(crate) struct FakeConnection {
    id: u64,
    caller: Caller,
    waker: Waker,
    events: Receiver<Event>,
    pub(crate) is_held_open: Cell<bool>,
    pub(crate) is_reset: Cell<bool>,
}

impl FakeConnection {
    pub(crate) fn open(filter: &str, callers: &str, who: &str) -> (Rc<Connection>, Rc<Self>) {
        static CLOCK: Once = Once::new();
        static IDS: AtomicU64 = AtomicU64::new(1);
        CLOCK.call_once(|| crate::clock::start().expect("a thread"));
        LAST_CLIENT.set(IDS.fetch_add(1, Ordering::Relaxed));
        let (sender, events) = mpsc::channel();
        let envoy = Rc::new(Self {
            id: LAST_CLIENT.get(),
            caller: caller(who),
            waker: Arc::new(move |event| sender.send(event).unwrap_or_default()),
            events,
            is_held_open: Cell::default(),
            is_reset: Cell::default(),
        });
        let settings = ConnectionSettings::new(filter, callers).expect("valid settings");
        (Connection::new(&settings, envoy.clone()), envoy)
    }

    pub(crate) fn run_next_event(&self, connection: &Connection) -> Event {
        let event = self.events.recv_timeout(Duration::from_secs(60)).expect("the connection is woken");
        connection.on_event(event);
        event
    }
}

impl EnvoyConnection for FakeConnection {
    fn id(&self) -> u64 {
        self.id
    }
    fn is_open(&self) -> bool {
        true
    }
    fn caller(&self) -> Caller {
        self.caller.clone()
    }
    fn tls_socket(&self, _: Side) -> Option<SocketQuery> {
        None
    }
    fn waker(&self) -> Waker {
        self.waker.clone()
    }
    fn hold_open(&self) {
        self.is_held_open.set(true);
    }
    fn reset(&self) {
        self.is_reset.set(true);
    }
}
