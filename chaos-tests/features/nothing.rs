//! This package has no code. It only enables the dependency features that the whole workspace enables.
//!
//! Cargo unifies the features of the packages that one command selects. So `cargo test -p ursa-policy` recompiles many dependencies with
//! fewer features, while `cargo test -p ursa-policy -p ursa-features` recompiles none. `make check` relies on this, and a test in
//! `chaos-tests/fences` checks it. Source: <https://doc.rust-lang.org/cargo/reference/resolver.html#features>.

fn main() {}
