//! Tests of the whole system, and of the tools that test it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod bench;
mod check;
mod gui;
mod machines;
mod no_timer_on_the_path;
mod orderly_stop;
mod providers;
mod released;
mod rollouts;
mod scale;
mod scenarios;
mod traffic;
mod zone_nodes;

/// The first of ten addresses for test number `test`. Test runs at the same time do not meet.
fn address(test: u8) -> std::net::Ipv4Addr {
    [127, u8::try_from(192 + std::process::id() % 60).unwrap(), 221, 10 * test].into()
}
