//! How other threads wake a connection.

use std::sync::Arc;

/// The peer that a TCP proxy writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Client,
    Server,
}

/// Why a connection is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Reset,
    /// The port's callers have changed.
    Review,
    /// It is time to look at the socket whose data has ended.
    Tick(Side),
}

impl Event {
    pub const ALL: [Self; 4] = [Self::Reset, Self::Review, Self::Tick(Side::Client), Self::Tick(Side::Server)];
}

/// Passes an event to a connection's thread, from any thread. It does nothing once the connection is closed.
pub type Waker = Arc<dyn Fn(Event) + Send + Sync>;
