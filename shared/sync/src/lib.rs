//! Zone sync for global and zone control planes. It implements Kuma's discovery service (KDS), and is identical on the wire. The protocol logic is
//! in state machines without I/O, which the stream tasks drive.
//!
//! The path of a change: store -> [`ResourceSource`] -> [`distribution::KdsSnapshotBuilder`] (maps, filters and encodes once per class of peers) ->
//! [`sender::KdsSender`] (one per stream) -> the wire -> [`receiver::KdsReceiver`] -> [`ChangesetSink`] -> the other store. No step waits for a timer.
//!
//! - [`mapping`]: the form in which a resource is sent to a peer, and whether it is sent at all. It does no I/O.
//! - [`distribution`]: a snapshot of the encoded resources for a group of peers, with a log of recent changes. It does no I/O.
//! - [`sender`], [`receiver`]: the two ends of a stream, as state machines of the form `handle(event) -> actions`. They do no I/O.
//! - [`scope`]: which stored resources a peer may create, change and delete. It does no I/O.
//! - [`server`]: the global's gRPC services. [`client`]: a zone's connection to the global.
//! - [`claims`]: which of several connections represents a zone, across all nodes of a global.
//! - [`digest`]: whether both ends have the same content. [`deletions`]: deletions that wait for a grace period or for the operator.
//! - [`events`]: the problems that zones report to the global.
//! - [`quotas`]: rate limits that all zones share.
//! - [`peer`]: the features and the version that a peer announces. [`ports`]: the interfaces through which a control plane provides the
//!   resources to send, the storage and the authentication.
//!
//! A *stock* peer is an unmodified Kuma control plane. A *first set* is the complete set of one kind that a stream begins with.
//!
//! Invariants:
//! - The end of a stream deletes nothing, neither at the global nor in a zone.
//! - The first response for a kind contains all resources of that kind. A partial first response is never sent.
//! - A progress marker (the message that announces a revision) is sent only after all changes up to that revision.
//! - An unmodified Kuma peer never receives anything that Kuma would not send.
//!
//! Tests: `tests/it/convergence` runs both ends through random scripts; `tests/it/grpc` runs them over gRPC and TLS.
//!
//! Source: Kuma, `pkg/kds` and `api/mesh/v1alpha1/kds.proto`.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod auth;
pub mod claims;
pub mod client;
pub mod deletions;
pub mod digest;
pub mod distribution;
mod driver;
pub mod events;
pub mod mapping;
pub mod metrics;
mod overlay;
pub mod peer;
pub mod ports;
pub mod quotas;
pub mod receiver;
pub mod restored;
mod revision;
pub mod rollout_record;
pub mod scope;
pub mod sender;
pub mod server;
mod storing;
#[cfg(test)]
mod testing;

pub use auth::ZoneTokenAuthenticator;
pub use claims::KdsStreamClaims;
pub use client::{ClientConfig, KdsClient, KdsClientDependencies, KdsClientStatus};
pub use deletions::DeletionRegistry;
pub use metrics::SyncMetrics;
pub use ports::{ChangesetSink, ChangesetSinkError, QuorumMonitor, ResourceSource, SingleNodeQuorum, ZoneAuth, ZoneAuthDenied};
pub use server::{GlobalNodeGroup, KdsServer, KdsServerDependencies, ServerConfig};

/// The `type_url` of a progress marker. A marker says that all changes up to the revision in `system_version_info` were sent before it. It is sent
/// only to peers that subscribed to it, which Kuma never does.
pub const PROGRESS_TYPE_URL: &str = "ursa.io/progress";
/// The `type_url` of the first message on a resumed stream. Only the changes since the revision in `system_version_info` follow, instead of
/// complete sets. It is sent only to peers that asked to resume ([`peer::RESUME_HEADER`]).
pub const RESUMED_TYPE_URL: &str = "ursa.io/resumed";
/// The `type_url` of a message which announces that the next response of a kind is a complete set. `system_version_info` names the kind. It is
/// sent only to peers that subscribed to a kind a second time.
pub const FULL_SET_TYPE_URL: &str = "ursa.io/full-set";
/// Maximum size of a sent message, in bytes. This is Kuma's default limit for received messages, in both directions.
pub const MAX_MESSAGE_BYTES: usize = 10 * 1024 * 1024;
/// Maximum size of a received message, in bytes after decompression. It is higher than the limit for sending, because Kuma may be
/// configured to send more than its default.
pub const MAX_DECODED_BYTES: usize = 32 * 1024 * 1024;
/// Maximum size of each part of a zone's recovery kit, in bytes. In base64 it fits into one Secret.
pub const MAX_KIT_BYTES: usize = 700 * 1024;
