//! Certificates and tokens: CAs, SPIFFE X.509-SVIDs, trust bundles, RS256 tokens that are compatible with Kuma's, and the certificates of a cluster's
//! nodes. Also files that are encrypted to recipients ([`age`]).
//!
//! This crate uses random numbers, but no clock, disk or network. The time is always a parameter. Private keys never appear in Debug output. Keys and
//! CAs are stored as secrets in the store; the servers' own TLS is in ursa-runtime.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod age;
pub mod ca;
pub mod node;
pub mod server;
pub mod spiffe;
pub mod subject;
pub mod token;
pub mod trust;

mod path;
mod text;

pub use ca::{CaMaterial, CertificateAuthority, KeyType, Svid, renew_at};
pub use spiffe::{SpiffeId, TrustDomain};
pub use trust::{TrustBundle, TrustBundles, TrustedCa};
