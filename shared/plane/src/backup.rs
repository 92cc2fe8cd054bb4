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
use ursa_model::Timestamp;
use ursa_pki::age::{MAX_RECIPIENTS, Recipient};
use ursa_rest::{Call, Error, Input, RawAnswer, Route, routes};
use ursa_runtime::{config, error::Chain, lease::within};
use ursa_store::{Store, backup::Export};

const ACCESS: &str = "a backup of the control plane";
/// Maximum size of the request. It is enough for the largest allowed number of recipients.
const MAX_BODY: usize = 64 * 1024;
/// The size of each chunk of the response, in bytes. `PIECES` is the number of chunks that may be buffered for the client.
const PIECE: usize = 256 * 1024;
const PIECES: usize = 4;
/// A client that reads nothing for this long is considered gone.
const STALLED: Duration = Duration::from_secs(60);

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
    store: Store,
    turn: Arc<Semaphore>,
}

pub(crate) fn routes(store: &Store) -> Vec<Route> {
    routes! { [tag: "Nodes", lenient: true, global_only: true]
        /// Download an encrypted backup of all stored data
        POST "/cluster/backup" => (Parts { store: store.clone(), turn: Arc::new(Semaphore::new(1)) }, backup), Admin(ACCESS),
            media: ["application/octet-stream"], example: r#"{"recipients": ["age1…"]}"#;
    }
}

fn recipients(body: &[u8]) -> Result<Vec<Recipient>, Error> {
    let wanted: BackupRequest = config::from_json(body).map_err(|error| Error::bad_request(format_args!("the body: {error}")))?;
    let count = wanted.recipients.len();
    if count == 0 || count > MAX_RECIPIENTS {
        return Err(Error::bad_request(format_args!(
            "recipients: between 1 and {MAX_RECIPIENTS} are needed, not {count}; a backup is always encrypted"
        )));
    }
    let parsed = wanted.recipients.iter().map(|text| text.parse::<Recipient>());
    parsed
        .collect::<Result<_, _>>()
        .map_err(|error| Error::bad_request(format_args!("recipients: {error}")))
}

async fn backup(parts: Parts, call: Call, body: Input<BackupRequest>) -> RawAnswer {
    let body = body.bytes(&call).await?;
    if body.len() > MAX_BODY {
        return Err(Error::too_large(MAX_BODY));
    }
    let recipients = recipients(&body)?;
    let turn = parts.turn.try_acquire_owned();
    let turn = turn.map_err(|_| Error::conflict("a backup is being made at this node: wait until it is done, or ask another node"))?;
    let export = parts
        .store
        .export(env!("CARGO_PKG_VERSION"), Timestamp::now())
        .await
        .map_err(|error| {
            warn!(%error, "no backup can be made");
            Error::unavailable(&ursa_backend::Unavailable {
                reason: "the store has stopped",
                leader: None,
            })
        })?;
    let head = &export.head;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (HeaderName::from_static(HISTORY), head.history.to_string()),
        (HeaderName::from_static(REVISION), head.revision.to_string()),
        (HeaderName::from_static(RESOURCES), head.resources().to_string()),
    ];
    let to: Vec<String> = recipients.iter().map(ToString::to_string).collect();
    info!(target: "audit", event = "backup_begun", user = %call.caller.user.name, history = %head.history, revision = head.revision, recipients = ?to);
    let (sender, receiver) = mpsc::channel(PIECES);
    let runtime = Handle::current();
    spawn_blocking(move || {
        let _turn = turn;
        make(&export, &recipients, Pieces { sender, runtime });
    });
    Ok((StatusCode::OK, headers, Body::from_stream(ReceiverStream::new(receiver))).into_response())
}

/// Writes the backup into the response body. This function blocks.
fn make(export: &Export, recipients: &[Recipient], pieces: Pieces) {
    let mut broken = BrokenOff(Some(pieces.clone()));
    let mut out = BufWriter::with_capacity(PIECE, pieces);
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
            let error = Chain(&error).to_string();
            warn!(target: "audit", event = "backup_broke_off", revision, error);
        }
    }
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
