//! `GET /zones/_applied?revision=N&history=H&wait=5s`: shows which zones have stored a revision, by default the newest. Every caller may
//! send this request, but only administrators and users with a role may use `wait`.

use http::StatusCode;
use ursa_api::applied::{Applied, ZoneState};
use ursa_state::GlobalRevision;

use super::Answer;
use crate::{
    call::{Call, json},
    error::Error,
    stored, wait,
};

const TITLE: &str = "Could not retrieve resources";

/// Reads the parameters `revision` and `history`. The default is the newest revision.
pub(super) fn revision(call: &Call) -> Result<GlobalRevision, Error> {
    let newest = call.catalog.durable.at_global();
    let history = call.query.first("history");
    if !history.is_empty() && history != newest.history.to_string() {
        return Err(Error::invalid_field(
            TITLE,
            "history",
            format!(
                "this control plane is at history {}, and cannot use revisions of another history",
                newest.history
            ),
        ));
    }
    let revision = match call.query.first("revision") {
        "" => newest.revision,
        text => text
            .parse()
            .map_err(|_| Error::invalid_field(TITLE, "revision", "must be a whole number"))?,
    };
    if revision > newest.revision {
        // The revision does not exist yet, so no zone can have stored it.
        let reason = format!("must be at most {}, the newest that this control plane knows", newest.revision);
        return Err(Error::invalid_field(TITLE, "revision", reason));
    }
    Ok(GlobalRevision { revision, ..newest })
}

pub(super) async fn get(call: Call) -> Answer {
    let wanted = revision(&call)?;
    let time = wait::time(&call, wait::WAIT_HEADER, "wait")?;
    let _place = time.map(|_| wait::permit(&call)).transpose()?;
    let zones = stored::until_stored(&call, wanted, time.unwrap_or_default()).await;
    let body = Applied {
        history: wanted.history.to_string(),
        revision: wanted.revision,
        applied: !zones.iter().any(ZoneState::is_pending),
        zones,
    };
    Ok(json(StatusCode::OK, &body))
}
