//! The hooks of the network filter.

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, Mutex},
};

use ursa_module::{
    callers::Caller,
    connection::{Connection, ConnectionSettings, EnvoyConnection},
    event::{Event, Side, Waker},
    lock,
    lost_end::SocketQuery,
};

use crate::{contain, declarations::*, descriptors::canonical, give, take_back};

/// Envoy's scheduler of one connection, until that closes.
///
/// A commit holds a reference to Envoy's filter for a moment. If that were the last one, Envoy would destroy the filter on the committing
/// thread. The close event takes the scheduler under the same lock, and comes before the connection lets go of its filter.
/// Source: Envoy, `DynamicModuleNetworkFilterScheduler` in `source/extensions/filters/network/dynamic_modules/filter.h`.
struct Scheduler(Option<Envoy>);

// SAFETY: the ABI allows a commit from any thread.
unsafe impl Send for Scheduler {}

/// Envoy's filter, until its connection closes.
struct Accepted {
    envoy: Cell<Option<Envoy>>,
    scheduler: OnceCell<Arc<Mutex<Scheduler>>>,
}

impl Accepted {
    /// Returns the text that one of the filter's callbacks lends.
    ///
    /// # Safety
    /// The callback must lend a text of the connection.
    unsafe fn text(&self, callback: impl FnOnce(Envoy, *mut Buffer) -> bool) -> Option<String> {
        let envoy = self.envoy.get()?;
        // SAFETY: the caller's.
        let bytes = unsafe { Buffer::copy_from(|value| callback(envoy, value)) }?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn attribute(&self, id: u32) -> Option<String> {
        // SAFETY: the filter is alive, and lends a text of its connection.
        unsafe { self.text(|envoy, value| network_filter_get_attribute_string(envoy, id, value)) }
    }

    fn address(&self, id: u32) -> Option<SocketAddr> {
        self.attribute(id)?.parse().ok().map(canonical)
    }

    fn close(&self) {
        self.envoy.set(None);
        if let Some(scheduler) = self.scheduler.get().and_then(|scheduler| lock(scheduler).0.take()) {
            // SAFETY: it was taken under the lock, so no thread uses it.
            unsafe { network_filter_scheduler_delete(scheduler) };
        }
    }
}

impl EnvoyConnection for Accepted {
    fn id(&self) -> u64 {
        // SAFETY: the filter is alive.
        self.envoy
            .get()
            .map_or(0, |envoy| unsafe { network_filter_get_connection_id(envoy) })
    }

    fn is_open(&self) -> bool {
        // SAFETY: the filter is alive.
        self.envoy.get().map(|envoy| unsafe { network_filter_get_connection_state(envoy) }) == Some(OPEN)
    }

    fn caller(&self) -> Caller {
        let Some(envoy) = self.envoy.get() else { return Caller::default() };
        // SAFETY: the filter is alive. Envoy writes as many URIs as it has announced, and lends texts of the connection.
        unsafe {
            let mut uris = vec![Buffer::EMPTY; network_filter_get_ssl_uri_sans_size(envoy)];
            if uris.is_empty() || !network_filter_get_ssl_uri_sans(envoy, uris.as_mut_ptr()) {
                return Caller::default();
            }
            Caller {
                uris: uris.iter().map(|uri| String::from_utf8_lossy(uri.bytes()).into_owned()).collect(),
                subject: self
                    .text(|envoy, value| network_filter_get_ssl_subject(envoy, value))
                    .unwrap_or_default(),
                sni: self
                    .text(|envoy, value| network_filter_get_requested_server_name(envoy, value))
                    .unwrap_or_default(),
            }
        }
    }

    fn tls_socket(&self, side: Side) -> Option<SocketQuery> {
        if side == Side::Server {
            self.attribute(UPSTREAM_TLS_VERSION)?;
            let (local, peer) = (self.address(UPSTREAM_LOCAL_ADDRESS)?, self.address(UPSTREAM_ADDRESS));
            return Some(SocketQuery::Connected { local, peer });
        }
        let mut port = 0;
        // SAFETY: the filter is alive, and lends a text of its connection.
        let ip = unsafe {
            self.text(|envoy, ip| network_filter_is_ssl(envoy) && network_filter_get_direct_remote_address(envoy, ip, &raw mut port))
        };
        let peer = canonical(SocketAddr::new(ip?.parse().ok()?, port.try_into().ok()?));
        let local = self.address(LOCAL_ADDRESS);
        Some(SocketQuery::Accepted { peer, local })
    }

