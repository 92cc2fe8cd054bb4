//! Marks the resources that a restored global control plane sends as they were in its backup. A zone that has seen later revisions keeps
//! its own state of such a resource until an operator decides, so that a restore alone changes no call.
//!
//! The mark is the end of the resource's version on the wire: `@`, and the history and revision of the backup. Kuma and earlier releases
//! treat a version as opaque text.

use ursa_model::Resource;
use ursa_state::{GlobalRevision, StoreView};

use crate::revision;

/// Returns the revision of the backup from which `view` was restored or recovered, if the resource has not changed since.
pub fn backup_of(view: &StoreView, resource: &Resource) -> Option<GlobalRevision> {
    let origin = view.origin().filter(|_| view.is_from_backup(resource))?;
    Some(GlobalRevision {
        history: origin.history,
        revision: origin.revision,
    })
}

/// Adds the mark of a backup to the hash of a resource.
pub(crate) fn version(hash: String, backup: Option<GlobalRevision>) -> String {
    match backup {
        Some(backup) => format!("{hash}@{}", revision::format(backup)),
        None => hash,
    }
}

/// Reads the mark in a resource's version.
pub(crate) fn backup_in(version: &str) -> Option<GlobalRevision> {
    revision::parse(version.split_once('@')?.1)
}

/// Whether a zone that has stored the revision `known` may have newer resources than a backup. Revisions of different histories cannot be
/// compared, so it may.
pub(crate) fn is_ahead(known: GlobalRevision, backup: GlobalRevision) -> bool {
    known.history != backup.history || known.revision > backup.revision
}
