//! Tests of the whole store that need its private items. They are not optimised, so tests that move much data belong in `tests/it`.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests of concurrent callers")]
mod bench;
mod core_ends;
mod crash;
mod early;
mod key_exchange;
mod peer_calls;
mod serve;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../../tests/it/support/mod.rs"]
mod support;

pub(crate) use support::*;
