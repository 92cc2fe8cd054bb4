//! Admits the machines of a fleet, which all join with the same token.
//!
//! A token for N machines has N slots, which the code calls places. A machine takes a slot by writing the Enrolment `ID-NUMBER`, with the
//! precondition that this Enrolment has not changed since it was read. So the limit holds even if machines join concurrently, and they do
//! not wait for each other. [`ursa_backend::fleet`] defines how long a machine keeps its slot.

use std::collections::BTreeMap;

use http::StatusCode;
use ursa_api::writes::MachineCredential;
use ursa_backend::fleet::{self, INSTALLATION, MACHINE, REPLACED_AFTER};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp,
    kind::enrolment::{Enrolment, EnrolmentUse},
};
use ursa_state::{StoreView, WritePrecondition};
use uuid::Uuid;

use super::{CREATE, MACHINE_LIFE, credential, digest, put};
use crate::base::{Error, HandlerResult, forward, ok, reply};
use crate::routing::RequestContext;
use crate::writing::{Write, WriteId, commit_with};

/// Maximum number of slots that a joining machine tries to take. (A token for N machines has N slots.) One try is not enough, because
/// another machine may take the same slot at the same moment.
const TRIES: usize = 64;

/// Returns the slots that a joining machine may take; a token for `limit` machines has `limit` slots. The first choice is a slot that this
/// machine took earlier without ever connecting. The second choice is a free slot. The last choice is the slot of a machine that has
/// disappeared.
fn candidates(view: &StoreView, id: &str, limit: u32, installation: &str) -> Vec<(String, WritePrecondition)> {
    let prefix = format!("{id}-");
    let places = view.list(Kind::Enrolment).filter(|place| place.name().starts_with(&prefix));
    let taken: BTreeMap<&str, &Resource> = places.map(|place| (place.name(), place.as_ref())).collect();
    let present = fleet::present(view);
    let absent = || {
        let places = taken.values().copied();
        places.filter(|place| place.label(MACHINE).is_some_and(|machine| !present.contains(machine)))
    };
    let take_over = |place: &Resource| (place.name().to_owned(), WritePrecondition::Version(place.version));
    if let Some(own) = absent().find(|place| place.label(INSTALLATION) == Some(installation)) {
        return vec![take_over(own)];
    }
    let names = (1..=limit).map(|number| format!("{prefix}{number}"));
    let mut free: Vec<_> = names
        .filter(|name| !taken.contains_key(name.as_str()))
        .map(|name| (name, WritePrecondition::Absent))
        .collect();
    let now = Timestamp::now();
    let vanished = absent().filter(|place| fleet::absent_for(place, now) >= Some(REPLACED_AFTER));
    let mut vanished: Vec<_> = vanished.map(take_over).collect();
    // Shuffle, so that machines that join together try different slots.
    free.sort_by_cached_key(|_| Uuid::new_v4());
    vanished.sort_by_cached_key(|_| Uuid::new_v4());
    free.into_iter().chain(vanished).take(TRIES).collect()
}

/// Assigns one of the `limit` slots of the token `id` to a machine, and responds with the machine's credential. Any earlier credential for
/// that slot stops working.
pub(super) async fn admit(
    call: &RequestContext,
    id: &str,
    limit: u32,
    token: &Enrolment,
    used: EnrolmentUse,
) -> HandlerResult<MachineCredential> {
    // Store only a digest of the machine's installation id. Otherwise anybody who can read the stored Enrolment could replay the machine's
    // request.
    let installation: String = digest(&used.installation).chars().take(32).collect();
    let places = candidates(&call.catalog.durable, id, limit, &installation);
    if places.is_empty() {
        return Err(Error::not_enrolled(format!(
            "{limit} machines have joined with this token, which is its limit, and none has been gone for an hour; have a new one made, \
             or free a place with `ursactl delete enrolment {id}-NUMBER`"
        )));
    }
    let life = u64::try_from(MACHINE_LIFE.as_millis()).unwrap_or(u64::MAX);
    let record = Enrolment {
        // Store an all-zero digest, which matches no secret. So nobody can redeem this machine's record as if it were an enrolment token.
        digest: "0".repeat(token.digest.len()),
        expires: Timestamp(Timestamp::now().0.saturating_add(life)).rfc3339(),
        used: Some(EnrolmentUse {
            installation: installation.clone(),
            ..used
        }),
        machines: None,
        ..token.clone()
    };
    for (place, expect) in places {
        let machine = format!("{place}.{:016x}", Uuid::new_v4().as_u64_pair().1);
        let labels = Labels::from([
            (INSTALLATION.to_owned(), installation.clone()),
            (MACHINE.to_owned(), machine.clone()),
        ]);
        let key = ResourceKey::new(Kind::Enrolment, "", &place).map_err(|_| Error::internal(CREATE))?;
        let ops = vec![put(key.clone(), labels, &record, expect)?];
        let write = Write::new(key.to_string(), ops, Vec::new(), WriteId::of(call, machine.as_bytes())?, None);
        let response = commit_with(call, write, |applied, _, _| match applied.rejected {
            Some(_) => reply(StatusCode::CONFLICT, &()),
            None => ok(&()),
        });
        let response = response.await?.0;
        match response.status() {
            StatusCode::CONFLICT => {}
            StatusCode::OK => return ok(&credential(call, token, Some(machine)).await?),
            _ => return forward(response),
        }
    }
    Err(Error::conflict("other machines have just taken the token's free places; try again"))
}
