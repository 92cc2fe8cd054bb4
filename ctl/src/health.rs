//! Reads and formats the health that the control plane reports. Kuma reports none, so for Kuma this module
//! computes the health with the same rules.
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_api::lists::ItemList;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{FailureExitCode, Result};
use ursa_diagnosis::check::{HealthReport, up_to_date::own_version};
use ursa_diagnosis::health::{self, HealthState, HealthStatus};
use ursa_diagnosis::services::{self, ReadyProxies, ServiceHealthList};
use ursa_model::Timestamp;
use ursa_model::kind::mesh_identity::{MeshIdentityStatus, StatusCondition};
use ursa_model::kind::{dataplane::Dataplane, dataplane_insight::DataplaneInsight, zone::Zone, zone_insight::ZoneInsight};
use ursa_rollout::drain::{DrainPhase, DrainStatus};

use crate::durations::age;
use crate::kinds::part;
use crate::resource::{meta, status};
use crate::table::Cell;
use crate::terminal::Colour;

/// The parts of a proxy overview, a zone overview or a service that determine its health. For a service, [`judge`] fills in the fields
/// `health` and `proxies`, and for a zone `health` and `drain`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Overview {
    health: Option<HealthStatus>,
    pub proxies: Option<ReadyProxies>,
    pub dataplane: Option<Dataplane>,
    pub dataplane_insight: Option<DataplaneInsight>,
    zone: Option<Zone>,
    pub zone_insight: Option<ZoneInsight>,
    spec: Option<ServiceSpec>,
    drain: Option<DrainStatus>,
}

#[derive(Debug, Deserialize)]
struct ServiceSpec {
    #[serde(default)]
    state: ursa_model::kind::mesh_service::ServiceState,
}

/// Details of the newest connection of a proxy or zone. Unknown values are empty.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    /// The start time of the connection, if it is still open.
    pub open_since: Option<String>,
    /// The version of the sidecar, or of the zone's control plane.
    pub version: String,
    pub envoy_version: String,
    /// Number of configurations that were rejected on this connection.
    pub refused: u64,
}

impl Overview {
    /// Parses an overview. If its format is unknown, the state is `unknown` and the reason says so.
    pub(crate) fn of(resource: &Value) -> Self {
        typed(resource).unwrap_or_else(|error| Self {
            health: Some(HealthStatus::new(HealthState::Unknown, error.to_string())),
            ..Self::default()
        })
    }

    pub(crate) fn health(&self) -> HealthStatus {
        match self {
            Self { health: Some(health), .. } => health.clone(),
            Self { spec: Some(spec), .. } => services::by_published_state(spec.state),
            Self { zone: Some(zone), .. } => health::of_zone_connection(zone.is_enabled(), self.zone_insight.as_ref()),
            _ => health::of_connection(
                &self.dataplane.clone().unwrap_or_default(),
                self.dataplane_insight.as_ref(),
                Timestamp::now(),
            ),
        }
    }

    /// Formats the percentage of a zone's calls that a drain has moved to other zones. `None` if the zone serves all its calls.
    pub(crate) fn drained(&self) -> Option<String> {
        let record = &self.drain.as_ref()?.record;
        match (record.shift.percent, record.phase) {
            (percent, DrainPhase::Paused) => Some(format!("{percent} %, paused")),
            (0, _) => None,
            (percent, _) => Some(format!("{percent} %")),
        }
    }

    /// Returns the cell of the column `DRAINED`.
    pub(crate) fn drained_cell(&self) -> Cell {
        self.drained()
            .map_or_else(Cell::default, |text| Cell::from(text).colour(Colour::Yellow))
    }

    pub(crate) fn connection(&self) -> Connection {
        let open_since = |began: &Option<String>, ended: &Option<String>| began.clone().filter(|_| ended.is_none());
        let of_proxy = self.dataplane_insight.as_ref().and_then(|insight| {
            let stream = insight.subscriptions.iter().max_by_key(|stream| stream.disconnect_time.is_none())?;
            let version = stream.version.clone().unwrap_or_default();
            Some(Connection {
                open_since: open_since(&stream.connect_time, &stream.disconnect_time),
                version: version.kuma_dp.map(|own| own.version).unwrap_or_default(),
                envoy_version: version.envoy.map(|envoy| envoy.version).unwrap_or_default(),
                refused: stream.status.total.responses_rejected.parse().unwrap_or(0),
            })
        });
        let of_zone = self.zone_insight.as_ref().and_then(|insight| {
            let stream = insight.subscriptions.iter().max_by_key(|stream| stream.disconnect_time.is_none())?;
            let version = stream.version.clone().unwrap_or_default();
            Some(Connection {
                open_since: open_since(&stream.connect_time, &stream.disconnect_time),
                version: version.kuma_cp.map(|own| own_version(&own.version).to_owned()).unwrap_or_default(),
                refused: stream.status.total.responses_rejected.parse().unwrap_or(0),
                ..Connection::default()
            })
        });
        of_proxy.or(of_zone).unwrap_or_default()
    }

