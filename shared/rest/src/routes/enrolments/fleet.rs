//! Admits the machines of a fleet: many that join with one token.
//!
//! A token for N machines has N places. A machine takes one by creating the Enrolment `ID-PLACE`, which must not exist. So the limit holds when
//! machines join at the same time, and they do not wait for each other.

use std::collections::BTreeSet;

use axum::response::IntoResponse;
use http::StatusCode;
use serde_json::Value;
use ursa_model::{Kind, Labels, Resource, ResourceKey, kind::enrolment::Enrolment};
use ursa_state::{Expect, Op, Put};
use uuid::Uuid;

use super::{Answer, CREATE, write};
use crate::{
    call::{Call, json},
    error::Error,
    write::{WriteId, commit_with},
};

/// The number of places that a machine tries. Each may be taken by another machine at the same moment.
const TRIES: usize = 64;

/// Returns some places of a fleet's token that are free, in random order. The list is empty if the machine has a place already, or the token is for one machine.
///
/// # Errors
/// All places are taken.
pub(super) fn free_places(call: &Call, stored: &Resource, enrolment: &Enrolment, installation: &str) -> Result<Vec<String>, Error> {
    let Some(limit) = enrolment.machines else { return Ok(Vec::new()) };
    let all = call.catalog.list(Kind::Enrolment);
    let joined = || all.iter().filter(|record| record.owner.as_ref() == Some(&stored.key));
    if joined().any(|record| record.label(INSTALLATION) == Some(&label(installation))) {
        return Ok(Vec::new());
    }
    let taken: BTreeSet<&str> = joined().map(|record| record.name()).collect();
    let names = (1..=limit).map(|place| format!("{}-{place}", stored.name()));
    let mut free: Vec<String> = names.filter(|name| !taken.contains(name.as_str())).collect();
    if free.is_empty() {
        return Err(Error::not_enrolled(format!(
            "{limit} machines have joined with this token, which is its limit; have a new one made"
        )));
    }
    free.sort_by_cached_key(|_| Uuid::new_v4());
    free.truncate(TRIES);
    Ok(free)
}

/// The label by which a machine finds its place again if the answer was lost.
const INSTALLATION: &str = "ursa.io/installation";

/// The value of [`INSTALLATION`]. A machine's own id may be too long for a label.
fn label(installation: &str) -> String {
    super::digest(installation).chars().take(32).collect()
}

/// Stores `used` at the first of `places` that is still free, and answers with the machine's credential.
pub(super) async fn admit(call: &Call, fleet: &ResourceKey, places: &[String], used: Enrolment, answer: &Value) -> Answer {
    let installation = used.used.as_ref().map(|used| label(&used.installation)).unwrap_or_default();
    let record = Enrolment {
        // No secret has this digest, so the record is no token.
        digest: "0".repeat(used.digest.len()),
        machines: None,
        ..used
    };
    let spec = serde_json::to_value(record).map_err(|_| Error::internal(CREATE))?;
    for place in places {
        let put = Put {
            key: ResourceKey::new(Kind::Enrolment, "", place).map_err(|_| Error::internal(CREATE))?,
            labels: Labels::from([(INSTALLATION.to_owned(), installation.clone())]),
            spec: spec.clone(),
            status: None,
            owner: Some(fleet.clone()),
            expect: Expect::Absent,
        };
        let id = WriteId::of(call, format!("{installation} {place}").as_bytes())?;
        let response = commit_with(
            call,
            write(put.key.to_string(), vec![Op::Put(put)], id),
            |applied, _, _| match applied.rejected {
                Some(_) => StatusCode::CONFLICT.into_response(),
                None => json(StatusCode::OK, answer),
            },
        );
        let response = response.await;
        if response.status() != StatusCode::CONFLICT {
            return Ok(response);
        }
    }
    match places {
        [] => Ok(json(StatusCode::OK, answer)),
        _ => Err(Error::not_enrolled(
            "the token was revoked, or other machines have just taken its free places; try again to see which",
        )),
    }
}
