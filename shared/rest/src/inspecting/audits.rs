//! Reports whom the namespaces under `ursactl lock --audit` would refuse ([`LockAudit`]).

use ursa_diagnosis::{
    suggest::{LockAudit, LockAuditList},
    why::MeshDiagnosisState,
};
use ursa_model::Timestamp;

use super::evidence::{ask_traffic, judge};
use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect"]
        /// The callers that each namespace under `ursactl lock --audit` would refuse
        GET "/meshes/{mesh}/_audits" => list, Reader;
    }
}

async fn list(call: RequestContext) -> HandlerResult<LockAuditList> {
    let items = all(&call, Some(call.mesh()?)).await?;
    ok(&LockAuditList { items })
}

/// Returns the running audits of one mesh or of all, with their results. Without an audit, it asks no zone.
pub(super) async fn all(call: &RequestContext, mesh: Option<&str>) -> Result<Vec<LockAudit>, Error> {
    let (now, mut done) = (Timestamp::now(), Vec::new());
    let audits = LockAudit::all(&call.catalog, mesh);
    // The zones of one namespace begin together, so they share their callers.
    for together in audits.chunk_by(|a, b| (&a.mesh, &a.since) == (&b.mesh, &b.since)) {
        let (mut together, Some(first)) = (together.to_vec(), together.first()) else {
            continue;
        };
        let (windows, missing) = ask_traffic(call, first.query(now)).await?;
        let (catalog, mesh, here) = (
            call.catalog.clone(),
            first.mesh.clone(),
            call.api().site.zone_name().map(str::to_owned),
        );
        let judged = judge(move || {
            let flows = Vec::from_iter(windows.into_iter().flat_map(|window| window.flows));
            let state = MeshDiagnosisState::new(&catalog, &mesh, here.as_deref(), now);
            for audit in &mut together {
                audit.missing.clone_from(&missing);
                audit.judge(&state, &flows);
            }
            together
        });
        done.extend(judged.await?);
    }
    Ok(done)
}
