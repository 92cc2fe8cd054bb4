//! Reads the certificates and keys that MeshIdentities take from this control plane's files and
//! environment variables, and polls the files for changes.
//!
//! If reading a file hangs, the caller is delayed only once, for at most [`READ_TIMEOUT`].
//!
//! A change applies only after two reads return the same content. Otherwise a half-written
//! certificate, or a certificate without its new key, would stop the traffic of every proxy that
//! needs it.

use std::{io::ErrorKind, path::Path, sync::Arc, time::Duration};

use futures::future::{self, BoxFuture};
use serde::Deserialize;
use ursa_model::{Kind, kind::mesh_identity::ProvidedCa};
use ursa_runtime::{
    fs,
    lease::{Deadline, within},
};
use ursa_state::StoreView;
use ursa_zone_world::external_sources::{FileOrEnvContents, FileOrEnvSource};

/// How often files are read again. Secrets need no polling, because they are in the store.
const REFRESH: Duration = Duration::from_secs(10);
/// Delay before a changed file is read a second time. The change is applied only if both reads return the same content.
const SETTLE: Duration = Duration::from_secs(1);
/// Timeout for reading a file. After it, the file system is assumed to be unreachable.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum file size, which is also the limit of a Secret.
const MAX_BYTES: u64 = 1024 * 1024;

/// Reads and polls the files and environment variables that MeshIdentities name.
pub struct ExternalSourceReader {
    known: Arc<FileOrEnvContents>,
    due: Deadline,
    /// The read in progress. It survives a cancelled [`ExternalSourceReader::changed`], so that a hanging file is opened only once.
    running: Option<BoxFuture<'static, FileOrEnvContents>>,
    /// Changed content that a second read has not confirmed yet.
    seen: Option<FileOrEnvContents>,
}

impl Default for ExternalSourceReader {
    fn default() -> Self {
        Self {
            known: Arc::default(),
            due: Deadline::after(REFRESH),
            running: None,
            seen: None,
        }
    }
}

impl ExternalSourceReader {
    /// Returns the contents of the files and environment variables that the MeshIdentities in `view` refer to. A new source is read
    /// immediately, so that a starting control plane does not treat its CA as missing.
    pub async fn of(&mut self, view: &StoreView) -> Arc<FileOrEnvContents> {
        let wanted = places(view);
        if wanted.iter().eq(self.known.keys()) {
            return self.known.clone();
        }
        self.seen = None;
        let mut reading = read(wanted.clone());
        self.due = Deadline::after(REFRESH);
        match within(READ_TIMEOUT, &mut reading).await {
            Ok(given) => {
                self.running = None;
                self.known = Arc::new(given);
            }
            Err(_) => {
                self.running = Some(reading);
                let before = self.known.clone();
                let kept = |place: &FileOrEnvSource| before.get(place).cloned().unwrap_or_else(|| Err("reading it timed out".to_owned()));
                self.known = Arc::new(wanted.into_iter().map(|place| (place.clone(), kept(&place))).collect());
            }
        }
        self.known.clone()
    }

    /// Completes when the content of a source has changed. It never completes if no MeshIdentity refers to a file or variable. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.known.is_empty() {
            return future::pending().await;
        }
        loop {
            let running = match &mut self.running {
                Some(running) => running,
                None => {
                    self.due.passed().await;
                    self.running.insert(read(self.known.keys().cloned().collect()))
                }
            };
            let given = running.await;
            self.running = None;
            if given == *self.known {
                self.seen = None;
                self.due = Deadline::after(REFRESH);
            } else if self.seen.as_ref() == Some(&given) {
                self.seen = None;
                self.due = Deadline::after(REFRESH);
                self.known = Arc::new(given);
                return;
            } else {
                self.seen = Some(given);
                self.due = Deadline::after(SETTLE);
            }
        }
    }
}

/// Returns the files and variables that identities name, sorted and without duplicates.
fn places(view: &StoreView) -> Vec<FileOrEnvSource> {
    let cas = view
        .list(Kind::MeshIdentity)
        .filter_map(|identity| ProvidedCa::deserialize(&identity.spec["provider"]["bundled"]["ca"]).ok());
    let mut places: Vec<FileOrEnvSource> = cas
        .flat_map(|ca| [ca.certificate, ca.private_key])
        .flatten()
        .filter_map(|source| FileOrEnvSource::of(&source))
        .collect();
    places.sort();
    places.dedup();
    places
}

