//! The version text of every program.

/// The text for `--version`: the version, the commit of a release, and the newest feature level that this build knows (docs/operate/upgrade.md).
pub const TEXT: &str = concat!(env!("CARGO_PKG_VERSION"), " (feature level 4", env!("URSA_BUILT_FROM"), ")");
