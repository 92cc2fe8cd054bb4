//! Finds out whether the other zones have stored this zone's changes. It asks the global control plane, which alone knows the revision that
//! each zone has stored.

use std::time::Duration;

use futures::future::BoxFuture;
use serde::Serialize;
use ursa_state::GlobalRevision;
use ursa_sync::client::ZoneAcks;

/// Maximum number of zones that a drain response lists by name.
const MAX_NAMED: usize = 10;

/// Whether the other zones have a change. It is part of the response to a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OtherZoneAcks {
    /// Whether the global control plane confirmed that every connected zone has stored the change.
    pub confirmed: bool,
    /// Some of the zones that have not stored the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub behind: Vec<String>,
    /// Why the change is not confirmed for all zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Asks the global which changes the other zones have stored.
pub trait ZoneAckSource: Send + Sync + 'static {
    /// Waits at most `limit` until every other connected zone has stored this zone's changes up to the revision `own`. If no confirmation is
    /// possible, it returns earlier, with the reason.
    fn have(&self, own: GlobalRevision, limit: Duration) -> BoxFuture<'_, OtherZoneAcks>;
}

impl ZoneAckSource for ZoneAcks {
    fn have(&self, own: GlobalRevision, limit: Duration) -> BoxFuture<'_, OtherZoneAcks> {
        Box::pin(async move {
            match self.stored(own, limit).await {
                Ok(zones) => {
                    let behind: Vec<String> = zones.behind.iter().take(MAX_NAMED).map(ToString::to_string).collect();
                    let silent = zones.silent.iter().take(MAX_NAMED).map(ToString::to_string).collect::<Vec<_>>();
                    OtherZoneAcks {
                        confirmed: behind.is_empty() && silent.is_empty(),
                        reason: (!silent.is_empty())
                            .then(|| format!("zones that do not report their stored revision: {}", silent.join(", "))),
                        behind,
                    }
                }
                Err(unknown) => OtherZoneAcks {
                    reason: Some(unknown.to_string()),
                    ..OtherZoneAcks::default()
                },
            }
        })
    }
}
