//! Draws what clients and servers do. A round draws how often each kind of behaviour occurs, so some rounds have only one kind, in bulk.
//! Source: Groce et al., "Swarm Testing", ISSTA 2012.
use std::fmt::Write as _;

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, rngs::StdRng};

use super::programs::{Client, Protocol, Server};

const KB: usize = 1000;
/// The time in which a server that limits its streams must be able to answer a whole round, in milliseconds.
const ROUND_MS: usize = 3000;

/// A pause at an offset of a body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    pub at: usize,
    pub ms: u64,
}

/// How the end of an HTTP/1 response is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Framing {
    #[default]
    Length,
    Chunks,
    /// The response ends with its connection.
    Close,
}

/// The behaviour of the client and the server in one call.
#[derive(Clone, Debug, Default)]
pub(super) struct Script {
    /// The size of the request's body, if it has one.
    pub up: Option<usize>,
    /// Whether the request has no length.
    pub chunked: bool,
    /// Whether the client asks for `Connection: close`.
    pub close: bool,
    pub http_1_0: bool,
    /// The milliseconds after which the client gives up.
    pub cancel: Option<u64>,
    pub client_write: Option<Pause>,
    pub client_read: Option<Pause>,
    /// Whether the server answers without reading the request. A TCP server half-closes, and then reads.
    pub early: bool,
    /// Whether an early HTTP response is a success, after which the server reads the request.
    pub reads_on: bool,
    pub server_read: Option<Pause>,
    /// The milliseconds before the response.
    pub delay: u64,
    /// The status of HTTP or gRPC.
    pub status: u16,
    /// The size of the response's body.
    pub down: usize,
    pub framing: Framing,
    pub server_write: Option<Pause>,
    pub trailer: bool,
    /// The offset of the response at which the server closes the connection.
    pub break_at: Option<usize>,
    /// Whether it closes with a reset.
    pub reset: bool,
}

impl Script {
    /// Returns the script as the query of a URL, which the programs in `chaos-tests/differential` read.
    pub(super) fn query(&self) -> String {
        let mut query = format!("status={}&down={}&delay={}", self.status, self.down, self.delay);
        let _ = write!(query, "&framing={}", format!("{:?}", self.framing).to_lowercase());
        for (name, number) in [
            ("up", self.up),
            ("breakAt", self.break_at),
            ("cancel", self.cancel.map(|ms| ms as usize)),
        ] {
            query.extend(number.map(|number| format!("&{name}={number}")));
        }
        let flags = [
            ("chunked", self.chunked),
            ("close", self.close),
            ("http10", self.http_1_0),
            ("early", self.early),
            ("readsOn", self.reads_on),
            ("trailer", self.trailer),
            ("reset", self.reset),
        ];
        query.extend(flags.iter().filter(|(_, is_on)| *is_on).map(|(name, _)| format!("&{name}=1")));
        let pauses = [
            ("clientWrite", self.client_write),
            ("clientRead", self.client_read),
            ("serverRead", self.server_read),
            ("serverWrite", self.server_write),
        ];
        for (name, pause) in pauses {
            query.extend(pause.map(|Pause { at, ms }| format!("&{name}At={at}&{name}Ms={ms}")));
        }
        query
    }

    /// Removes what these programs cannot do, and what would make a direct call end by chance.
    fn fit(&mut self, client: Client, server: Server) {
        let protocol = server.protocol();
        if server == Server::Nginx {
            // nginx serves files, and refuses uploads.
            (self.early, self.status) = if self.up.is_some() { (true, 401) } else { (false, 200) };
            (self.framing, self.delay, self.break_at, self.server_write) = (Framing::Length, 0, None, None);
        }
        if server == Server::Gunicorn && self.framing == Framing::Close {
            self.framing = Framing::Chunks;
        }
        self.http_1_0 &= client == Client::Curl && !self.chunked;
        self.close = protocol == Protocol::Http && (client == Client::Python || (self.close && client != Client::Java));
        self.early &= self.up.is_some() && ![Protocol::Postgres, Protocol::Redis].contains(&protocol);
        if protocol != Protocol::Http {
            self.status = if protocol == Protocol::Grpc && self.status != 200 { 9 } else { 0 };
            self.framing = Framing::Length;
        }
        self.reads_on &= self.early && matches!(server, Server::Node | Server::Go);
        if self.reads_on {
            // Go ends its chunks only when the handler returns.
            let has_chunks = server == Server::Node && self.framing != Framing::Length;
            self.framing = if has_chunks { Framing::Chunks } else { Framing::Length };
            (self.status, self.down) = (202, self.down.min(KB));
        } else if self.early && protocol == Protocol::Http {
            (self.status, self.down, self.client_write) = (401, self.down.min(KB), None);
        }
        if self.early || [Protocol::Grpc, Protocol::Redis].contains(&protocol) {
            self.break_at = None;
        }
        let sends_trailers = matches!(server, Server::Node | Server::Go) && self.framing == Framing::Chunks;
        self.trailer &= protocol == Protocol::Grpc || (sends_trailers && !self.http_1_0 && self.break_at.is_none());
        self.reset &= self.break_at.is_some();
    }
}

