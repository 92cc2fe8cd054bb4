//! The description of a call, and its result as the caller saw it.
use http::{HeaderMap, HeaderName, Method};
use tokio::time::{Duration, Instant};
use tonic::Code;

use crate::patience;

/// The size of a request or response body, and the pauses between its chunks. All bytes of the body are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpBodyProfile {
    pub(super) chunks: usize,
    pub(super) chunk_size: usize,
    pub(super) pause: Duration,
}

impl HttpBodyProfile {
    /// Describes a body of `size` bytes that is sent at once. In gRPC it is one message.
    pub fn bytes(size: usize) -> Self {
        Self::chunks(1, size, Duration::ZERO)
    }

    /// Describes a body of several chunks, with a pause before each. In gRPC each chunk is one message of a stream.
    pub fn chunks(chunks: usize, chunk_size: usize, pause: Duration) -> Self {
        Self { chunks, chunk_size, pause }
    }

    pub(super) fn size(self) -> usize {
        self.chunks * self.chunk_size
    }
}

/// Describes a call. The default is a GET, a unary gRPC call or one TCP exchange, with an answer of 16 bytes.
#[derive(Clone, Debug)]
pub struct CallSpec {
    pub(super) method: Method,
    pub(super) path: Option<String>,
    pub(super) headers: HeaderMap,
    pub(super) upload: HttpBodyProfile,
    pub(super) download: HttpBodyProfile,
    pub(super) deadline: Duration,
    pub(super) is_stalled: bool,
}

impl Default for CallSpec {
    fn default() -> Self {
        Self {
            method: Method::GET,
            path: None,
            headers: HeaderMap::new(),
            upload: HttpBodyProfile::bytes(0),
            download: HttpBodyProfile::bytes(16),
            deadline: patience::deadline(),
            is_stalled: false,
        }
    }
}

impl CallSpec {
    /// Describes a call that sends a body. In HTTP, the call is a POST.
    pub fn post(upload: HttpBodyProfile) -> Self {
        Self {
            method: Method::POST,
            upload,
            ..Self::default()
        }
    }

    /// Asks the server to answer with this body.
    pub fn download(self, download: HttpBodyProfile) -> Self {
        Self { download, ..self }
    }

    /// Sets the path. Servers answer all paths. Default: `/`, in gRPC `/ursa.test.Workload/Call`. A TCP caller refuses a call with a path.
    pub fn path(self, path: &str) -> Self {
        let path = Some(path.to_owned());
        Self { path, ..self }
    }

    /// Sets the HTTP method. A gRPC call is always a POST.
    pub fn method(self, method: &str) -> Self {
        let method = method.parse().expect("a valid method");
        Self { method, ..self }
    }

    /// Adds a header, or gRPC metadata. `host` sets the authority. A TCP caller refuses a call with headers.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        let name: HeaderName = name.parse().expect("a valid header name");
        self.headers.append(name, value.parse().expect("a valid header value"));
        self
    }

    /// Makes the caller read nothing of the answer's body, until the deadline ends the call.
    pub fn stalled(self) -> Self {
        Self { is_stalled: true, ..self }
    }

    /// Sets the time after which the caller gives up, from connecting to the answer's last byte. Default: [`patience::deadline`].
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }
}

/// The reason why a caller got no complete answer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallFailure {
    /// The connection was refused.
    Refused,
    /// The call's deadline passed.
    Timeout,
    /// The peer reset the TCP connection before the answer began.
    Reset,
    /// The peer closed the connection or the HTTP/2 stream before the answer began.
    Closed,
    /// The HTTP/2 connection has ended, and the peer has not taken the request. A caller repeats the call, or reports `Closed`.
    Unprocessed,
    /// The answer began and broke off, or its body did not have the size that the call asked for.
    Incomplete,
    /// Any other error, with its message: for example no route to the host, or an answer in another protocol.
    Other(String),
}

/// The result of one call, as the caller saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedCall {
    /// The name of the server that answered. `None` if there was no answer, or if a proxy generated the answer.
    pub instance: Option<String>,
    /// The path that the server saw, after any rewrite. `None` in TCP, and if no server answered.
    pub path: Option<String>,
    /// The HTTP status, which gRPC calls have too. `None` for a TCP call, or if no headers arrived.
    pub status: Option<u16>,
    /// The gRPC status, from the headers or the trailers.
    pub grpc_status: Option<Code>,
    /// The reason why no complete answer arrived. An answer with an error status is complete.
    pub failure: Option<CallFailure>,
    /// Number of body bytes that arrived. For gRPC, only the payload of complete messages counts.
    pub bytes: usize,
    /// The time at which the call began.
    pub started: Instant,
    /// The time from the beginning to the last byte or the failure.
    pub duration: Duration,
}

impl ObservedCall {
    /// Returns whether the call succeeded: the whole answer arrived, any HTTP status is 2xx, and any gRPC status is OK.
    pub fn is_ok(&self) -> bool {
        self.failure.is_none()
            && self.status.is_none_or(|status| (200..300).contains(&status))
            && self.grpc_status.is_none_or(|code| code == Code::Ok)
    }
}
