//! Applications for tests of a mesh: servers that fail on command, and callers that record each result.
//!
//! A [`Server`] is one named instance. A [`Caller`] makes a [`Call`], once or repeatedly, and records an [`Outcome`] for each. The call
//! specifies the size of the response and how fast it is sent. A [`Fault`] sets how the server fails. Callers never retry.
//!
//! Servers and callers stay on the runtime that started them. To put one on a simulated host, start it with
//! [`Host::run`](crate::links::Host::run).
//!
//! ```ignore
//! let server = west.run(Server::start("backend-1", Protocol::Grpc, west.socket(9000))).await;
//! let caller = east.run(Caller::start(Protocol::Grpc, server.address())).await;
//! server.fail(Fault::GrpcStatus(Code::Internal));
//! assert_eq!(caller.call(Call::default()).await.grpc_status, Some(Code::Internal));
//! ```
pub use tonic::Code;

pub use self::call::{Body, Call, Failure, Outcome};
pub use self::caller::{Caller, SteadyCalls};
pub use self::instance::{Fault, Request};
pub use self::server::Server;

mod call;
mod caller;
mod connection;
mod http_server;
mod instance;
mod server;
mod tcp_server;
mod wire;

/// The protocol of a server or a caller. A server for HTTP/1.1, HTTP/2 or gRPC answers all three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 without TLS, with prior knowledge.
    Http2,
    /// gRPC. Each chunk of a [`Body`] is one message, so a body with several chunks makes a streaming call.
    Grpc,
    /// TCP, where the client speaks first.
    Tcp,
    /// TCP, where the client waits for the server's greeting, as in MySQL or SMTP.
    TcpServerFirst,
}

impl Protocol {
    /// All protocols, for tests that iterate over them.
    pub const ALL: [Self; 5] = [Self::Http1, Self::Http2, Self::Grpc, Self::Tcp, Self::TcpServerFirst];

    /// Returns whether the protocol is plain TCP, which has no headers and no status.
    pub fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp | Self::TcpServerFirst)
    }
}
