//! The HTTP filter, which is the last before the router. It lets no call end as a success that has lost bytes.

use std::{
    cell::Cell,
    rc::{Rc, Weak},
};

use crate::{
    connection::{self, CallRegistration, Resettable},
    framing::number,
    ports::Admission,
    socket::{ServerState, follows_a_server, server_state},
};

/// The starts of the content types of protocols in which the end of the response ends the request too.
/// Source: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>; <https://connectrpc.com/docs/protocol>.
const DUPLEX_TYPES: [&[u8]; 2] = [b"application/grpc", b"application/connect+"];

/// A request or a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    Request,
    Response,
}

/// An HTTP stream of Envoy. After the stream's end, the methods do nothing.
pub trait EnvoyCall: 'static {
    fn header(&self, of: Message, name: &str) -> Option<Vec<u8>>;
    fn has_header(&self, of: Message, name: &str) -> bool;
    /// Returns the size of the piece of a body that is passing.
    fn piece_size(&self, of: Message) -> usize;
    /// Returns the client's protocol, such as `HTTP/1.1`.
    fn protocol(&self) -> Vec<u8>;
    fn client_connection(&self) -> Option<u64>;
    fn server_connection(&self) -> u64;
    /// Returns the first URI of the server's certificate.
    fn server_identity(&self) -> Vec<u8>;
    /// Returns the callers that the call's route admits.
    fn admission(&self) -> Option<Admission>;
    /// Whether the client has got the start of the response, but not its end.
    fn is_response_unfinished(&self) -> bool;
    fn reset(&self);
}

/// What Envoy does with a part of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Pass,
    /// The filter has reset the stream.
    Stop,
}

/// One call. It takes a single allocation, because those are much of the filter's cost.
pub struct Call<E> {
    pub envoy: E,
    itself: Weak<Self>,
    /// The bytes of the request's body so far. It is `None` once the request has ended.
    uploaded: Cell<Option<u64>>,
    response: Cell<Option<RunningResponse>>,
    registration: Cell<Option<CallRegistration>>,
}

#[derive(Clone, Copy)]
struct RunningResponse {
    /// Whether only the end of the server's connection marks the response's end.
    ends_with_connection: bool,
    /// Set for a success that came during its upload: the bytes after which the client has the whole body.
    early_rest: Option<u64>,
}

impl<E: EnvoyCall> Resettable for Call<E> {
    fn reset(&self) {
        self.envoy.reset();
    }
}

impl<E: EnvoyCall> Call<E> {
    pub fn new(envoy: E) -> Rc<Self> {
        Rc::new_cyclic(|itself| Self {
            envoy,
            itself: itself.clone(),
            uploaded: Cell::default(),
            response: Cell::default(),
            registration: Cell::default(),
        })
    }

    pub fn on_request_headers(&self, is_end: bool) {
        self.uploaded.set((!is_end).then_some(0));
        if let Some(admission) = self.envoy.admission()
            && let Some(id) = self.envoy.client_connection()
        {
            self.registration.set(connection::register_call(id, self.itself.clone(), admission));
        }
    }

    pub fn on_request_body(&self, is_end: bool) {
        let before = self.uploaded.get().filter(|_| !is_end);
        self.uploaded
            .set(before.map(|before| before.saturating_add(self.envoy.piece_size(Message::Request) as u64)));
    }

    pub fn on_response_headers(&self, is_end: bool) -> Verdict {
        let is_early = self.uploaded.get().is_some() && self.status().is_some_and(|status| (200..300).contains(&status));
        let lacks = |name| !self.envoy.has_header(Message::Response, name);
        self.response.set(Some(RunningResponse {
            ends_with_connection: !is_end && follows_a_server() && lacks("content-length") && lacks("transfer-encoding"),
            early_rest: is_early.then(|| self.length(Message::Response).unwrap_or(u64::MAX)),
        }));
        self.pass(0, is_end)
    }

    pub fn on_response_body(&self, is_end: bool) -> Verdict {
        let is_counted = self.response.get().is_some_and(|response| response.early_rest.is_some());
        self.pass(if is_counted { self.envoy.piece_size(Message::Response) } else { 0 }, is_end)
    }

    /// Decides about the next `size` bytes of the response.
    fn pass(&self, size: usize, is_end: bool) -> Verdict {
        let Some(mut response) = self.response.get() else {
            return Verdict::Pass;
        };
        response.early_rest = response.early_rest.map(|rest| rest.saturating_sub(size as u64));
        let is_broken = is_end && response.ends_with_connection && self.server() == Some(ServerState::Broken);
        if is_broken || (response.early_rest.is_some_and(|rest| is_end || rest == 0) && self.cuts_upload()) {
            self.envoy.reset();
            return Verdict::Stop;
        }
        self.response.set((!is_end).then_some(response));
        Verdict::Pass
    }

    /// Whether Envoy would cut an upload that the server may still be reading, if the response ended now.
    fn cuts_upload(&self) -> bool {
        let header = |name| self.envoy.header(Message::Request, name).unwrap_or_default();
        let has_body = || !matches!(&header(":method")[..], b"GET" | b"HEAD" | b"CONNECT");
        let lacks_bytes = |uploaded| self.length(Message::Request).map_or_else(has_body, |length| uploaded < length);
        // The socket ends a success early only if the server has declined the rest. A proxy of the mesh has decided the same for its own server.
        let is_decided = || self.server().is_some() || self.envoy.server_identity().starts_with(b"spiffe://");
        let is_duplex = || DUPLEX_TYPES.iter().any(|start| header("content-type").starts_with(start));
        // Without a server, the proxy itself has answered.
        self.uploaded.get().is_some_and(lacks_bytes) && self.envoy.server_connection() != 0 && !is_decided() && !is_duplex()
    }

