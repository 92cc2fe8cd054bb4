//! The replicated state machine.
//!
//! [`StoreState::apply`] runs on every replica, and again at replay, so it must give the same result everywhere. It uses no clock, randomness, floats or
//! hash-map order. It must never panic: an entry that panics would crash every replica in turn, and again after each restart. The property test in
//! `tests/it/state.rs` checks that replay from any snapshot gives the same state, byte for byte.

use std::{collections::BTreeMap, sync::Arc};

use rpds::RedBlackTreeMapSync;
use ursa_model::{CompactJson, Resource, ResourceKey, Timestamp};

use crate::{
    change::{
        ApplyOutcome, Changeset, ChangesetMode, HistoryId, PutOp, ResourceChange, Revision, RevisionChanges, StoreCommand, WriteOp,
        WriteOpError, WriteOpResult, WritePrecondition,
    },
    requests::Requests,
    view::StoreView,
};

/// Maximum depth of a cascading delete. Kuma's ownership chains have three levels.
const MAX_CASCADE_DEPTH: usize = 16;

/// The replicated state of a store. [`StoreState::apply`] advances it by one log entry. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct StoreState {
    pub(crate) view: StoreView,
    /// The revision of an entry is its log index plus this base.
    pub(crate) revision_base: u64,
    /// Index of the newest entry applied.
    pub(crate) applied_index: u64,
    pub(crate) feature_level: u32,
    /// Index of ownership, as (owner, owned) pairs.
    pub(crate) owned: RedBlackTreeMapSync<(ResourceKey, ResourceKey), ()>,
    pub(crate) requests: Requests,
}

/// The resources that one changeset has written or deleted so far. Each has its value before the changeset and its newest value.
type Touched = BTreeMap<ResourceKey, (Option<Arc<Resource>>, Option<Arc<Resource>>)>;

impl StoreState {
    /// The view after the newest applied entry.
    pub fn view(&self) -> &StoreView {
        &self.view
    }

    pub fn history_id(&self) -> HistoryId {
        self.view.history_id
    }

    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Index of the newest entry applied; 0 before the first.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Marks an entry without a command (blank, membership) as applied.
    pub fn skip(&mut self, index: u64) {
        self.applied_index = self.applied_index.max(index);
    }

    /// Applies the entry at `index`. An index that is not newer than the newest applied one changes nothing.
    pub fn apply(&mut self, index: u64, command: &StoreCommand) -> ApplyOutcome {
        if index <= self.applied_index {
            return ApplyOutcome {
                revision: self.view.revision,
                ..ApplyOutcome::default()
            };
        }
        self.applied_index = index;
        match command {
            StoreCommand::Init { history } => {
                if self.view.history_id == HistoryId::default() {
                    self.view.history_id = *history;
                }
                self.nothing()
            }
            StoreCommand::Compact { floor } => {
                self.view.history.forget((*floor).min(self.view.revision));
                self.nothing()
            }
            StoreCommand::RaiseFeatureLevel { level } => {
                self.feature_level = self.feature_level.max(*level);
                self.nothing()
            }
            StoreCommand::Change(set) => self.change(index, set),
        }
    }

    fn nothing(&self) -> ApplyOutcome {
        ApplyOutcome {
            revision: self.view.revision,
            ..ApplyOutcome::default()
        }
    }

    fn change(&mut self, index: u64, set: &Changeset) -> ApplyOutcome {
        if let Some(first) = self.requests.get(&set.id) {
            return first;
        }
        let revision = self.revision_base.saturating_add(index);
        // The store's time never goes back, even if the proposer's clock does.
        let at = set.at.max(self.view.time);
        // Clone the state for a rollback only if the changeset is atomic and has several ops. A single op needs no rollback, because it
        // checks its preconditions before it changes anything. Avoiding the clone lets the persistent maps be changed in place.
        let before = (set.mode == ChangesetMode::Atomic && set.ops.len() > 1).then(|| self.clone());
        let mut touched = Touched::new();
        let mut results = Vec::with_capacity(set.ops.len());
        let mut rejected = None;
        for (i, op) in set.ops.iter().enumerate() {
            let result = match op {
                WriteOp::Put(put) => {
                    let created = set.created.get(i).copied().flatten().map_or(at, |created| created.min(at));
                    self.put(put, revision, created, at, &mut touched)
                }
                WriteOp::Delete { key, expect } => self.delete(key, *expect, &mut touched),
            };
            match result {
                Ok(done) => results.push(done),
                Err(err) => {
                    let whole = match set.mode {
                        ChangesetMode::Atomic => true,
                        ChangesetMode::Guarded => i == 0,
                        ChangesetMode::Each => false,
                    };
                    if whole {
                        rejected = Some((i, err));
                        break;
                    }
                    results.push(WriteOpResult::Refused(err));
                }
            }
        }
        let applied = if rejected.is_some() {
            if let Some(before) = before {
                *self = before;
            }
            ApplyOutcome {
                revision: self.view.revision,
                results: Vec::new(),
                rejected,
            }
        } else {
            // `collect` would make room for four changes, and the history keeps this list.
            let mut changes = Vec::with_capacity(touched.len());
            let changed = touched.into_iter().filter(|(_, (before, after))| before != after);
            changes.extend(changed.map(|(key, (before, after))| ResourceChange { key, before, after }));
            let moves_global = set.global.is_some() && set.global != self.view.global;
            if !changes.is_empty() || moves_global {
                self.record(revision, at, set, changes);
            }
            ApplyOutcome {
                revision: self.view.revision,
                results,
                rejected: None,
            }
        };
        self.requests.remember(index, set.id, at, &applied);
        applied
    }