    /// Like [`Overview::connection`], but returns empty values if the connection is closed.
    pub(crate) fn open_connection(&self) -> Connection {
        Some(self.connection())
            .filter(|connection| connection.open_since.is_some())
            .unwrap_or_default()
    }
}

/// The colour of a state.
pub(crate) fn colour(state: HealthState) -> Colour {
    match state {
        HealthState::Online => Colour::Green,
        HealthState::Degraded => Colour::Yellow,
        HealthState::Behind | HealthState::Failing | HealthState::Offline => Colour::Red,
        HealthState::Idle | HealthState::Unknown => Colour::Faint,
    }
}

pub(crate) fn cell(state: HealthState) -> Cell {
    Cell::from(state.name()).colour(colour(state))
}

/// Formats the reason for a state, and how long ago it arose.
pub(crate) fn reason(health: &HealthStatus) -> String {
    match &health.since {
        Some(since) => format!("{} {} ago", health.reason, age(since)),
        None => health.reason.clone(),
    }
}

/// Reads the drains of the zones. Only Ursa's global control plane has them.
pub(crate) fn drains(client: &mut BlockingClient) -> Result<Vec<DrainStatus>> {
    match client.read_as::<ItemList<_>>("/zones/_drains") {
        Ok(list) => Ok(list.items),
        Err(error) if matches!(error.exit(), FailureExitCode::NotFound | FailureExitCode::Failed) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Adds the control plane's health verdict, which includes call statistics, to each zone or MeshService, and its drain to each zone. Does
/// nothing for other types, or if the control plane does not report health.
pub(crate) fn judge(client: &mut BlockingClient, kind: &str, mesh: &str, resources: &mut [Value]) -> Result<()> {
    let path = match kind {
        "Zone" => "/_health".to_owned(),
        "MeshService" => format!("/_health/services?mesh={}", part(mesh)),
        _ => return Ok(()),
    };
    let Some(answer) = client.find(&path)? else { return Ok(()) };
    let mut verdicts = std::collections::BTreeMap::new();
    if kind == "Zone" {
        for drain in drains(client)? {
            if let Some(zone) = resources.iter_mut().find(|zone| meta(zone).name == drain.zone) {
                zone["drain"] = json!(drain);
            }
        }
        let zones = typed::<HealthReport>(&answer)?.zones.into_iter();
        verdicts.extend(zones.map(|zone| ((String::new(), zone.name), (zone.health, None))));
    } else {
        let own = typed::<ServiceHealthList>(&answer)?
            .items
            .into_iter()
            .filter(|one| one.service.kind == kind);
        verdicts.extend(own.map(|one| ((one.mesh, one.name), (one.health, one.proxies))));
    }
    for resource in resources {
        if let Some((health, proxies)) = verdicts.get(&(meta(resource).mesh.to_owned(), meta(resource).name.to_owned())) {
            (resource["health"], resource["proxies"]) = (json!(health), json!(proxies));
        }
    }
    Ok(())
}

/// Returns a message for each status condition that is `False`. All kinds write their conditions as a MeshIdentity does.
pub(crate) fn of_conditions(resource: &Value) -> Vec<String> {
    let conditions = status::<MeshIdentityStatus>(resource).unwrap_or_default().conditions;
    let message = |one: &StatusCondition| format!("{}: {}", one.kind, if one.message.is_empty() { &one.reason } else { &one.message });
    conditions.iter().filter(|one| one.status == "False").map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_comes_from_the_server_or_is_computed_as_fallback() {
        let inbound = json!([{"port": 80}, {"port": 81, "state": "NotReady"}]);
        let open = json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}]});
        let mut proxy = json!({"dataplane": {"networking": {"inbound": inbound}}, "dataplaneInsight": open});
        assert_eq!(
            Overview::of(&proxy).health(),
            HealthStatus::new(HealthState::Degraded, "inbound 81 is not ready")
        );
        proxy["health"] = json!({"state": "unknown", "reason": "zone west is not connected"});
        assert_eq!(Overview::of(&proxy).health().state, HealthState::Unknown);
        assert_eq!(Overview::of(&json!({"zone": {"enabled": false}})).health().reason, "it is disabled");
        assert!(Overview::of(&json!({"dataplane": 7})).health().reason.contains("cannot parse"));
    }

    #[test]
    fn false_conditions_are_shown_with_their_message() {
        let resource = json!({"status": {"conditions": [
            {"type": "Ready", "status": "False", "reason": "X", "message": "no key"}, {"type": "Other", "status": "True"}]}});
        assert_eq!(of_conditions(&resource), ["Ready: no key"]);
    }
}
