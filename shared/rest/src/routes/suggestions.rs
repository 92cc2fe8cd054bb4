//! `GET /meshes/{mesh}/_suggestions/permissions`, `…/timeouts` and `…/reachable-backends`: suggests settings based on the traffic in the
//! last `window` ([`ursa_diagnosis::suggest`]). These requests change nothing.

use http::StatusCode;
use ursa_model::{Timestamp, ZoneName};
use ursa_traffic::{Query, ledger::Flow};

use super::{Answer, traffic};
use crate::{
    call::{Call, json},
    error::Error,
};
use ursa_diagnosis::{
    suggest::{self, Suggestions, SuggestionsBody},
    why::MeshState,
};

pub(super) async fn permissions(call: Call) -> Answer {
    answer(call, suggest::permissions).await
}

pub(super) async fn reachable_backends(call: Call) -> Answer {
    answer(call, suggest::reachable_backends).await
}

pub(super) async fn timeouts(call: Call) -> Answer {
    answer(call, suggest::timeouts).await
}

async fn answer(call: Call, suggest: fn(&MeshState<'_>, &[Flow]) -> Suggestions) -> Answer {
    let mesh = call.mesh()?.to_owned();
    let wanted = Query {
        mesh: Some(mesh.clone()),
        ..traffic::query(&call, Query::MAX_WINDOW)?
    };
    // Computing a suggestion costs about as much as reading the store's history, so both share one concurrency limit.
    let permit = call.history_permit().ok_or_else(Error::too_many_history_readers)?;
    let (windows, missing) = traffic::asked(&call, wanted).await?;
    let seconds = windows.iter().map(|window| window.seconds).min().unwrap_or(0);
    let (catalog, here) = (call.catalog.clone(), call.api().site.zone().cloned());
    let work = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let flows: Vec<Flow> = windows.into_iter().flat_map(|window| window.flows).collect();
        suggest(
            &MeshState::new(&catalog, &mesh, here.as_ref().map(ZoneName::as_str), Timestamp::now()),
            &flows,
        )
    });
    let suggestions = work.await.map_err(|_| Error::internal("Could not make the suggestions"))?;
    Ok(json(
        StatusCode::OK,
        &SuggestionsBody {
            seconds,
            suggestions,
            missing,
        },
    ))
}
