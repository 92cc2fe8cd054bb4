//! An active rollout, and the store operations for each step that it can take.
//!
//! Invariant: every step is one atomic changeset, which fails if the Rollout has changed since it was read. So the leader and a user cannot take
//! conflicting steps, and the last step writes all resources or none.

use std::sync::Arc;

use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    kind::{
        rollout::{self, Rollout, RolloutPhase, RolloutStatus, RolloutWave, percent_in},
        zone_insight::{RefusedResource, ZoneInsight},
    },
};
use ursa_questions::upgrade::is_machine;
use ursa_state::{PutOp, ResourceCatalog, StoreView, WriteOp, WritePrecondition};

use crate::{
    RolloutScope,
    proxies::{MAX_REFUSING, Proxies},
    upgrade,
};

/// The end of the message of an upgrade that was stopped in a wave with Kubernetes workloads.
const PODS_STAY: &str =
    ". New Pods still get the new sidecar: set `dataPlane.image` of the zone's chart back, and upgrade the proxies again";

/// A running or paused rollout.
#[derive(Clone, Debug)]
pub struct ActiveRollout {
    pub resource: Arc<Resource>,
    pub spec: Rollout,
    pub status: RolloutStatus,
}

/// The next step of a rollout. The string in a variant is the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutStep {
    /// The proxies of the current wave run the changes, so the bake time (the monitoring period) begins.
    Watch,
    /// Only the message changes: it says how far the wave has come.
    Report(String),
    Pause(String),
    /// The bake time of the wave begins again.
    Resume(String),
    /// The next wave begins. After the last wave, this has the effect of [`RolloutStep::Commit`].
    Advance(String),
    /// The changes are stored, and all zones get them.
    Commit(String),
    RollBack(String),
    Abort(String),
}

impl ActiveRollout {
    /// Reads a stored Rollout. Returns `None` if it has ended.
    pub fn of(resource: &Arc<Resource>) -> Option<Self> {
        let (spec, status) = rollout::active(resource)?;
        let resource = resource.clone();
        Some(Self { resource, spec, status })
    }

    pub fn all(view: &StoreView) -> impl Iterator<Item = Self> {
        view.list(Kind::Rollout).filter_map(Self::of)
    }

    /// The keys of the resources that the rollout changes.
    pub fn keys(&self) -> impl Iterator<Item = ResourceKey> {
        self.spec.changes.iter().filter_map(|change| change.key(self.resource.mesh()))
    }

    pub fn changes(&self, key: &ResourceKey) -> bool {
        let mut changes = self.spec.changes.iter();
        key.mesh() == self.resource.mesh() && changes.any(|change| change.kind == key.kind() && change.name == key.name())
    }

    /// The error message for an attempt to write a resource while this rollout is changing it.
    pub fn conflict_message(&self, key: &ResourceKey) -> String {
        let (mesh, name) = (self.resource.mesh(), self.resource.name());
        format!("rollout {name} is changing {key}: wait for its end, or end it with `ursactl rollout abort {name} --mesh {mesh}`")
    }

    /// The newest wave that has begun.
    pub fn wave(&self) -> Option<&RolloutWave> {
        self.spec.first_waves(self.status.wave).last()
    }

    /// Whether a wave that has begun gives the changes to this proxy.
    pub fn has_reached(&self, dataplane: &Resource) -> bool {
        self.has_reached_in(self.status.wave, dataplane)
    }

    /// Whether this wave or an earlier one gives the changes to this proxy.
    pub(crate) fn has_reached_in(&self, wave: usize, dataplane: &Resource) -> bool {
        if self.spec.is_upgrade() {
            return upgrade::wave_of(&self.spec, dataplane).is_some_and(|own| own <= wave);
        }
        let waves = self.spec.first_waves(wave);
        ursa_model::share::RolloutShare::In(percent_in(waves, dataplane.zone().unwrap_or_default())).contains(dataplane)
    }

    /// Whether wave number `wave` raises the percentage of a zone's proxies that have the changes.
    pub(crate) fn reaches(&self, wave: usize, zone: &str) -> bool {
        percent_in(self.spec.first_waves(wave), zone) > percent_in(self.spec.first_waves(wave.saturating_sub(1)), zone)
    }

