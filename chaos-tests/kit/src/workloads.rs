//! Applications for tests of a mesh: servers that fail on command, and callers that record each result.
//!
//! A [`WorkloadServer`] is one named instance. A [`WorkloadClient`] makes a [`CallSpec`], once or repeatedly, and records an [`ObservedCall`] for each. The call
//! specifies the size of the response and how fast it is sent. A [`ServerFault`] sets how the server fails. Callers never retry.
//!
//! Servers and callers stay on the runtime that started them. To put one on a simulated host, start it with
//! [`NamespacedHost::run`](crate::links::NamespacedHost::run).
//!
//! ```ignore
//! let server = west.run(WorkloadServer::start("backend-1", WorkloadProtocol::Grpc, west.socket(9000))).await;
//! let caller = east.run(WorkloadClient::start(WorkloadProtocol::Grpc, server.address())).await;
//! server.fail(ServerFault::GrpcStatus(Code::Internal));
//! assert_eq!(caller.call(CallSpec::default()).await.grpc_status, Some(Code::Internal));
//! ```
pub use tonic::Code;

pub use self::call::{CallFailure, CallSpec, HttpBodyProfile, ObservedCall};
pub use self::caller::{PeriodicCallsHandle, WorkloadClient};
pub use self::instance::{ReceivedRequest, ServerFault};
pub use self::server::WorkloadServer;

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
pub enum WorkloadProtocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 without TLS, with prior knowledge.
    Http2,
    /// gRPC. Each chunk of a [`HttpBodyProfile`] is one message, so a body with several chunks makes a streaming call.
    Grpc,
    /// TCP, where the client speaks first.
    Tcp,
    /// TCP, where the client waits for the server's greeting, as in MySQL or SMTP.
    TcpServerFirst,
}

impl WorkloadProtocol {
    /// All protocols, for tests that iterate over them.
    pub const ALL: [Self; 5] = [Self::Http1, Self::Http2, Self::Grpc, Self::Tcp, Self::TcpServerFirst];

    /// Returns whether the protocol is plain TCP, which has no headers and no status.
    pub fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp | Self::TcpServerFirst)
    }
}
