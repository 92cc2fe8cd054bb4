//! The client of a control plane's REST API: the [`RestConnection`], and every [`AdminChangeRequest`] that more than one program requests.
//!
//! Each program chooses its own server, credentials and retry policy. It also formats its own message when the control plane rejects a
//! request.

mod change;
mod connection;

pub use change::{AdminChangeRequest, part};
pub use connection::{BufferedRequest, CONNECT_TIMEOUT, Error, RESPONSE_TIMEOUT, RestConnection, request, server_name};
