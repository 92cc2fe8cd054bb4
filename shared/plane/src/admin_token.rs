//! Keeps the administrator's token in a file, so that anyone who may read it can authenticate. The file is in the data folder, or the
//! folder has a link to it. The token can change: applying another control plane's export with `kumactl apply` replaces it, together with
//! its signing key.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tracing::{error, info};
use ursa_backend::bootstrap;
use ursa_runtime::{CancellationToken, error::ErrorChain, fs};
use ursa_state::StoreView;

use crate::config::AuthConfig;

/// The file `admin-user-token`, which is rewritten when the stored token changes.
#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    /// The file to which `path` is a link, if the token is kept outside of the data folder.
    elsewhere: Option<PathBuf>,
    /// The token that was written last.
    written: Option<String>,
}

impl TokenFile {
    pub(crate) fn new(folder: &Path, login: &AuthConfig) -> Self {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let path = folder.join("admin-user-token");
        Self {
            elsewhere: login
                .admin_token_file
                .as_deref()
                .map(absolute)
                .filter(|file| *file != absolute(&path)),
            path,
            written: None,
        }
    }

    /// Moves the token out of the data folder, or restores the target of its link. A node does this when it opens its store, because a
    /// standby node, or one without a quorum, does not get as far as [`Self::write`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn move_out(mut self, view: &StoreView) -> Result<()> {
        let (Some(elsewhere), Ok(found)) = (&self.elsewhere, self.path.symlink_metadata()) else {
            return Ok(());
        };
        if found.is_file() {
            let token = std::fs::read(&self.path).with_context(|| format!("reading {}", self.path.display()))?;
            return self.store(&token);
        }
        if elsewhere.exists() { Ok(()) } else { self.write(view) }
    }

    fn store(&self, token: &[u8]) -> Result<()> {
        let file = self.elsewhere.as_ref().unwrap_or(&self.path);
        fs::write_atomic(file, token, fs::PRIVATE).with_context(|| format!("writing {}", file.display()))?;
        if self.elsewhere.is_some() && !self.path.read_link().is_ok_and(|target| target == *file) {
            let link = self.path.with_extension("link");
            let _absent = std::fs::remove_file(&link);
            let linked = std::os::unix::fs::symlink(file, &link).and_then(|()| std::fs::rename(&link, &self.path));
            linked.with_context(|| format!("linking {}", self.path.display()))?;
        }
        Ok(())
    }

    /// Writes the administrator's token from the store snapshot `view` to the file. Does nothing if `view` has no token, or if this token
    /// was already written.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write(&mut self, view: &StoreView) -> Result<()> {
        let token = bootstrap::admin_token_in(view);
        if let Some(token) = token.filter(|token| Some(token) != self.written.as_ref()) {
            self.store(token.as_bytes())?;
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
    fn admin_token_file_mirrors_the_stored_token_and_moves_out_of_the_data_folder() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = TokenFile::new(folder.path(), &AuthConfig::default());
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

        let other = tempfile::tempdir().unwrap();
        let elsewhere = other.path().join("token");
        let login = AuthConfig {
            admin_token_file: Some(elsewhere.clone()),
            ..AuthConfig::default()
        };
        for start in ["the first with the setting", "one after the other folder was emptied"] {
            TokenFile::new(folder.path(), &login).move_out(state.view()).unwrap();
            assert_eq!(file.path.read_link().unwrap(), elsewhere, "{start}");
            assert_eq!(std::fs::read_to_string(&file.path).unwrap(), "second", "{start}");
            std::fs::remove_file(&elsewhere).unwrap();
        }
    }
}
