//! Streams: watched lists and events.
pub(crate) mod events;
pub(crate) mod feed;
pub(crate) mod follow;
mod position;
pub(crate) mod watch;
