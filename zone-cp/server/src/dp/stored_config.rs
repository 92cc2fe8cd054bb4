//! Records that a proxy has started from its stored configuration. The proxy says so in the node metadata of each stream, for as long as
//! its process lives.

use ursa_model::{Kind, Timestamp};
use ursa_state::events::{EventDetails, EventReason, EventSubject, NewEvent};
use ursa_zone_world::proxy::ProxyId;

/// Key in the dynamic metadata: when the proxy started from its stored configuration, in RFC 3339.
pub(super) const STARTED: &str = "ursa.io/started-from-stored-config";
/// Key in the dynamic metadata: when the proxy had last written that configuration, in RFC 3339.
pub(super) const WRITTEN: &str = "ursa.io/stored-config-written";
/// Maximum age of a start that is recorded, in milliseconds. It exceeds any outage that a certificate of a day survives. Without a limit,
/// every reconnection would repeat the event for months.
const MAX_AGE: u64 = 3 * 24 * 3600 * 1000;

/// A proxy's start from its stored configuration. The times are those of the proxy's clock.
#[derive(Clone, Copy, Debug)]
pub struct StoredConfigStart {
    pub started: Timestamp,
    pub written: Timestamp,
}

impl StoredConfigStart {
    /// Builds the event for this start, unless the start was long before `now`.
    pub(super) fn event(self, proxy: &ProxyId, now: Timestamp) -> Option<NewEvent> {
        let Self { started, written } = self;
        let message = format!(
            "no control plane answered, so it started at {} from the configuration that it had stored at {}",
            started.rfc3339(),
            written.rfc3339()
        );
        let subject = EventSubject::named(Kind::Dataplane, &proxy.mesh, &proxy.name);
        let event = NewEvent::new(EventReason::StartedFromStoredConfig, subject, message).with_details(EventDetails {
            started: Some(started.0),
            written: Some(written.0),
            ..EventDetails::default()
        });
        (now.0.saturating_sub(started.0) <= MAX_AGE).then_some(event)
    }
}