fn read(places: Vec<FileOrEnvSource>) -> BoxFuture<'static, FileOrEnvContents> {
    let one = |place: FileOrEnvSource| async move {
        let asked = place.clone();
        let content = tokio::task::spawn_blocking(move || read_now(&asked)).await;
        (place, content.unwrap_or_else(|_| Err("reading it failed".to_owned())))
    };
    Box::pin(async move { future::join_all(places.into_iter().map(one)).await.into_iter().collect() })
}

fn read_now(place: &FileOrEnvSource) -> Result<Arc<[u8]>, String> {
    let words = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => "it does not exist where this control plane runs".to_owned(),
        ErrorKind::PermissionDenied => "this control plane may not read it".to_owned(),
        _ => error.to_string(),
    };
    match place {
        FileOrEnvSource::File(path) => {
            // Reading a pipe or a device could block for ever.
            if !std::fs::metadata(path).map_err(words)?.is_file() {
                return Err("it is not a regular file".to_owned());
            }
            fs::read_bounded(Path::new(path), MAX_BYTES).map(Into::into).map_err(words)
        }
        // Read the variable directly. Its name comes from the MeshIdentity, so the configuration loader cannot know it.
        FileOrEnvSource::Variable(name) => std::env::var_os(name)
            .map(|value| value.into_encoded_bytes().into())
            .ok_or_else(|| "it is not set where this control plane runs".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Labels, ResourceKey, Timestamp};
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

    use super::*;

    /// A view with one identity whose CA is in these files.
    fn view(certificate: &Path, key: &Path) -> StoreView {
        let file = |path: &Path| json!({"type": "File", "file": {"path": path}});
        let ca = json!({"certificate": file(certificate), "privateKey": file(key)});
        let put = PutOp {
            key: ResourceKey::new(Kind::MeshIdentity, "default", "own").unwrap(),
            labels: Labels::new(),
            spec: json!({"provider": {"type": "Bundled", "bundled": {"ca": ca}}}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        };
        let mut state = StoreState::default();
        let set = Changeset::atomic(RequestId(1), Timestamp(1), vec![WriteOp::Put(put)]);
        assert_eq!(state.apply(1, &StoreCommand::Change(set)).rejected, None);
        state.view().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn referenced_files_are_read_and_reloaded_periodically() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("ca.crt"), dir.path().join("ca.key"));
        std::fs::write(&certificate, "one").unwrap();
        let view = view(&certificate, &key);
        let text = |given: &Arc<FileOrEnvContents>, path: &Path| match &given[&FileOrEnvSource::File(path.display().to_string())] {
            Ok(content) => String::from_utf8_lossy(content).into_owned(),
            Err(why) => why.clone(),
        };
        let mut reader = ExternalSourceReader::default();
        let given = reader.of(&view).await;
        assert_eq!(text(&given, &certificate), "one");
        assert!(text(&given, &key).contains("does not exist"), "{given:?}");
        assert!(Arc::ptr_eq(&given, &reader.of(&view).await), "read again without need");

        // Cancel the wait and start it again, as the reconciler does. Nothing has changed, so it does not complete.
        assert!(within(REFRESH * 3, reader.changed()).await.is_err());
        std::fs::write(&key, "two").unwrap();
        reader.changed().await;
        assert_eq!(text(&reader.of(&view).await, &key), "two");

        // The file is read while it is being written, and again afterwards.
        let at = |text: &str| FileOrEnvContents::from([(FileOrEnvSource::File(key.display().to_string()), Ok(text.as_bytes().into()))]);
        let (half, whole) = (at("thr"), at("three"));
        reader.known = Arc::new(at("two"));
        reader.running = Some(Box::pin(future::ready(half.clone())));
        std::fs::write(&key, "three").unwrap();
        reader.changed().await;
        assert_eq!(*reader.known, whole);
        reader.known = Arc::default();
        std::fs::create_dir(dir.path().join("folder")).unwrap();
        let odd = self::view(Path::new("/dev/zero"), &dir.path().join("folder"));
        assert!(
            reader
                .of(&odd)
                .await
                .values()
                .all(|found| found == &Err("it is not a regular file".to_owned()))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn reader_stays_idle_without_referenced_sources() {
        let mut reader = ExternalSourceReader::default();
        assert!(reader.of(StoreState::default().view()).await.is_empty());
        assert!(within(Duration::from_secs(3600), reader.changed()).await.is_err());
    }
}
