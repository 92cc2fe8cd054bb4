//! Serves `/encryption` to administrators. It shows how this node's data is encrypted on disk, and rotates the data key. Responses contain key ids, but never
//! keys.

use std::time::Duration;

use axum::http::StatusCode;
use humantime_serde::re::humantime::parse_duration;
use tracing::info;
use ursa_api::cluster::EncryptionView;
use ursa_rest::{ApiRoute, Error, HandlerResult, RequestContext, ok, reply, routes};
use ursa_runtime::lease::within;
use ursa_store::{EncryptionStatus, Store, seal};

const ACCESS: &str = "the encryption of the control plane's data";
/// Maximum time that a request waits for a key rotation to complete. The client can repeat the request to wait longer.
const WAIT_LIMIT: Duration = Duration::from_secs(50);

pub(crate) fn view(status: EncryptionStatus) -> EncryptionView {
    EncryptionView {
        enabled: status.key.is_some(),
        settled: status.settled,
        key: status.key.map(|key| key.to_string()),
        old_keys: status.old_keys.iter().map(ToString::to_string).collect(),
        key_encryption_key: status.kek,
        log_files_left: status.log_files,
        snapshots_left: status.snapshots,
        problem: status.problem,
    }
}

pub(crate) fn routes(store: &Store) -> Vec<ApiRoute> {
    routes! { [tag: "Nodes"]
        /// The state of encryption at rest
        GET "/encryption" => (store.clone(), show), Admin(ACCESS), authorizes_late: true, without_leader: true,
            query: [text("wait", "Wait at most this time, up to 50s, until all data is encrypted with the same key")];
        /// Rotate the encryption key
        POST "/encryption/rotate" => (store.clone(), rotate), Admin(ACCESS), lenient: true, status: [202];
    }
}

async fn show(store: Store, call: RequestContext) -> HandlerResult<EncryptionView> {
    let wait = match call.query.first("wait") {
        "" => Duration::ZERO,
        text => parse_duration(text).map_err(|why| Error::bad_request(format_args!("wait: {why}")))?,
    };
    call.authorize()?;
    let mut status = store.watch_encryption();
    // Ignore a timeout, because the response shows whether the rotation is complete.
    let settled = status.wait_for(|status| status.settled);
    let _ = call.ending.0.run_until_cancelled(within(wait.min(WAIT_LIMIT), settled)).await;
    ok(&view(store.encryption()))
}

async fn rotate(store: Store, call: RequestContext) -> HandlerResult<EncryptionView> {
    let made = store.rotate_key().await;
    let refused = made.as_ref().err().map(ToString::to_string).unwrap_or_default();
    info!(target: "audit", event = "data_key_rotated", user = %call.caller.user.name, refused);
    match made {
        Ok(_) => reply(StatusCode::ACCEPTED, &view(store.encryption())),
        Err(error @ (seal::Error::Off | seal::Error::Busy { .. })) => Err(Error::conflict(error)),
        Err(error) => {
            tracing::error!(error = %ursa_runtime::error::ErrorChain(&error), "cannot generate a new data key");
            Err(Error::unavailable(&ursa_backend::StoreUnavailable {
                reason: "the new key could not be stored; nothing was changed, see the log of this node",
                leader: None,
            }))
        }
    }
}
