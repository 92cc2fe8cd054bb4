//! The CAs of a mesh, and their rotation. A request to rotate during a rotation changes which zones and proxies it waits for.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_api::authorities::{CaRotationView, MeshCaStatus, RotationBlockers, RotationResult};
use ursa_model::{
    Kind, ResourceKey, ResourceOrigin, Timestamp,
    kind::{
        ca_rotation::{CaRotation, CaRotationStep},
        mesh_identity::MeshIdentity,
    },
};
use ursa_questions::{
    question,
    survey::{ZoneCaStatus, ZoneReplies},
};
use ursa_rollout::{ca, relays};
use ursa_state::{ApplyOutcome, ResourceCatalog};

use super::write::{Write, WriteId, commit_with};
use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext, RequiredPermission, TypedBody};

const TITLE: &str = "Could not rotate the CA";

pub(super) fn routes() -> Vec<ApiRoute> {
    let right = RequiredPermission::AnyRole("the resource of type \"MeshIdentity\"");
    let may_change = "The role must allow changing the MeshIdentity.";
    routes! { [tag: "Changes"]
        /// The CAs of each zone, and what a rotation waits for
        GET "/meshes/{mesh}/_authorities" => get, Reader, tag: "Inspect";
        /// Replace the CAs that the zones have generated
        POST "/meshes/{mesh}/meshidentities/{name}/_rotation" => rotate, right, condition: may_change, authorizes_late: true,
            example: r#"{"without": [], "ignoreOfflineProxies": false, "dryRun": true}"#;
        /// Abort the rotation of the CAs
        DELETE "/meshes/{mesh}/meshidentities/{name}/_rotation" => abort, right, condition: may_change, authorizes_late: true;
    }
}

async fn survey(call: &RequestContext) -> Result<ZoneReplies<ZoneCaStatus>, Error> {
    let mesh = call.mesh()?.to_owned();
    Ok(call.survey(question::ZoneCaQuery { mesh }).await)
}

async fn get(call: RequestContext) -> HandlerResult<MeshCaStatus> {
    let mut survey = survey(&call).await?;
    let relays = relays::of_mesh(&call.catalog.durable, call.mesh()?);
    let shown = call.catalog.durable.list_in(Kind::CaRotation, call.mesh()?).filter_map(|stored| {
        let rotation: CaRotation = stored.spec().ok()?;
        // Only the global control plane can say what a rotation waits for, because a zone has no data about the other zones.
        let is_decided_here = rotation.step.is_active() && call.api().site.is_global();
        let waits_for = ca::next(stored.name(), &rotation, &survey, &relays)
            .err()
            .filter(|_| is_decided_here);
        Some(CaRotationView {
            identity: stored.name().to_owned(),
            step: rotation.step,
            message: rotation.describe().to_string(),
            since: stored.modified.rfc3339(),
            waits_for,
            without: rotation.without,
        })
    });
    let rotations = shown.collect();
    let mut warnings = Vec::new();
    for zone in &mut survey.zones {
        // Leave the trusted root certificates out of the response. Every zone lists one root per zone, and only CA rotations need this
        // list.
        zone.trusted.clear();
        for facts in &zone.identities {
            let aging = facts.ca.iter().filter(|ca| ca.is_aging(Timestamp::now()));
            let (identity, zone) = (&facts.identity, &zone.zone);
            warnings.extend(aging.map(|ca| {
                format!(
                    "the CA of {identity} in zone {zone} has passed half of its lifetime, and expires at {}",
                    ca.not_after
                )
            }));
        }
    }
    let answer = MeshCaStatus {
        zones: survey.zones,
        missing: survey.missing,
        rotations,
        warnings,
    };
    ok(&answer)
}

