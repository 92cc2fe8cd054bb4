//! Reads facts from the messages that earlier releases have stored, which have no field for them. Those texts cannot change any more.
//!
//! Do not add a message of the present release: give its sender a field or a variant. Each source is a file of the named release.

/// Whether a condition of a MeshIdentity says that the release lacked its provider. Source: 0.2, `zone-cp/src/derive/authority.rs`.
pub fn lacked_provider(message: &str) -> bool {
    message.ends_with("does not exist here; the provider Bundled does")
}
