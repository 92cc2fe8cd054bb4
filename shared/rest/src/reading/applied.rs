//! Shows which zones have stored a revision, and which proxies run it.

use ursa_api::{
    applied::{Applied, ZoneState},
    in_effect::InEffect,
};
use ursa_state::GlobalRevision;

use super::in_effect::{self, Changes};
use super::{stored, wait};
use crate::base::{Answer, Error, ok};
use crate::routes;
use crate::routing::{Call, Route};

const TITLE: &str = "Could not retrieve resources";

pub(super) fn routes() -> Vec<Route> {
    routes! { [tag: "Changes", condition: "Only administrators and users with a role may wait."]
        /// Which zones have a revision
        GET "/zones/_applied" => of_zones, Reader, global_only: true, query: [text("revision", "By default the newest"), HISTORY, WAIT];
        /// Which proxies run a revision, or all changes so far
        GET "/_in-effect" => of_proxies, Reader, query: [text("revision", "Only the change that this revision has made"), HISTORY,
            text("wait", "Wait at most this time, such as 5s, until the proxies run the change")];
    }
}

/// Reads the parameters `revision` and `history`. The default is the newest revision.
fn revision(call: &Call) -> Result<GlobalRevision, Error> {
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

async fn of_zones(call: Call) -> Answer<Applied> {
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
    ok(&body)
}

async fn of_proxies(call: Call) -> Answer<InEffect> {
    let wanted = revision(&call)?;
    let changes = match call.query.first("revision") {
        "" => Changes::UpTo(wanted),
        _ => Changes::Of(wanted),
    };
    let time = wait::time(&call, wait::WAIT_HEADER, "wait")?;
    let _place = time.map(|_| wait::permit(&call)).transpose()?;
    let mut answer = in_effect::until_run(&call, changes, time.unwrap_or_default()).await;
    let (catalog, only) = (call.catalog.clone(), (changes == Changes::Of(wanted)).then_some(wanted.revision));
    let counted = tokio::task::spawn_blocking(move || {
        answer.unreached = Some(ursa_diagnosis::unreached::of(&catalog, &answer, only));
        answer.count_once();
        answer
    });
    ok(&counted.await.map_err(|_| Error::internal("Could not count the proxies"))?)
}