    fn waker(&self) -> Waker {
        // SAFETY: the filter is alive.
        let create = || Scheduler(self.envoy.get().map(|envoy| unsafe { network_filter_scheduler_new(envoy) }));
        let scheduler = self.scheduler.get_or_init(|| Arc::new(Mutex::new(create()))).clone();
        Arc::new(move |event| {
            let (locked, number) = (lock(&scheduler), Event::ALL.iter().position(|known| *known == event));
            if let Some((scheduler, number)) = locked.0.zip(number) {
                // SAFETY: the lock keeps `close` from deleting the scheduler.
                unsafe { network_filter_scheduler_commit(scheduler, number as u64) };
            }
        })
    }

    fn hold_open(&self) {
        // SAFETY: the filter is alive.
        self.envoy
            .get()
            .inspect(|envoy| unsafe { network_filter_disable_close(*envoy, true) });
    }

    fn reset(&self) {
        // SAFETY: the filter is alive. Envoy raises the close event within this call, but destroys the filter later.
        self.envoy
            .get()
            .inspect(|envoy| unsafe { network_filter_close(*envoy, ABORT_WITH_RESET) });
    }
}

struct Filter {
    accepted: Rc<Accepted>,
    is_tcp: bool,
    connection: RefCell<Option<Rc<Connection>>>,
}

impl Filter {
    /// Runs a hook unless the connection is closed. Returns the status for Envoy.
    fn run(&self, hook: impl FnOnce(&Connection)) -> u32 {
        let connection = self.connection.borrow().clone();
        if contain(|| connection.map(|connection| hook(&connection))).is_some() {
            return CONTINUE;
        }
        self.accepted.reset();
        STOP
    }

    fn close(&self) {
        self.accepted.close();
        contain(|| drop(self.connection.take()));
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        self.close();
    }
}

hooks! { "network_filter_"
    fn config_new(_: Envoy, name: Buffer, callers: Buffer) -> Option<Box<ConnectionSettings>> {
        // SAFETY: Envoy lends both texts for this hook.
        let (name, callers) = unsafe { (name.bytes(), callers.bytes()) };
        give(|| ConnectionSettings::new(str::from_utf8(name).ok()?, str::from_utf8(callers).ok()?))
    }
    fn config_destroy(settings: Option<Box<ConnectionSettings>>) { take_back(settings) }
    fn new(settings: &ConnectionSettings, envoy: Envoy) -> Option<Box<Filter>> {
        let accepted = Rc::new(Accepted { envoy: Cell::new(Some(envoy)), scheduler: OnceCell::new() });
        let filter = Filter { accepted, is_tcp: settings.is_tcp, connection: RefCell::default() };
        give(|| {
            filter.connection.replace(Some(Connection::new(settings, filter.accepted.clone())));
            Some(filter)
        })
    }
    fn destroy(filter: Option<Box<Filter>>) { take_back(filter) }
    fn new_connection(_: Envoy, _: &Filter) -> u32 { CONTINUE }
    fn read(_: Envoy, filter: &Filter, count: usize, is_end: bool) -> u32 {
        if filter.is_tcp { filter.run(|connection| connection.on_data(Side::Server, count, is_end)) } else { CONTINUE }
    }
    fn write(_: Envoy, filter: &Filter, count: usize, is_end: bool) -> u32 {
        if filter.is_tcp { filter.run(|connection| connection.on_data(Side::Client, count, is_end)) } else { CONTINUE }
    }
    fn event(_: Envoy, filter: &Filter, event: u32) {
        if [REMOTE_CLOSE, LOCAL_CLOSE].contains(&event) {
            filter.close();
        }
    }
    fn scheduled(_: Envoy, filter: &Filter, number: u64) {
        filter.run(|connection| connection.on_event(Event::ALL[number as usize]));
    }
}
