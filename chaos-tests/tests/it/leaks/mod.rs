//! Tests the table of credentials in `SECURITY.md`: each credential gives only what its row says, and nothing after it was ended.
mod ended;
mod findings;
pub mod site;
mod streams;
mod sweep;
mod tokens;
mod zones;
