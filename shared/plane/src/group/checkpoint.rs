//! Saves the observed state in the node's own database, so that a restarted node can show it, marked with its age.
//!
//! A background task writes only the changed rows, at a limited rate. A zone's saved copy is used only if it is complete. Unreadable rows are dropped with a
//! warning, because the zone sends its state again.
//!
//! Earlier versions saved one file per zone. These files are read once, and deleted after their content is written as rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tracing::{info, warn};
use ursa_model::{Resource, ResourceKey, Timestamp};
use ursa_runtime::{CancellationToken, error::ErrorChain, fs, heartbeat, lease::within};
use ursa_state::{
    ObservedStateStore, ObservedStateView,
    observed::{ObservedReplicaOwner, ReplicaPosition, ReplicaUpdate},
};
use ursa_store::local::{self, LocalDb, LocalDbTable, LocalWriteBatch, digest};

use super::wire;

/// Interval at which changes are written.
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of rows that one pass writes. The least recently written zone goes first. A pass always finishes a zone that it has
/// started, even if that exceeds the limit.
const PER_PERIOD: usize = 5_000;
/// Maximum number of rows in one write batch. A zone with more rows is written in several batches, and its saved copy is valid only after
/// the last batch.
const ROWS_PER_BATCH: usize = 500;
/// Timeout for loading the saved state at startup.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a checkpoint file from an earlier Ursa version.
const MAX_FILE: u64 = 1024 * 1024 * 1024;
const SUFFIX: &str = ".json";
const FORMAT: &str = "ursa-observed-1";

/// Describes the saved copy of a zone. Without this row, the other rows of the zone are ignored.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    zone: String,
    at: ReplicaPosition,
    as_of: Timestamp,
}

/// One resource of a saved copy.
#[derive(Serialize, Deserialize)]
struct Row<R> {
    zone: String,
    resource: R,
}

/// The content of a checkpoint file from an earlier Ursa version. In the file, it follows a header line with the format and a checksum.
#[derive(Deserialize)]
struct Document {
    #[serde(flatten)]
    head: Head,
    resources: Vec<Resource>,
}

/// Records the last checkpoint of a zone: the observed state that was saved, and the sequence number of the write pass that saved it.
#[derive(Clone)]
struct Written {
    view: ObservedStateView,
    round: u64,
}

/// Saves the observed state to the node's database periodically, and loads it at start.
pub(crate) struct Checkpoint {
    local: LocalDb,
    written: BTreeMap<String, Written>,
    round: u64,
    /// Value of [`LocalDb::loss_count`] when the rows were written.
    emptied: u64,
    /// The folder with the checkpoint files of an earlier Ursa version, if it still exists.
    files: Option<PathBuf>,
}

/// The key of a resource's row. It is a hash, so that names are not readable on the disk.
fn row_key(zone: &str, key: &ResourceKey) -> [u8; 16] {
    digest(&[zone, key.kind().name(), key.mesh(), key.name()])
}

fn head_key(zone: &str) -> [u8; 16] {
    digest(&[zone])
}

impl Checkpoint {
    /// Loads the saved copies into the observed tier, marked as unconfirmed. `files` is the folder in which earlier versions saved them.
    pub(crate) async fn load(local: LocalDb, files: PathBuf, observed: &ObservedStateStore) -> Self {
        let read = within(LOAD_TIMEOUT, read(&local, observed)).await;
        let emptied = local.loss_count();
        let problem = match read {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(ErrorChain(&error).to_string()),
            Err(late) => Some(late.to_string()),
        };
        if let Some(error) = problem {
            warn!(
                error,
                "the saved state of the zones cannot be read and is dropped; the zones send it again"
            );
        }
        let view = observed.view();
        let of = |(zone, _): (&str, _)| {
            (
                zone.to_owned(),
                Written {
                    // If the database may have lost rows, record that nothing is written yet. The next pass then rewrites all rows of the
                    // zone, which saves the lowest version that `read` gave to this possibly incomplete copy.
                    view: if emptied > 0 { ObservedStateView::default() } else { view.clone() },
                    round: 0,
                },
            )
        };
        let written = view.copies().map(of).collect();
        let (dir, into) = (files.clone(), observed.clone());
        let earlier = spawn_blocking(move || dir.is_dir().then(|| read_files(&dir, &into)).is_some()).await;
        Self {
            local,
            written,
            round: 0,
            emptied,
            files: matches!(earlier, Ok(true)).then_some(files),
        }
    }

