//! Suggests settings from the traffic in the last `window` ([`ursa_diagnosis::suggest`]). These requests change nothing.

use ursa_diagnosis::{
    suggest::{self, PolicySuggestions, SuggestionsBody},
    why::MeshDiagnosisState,
};
use ursa_model::{Timestamp, ZoneName};
use ursa_traffic::{TrafficQuery, ledger::EdgeTraffic};

use super::{evidence::ask_traffic, traffic};
use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", query: [WINDOW]]
        /// Permissions that allow just the calls that were seen, and rules that no call used
        GET "/meshes/{mesh}/_suggestions/permissions" => |call| answer_with(call, true, suggest::permissions), Reader,
            query: [WINDOW, text("shared", "ServiceAccounts that a workload without Pods shares with others, as `ZONE/NAMESPACE/NAME,…`")];
        /// Timeouts that fit the latency that was seen
        GET "/meshes/{mesh}/_suggestions/timeouts" => |call| answer(call, suggest::timeouts), Reader;
        /// MeshPassthroughs that allow just the hosts outside of the mesh that were called
        GET "/meshes/{mesh}/_suggestions/external" => |call| answer(call, suggest::external), Reader;
        /// For each workload, the list of the services that it was seen to call
        GET "/meshes/{mesh}/_suggestions/reachable-backends" => |call| answer(call, suggest::reachable_backends), Reader;
    }
}

type Suggest = fn(&MeshDiagnosisState<'_>, &[EdgeTraffic]) -> PolicySuggestions;

async fn answer(call: RequestContext, suggest: Suggest) -> HandlerResult<SuggestionsBody> {
    answer_with(call, false, suggest).await
}

/// Makes suggestions. With `remembered`, the flows include edges without counts: see [`TrafficQuery::remembered`].
async fn answer_with(call: RequestContext, remembered: bool, suggest: Suggest) -> HandlerResult<SuggestionsBody> {
    let mesh = call.mesh()?.to_owned();
    let wanted = TrafficQuery {
        mesh: Some(mesh.clone()),
        remembered,
        ..traffic::query(&call, TrafficQuery::MAX_WINDOW)?
    };
    // Computing a suggestion costs about as much as reading the store's history, so both share one concurrency limit.
    let permit = call.history_permit().ok_or_else(Error::too_many_history_readers)?;
    let (windows, missing) = ask_traffic(&call, wanted).await?;
    let seconds = windows.iter().map(|window| window.seconds).min().unwrap_or(0);
    let (catalog, here) = (call.catalog.clone(), call.api().site.zone().cloned());
    let shared = call.query.first("shared").split_terminator(',').map(str::to_owned).collect();
    let work = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let flows: Vec<EdgeTraffic> = windows.into_iter().flat_map(|window| window.flows).collect();
        suggest(
            &MeshDiagnosisState::new(&catalog, &mesh, here.as_ref().map(ZoneName::as_str), Timestamp::now()).with_shared_accounts(shared),
            &flows,
        )
    });
    let suggestions = work.await.map_err(|_| Error::internal("Could not make the suggestions"))?;
    ok(&SuggestionsBody {
        seconds,
        suggestions,
        missing,
    })
}