#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RotationRequest")]
struct Request {
    without: BTreeSet<String>,
    ignore_offline_proxies: bool,
    dry_run: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
#[serde(untagged)]
enum RotationOutcome {
    Stored(RotationResult),
    DryRun(RotationBlockers),
}

/// Looks up the MeshIdentity that the request's path names. Returns the key of its CaRotation, the MeshIdentity, and its active rotation if
/// there is one. Fails if the caller may not change the MeshIdentity.
fn subject(call: &RequestContext) -> Result<(ResourceKey, MeshIdentity, Option<CaRotation>), Error> {
    if !call.api().site.is_global() || call.api().read_only {
        return Err(Error::bad_request(
            "a CA is rotated at the global control plane, and its API must not be read-only",
        ));
    }
    let not_found = || Error::no_kind(format!("there is no MeshIdentity {:?} in this mesh", call.param("name")));
    let key = |kind| ResourceKey::new(kind, call.param("mesh"), call.param("name")).map_err(|_| not_found());
    let identity = call.catalog.get(&key(Kind::MeshIdentity)?);
    let key_of_rotation = key(Kind::CaRotation)?;
    let rotation = call
        .catalog
        .get(&key_of_rotation)
        .and_then(|stored| stored.spec::<CaRotation>().ok());
    let rotation = rotation.filter(|rotation| rotation.step.is_active());
    // The rotation of a deleted identity can still be aborted.
    if identity.is_none() && rotation.is_none() {
        return Err(not_found());
    }
    call.authorize()?;
    call.require_change(&key(Kind::MeshIdentity)?, identity.map(|identity| &*identity.spec))?;
    if identity.is_some_and(|identity| identity.origin() == Some(ResourceOrigin::Zone)) {
        return Err(Error::invalid_field(
            TITLE,
            "name",
            "a zone has made this MeshIdentity; only those of the global control plane are rotated",
        ));
    }
    let spec = identity.and_then(|identity| identity.spec().ok()).unwrap_or_default();
    Ok((key_of_rotation, spec, rotation))
}

async fn rotate(call: RequestContext, body: TypedBody<Request>) -> HandlerResult<RotationOutcome> {
    let (key, identity, running) = subject(&call)?;
    if !identity.generates_ca() || !identity.creates_trust() {
        let reason = "zones do not generate its CA and its MeshTrust. Write a new certificate and key where the MeshIdentity reads them: \
                      see \"Change your own CA\" in docs/guides/manage-certificates.md";
        return Err(Error::invalid_field(TITLE, "name", reason));
    }
    let (request, id) = body.write_request(&call, Some(Request::default()), "").await?;
    let exists = |zone: &&String| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| call.catalog.get(&key).is_some());
    if let Some(zone) = request.without.iter().find(|zone| !exists(zone)) {
        return Err(Error::invalid_field(
            TITLE,
            "without",
            format!("there is no zone {zone:?}; `ursactl zone list` lists them"),
        ));
    }
    let mut rotation = running.unwrap_or_else(|| CaRotation {
        id: format!("{:032x}", id.store.0),
        ..CaRotation::default()
    });
    rotation.without.extend(request.without);
    rotation.ignore_offline_proxies |= request.ignore_offline_proxies;
    if request.dry_run {
        let relays = relays::of_mesh(&call.catalog.durable, key.mesh());
        let waits_for = ca::obstacles(&rotation, &survey(&call).await?, &relays);
        return ok(&RotationOutcome::DryRun(RotationBlockers {
            dry_run: true,
            waits_for,
            without: rotation.without,
        }));
    }
    commit(&call, id, &key, &rotation).await
}

async fn abort(call: RequestContext) -> HandlerResult<RotationOutcome> {
    let (key, _, running) = subject(&call)?;
    let running = running.ok_or_else(|| Error::conflict(format_args!("no rotation of {} is running", key.name())))?;
    let step = CaRotationStep::Aborted;
    commit(&call, WriteId::of(&call, &[])?, &key, &CaRotation { step, ..running }).await
}

async fn commit(call: &RequestContext, id: WriteId, key: &ResourceKey, rotation: &CaRotation) -> HandlerResult<RotationOutcome> {
    let ops = vec![ca::put(key, rotation, &call.catalog.durable)];
    let write = Write::new(key.to_string(), ops, Vec::new(), id, None);
    let answer = |applied: &ApplyOutcome, _: Option<&ResourceCatalog>, _| match applied.rejected {
        Some(_) => Err(Error::conflict("the rotation has just taken a step: try again")),
        None => ok(&RotationOutcome::Stored(RotationResult {
            step: rotation.step,
            message: rotation.describe(),
            revision: applied.revision,
        })),
    };
    commit_with(call, write, answer).await
}