    /// Returns the reason why this rollout must stop, or `None`. It must stop if another writer has changed one of its resources, or if an
    /// older active rollout changes the same resource.
    pub fn conflict_reason(&self, view: &StoreView) -> Option<String> {
        let changed = self.spec.changes.iter().find_map(|change| {
            let key = change.key(self.resource.mesh())?;
            (view.get(&key).map(|stored| stored.mod_revision) != change.replaces).then_some(key)
        });
        if let Some(key) = changed {
            return Some(format!("{key} was changed by somebody else"));
        }
        let mut older = Self::all(view).filter(|other| other.resource.create_revision < self.resource.create_revision);
        older.find_map(|other| Some(other.conflict_message(&self.keys().find(|key| other.changes(key))?)))
    }

    /// The zones of the current wave that have not received the changes yet, or refuse one. An offline zone is included only if the wave lists that zone
    /// explicitly.
    pub(crate) fn waiting_for(&self, catalog: &ResourceCatalog) -> Vec<String> {
        let named = self.wave().map(|wave| wave.zones.clone()).unwrap_or_default();
        let history = catalog.durable.history_id().to_string();
        let is_changed = |one: &RefusedResource| {
            let key = one
                .kind
                .parse()
                .ok()
                .and_then(|kind| ResourceKey::new(kind, &one.mesh, &one.name).ok());
            key.is_some_and(|key| self.changes(&key))
        };
        let lacks = |zone: &str| {
            let key = ResourceKey::new(Kind::ZoneInsight, "", zone).ok();
            let insight: ZoneInsight = key.and_then(|key| catalog.get(&key)?.spec().ok()).unwrap_or_default();
            match &insight.ursa_progress {
                _ if !insight.is_online() => !named.is_empty(),
                // A Kuma zone does not report which revision it has stored.
                None => false,
                Some(progress) => {
                    let stored = progress.stored.as_ref().and_then(|stored| stored.parse::<u64>().ok());
                    progress.history != history || stored < Some(self.resource.mod_revision) || progress.refused.iter().any(is_changed)
                }
            }
        };
        let known = catalog.durable.list(Kind::Zone).map(|zone| zone.name());
        let zones: Vec<&str> = match named.is_empty() {
            true => known.collect(),
            false => named.iter().map(String::as_str).collect(),
        };
        let waiting = zones.into_iter().filter(|zone| self.reaches(self.status.wave, zone) && lacks(zone));
        waiting.map(str::to_owned).collect()
    }

    /// Returns the store operations that carry out `step`. The first operation writes the Rollout resource.
    pub fn ops(&self, step: &RolloutStep, catalog: &ResourceCatalog, now: Timestamp) -> Vec<WriteOp> {
        let with = |phase, message: String| RolloutStatus {
            phase,
            message,
            watched_since: None,
            ..self.status.clone()
        };
        let (wave, waves) = (self.status.wave, self.spec.waves.len());
        let status = match step {
            RolloutStep::Watch if self.spec.is_upgrade() => RolloutStatus {
                watched_since: Some(now.rfc3339()),
                ..with(
                    RolloutPhase::Running,
                    format!("wave {wave} of {waves} runs the new version, and its calls are watched"),
                )
            },
            RolloutStep::Report(how) => with(RolloutPhase::Running, format!("wave {wave} of {waves}: {how}")),
            RolloutStep::Commit(why) if self.spec.is_upgrade() => {
                with(RolloutPhase::Succeeded, format!("the upgrade has passed its last wave: {why}"))
            }
            RolloutStep::RollBack(why) | RolloutStep::Abort(why) if self.spec.is_upgrade() => {
                let phase = if matches!(step, RolloutStep::Abort(_)) {
                    RolloutPhase::Aborted
                } else {
                    RolloutPhase::TakenBack
                };
                let has = |machines: bool| upgrade::units_in(&self.spec, wave).any(|(_, unit)| is_machine(unit) == machines);
                let pods = if has(false) { PODS_STAY } else { "" };
                RolloutStatus {
                    going_back: has(true),
                    ..with(phase, format!("stopped in wave {wave} of {waves}: {why}{pods}"))
                }
            }
            RolloutStep::Watch => RolloutStatus {
                watched_since: Some(now.rfc3339()),
                ..self.status.clone()
            },
            RolloutStep::Pause(why) => with(RolloutPhase::Paused, format!("paused in wave {wave} of {waves}: {why}")),
            RolloutStep::Resume(why) => with(RolloutPhase::Running, format!("wave {wave} of {waves} is watched again: {why}")),
            RolloutStep::Advance(why) => match self.next_wave(&catalog.durable) {
                Some(next) => self.begin_wave(next, why, catalog, now),
                None => return self.ops(&RolloutStep::Commit(why.clone()), catalog, now),
            },
            RolloutStep::Commit(why) => with(RolloutPhase::Succeeded, format!("the changes are stored for all zones: {why}")),
            RolloutStep::RollBack(why) => {
                let seconds = now.0.saturating_sub(self.status.wave_started().0) / 1000;
                with(
                    RolloutPhase::TakenBack,
                    format!("rolled back after {seconds} s of wave {wave}: {why}"),
                )
            }
            RolloutStep::Abort(why) => with(RolloutPhase::Aborted, format!("aborted in wave {wave} of {waves}: {why}")),
        };
        let mut ops = vec![self.put(&status, WritePrecondition::Version(self.resource.version))];
        if status.phase == RolloutPhase::Succeeded {
            ops.extend(self.writes(&catalog.durable));
        }
        ops
    }

