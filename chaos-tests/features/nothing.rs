//! This package has no code. It asks for the features that the whole workspace asks for.
//!
//! Cargo unites the features of the packages that one command selects. So `cargo test -p ursa-policy` compiles many dependencies again, with fewer
//! features, and `cargo test -p ursa-policy -p ursa-features` compiles none. `make check` relies on this, and a fence checks it.
//! Source: <https://doc.rust-lang.org/cargo/reference/resolver.html#features>.

fn main() {}