    /// Writes changes until cancelled, and then once more.
    pub(crate) async fn run(mut self, observed: ObservedStateStore, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(PERIOD, &cancel);
        let mut told = false;
        loop {
            // Write the state that was read from an earlier version's files at once, without waiting for a tick.
            let goes_on = (self.files.is_some() && !cancel.is_cancelled()) || ticker.tick().await;
            let limit = if goes_on && self.files.is_none() { PER_PERIOD } else { usize::MAX };
            let done = self.write(observed.view(), limit).await;
            match done {
                Ok(()) => {
                    told = false;
                    if let Some(files) = self.files.take() {
                        remove(files).await;
                    }
                }
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        warn!(
                            error = format!("{error:#}"),
                            "the observed state could not be saved; trying again in the next period"
                        );
                    }
                    // After a failure, write everything again in the next pass.
                    self.files = None;
                    self.forget_written();
                }
            }
            if !goes_on {
                return;
            }
        }
    }

    /// Makes the next pass write all rows again. Call it after an error, when the state of the rows is unknown.
    fn forget_written(&mut self) {
        for written in self.written.values_mut() {
            written.view = ObservedStateView::default();
        }
    }

    /// Performs one pass, which writes the changed rows.
    async fn write(&mut self, view: ObservedStateView, limit: usize) -> anyhow::Result<()> {
        self.round += 1;
        let emptied = self.local.loss_count();
        if std::mem::replace(&mut self.emptied, emptied) != emptied {
            self.forget_written();
        }
        let (written, round, now) = (self.written.clone(), self.round, view.clone());
        let planned = spawn_blocking(move || plan(&written, &now, limit)).await.context("planning")?;
        for Planned { zone, batches, gone } in planned {
            for batch in batches {
                self.local.apply(batch).await?;
            }
            if gone {
                self.written.remove(&zone);
            } else {
                self.written.insert(zone, Written { view: view.clone(), round });
            }
        }
        // If a zone's state is unchanged, replace the snapshot that was last written with the current snapshot. This frees the memory of
        // the old snapshot.
        for (zone, written) in &mut self.written {
            if at(&written.view, zone).is_some() && at(&written.view, zone) == at(&view, zone) {
                written.view = view.clone();
            }
        }
        self.local.flush().await?;
        ensure!(self.local.loss_count() == emptied, "the local database was reset during the write");
        Ok(())
    }
}

fn at(view: &ObservedStateView, zone: &str) -> Option<ReplicaPosition> {
    view.copy_of(zone).map(|copy| copy.at)
}

/// The batches to write for one zone, in order.
struct Planned {
    zone: String,
    batches: Vec<LocalWriteBatch>,
    /// The zone no longer exists.
    gone: bool,
}

/// Plans the writes for the zones that changed, starting with the least recently written zone. Stops when it reaches `limit` rows.
fn plan(written: &BTreeMap<String, Written>, now: &ObservedStateView, limit: usize) -> Vec<Planned> {
    let zones: BTreeSet<&str> = written
        .keys()
        .map(String::as_str)
        .chain(now.copies().map(|(zone, _)| zone))
        .collect();
    let none = ObservedStateView::default();
    let mut due: Vec<(u64, &str, &ObservedStateView)> = zones
        .into_iter()
        .map(|zone| {
            written
                .get(zone)
                .map_or((0, zone, &none), |written| (written.round, zone, &written.view))
        })
        .filter(|(_, zone, before)| at(before, zone) != at(now, zone) || at(now, zone).is_none())
        .collect();
    due.sort_by_key(|(round, ..)| *round);
    let (mut planned, mut rows) = (Vec::new(), 0);
    for (_, zone, before) in due {
        if rows >= limit {
            break;
        }
        let batches = changes(zone, before, now);
        rows += batches.iter().map(LocalWriteBatch::len).sum::<usize>();
        planned.push(Planned {
            zone: zone.to_owned(),
            batches,
            gone: now.copy_of(zone).is_none(),
        });
    }
    planned
}

/// Returns the write batches that update a zone's saved rows from the view `before` to the view `now`.
fn changes(zone: &str, before: &ObservedStateView, now: &ObservedStateView) -> Vec<LocalWriteBatch> {
    let mut batches = vec![LocalWriteBatch::default()];
    let mut add = |change: &mut dyn FnMut(&mut LocalWriteBatch)| {
        if batches.last().is_none_or(|batch| batch.len() >= ROWS_PER_BATCH) {
            batches.push(LocalWriteBatch::default());
        }
        if let Some(batch) = batches.last_mut() {
            change(batch);
        }
    };
    let mut gone: BTreeSet<&ResourceKey> = before.of_zone(zone).map(|resource| &resource.key).collect();
    for resource in now.of_zone(zone) {
        gone.remove(&resource.key);
        if before.get(&resource.key).is_some_and(|old| Arc::ptr_eq(old, resource)) {
            continue;
        }
        let row = Row {
            zone: zone.to_owned(),
            resource: resource.as_ref(),
        };
        // Keys and JSON values always encode.
        let Ok(row) = serde_json::to_vec(&row) else { continue };
        add(&mut |batch| batch.put(LocalDbTable::Observed, &row_key(zone, &resource.key), row.clone()));
    }
    for key in gone {
        add(&mut |batch| batch.remove(LocalDbTable::Observed, &row_key(zone, key)));
    }
    let head = now.copy_of(zone).and_then(|copy| {
        let head = Head {
            zone: zone.to_owned(),
            at: copy.at,
            as_of: if copy.holder == ObservedReplicaOwner::Nobody {
                copy.as_of
            } else {
                Timestamp::now()
            },
        };
        serde_json::to_vec(&head).ok()
    });
    // If there are several batches, remove the `Head` row first and write it last. An incomplete copy is then never loaded.
    if batches.len() > 1
        && let Some(first) = batches.first_mut()
    {
        first.remove(LocalDbTable::Copies, &head_key(zone));
    }
    if let Some(last) = batches.last_mut() {
        match head {
            Some(head) => last.put(LocalDbTable::Copies, &head_key(zone), head),
            None => last.remove(LocalDbTable::Copies, &head_key(zone)),
        }
    }
    batches
}

