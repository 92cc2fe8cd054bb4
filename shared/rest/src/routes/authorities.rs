//! The CAs of a mesh, and their rotation.
//!
//! - `GET /meshes/{mesh}/_authorities`: lists each zone's CAs with their expiry and certificates, and each CA rotation with the conditions
//!   that it is waiting for.
//! - `POST /meshes/{mesh}/meshidentities/{name}/_rotation` with the body `{"without": [zones], "ignoreOfflineProxies", "dryRun"}`: starts a
//!   rotation at the global control plane. If a rotation is running, the request changes which zones and proxies it waits for. `DELETE`
//!   aborts the rotation. Both methods need permission to change the MeshIdentity.

use std::collections::BTreeSet;

use axum::{body::Body, response::IntoResponse};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use ursa_api::authorities::{Authorities, Obstacles, Rotation};
use ursa_model::{
    Kind, Origin, ResourceKey, Timestamp,
    kind::{
        ca_rotation::{CaRotation, Step},
        mesh_identity::MeshIdentity,
    },
};
use ursa_questions::{
    question::Question,
    survey::{Survey, ZoneAuthorities},
};
use ursa_rollout::{ca, relays};
use ursa_state::{Applied, Catalog};

use super::Answer;
use crate::{
    body,
    call::{Call, json},
    error::Error,
    write::{Write, WriteId, commit_with, now_ns},
};

const TITLE: &str = "Could not rotate the CA";

async fn survey(call: &Call) -> Result<Survey<ZoneAuthorities>, Error> {
    let mesh = call.mesh()?.to_owned();
    Ok(match call.api().backend.respondent() {
        Some(zones) => Survey::ask(zones.as_ref(), Question::Authorities { mesh }).await,
        None => Survey::default(),
    })
}

pub(super) async fn get(call: Call) -> Answer {
    let mut survey = survey(&call).await?;
    let relays = relays::of_mesh(&call.catalog.durable, call.mesh()?);
    let shown = call.catalog.durable.list_in(Kind::CaRotation, call.mesh()?).filter_map(|stored| {
        let rotation: CaRotation = stored.spec().ok()?;
        // Only the global control plane can say what a rotation waits for, because a zone has no data about the other zones.
        let is_decided_here = rotation.step.is_active() && call.api().site.is_global();
        let waits_for = ca::next(stored.name(), &rotation, &survey, &relays)
            .err()
            .filter(|_| is_decided_here);
        Some(Rotation {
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
    let answer = Authorities {
        zones: survey.zones,
        missing: survey.missing,
        rotations,
        warnings,
    };
    Ok(json(StatusCode::OK, &answer))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    without: BTreeSet<String>,
    ignore_offline_proxies: bool,
    dry_run: bool,
}

/// Looks up the MeshIdentity that the request's path names. Returns the key of its CaRotation, the MeshIdentity, and its active rotation if
/// there is one. Fails if the caller may not change the MeshIdentity.
fn subject(call: &Call) -> Result<(ResourceKey, MeshIdentity, Option<CaRotation>), Error> {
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
    call.require_change(&key(Kind::MeshIdentity)?, identity.map(|identity| &*identity.spec))?;
    if identity.is_some_and(|identity| identity.origin() == Some(Origin::Zone)) {
        return Err(Error::invalid_field(
            TITLE,
            "name",
            "a zone has made this MeshIdentity; only those of the global control plane are rotated",
        ));
    }
    let spec = identity.and_then(|identity| identity.spec().ok()).unwrap_or_default();
    Ok((key_of_rotation, spec, rotation))
}

pub(super) async fn rotate(call: Call, body: Body) -> Answer {
    let (key, identity, running) = subject(&call)?;
    if !identity.generates_ca() || !identity.creates_trust() {
        let reason = "zones do not generate its CA and its MeshTrust. Write a new certificate and key where the MeshIdentity reads them: \
                      see \"Change your own CA\" in docs/guides/manage-certificates.md";
        return Err(Error::invalid_field(TITLE, "name", reason));
    }
    let bytes = body::read(&call.headers, body, &call.api().limits).await?;
    let id = WriteId::of(&call, &bytes)?;
    let request: Request = match bytes.is_empty() {
        true => Request::default(),
        false => {
            let value = body::parse(body::format(&call.headers)?, bytes).await.map_err(Error::bad_request)?;
            serde_path_to_error::deserialize(value).map_err(Error::bad_request)?
        }
    };
    let exists = |zone: &&String| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| call.catalog.get(&key).is_some());
    if let Some(zone) = request.without.iter().find(|zone| !exists(zone)) {
        return Err(Error::invalid_field(
            TITLE,
            "without",
            format!("there is no zone {zone:?}; `ursactl zones` lists them"),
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
        return Ok(json(
            StatusCode::OK,
            &Obstacles {
                dry_run: true,
                waits_for,
                without: rotation.without,
            },
        ));
    }
    commit(&call, id, &key, &rotation).await
}

pub(super) async fn abort(call: Call) -> Answer {
    let (key, _, running) = subject(&call)?;
    let running = running.ok_or_else(|| Error::conflict(format_args!("no rotation of {} is running", key.name())))?;
    let step = Step::Aborted;
    commit(&call, WriteId::of(&call, &[])?, &key, &CaRotation { step, ..running }).await
}

async fn commit(call: &Call, id: WriteId, key: &ResourceKey, rotation: &CaRotation) -> Answer {
    let write = Write {
        subject: key.to_string(),
        ops: vec![ca::put(key, rotation, &call.catalog.durable)],
        warnings: Vec::new(),
        received_ns: now_ns(),
        id,
        wait: None,
    };
    let answer = |applied: &Applied, _: Option<&Catalog>, _| match applied.rejected {
        Some(_) => Error::conflict("the rotation has just taken a step: try again").into_response(),
        None => json(
            StatusCode::OK,
            &json!({"step": rotation.step, "message": rotation.describe(), "revision": applied.revision}),
        ),
    };
    Ok(commit_with(call, write, answer).await)
}
