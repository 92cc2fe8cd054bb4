//! Admits the machines of a fleet, which all join with the same token.
//!
//! A token for N machines has N slots, called places. A machine takes one by creating the Enrolment `ID-PLACE`, which fails if that already exists. So
//! machines can join concurrently, without exceeding the limit and without waiting for each other.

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

/// Maximum number of slots that a machine tries. It needs several, because another machine may take a slot at the same moment.
const TRIES: usize = 64;

/// Returns some free slots of a fleet's token, in random order. The list is empty if the machine already has a slot, or if the token is for a single machine.
///
/// # Errors
/// All slots are taken.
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

/// The label that identifies the machine in a slot. A machine that repeats its request, after a lost response, finds its slot by this label.
const INSTALLATION: &str = "ursa.io/installation";

/// Returns the value of [`INSTALLATION`] for a machine's id. It is a hash, because the id may be too long for a label.
fn label(installation: &str) -> String {
    super::digest(installation).chars().take(32).collect()
}

/// Stores `used` at the first of `places` that is still free, and answers with the machine's credential.
pub(super) async fn admit(call: &Call, fleet: &ResourceKey, places: &[String], used: Enrolment, answer: &Value) -> Answer {
    let installation = used.used.as_ref().map(|used| label(&used.installation)).unwrap_or_default();
    let record = Enrolment {
        // Use a digest that no secret has, so that nobody can redeem this record as a token.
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
