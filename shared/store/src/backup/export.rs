//! Export of a running store's state at one revision, while writes continue.
use std::io::Write;

use futures::future::BoxFuture;
use ursa_model::Timestamp;
use ursa_pki::age::AgeRecipient;
use ursa_runtime::error::ErrorChain;
use ursa_state::StoreState;

use super::{BackupHeader, Error};
use crate::Store;

/// The state of the store at the exported revision. It keeps that revision in memory, and shares all unchanged data with the running store.
pub struct StateExport {
    pub head: BackupHeader,
    state: StoreState,
}

impl std::fmt::Debug for StateExport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateExport").field("head", &self.head).finish_non_exhaustive()
    }
}

impl StateExport {
    /// Writes the backup and does not flush. Blocks on the writer.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn write(&self, recipients: &[AgeRecipient], out: impl Write) -> Result<(), Error> {
        super::write(&self.head, &self.state, recipients, out)
    }
}

impl Store {
    /// Takes the state that this node has applied so far, so that it can be written as a backup. `program` is the program version that the
    /// backup's header records.
    ///
    /// # Errors
    /// [`crate::Error::Stopped`].
    pub fn export<'a>(&'a self, program: &'a str, at: Timestamp) -> BoxFuture<'a, Result<StateExport, crate::Error>> {
        Box::pin(async move {
            let taken = self.inner().raft.with_state_machine(|machine| {
                let state = machine.state().clone();
                Box::pin(async move { state })
            });
            let state = taken.await.map_err(|fatal| crate::Error::Stopped(ErrorChain(&fatal).to_string()))?;
            let (view, status) = (state.view(), self.status());
            let mut kinds = std::collections::BTreeMap::new();
            for resource in view.iter() {
                *kinds.entry(resource.key.kind().to_string()).or_insert(0) += 1;
            }
            let head = BackupHeader {
                program: program.to_owned(),
                history: view.history_id(),
                revision: view.revision(),
                oldest: view.past().oldest(),
                changed: view.time(),
                taken: at,
                node: status.node_id,
                term: status.term,
                members: status.members,
                feature_level: crate::level::of(state.feature_level()),
                kinds,
                origin: state.view().origin().cloned(),
                server_ca: None,
            };
            Ok(StateExport { head, state })
        })
    }
}
