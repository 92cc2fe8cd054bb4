use std::{cell::Cell, collections::VecDeque};

use super::*;

const UPLOAD: &str = "POST / HTTP/1.1\r\ncontent-length: 4\r\n\r\nab";
const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\ncontent-length: 2\r\n\r\nok";
const DECLINED: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\ncontent-length: 2\r\n\r\nok";
const ID: u64 = 7;

/// A server whose next reads and writes the test decides. An empty text is the end of its data.
#[derive(Default)]
struct Fake {
    incoming: RefCell<VecDeque<Result<&'static str, ErrorKind>>>,
    codec: RefCell<Vec<u8>>,
    unwritten: Cell<&'static str>,
    error: Cell<Option<ErrorKind>>,
    is_woken: Cell<bool>,
}

impl EnvoySocket for Fake {
    fn read_to_buffer(&self) -> io::Result<usize> {
        let mut bytes = [0; 999];
        self.read(&mut bytes).inspect(|count| self.add_to_buffer(&bytes[..*count]))
    }
    fn read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut incoming = self.incoming.borrow_mut();
        let text = incoming.pop_front().unwrap_or(Err(ErrorKind::WouldBlock))?;
        incoming.extend(text.is_empty().then_some(Ok("")));
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(text.len())
    }
    fn add_to_buffer(&self, bytes: &[u8]) {
        self.codec.borrow_mut().extend(bytes);
    }
    fn is_buffer_full(&self) -> bool {
        false
    }
    fn read_again(&self) {
        self.is_woken.set(true);
    }
    fn write(&self, mut written: impl FnMut(&[u8])) -> io::Result<usize> {
        self.take_error().map_or(Ok(()), Err)?;
        let text = self.unwritten.take();
        written(text.as_bytes());
        Ok(text.len())
    }
    fn discard_unwritten(&self) {
        self.unwritten.take();
    }
    fn end_writing(&self) {}
    fn take_error(&self) -> Option<io::Error> {
        self.error.take().map(Into::into)
    }
}

struct Exchange(ServerSocket, Fake);

impl Exchange {
    fn after(request: &'static str) -> Self {
        let mut exchange = Self(ServerSocket::default(), Fake::default());
        exchange.0.connected(ID);
        assert!(!exchange.write(request));
        exchange
    }

    /// Returns whether the socket asks for a read.
    fn write(&mut self, text: &'static str) -> bool {
        self.1.unwritten.set(text);
        self.0.write(&self.1, false);
        assert_eq!(self.1.unwritten.get(), "");
        self.1.is_woken.take()
    }