/// Calls that one client makes to one server at the same time.
pub(super) struct Round {
    pub number: usize,
    pub client: Client,
    pub server: Server,
    pub scripts: Vec<Script>,
}

impl Round {
    pub(super) fn draw(number: usize, (client, server): (Client, Server), rng: &mut StdRng) -> Self {
        let is_burst = rng.random_bool(0.4);
        // Each call of some programs takes a process.
        let most = if client.is_command() || server == Server::Gunicorn {
            24
        } else {
            500
        };
        let many = ((most / 8).max(12), 600 * KB);
        let (count, largest) = match is_burst {
            true => (rng.random_range(most * 3 / 4..=most), 4 * KB),
            false => pick(rng, &[(2, 12_000 * KB), (6, 3000 * KB), many, many]),
        };
        let mut rate = || pick(rng, &[0.0, 0.2, 0.9]);
        let [uploads, chunked, close, http_1_0, cancels, early, delays, breaks, trailers, errors] = [(); 10].map(|()| rate());
        let pauses = [(); 4].map(|()| if is_burst { 0.0 } else { rate() });
        let longest_delay = (ROUND_MS * server.concurrency() / count).min(2000) as u64;
        let mut draw = || {
            let (up, down) = (rng.random_bool(uploads).then(|| size(rng, largest)), size(rng, largest));
            let mut pause = |index: usize, size: usize| rng.random_bool(pauses[index]).then(|| Pause::draw(rng, size));
            let (client_write, server_read) = (up.and_then(|up| pause(0, up)), up.and_then(|up| pause(1, up)));
            let (server_write, client_read) = (pause(2, down), pause(3, down));
            let cancel = rng.random_bool(if is_burst { cancels } else { cancels / 3.0 });
            let is_slow = cancel || rng.random_bool(delays);
            let mut script = Script {
                chunked: up.is_some() && rng.random_bool(chunked),
                close: rng.random_bool(close),
                http_1_0: rng.random_bool(http_1_0 / 2.0),
                cancel: cancel.then(|| rng.random_range(100..800)),
                early: rng.random_bool(early / 2.0),
                reads_on: rng.random_bool(0.5),
                delay: if is_slow {
                    rng.random_range(longest_delay / 2..=longest_delay)
                } else {
                    0
                },
                status: if rng.random_bool(errors / 2.0) { 500 } else { 200 },
                framing: pick(rng, &[Framing::Length, Framing::Length, Framing::Chunks, Framing::Close]),
                trailer: rng.random_bool(trailers),
                break_at: (down > 0 && rng.random_bool(breaks / 3.0)).then(|| rng.random_range(0..down) * pick(rng, &[0, 1, 1, 1])),
                reset: rng.random_bool(0.5),
                up,
                down,
                client_write,
                client_read,
                server_read,
                server_write,
            };
            script.fit(client, server);
            script
        };
        Self {
            number,
            client,
            server,
            scripts: Vec::from_iter((0..count).map(|_| draw())),
        }
    }
}

impl Pause {
    /// Draws a pause. Half of them are near the end of the body, when the rest of it fits into the buffers on its way.
    fn draw(rng: &mut StdRng, size: usize) -> Self {
        let first = size.saturating_sub(pick(rng, &[usize::MAX, 400 * KB]));
        Self {
            at: rng.random_range(first..size.max(1)),
            ms: pick(rng, &[100, 1500, 2200]),
        }
    }
}

fn size(rng: &mut StdRng, largest: usize) -> usize {
    let limit = pick(rng, &[0, KB, largest, largest, largest, largest]);
    rng.random_range(limit / 3..=limit)
}

fn pick<T: Copy>(rng: &mut StdRng, all: &[T]) -> T {
    *all.choose(rng).expect("the list is not empty")
}

/// Returns the first bytes of the text that all bodies have.
pub(super) fn body(size: usize) -> Vec<u8> {
    let line = Vec::from_iter((b'a'..=b'z').cycle().take(250).chain(*b"\n"));
    let mut body = line.repeat(size.div_ceil(line.len()));
    body.truncate(size);
    body
}
