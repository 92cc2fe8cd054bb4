//! Finds the commit that a release is built from. It comes from `URSA_COMMIT`, which `make` sets for packages and images, or from the name of the
//! folder that `cargo install --git` uses (`…/checkouts/NAME/COMMIT/…`). A build from a working tree names no commit, because nothing would trigger a
//! rebuild when the commit changes.
use std::env;

#[allow(clippy::disallowed_methods, reason = "cargo tells a build script its folder by the environment")]
fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=URSA_COMMIT");
    let folder = env::var("CARGO_MANIFEST_DIR").unwrap_or_default();
    let of_checkout = folder.split("/checkouts/").nth(1).and_then(|rest| rest.split('/').nth(1));
    let given = env::var("URSA_COMMIT").ok().or_else(|| of_checkout.map(str::to_owned));
    let commit = given.filter(|commit| !commit.is_empty() && commit.bytes().all(|digit| digit.is_ascii_hexdigit()));
    // Cargo trims trailing spaces from the value of an environment variable, so put the separator `, ` before the commit.
    let from = commit.map_or_else(String::new, |commit| format!(", commit {commit}"));
    println!("cargo:rustc-env=URSA_BUILT_FROM={from}");
}
