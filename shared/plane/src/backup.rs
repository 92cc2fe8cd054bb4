//! Serves `POST /cluster/backup`, which returns one encrypted file with all data that this node has applied from the Raft log.
//! Administrators can request a backup on any node. The file is encrypted to the recipients that the request names.
//!
//! Writes continue during a backup, and no data leaves the process unencrypted. Only one backup runs at a time, and it is aborted if the client stops reading.
//! If a backup fails, the HTTP response is aborted, so that the client cannot mistake it for a complete file.

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    http::{HeaderName, StatusCode, header},
    response::IntoResponse,
};
use serde::Deserialize;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;
use tracing::{info, warn};
use ursa_backend::ControlPlaneMode;
use ursa_model::Timestamp;
use ursa_pki::age::{AgeRecipient, MAX_RECIPIENTS};
use ursa_rest::{ApiRoute, Error, RawHandlerResult, RequestContext, TypedBody, routes};
use ursa_runtime::{config, error::ErrorChain, lease::within, tls::ServerCa};
use ursa_state::{
    Changeset, RequestId, StoreView, WriteOp,
    records::{self, InternalRecordKind},
};
use ursa_store::backup::StateExport;

use crate::ControlPlane;

const ACCESS: &str = "a backup of the control plane";
/// Maximum size of the request. It is enough for the largest allowed number of recipients.
const MAX_BODY: usize = 64 * 1024;
/// The size of each chunk of the response, in bytes. `BUFFERED_CHUNKS` is the number of chunks that may be buffered for the client.
const CHUNK_BYTES: usize = 256 * 1024;
const BUFFERED_CHUNKS: usize = 4;
/// A client that reads nothing for this long is considered gone.
const STALLED: Duration = Duration::from_secs(60);

/// The Config whose modification time is that of the last complete backup.
const LAST: &str = InternalRecordKind::LastBackup.name();
/// Timeout for recording a backup. A backup also works without a quorum, and is then not recorded.
const RECORDING: Duration = Duration::from_secs(2);

const HISTORY: &str = "ursa-backup-history";
const REVISION: &str = "ursa-backup-revision";
const RESOURCES: &str = "ursa-backup-resources";

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct BackupRequest {
    recipients: Vec<String>,
}

#[derive(Clone)]
struct Parts {
    plane: ControlPlane,
    site: ControlPlaneMode,
    server_ca: Option<ServerCa>,
    turn: Arc<Semaphore>,
}

/// Returns the time of the last complete backup.
pub(crate) fn last(view: &StoreView) -> Option<Timestamp> {
    Some(records::get(view, LAST)?.modified)
}

async fn record(plane: &ControlPlane, site: &ControlPlaneMode, user: String) {
    let now = Timestamp::now();
    let ops = Vec::from_iter(records::put(site.labels(), LAST, &now.rfc3339()).map(WriteOp::Put));
    let mut set = Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), now, ops);
    set.actor = user;
    if !matches!(within(RECORDING, plane.propose_to_store(set)).await, Ok(Ok(_))) {
        info!("the backup is complete, but its time cannot be recorded now");
    }
}

pub(crate) fn routes(plane: &ControlPlane, site: &ControlPlaneMode, server_ca: Option<ServerCa>) -> Vec<ApiRoute> {
    let parts = Parts {
        plane: plane.clone(),
        site: site.clone(),
        server_ca,
        turn: Arc::new(Semaphore::new(1)),
    };
    routes! { [tag: "Nodes", lenient: true]
        /// Download an encrypted backup of all stored data
        POST "/cluster/backup" => (parts, backup), Admin(ACCESS),
            media: ["application/octet-stream"], example: r#"{"recipients": ["age1…"]}"#;
    }
}

