//! Iterates over recent and packed revisions through one interface.
use std::{
    ops::ControlFlow::{self, Break, Continue},
    sync::Arc,
};

use ursa_model::{Resource, ResourceKey, Timestamp};

use super::{ChangeOperation, HistoryReadError, KeyFilter};
use crate::{
    change::{GlobalRevision, Revision, RevisionChanges},
    history::{Block, Damaged, Packed, PackedChange, Run, hash},
};

impl KeyFilter<'_> {
    pub(super) fn has(&self, key: &ResourceKey) -> bool {
        match self {
            Self::Key(wanted) => *wanted == key,
            Self::Matching(wanted) => wanted(key),
        }
    }

    pub(super) fn may_be_in(&self, block: &Block) -> bool {
        match self {
            Self::Key(key) => block.may_touch(hash(key)),
            Self::Matching(_) => true,
        }
    }
}

/// One change of a visited revision.
pub(super) struct VisitedChange<'a> {
    pub(super) key: ResourceKey,
    pub(super) operation: ChangeOperation,
    before: Before<'a>,
}

enum Before<'a> {
    Known(&'a Option<Arc<Resource>>),
    Packed(&'a PackedChange<'a>),
}

impl VisitedChange<'_> {
    pub(super) fn before(&self) -> Result<Option<Arc<Resource>>, Damaged> {
        match &self.before {
            Before::Known(value) => Ok((*value).clone()),
            Before::Packed(change) => change.before(),
        }
    }
}

pub(super) struct VisitedRevision<'a> {
    pub(super) revision: Revision,
    pub(super) at: Timestamp,
    pub(super) actor: &'a str,
    pub(super) global: Option<GlobalRevision>,
    pub(super) changes: Vec<VisitedChange<'a>>,
}

impl<'a> VisitedRevision<'a> {
    fn of_packed(packed: &'a Packed<'a>, wanted: KeyFilter<'_>) -> Result<Self, Damaged> {
        let mut changes = Vec::new();
        for change in &packed.changes {
            let key = change.key()?;
            if wanted.has(&key) {
                changes.push(VisitedChange {
                    key,
                    operation: operation(change.is_new(), change.gone),
                    before: Before::Packed(change),
                });
            }
        }
        Ok(Self {
            revision: packed.revision,
            at: Timestamp(packed.at),
            actor: packed.actor,
            global: packed.global(),
            changes,
        })
    }

    fn of_recent(recent: &'a RevisionChanges, wanted: KeyFilter<'_>) -> Self {
        let of_interest = recent.changes.iter().filter(|c| wanted.has(&c.key));
        Self {
            revision: recent.revision,
            at: recent.at,
            actor: &recent.actor,
            global: recent.global,
            changes: of_interest
                .map(|change| VisitedChange {
                    key: change.key.clone(),
                    operation: operation(change.before.is_none(), change.after.is_none()),
                    before: Before::Known(&change.before),
                })
                .collect(),
        }
    }
}

fn operation(is_new: bool, gone: bool) -> ChangeOperation {
    match (is_new, gone) {
        (_, true) => ChangeOperation::Delete,
        (true, false) => ChangeOperation::Create,
        (false, false) => ChangeOperation::Update,
    }
}

pub(super) type Flow = Result<ControlFlow<()>, Damaged>;

/// Calls `each` for every revision in one part of the history, which is either a packed block or one recent revision.
pub(super) fn visit(
    run: &Run<'_>,
    wanted: KeyFilter<'_>,
    newest_first: bool,
    each: &mut dyn FnMut(VisitedRevision<'_>) -> Flow,
) -> Result<ControlFlow<()>, HistoryReadError> {
    let block = match run {
        Run::Packed(block) => block,
        Run::Recent(recent) => {
            return each(VisitedRevision::of_recent(recent, wanted)).map_err(|d| at(recent.revision, recent.revision, d));
        }
    };
    let inside = || -> Flow {
        let unpacked = block.unpack()?;
        let mut all = Block::read(&unpacked)?;
        if newest_first {
            all.reverse();
        }
        for packed in &all {
            if each(VisitedRevision::of_packed(packed, wanted)?)?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    };
    let mut inside = inside;
    inside().map_err(|d| at(block.head.first, block.head.last, d))
}

fn at(first: Revision, last: Revision, damaged: Damaged) -> HistoryReadError {
    HistoryReadError::Damaged {
        first,
        last,
        reason: damaged.0,
    }
}
