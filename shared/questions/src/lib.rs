//! The questions that a control plane asks its zones and proxies, and their answers. Nothing here is stored.
//!
//! - [`question`]: the questions, and the trait that answers them.
//! - [`survey`]: asks all zones one question.
//! - [`in_effect`]: which proxies run a change.
//! - [`upgrade`]: gives proxies a new version.

pub mod in_effect;
pub mod question;
pub mod survey;
pub mod upgrade;
