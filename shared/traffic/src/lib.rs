//! What proxies count of their calls: who calls whom, how often, how that ends, how long it takes; which calls got worse, and which change did it.
//! Pure: no clock, no input or output.
//!
//! ```text
//! Envoy's counters -> [`Report`] of one proxy -> [`Ledger`] of a zone -> [`Window`] -> [`Picture`] that users see
//!                                                  |-> [`history`] of minutes and hours -> [`Window`] -> [`Picture`], [`timeline`]
//!                             [`alarm`] per edge <-+-> [`Findings`] -> [`alarms`] that users see, with their [`cause`]
//! ```
//! The caller's side counts: only there connections that fail are seen, and the proxy's token proves who it is.

pub mod alarm;
pub mod alarms;
pub mod cause;
pub mod counts;
pub mod edge;
pub mod history;
pub mod latency;
pub mod ledger;
pub mod lookout;
pub mod picture;
pub mod report;
pub mod timeline;

pub use counts::Counts;
pub use edge::{Callee, Caller, Edge};
pub use latency::Latency;
pub use ledger::{Ledger, Window};
pub use lookout::Findings;
pub use picture::{Picture, Query};
pub use report::Report;
