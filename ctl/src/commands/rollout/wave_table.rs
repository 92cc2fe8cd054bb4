//! The table of `rollout status`: the waves to which the global control plane sends the changes, and the waves that have confirmed them.
use ursa_api::applied::{ZoneSyncState, ZoneSyncStateList};
use ursa_api::history::TypedResourceName;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::Result;
use ursa_model::kind::rollout::{RolloutPhase, RolloutWave, percent_in};
use ursa_rollout::RolloutProgress;

use super::collection;
use crate::kinds::part;
use crate::table::{Cell, Table};

const UNCONFIRMED: &str = "not confirmed";

/// The contents of a rollout, and what each zone has stored.
pub(super) struct Delivery {
    waves: Vec<RolloutWave>,
    changes: Vec<TypedResourceName>,
    zones: Vec<ZoneSyncState>,
}

impl Delivery {
    pub(super) fn read(client: &mut BlockingClient, mesh: &str, name: &str) -> Result<Self> {
        let rollout = client.get(&format!("{}/{}", collection(mesh), part(name)))?;
        let changes: Option<Vec<TypedResourceName>> = typed(&rollout["spec"]["changes"])?;
        let in_mesh = |change| TypedResourceName {
            mesh: mesh.to_owned(),
            ..change
        };
        Ok(Self {
            waves: typed(&rollout["spec"]["waves"])?,
            changes: changes.into_iter().flatten().map(in_mesh).collect(),
            zones: client.read_as::<ZoneSyncStateList>("/zones/_applied")?.zones,
        })
    }

    /// Whether every zone of a wave has stored the rollout's last step, and refuses none of its changes.
    fn is_confirmed(&self, number: usize, revision: u64) -> bool {
        let percent = |count: usize, zone: &str| percent_in(self.waves.get(..count).unwrap_or(&self.waves), zone);
        let mut zones = self
            .zones
            .iter()
            .filter(|zone| percent(number, &zone.name) > percent(number - 1, &zone.name));
        let refuses = |zone: &ZoneSyncState| zone.refused.iter().any(|one| self.changes.iter().any(|change| one.may_be(change)));
        zones.all(|zone| zone.stored >= Some(revision) && !refuses(zone))
    }
}

fn gets(now: &RolloutProgress, number: usize) -> &'static str {
    match (now.phase, number <= now.wave) {
        (RolloutPhase::Succeeded, _) | (RolloutPhase::Running | RolloutPhase::Paused, true) => "yes",
        (_, true) if now.is_upgrade && number < now.wave => "yes",
        (_, true) if now.is_upgrade => "stopped",
        (_, true) => "not any more",
        (_, false) => "no",
    }
}

/// Repeats [`gets`] if that is known to have happened. `delivery` is `None` if it could not be read.
fn has(now: &RolloutProgress, number: usize, delivery: Option<&Delivery>) -> &'static str {
    let gets = gets(now, number);
    // The bake time of an upgrade begins when the proxies of the wave run the new version.
    let is_switching = number == now.wave && now.phase.is_active() && now.seconds_left.is_none();
    let is_confirmed = match now.is_upgrade {
        true => !is_switching,
        false => gets == "no" || delivery.is_some_and(|delivery| delivery.is_confirmed(number, now.revision)),
    };
    if is_confirmed { gets } else { UNCONFIRMED }
}

pub(super) fn table(now: &RolloutProgress, delivery: Option<&Delivery>) -> Table {
    let mut table = Table::new(["WAVE", "ZONES", "GETS THE CHANGES", "HAS THE CHANGES"]);
    for (number, zones) in (1..).zip(&now.waves) {
        let (gets, has) = (gets(now, number), has(now, number, delivery));
        table.row([number.to_string().into(), Cell::from(zones), gets.into(), has.into()]);
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the column for the waves `east; west; rest`, of which the second has begun at revision 7.
    fn column(phase: RolloutPhase, west: Value) -> [&'static str; 3] {
        let waves = json!([{"zones": ["east"], "percent": 100}, {"zones": ["west"], "percent": 100}, {"percent": 100}]);
        let delivery = Delivery {
            waves: typed(&waves).unwrap(),
            changes: typed(&json!([{"type": "MeshTimeout", "mesh": "m", "name": "a"}])).unwrap(),
            zones: typed(&json!([{"name": "east", "stored": 7}, west, {"name": "north"}])).unwrap(),
        };
        let now = RolloutProgress {
            phase,
            wave: 2,
            revision: 7,
            ..RolloutProgress::default()
        };
        [1, 2, 3].map(|number| has(&now, number, Some(&delivery)))
    }

    #[test]
    fn wave_has_the_changes_only_if_its_zones_have_stored_them() {
        let west = |stored: u64, refused: &str| json!({"name": "west", "stored": stored, "refused": [{"type": "MeshTimeout", "mesh": "m", "name": refused}]});
        assert_eq!(column(RolloutPhase::Running, west(7, "other")), ["yes", "yes", "no"]);
        assert_eq!(column(RolloutPhase::Running, west(6, "other")), ["yes", UNCONFIRMED, "no"]);
        assert_eq!(column(RolloutPhase::Paused, west(7, "a")), ["yes", UNCONFIRMED, "no"]);
        assert_eq!(column(RolloutPhase::Succeeded, west(8, "other")), ["yes", "yes", UNCONFIRMED]);
        assert_eq!(column(RolloutPhase::Aborted, west(6, "other")), ["not any more", UNCONFIRMED, "no"]);
    }

    #[test]
    fn wave_is_not_confirmed_without_evidence() {
        let mut now = RolloutProgress {
            phase: RolloutPhase::Running,
            wave: 2,
            ..RolloutProgress::default()
        };
        assert_eq!(has(&now, 1, None), UNCONFIRMED);
        now.is_upgrade = true;
        assert_eq!([1, 2].map(|number| has(&now, number, None)), ["yes", UNCONFIRMED]);
        now.seconds_left = Some(5);
        assert_eq!(has(&now, 2, None), "yes");
    }
}
