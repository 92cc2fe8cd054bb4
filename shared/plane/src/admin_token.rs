//! Keeps the administrator's token in a file in the data folder, so that anyone who may read that folder can authenticate. The token can change:
//! applying another control plane's export with `kumactl apply` replaces it, together with its signing key.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tracing::{error, info};
use ursa_backend::bootstrap;
use ursa_runtime::{CancellationToken, error::ErrorChain, fs};
use ursa_state::StoreView;

/// The file `admin-user-token`, which is rewritten when the stored token changes.
#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    /// The token that was written last.
    written: Option<String>,
}

impl TokenFile {
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self {
            path: folder.join("admin-user-token"),
            written: None,
        }
    }

    /// Writes the administrator's token from the store snapshot `view` to the file. Does nothing if `view` has no token, or if this token
    /// was already written.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write(&mut self, view: &StoreView) -> Result<()> {
        let token = bootstrap::admin_token_in(view);
        if let Some(token) = token.filter(|token| Some(token) != self.written.as_ref()) {
            fs::write_atomic(&self.path, token.as_bytes(), 0o600).with_context(|| format!("writing {}", self.path.display()))?;
            info!(file = %self.path.display(), "the administrator's token is in this file (mode 0600)");
            self.written = Some(token);
        }
        Ok(())
    }

    /// Rewrites the file whenever the token changes, until cancelled.
    pub(crate) async fn follow(mut self, mut views: watch::Receiver<StoreView>, cancel: CancellationToken) {
        loop {
            let view = views.borrow_and_update().clone();
            if let Err(why) = self.write(&view) {
                error!(error = %ErrorChain(why.as_ref()), "cannot write the administrator's new token to its file");
            }
            drop(view);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, ResourceKey, Timestamp};
    use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WriteOp};

    use super::*;

    #[test]
    fn admin_token_file_mirrors_the_stored_token() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = TokenFile::in_folder(folder.path());
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        file.write(state.view()).unwrap();
        assert!(!file.path.exists(), "there is none yet");
        for (index, token, encoded) in [(2_u64, "first", "Zmlyc3Q="), (3, "second", "c2Vjb25k")] {
            let put = PutOp {
                key: ResourceKey::new(Kind::GlobalSecret, "", "admin-user-token").unwrap(),
                labels: Default::default(),
                spec: json!({"data": encoded}),
                status: None,
                owner: None,
                expect: Default::default(),
            };
            let set = Changeset::atomic(RequestId(index.into()), Timestamp(1), vec![WriteOp::Put(put)]);
            state.apply(index, &StoreCommand::Change(set));
            file.write(state.view()).unwrap();
            assert_eq!(std::fs::read_to_string(&file.path).unwrap(), token);
        }
    }
}
