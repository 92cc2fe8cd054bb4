//! The client of a control plane's REST API: the [`Connection`], and every [`Change`] that more than one program requests.
//!
//! Each program chooses its own server, credentials and retry policy. It also formats its own message when the control plane rejects a
//! request.

mod change;
mod connection;

pub use change::{Change, part};
pub use connection::{CONNECT, Connection, Error, RESPONSE_TIMEOUT, Request, request, server_name};