/// Loads the saved rows into the observed tier. Deletes the resource rows that could not be loaded.
async fn read(local: &LocalDb, observed: &ObservedStateStore) -> Result<(), local::Error> {
    let mut heads: BTreeMap<String, (Head, Vec<Arc<Resource>>)> = BTreeMap::new();
    let copies = local.all(LocalDbTable::Copies).await?;
    // If the database was reset, rows may be missing. Then give each loaded copy the lowest version, so that any other copy counts as
    // newer.
    let is_doubtful = local.loss_count() > 0;
    for (_, content) in copies {
        if let Ok(mut head) = serde_json::from_slice::<Head>(&content) {
            if is_doubtful {
                head.at = ReplicaPosition::default();
            }
            heads.insert(head.zone.clone(), (head, Vec::new()));
        }
    }
    let rows = local.all(LocalDbTable::Observed).await?;
    let mut keys = BTreeSet::new();
    for (key, content) in rows {
        if let Ok(row) = serde_json::from_slice::<Row<Resource>>(&content)
            && let Some((_, resources)) = heads.get_mut(&row.zone)
        {
            resources.push(Arc::new(row.resource));
        }
        keys.insert(key);
    }
    heads.into_values().for_each(|(head, resources)| merge(observed, head, resources));
    let view = observed.view();
    for (zone, _) in view.copies() {
        for resource in view.of_zone(zone) {
            keys.remove(&row_key(zone, &resource.key)[..]);
        }
    }
    let mut stray = LocalWriteBatch::default();
    keys.iter().for_each(|key| stray.remove(LocalDbTable::Observed, key));
    if stray.is_empty() { Ok(()) } else { local.apply(stray).await }
}

fn merge(observed: &ObservedStateStore, head: Head, resources: Vec<Arc<Resource>>) {
    let Ok(zone) = head.zone.parse::<ursa_model::ZoneName>() else {
        return;
    };
    let resources = resources.into_iter().filter_map(|resource| {
        let checked = wire::check(resource.as_ref().clone(), &zone);
        checked.ok().map(Arc::new)
    });
    let update = ReplicaUpdate::Full {
        zone: head.zone.as_str().into(),
        at: head.at,
        held: false,
        as_of: head.as_of,
        resources: resources.collect(),
    };
    observed.merge(0, update);
}

/// Loads the files of an earlier version into the observed tier. Blocks on the disk.
fn read_files(dir: &Path, observed: &ObservedStateStore) {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in files.filter(|path| path.to_string_lossy().ends_with(SUFFIX)) {
        match read_file(&path) {
            Ok(Document { head, resources }) => merge(observed, head, resources.into_iter().map(Arc::new).collect()),
            Err(why) => {
                warn!(file = %path.display(), error = why, "the saved state of a zone cannot be read and is dropped; the zone sends it again");
            }
        }
    }
}

fn read_file(path: &Path) -> Result<Document, String> {
    let bytes = fs::read_bounded(path, MAX_FILE).map_err(|error| error.to_string())?;
    let end = bytes.iter().position(|b| *b == b'\n').ok_or("it has no head")?;
    let (head, body) = (bytes.get(..end).unwrap_or_default(), bytes.get(end + 1..).unwrap_or_default());
    let wanted = format!("{FORMAT} {:08x}", crc32c::crc32c(body));
    if head != wanted.as_bytes() {
        return Err("its format or checksum is not right".to_owned());
    }
    serde_json::from_slice(body).map_err(|error| error.to_string())
}

async fn remove(files: PathBuf) {
    let removed = spawn_blocking(move || std::fs::remove_dir_all(&files).map(|()| files));
    match removed.await {
        Ok(Ok(files)) => {
            info!(folder = %files.display(), "observed state was moved to the local database: the old files are removed")
        }
        Ok(Err(error)) => warn!(%error, "cannot remove the observed state files of an earlier version"),
        Err(error) => warn!(%error, "cannot remove the observed state files of an earlier version"),
    }
}