    /// Returns what the codec gets.
    fn read(&mut self, incoming: &[Result<&'static str, ErrorKind>]) -> (String, ReadEnd) {
        self.1.incoming.borrow_mut().extend(incoming);
        let (count, end) = self.0.read(&self.1);
        let text = String::from_utf8(self.1.codec.take()).unwrap();
        assert_eq!(count, text.len());
        (text, end)
    }
}

#[test]
fn end_of_an_early_success_waits_for_the_upload() {
    let chunks = "HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n";
    let mut exchange = Exchange::after("");
    for response in [ACCEPTED, chunks, "HTTP/1.1 204 No Content\r\n\r\n"] {
        let (start, last) = response.split_at(response.len() - 1);
        exchange.write(UPLOAD);
        assert_eq!(exchange.read(&[Ok(response)]), (start.into(), ReadEnd::Open));
        assert!(!exchange.write("c"));
        assert!(exchange.write("d"));
        assert_eq!(exchange.read(&[]), (last.into(), ReadEnd::Open));
    }
}

#[test]
fn refusals_streams_and_timely_responses_pass_at_once() {
    for (request, response) in [
        (UPLOAD, "HTTP/1.1 401 No\r\ncontent-length: 2\r\n\r\nno"),
        (UPLOAD, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n"),
        (UPLOAD, "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nab"),
        (UPLOAD, "no HTTP\r\n\r\n"),
        ("GET / HTTP/1.1\r\n\r\n", ACCEPTED),
        ("GET / HTTP/1.1\r\nupgrade: websocket\r\n\r\nPOST ", ACCEPTED),
    ] {
        let found = Exchange::after(request).read(&[Ok(response), Ok("")]);
        assert_eq!(found, (response.into(), ReadEnd::Ended));
    }
}

#[test]
fn server_that_half_closes_gets_the_upload() {
    for response in [ACCEPTED, "HTTP/1.0 200 OK\r\n\r\nok"] {
        let mut exchange = Exchange::after(UPLOAD);
        assert_eq!(exchange.read(&[Ok(response), Ok("")]).1, ReadEnd::Open);
        assert!(exchange.write("cd"));
        assert_eq!(exchange.read(&[]).1, ReadEnd::Ended);
    }
}

#[test]
fn success_of_a_server_that_has_gone_stays_incomplete() {
    for (response, seen) in [
        (ACCEPTED, &ACCEPTED[..ACCEPTED.len() - 1]),
        ("HTTP/1.0 200 OK\r\n\r\nok", "HTTP/1.0 200 OK\r\n\r\nok"),
    ] {
        for (pending, end) in [(Some(ErrorKind::BrokenPipe), Ok("")), (None, Err(ErrorKind::ConnectionReset))] {
            let mut exchange = Exchange::after(UPLOAD);
            exchange.1.error.set(pending);
            assert_eq!(exchange.read(&[Ok(response), end]), (seen.into(), ReadEnd::Reset));
            assert_eq!(server_state(ID), Some(ServerState::Broken));
        }
    }
}

#[test]
fn server_that_announces_its_close_may_decline_the_upload() {
    for response in [DECLINED, "HTTP/1.1 200 OK\r\nconnection: te, Close\r\n\r\nok"] {
        let mut exchange = Exchange::after(UPLOAD);
        exchange.1.error.set(Some(ErrorKind::BrokenPipe));
        assert_eq!(exchange.read(&[Ok(response), Ok("")]), (response.into(), ReadEnd::Ended));
        assert_eq!(server_state(ID), Some(ServerState::Sound));
    }
}

#[test]
fn failed_write_does_not_hide_the_response() {
    for (response, state) in [("HTTP/1.1 401 No\r\n\r\nno", ServerState::Sound), (DECLINED, ServerState::Broken)] {
        let mut exchange = Exchange::after(UPLOAD);
        exchange.1.error.set(Some(ErrorKind::ConnectionReset));
        assert!(exchange.write("c"));
        assert_eq!(exchange.read(&[Ok(response), Ok("")]), (response.into(), ReadEnd::Reset));
        assert_eq!(server_state(ID), Some(state));
    }
}

#[test]
fn reset_is_noted_until_the_connection_is_gone() {
    let mut exchange = Exchange::after("GET / HTTP/1.1\r\n\r\n");
    let found = exchange.read(&[Ok("HTTP/1.1 500 Oh\r\n\r\nhalf"), Err(ErrorKind::ConnectionReset)]);
    assert_eq!((found.1, server_state(ID)), (ReadEnd::Reset, Some(ServerState::Broken)));
    drop(exchange);
    assert_eq!(server_state(ID), None);
    let _http2 = Exchange::after("PRI * HTTP/2.0\r\n\r\n");
    assert_eq!(server_state(ID), None);
}

#[test]
fn bytes_after_an_early_success_stay_in_the_kernel() {
    let mut exchange = Exchange::after(UPLOAD);
    exchange.read(&[Ok(ACCEPTED), Ok("\r\n"), Ok("more")]);
    assert_eq!(exchange.1.incoming.borrow().len(), 1);
    assert!(exchange.write("cd"));
    assert_eq!(exchange.read(&[]).0, "k\r\nmore");
}