    /// Returns the number of the next wave that changes proxies in at least one zone. The final wave, `rest`, is skipped if earlier waves
    /// have covered all zones.
    fn next_wave(&self, view: &StoreView) -> Option<usize> {
        if self.spec.is_upgrade() {
            return self.spec.upgrade_after(self.status.wave);
        }
        (self.status.wave + 1..=self.spec.waves.len()).find(|wave| view.list(Kind::Zone).any(|zone| self.reaches(*wave, zone.name())))
    }

    pub(crate) fn begin_wave(&self, wave: usize, why: &str, catalog: &ResourceCatalog, now: Timestamp) -> RolloutStatus {
        let proxies = Proxies::of(&RolloutScope::in_wave(self, wave, catalog), catalog);
        let refusing = proxies.refusing.iter().take(MAX_REFUSING);
        let zones = upgrade::describe(&self.spec, wave);
        let why = if why.is_empty() { String::new() } else { format!(": {why}") };
        RolloutStatus {
            phase: RolloutPhase::Running,
            wave,
            message: format!("wave {wave} of {} ({zones}) has begun{why}", self.spec.waves.len()),
            wave_started: now.rfc3339(),
            watched_since: None,
            proxies: proxies.connected,
            rejections: proxies.rejections(),
            refusing: refusing.map(|one| (one.proxy.name().to_owned(), one.refusals.clone())).collect(),
            going_back: false,
        }
    }

    pub(crate) fn put(&self, status: &RolloutStatus, expect: WritePrecondition) -> WriteOp {
        let status = serde_json::to_value(status).ok();
        WriteOp::Put(PutOp {
            status,
            ..owned(&self.resource, expect)
        })
    }

    fn writes(&self, view: &StoreView) -> impl Iterator<Item = WriteOp> {
        let mesh = self.resource.mesh();
        self.spec.changes.iter().filter_map(move |change| {
            let key = change.key(mesh)?;
            let expect = view
                .get(&key)
                .map_or(WritePrecondition::Absent, |stored| WritePrecondition::Version(stored.version));
            Some(
                change
                    .resource(mesh)
                    .map_or(WriteOp::Delete { key, expect }, |new| WriteOp::Put(owned(&new, expect))),
            )
        })
    }
}

/// Returns the op that stores a resource as owned by its mesh, so that it is deleted with the mesh.
fn owned(resource: &Resource, expect: WritePrecondition) -> PutOp {
    PutOp {
        key: resource.key.clone(),
        labels: resource.labels.clone(),
        spec: resource.spec.to_value(),
        status: None,
        owner: ResourceKey::mesh_itself(resource.mesh()).ok(),
        expect,
    }
}