fn recipients(body: &[u8]) -> Result<Vec<AgeRecipient>, Error> {
    let wanted: BackupRequest = config::from_json(body).map_err(|error| Error::bad_request(format_args!("the body: {error}")))?;
    let count = wanted.recipients.len();
    if count == 0 || count > MAX_RECIPIENTS {
        return Err(Error::bad_request(format_args!(
            "recipients: between 1 and {MAX_RECIPIENTS} are needed, not {count}; a backup is always encrypted"
        )));
    }
    let parsed = wanted.recipients.iter().map(|text| text.parse::<AgeRecipient>());
    parsed
        .collect::<Result<_, _>>()
        .map_err(|error| Error::bad_request(format_args!("recipients: {error}")))
}

async fn backup(parts: Parts, call: RequestContext, body: TypedBody<BackupRequest>) -> RawHandlerResult {
    let body = body.bytes(&call).await?;
    if body.len() > MAX_BODY {
        return Err(Error::too_large(MAX_BODY));
    }
    let recipients = recipients(&body)?;
    let turn = parts.turn.try_acquire_owned();
    let turn = turn.map_err(|_| Error::conflict("a backup is being made at this node: wait until it is done, or ask another node"))?;
    let mut export = parts
        .plane
        .store
        .export(env!("CARGO_PKG_VERSION"), Timestamp::now())
        .await
        .map_err(|error| {
            warn!(%error, "cannot create a backup");
            Error::unavailable(&ursa_backend::StoreUnavailable {
                reason: "the store has stopped",
                leader: None,
            })
        })?;
    export.head.server_ca = parts.server_ca;
    let head = &export.head;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (HeaderName::from_static(HISTORY), head.history.to_string()),
        (HeaderName::from_static(REVISION), head.revision.to_string()),
        (HeaderName::from_static(RESOURCES), head.resources().to_string()),
    ];
    let to: Vec<String> = recipients.iter().map(ToString::to_string).collect();
    info!(target: "audit", event = "backup_begun", user = %call.caller.user.name, history = %head.history, revision = head.revision, recipients = ?to);
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let runtime = Handle::current();
    let (plane, site, user) = (parts.plane, parts.site, call.caller.user.name.clone());
    spawn_blocking(move || {
        // The response ends when `pieces` is dropped, so the client finds the backup recorded, and may begin the next one.
        let pieces = Pieces { sender, runtime };
        let _turn = turn;
        if make(&export, &recipients, pieces.clone()) {
            pieces.runtime.block_on(record(&plane, &site, user));
        }
    });
    Ok((StatusCode::OK, headers, Body::from_stream(ReceiverStream::new(receiver))).into_response())
}

/// Writes the backup into the response body, and returns whether it is complete. This function blocks.
fn make(export: &StateExport, recipients: &[AgeRecipient], pieces: Pieces) -> bool {
    let mut broken = BrokenOff(Some(pieces.clone()));
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, pieces);
    let written = export.write(recipients, &mut out).and_then(|()| Ok(out.flush()?));
    // Discard the buffer. If the `BufWriter` were simply dropped, it would flush its buffer even after a failure.
    let (_, _) = out.into_parts();
    let revision = export.head.revision;
    match written {
        Ok(()) => {
            broken.0 = None;
            info!(target: "audit", event = "backup_done", revision);
        }
        Err(error) => {
            let error = ErrorChain(&error).to_string();
            warn!(target: "audit", event = "backup_broke_off", revision, error);
        }
    }
    broken.0.is_none()
}

/// A guard that aborts the HTTP response when dropped, unless its value was set to `None` first. It has no effect if the client has
/// disconnected.
struct BrokenOff(Option<Pieces>);

impl Drop for BrokenOff {
    fn drop(&mut self) {
        if let Some(pieces) = self.0.take() {
            let _ = pieces.send(Err(io::Error::other("the backup broke off")));
        }
    }
}

/// The response body, as a blocking writer.
#[derive(Clone)]
struct Pieces {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
}

impl Pieces {
    fn send(&self, piece: io::Result<Bytes>) -> io::Result<()> {
        match self.runtime.block_on(within(STALLED, self.sender.send(piece))) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the client has gone")),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading")),
        }
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(Bytes::copy_from_slice(bytes)))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