    /// Ends the call. Envoy closes an HTTP/1 connection in order after a broken response, and only a missing last chunk tells every client.
    /// Source: Envoy, `ConnectionManagerImpl::doEndStream` in `source/common/http/conn_manager_impl.cc`.
    pub fn on_complete(&self) {
        self.registration.take();
        if self.response.take().is_none() {
            return;
        }
        let lacks_chunks = match &self.envoy.protocol()[..] {
            b"HTTP/1.0" => true,
            b"HTTP/1.1" => self.envoy.has_header(Message::Response, "content-length"),
            _ => false,
        };
        if lacks_chunks && self.status() != Some(101) && self.envoy.is_response_unfinished() {
            self.envoy.client_connection().inspect(|id| connection::reset_soon(*id));
        }
    }

    fn server(&self) -> Option<ServerState> {
        server_state(self.envoy.server_connection())
    }

    fn status(&self) -> Option<u64> {
        number(&self.envoy.header(Message::Response, ":status")?, 10)
    }

    fn length(&self, of: Message) -> Option<u64> {
        number(&self.envoy.header(of, "content-length")?, 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        event::Event,
        socket::set_server_state,
        testing::{FakeCall, FakeConnection, SERVER},
    };

    /// Starts a call whose request and response have these headers. Each piece of a body has two bytes.
    fn call(request: &'static str, response: &'static str) -> (Rc<Call<Rc<FakeCall>>>, Rc<FakeCall>) {
        let envoy = Rc::new(FakeCall::new(request, response));
        let call = Call::new(envoy.clone());
        call.on_request_headers(request.is_empty());
        (call, envoy)
    }

    #[test]
    fn reset_breaks_only_a_response_that_ends_with_its_connection() {
        for (state, response, wanted) in [
            (ServerState::Broken, ":status=200", Verdict::Stop),
            (ServerState::Broken, ":status=200 content-length=2", Verdict::Pass),
            (ServerState::Broken, ":status=200 transfer-encoding=chunked", Verdict::Pass),
            (ServerState::Sound, ":status=200", Verdict::Pass),
        ] {
            set_server_state(SERVER, Some(state));
            let (call, envoy) = call("", response);
            assert_eq!([call.on_response_headers(false), call.on_response_body(false)], [Verdict::Pass; 2]);
            assert_eq!(call.on_response_body(true), wanted, "{response}");
            assert_eq!(envoy.is_reset.get(), wanted == Verdict::Stop);
        }
    }

    #[test]
    fn early_success_fails_only_if_it_would_cut_an_upload() {
        let (post, success) = (":method=POST content-length=4", ":status=202 content-length=2");
        for (request, response, server, identity, wanted) in [
            (post, success, None, "", Verdict::Stop),
            (":method=PUT", success, None, "", Verdict::Stop),
            (post, ":status=401 content-length=2", None, "", Verdict::Pass),
            (post, ":status=200 content-length=4", None, "", Verdict::Pass),
            (post, success, Some(ServerState::Sound), "", Verdict::Pass),
            (post, success, None, "spiffe://a/b", Verdict::Pass),
            (":method=POST content-length=2", success, None, "", Verdict::Pass),
            (":method=GET", success, None, "", Verdict::Pass),
            (":method=POST content-type=application/grpc+proto", success, None, "", Verdict::Pass),
        ] {
            set_server_state(SERVER, server);
            let (call, envoy) = call(request, response);
            envoy.identity.set(identity);
            call.on_request_body(false);
            assert_eq!(call.on_response_headers(false), Verdict::Pass);
            assert_eq!(call.on_response_body(false), wanted, "{request} {response}");
        }
        let (call, _) = call(post, ":status=200");
        call.on_response_headers(false);
        call.on_request_body(true);
        assert_eq!(call.on_response_body(true), Verdict::Pass, "the upload has ended meanwhile");
    }

    #[test]
    fn broken_response_resets_a_connection_that_has_no_chunks() {
        for (protocol, response, is_unfinished, wanted) in [
            ("HTTP/1.0", ":status=200", true, true),
            ("HTTP/1.1", ":status=200 content-length=9", true, true),
            ("HTTP/1.1", ":status=200", true, false),
            ("HTTP/2", ":status=200 content-length=9", true, false),
            ("HTTP/1.1", ":status=101 content-length=0", true, false),
            ("HTTP/1.1", ":status=200 content-length=9", false, false),
        ] {
            let (connection, client) = FakeConnection::open("http", "", "");
            let (call, envoy) = call("", response);
            envoy.protocol.set(protocol);
            envoy.is_unfinished.set(is_unfinished);
            call.on_response_headers(false);
            call.on_complete();
            assert_eq!(client.is_held_open.get(), wanted, "{protocol} {response}");
            if wanted {
                assert_eq!(client.run_next_event(&connection), Event::Reset);
                assert!(client.is_reset.get());
            }
        }
    }
}
