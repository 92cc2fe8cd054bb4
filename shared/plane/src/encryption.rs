//! Serves `/encryption` to administrators. It shows how this node's data is encrypted on disk, and rotates the data key. Responses contain key ids, but never
//! keys.

use std::time::Duration;

use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use serde::Deserialize;
use tracing::info;
use ursa_api::cluster::EncryptionView;
use ursa_rest::{Access, Caller, Error};
use ursa_runtime::{lease::within, serve::ShutdownSignal};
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

/// Builds the router for `/encryption`.
pub(crate) fn router(store: Store) -> Router {
    Router::new()
        .route("/encryption", get(show))
        .route("/encryption/rotate", post(rotate))
        .with_state(store)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StatusQuery {
    /// How long the request waits for a key rotation to complete, so that all data is encrypted with the same key. At most 50 s.
    #[serde(default, with = "humantime_serde")]
    wait: Duration,
}

fn allowed(caller: &Caller) -> Result<(), Error> {
    match Access::default().is_admin(&caller.user) {
        true => Ok(()),
        false => Err(Error::denied(&caller.user, ACCESS)),
    }
}

async fn show(
    State(store): State<Store>,
    Extension(caller): Extension<Caller>,
    Extension(ShutdownSignal(ending)): Extension<ShutdownSignal>,
    Query(wanted): Query<StatusQuery>,
) -> Result<Json<EncryptionView>, Error> {
    allowed(&caller)?;
    let mut status = store.watch_encryption();
    // Ignore a timeout, because the response shows whether the rotation is complete.
    let settled = status.wait_for(|status| status.settled);
    let _ = ending.run_until_cancelled(within(wanted.wait.min(WAIT_LIMIT), settled)).await;
    Ok(Json(view(store.encryption())))
}

async fn rotate(State(store): State<Store>, Extension(caller): Extension<Caller>) -> Result<Response, Error> {
    allowed(&caller)?;
    let made = store.rotate_key().await;
    let refused = made.as_ref().err().map(ToString::to_string).unwrap_or_default();
    info!(target: "audit", event = "data_key_rotated", user = %caller.user.name, refused);
    match made {
        Ok(_) => Ok((StatusCode::ACCEPTED, Json(view(store.encryption()))).into_response()),
        Err(error @ (seal::Error::Off | seal::Error::Busy { .. })) => Err(Error::conflict(error)),
        Err(error) => {
            tracing::error!(error = %ursa_runtime::error::Chain(&error), "no new data key could be made");
            Err(Error::unavailable(&ursa_backend::Unavailable {
                reason: "the new key could not be stored; nothing was changed, see the log of this node",
                leader: None,
            }))
        }
    }
}