    pub(crate) fn record(&mut self, revision: Revision, at: Timestamp, set: &Changeset, changes: Vec<ResourceChange>) {
        let entry = RevisionChanges {
            revision,
            at,
            global: set.global,
            actor: set.actor.clone(),
            changes,
        };
        let view = &mut self.view;
        view.revision = revision;
        view.time = at;
        view.global = set.global.or(view.global);
        view.history.push(Arc::new(entry));
    }

    fn check(&self, key: &ResourceKey, expect: WritePrecondition) -> Result<(), WriteOpError> {
        match (expect, self.view.get(key)) {
            (WritePrecondition::Any, _) | (WritePrecondition::Absent, None) | (WritePrecondition::Present, Some(_)) => Ok(()),
            (WritePrecondition::Absent, Some(_)) => Err(WriteOpError::Exists(key.clone())),
            (WritePrecondition::Present | WritePrecondition::Version(_), None) => Err(WriteOpError::Missing(key.clone())),
            (WritePrecondition::Version(want), Some(have)) if have.version == want => Ok(()),
            (WritePrecondition::Version(want), Some(have)) => Err(WriteOpError::Conflict {
                key: key.clone(),
                have: have.version,
                want,
            }),
        }
    }

    fn put(
        &mut self,
        put: &PutOp,
        revision: Revision,
        created: Timestamp,
        at: Timestamp,
        touched: &mut Touched,
    ) -> Result<WriteOpResult, WriteOpError> {
        self.check(&put.key, put.expect)?;
        // Take the keys of stored resources where there are any, so that all their copies share one text.
        let owner = match &put.owner {
            Some(owner) if *owner == put.key => return Err(WriteOpError::OwnerCycle(put.key.clone())),
            Some(owner) => Some(
                self.view
                    .get(owner)
                    .ok_or_else(|| WriteOpError::OwnerMissing(owner.clone()))?
                    .key
                    .clone(),
            ),
            None => None,
        };
        let old = self.view.get(&put.key).cloned();
        let key = old.as_ref().map_or(&put.key, |old| &old.key).clone();
        let spec = CompactJson::from(&put.spec);
        let status = put.status.as_ref().map(CompactJson::from).or_else(|| old.as_ref()?.status.clone());
        if let Some(old) = &old
            && old.spec == spec
            && old.labels == put.labels
            && old.status == status
            && (put.owner.is_none() || old.owner == put.owner)
        {
            return Ok(WriteOpResult::Unchanged);
        }
        let owner = owner.or_else(|| old.as_ref().and_then(|o| o.owner.clone()));
        let previous = old.as_ref().and_then(|o| o.owner.as_ref());
        if previous != owner.as_ref() {
            if let Some(previous) = previous {
                self.owned.remove_mut(&(previous.clone(), put.key.clone()));
            }
            if let Some(owner) = &owner {
                self.owned.insert_mut((owner.clone(), key.clone()), ());
            }
        }
        let new = Arc::new(Resource {
            key: key.clone(),
            labels: put.labels.clone(),
            spec,
            status,
            owner,
            created: old.as_ref().map_or(created, |o| o.created),
            modified: at,
            version: old.as_ref().map_or(1, |o| o.version.saturating_add(1)),
            create_revision: old.as_ref().map_or(revision, |o| o.create_revision),
            mod_revision: revision,
        });
        let done = if old.is_some() {
            WriteOpResult::Updated
        } else {
            WriteOpResult::Created
        };
        self.view.objects.insert_mut(key.clone(), new.clone());
        touched.entry(key).or_insert((old, None)).1 = Some(new);
        Ok(done)
    }

    fn delete(&mut self, key: &ResourceKey, expect: WritePrecondition, touched: &mut Touched) -> Result<WriteOpResult, WriteOpError> {
        self.check(key, expect)?;
        if self.view.get(key).is_none() {
            return Ok(WriteOpResult::Unchanged);
        }
        let mut removed = 0;
        let mut level = vec![key.clone()];
        for _ in 0..MAX_CASCADE_DEPTH {
            let mut next = Vec::new();
            for key in level {
                let Some(old) = self.view.objects.get(&key).cloned() else {
                    continue;
                };
                if let Some(owner) = &old.owner {
                    self.owned.remove_mut(&(owner.clone(), key.clone()));
                }
                next.extend(self.owned_by(&key));
                self.view.objects.remove_mut(&key);
                touched.entry(key).or_insert((Some(old), None)).1 = None;
                removed += 1;
            }
            if next.is_empty() {
                break;
            }
            level = next;
        }
        Ok(WriteOpResult::Deleted(removed))
    }

    fn owned_by(&self, owner: &ResourceKey) -> Vec<ResourceKey> {
        let start = (owner.clone(), ResourceKey::first(ursa_model::Kind::Mesh, ""));
        self.owned
            .range(start..)
            .map(|(pair, ())| pair)
            .take_while(|(o, _)| o == owner)
            .map(|(_, child)| child.clone())
            .collect()
    }
}
