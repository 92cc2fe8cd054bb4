//! Serves `/cluster/members` and `/cluster/leader`, by which administrators change the members of a running cluster, on any node. `GET
//! /cluster` shows the members.
//!
//! The store decides whether a change is allowed. Every request is safe to retry. A join token appears only in the response to the request
//! that created it.

use std::time::Duration;

use axum::http::StatusCode;
use serde::{Deserialize, de::DeserializeOwned};
use tracing::info;
use ursa_api::cluster::MemberChangeResponse;
use ursa_rest::{ApiRoute, Error, HandlerResult, RequestContext, TypedBody, reply, routes};
use ursa_runtime::{address::host_port, config, lease::Deadline};
use ursa_store::{MemberChange, MemberChangeError, MemberChangeOutcome, MemberChangeRefusal, Store};

/// Maximum time that a request waits. A change can take longer, because a new node copies all data before it votes. The client can then repeat the request.
const WAIT_LIMIT: Duration = Duration::from_secs(50);
const ACCESS: &str = "the members of the control plane";
/// Maximum size of a request body, which holds only an address and an id.
const MAX_BODY: usize = 16 * 1024;

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct InviteRequest {
    /// The new node's id. If absent, the control plane chooses an id that was never used.
    id: Option<u64>,
    address: String,
    #[serde(with = "humantime_serde", default = "an_hour")]
    #[schemars(with = "String")]
    valid_for: Duration,
}

fn an_hour() -> Duration {
    Duration::from_secs(3600)
}

#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct PromoteRequest {
    instead_of: Option<u64>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct AddressRequest {
    address: String,
}

#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct LeaderRequest {
    id: Option<u64>,
}

pub(crate) fn routes(store: &Store) -> Vec<ApiRoute> {
    routes! { [tag: "Nodes", lenient: true, authorizes_late: true]
        /// Allow a new node to join
        POST "/cluster/members" => (store.clone(), invite), Admin(ACCESS), status: [201],
            example: r#"{"address": "global-4.example.com:5683", "validFor": "1h"}"#;
        /// Set the address of a node
        PUT "/cluster/members/{id}" => (store.clone(), readdress), Admin(ACCESS), example: r#"{"address": "global-4.example.com:5683"}"#;
        /// Remove a node
        DELETE "/cluster/members/{id}" => (store.clone(), remove), Admin(ACCESS);
        /// Make a node a voter
        POST "/cluster/members/{id}/promote" => (store.clone(), promote), Admin(ACCESS), example: r#"{"insteadOf": 2}"#;
        /// Choose the leader
        POST "/cluster/leader" => (store.clone(), transfer), Admin(ACCESS), example: r#"{"id": 1}"#;
    }
}

/// Parses a JSON request body. An empty body gives the value `empty`, if that is set.
async fn read<T: DeserializeOwned>(call: &RequestContext, body: TypedBody<T>, empty: Option<T>) -> Result<T, Error> {
    let body = body.bytes(call).await?;
    if body.len() > MAX_BODY {
        return Err(Error::bad_request(format_args!("the body has more than {MAX_BODY} bytes")));
    }
    match empty.filter(|_| body.is_empty()) {
        Some(default) => Ok(default),
        None => config::from_json(&body).map_err(|error| Error::bad_request(format_args!("the body: {error}"))),
    }
}

/// Reads the member's id from the path.
fn member(call: &RequestContext) -> Result<u64, Error> {
    call.param("id").parse().map_err(|_| Error::bad_request("id: it is a whole number"))
}

fn refused(error: &MemberChangeError) -> Error {
    match error {
        MemberChangeError::Refused(objection) => match objection {
            MemberChangeRefusal::NoAddress { .. } | MemberChangeRefusal::BadValidity => Error::bad_request(objection),
            MemberChangeRefusal::NoMember { .. } => Error::not_found("There is no such member: see GET /cluster"),
            objection => Error::conflict(objection),
        },
        MemberChangeError::Store(error) => {
            tracing::warn!(%error, "the members cannot be changed now");
            Error::unavailable(&ursa_backend::StoreUnavailable {
                reason: "the store has no quorum or did not answer in time; ask again, a repeat does no harm",
                leader: None,
            })
        }
    }
}

async fn change(store: &Store, call: &RequestContext, id: u64, wanted: MemberChange) -> HandlerResult<MemberChangeResponse> {
    call.authorize()?;
    let text = format!("{wanted:?}");
    let done = store.change_members(wanted, Deadline::after(WAIT_LIMIT)).await;
    let outcome = done.as_ref().err().map(ToString::to_string).unwrap_or_default();
    info!(target: "audit", event = "members_changed", user = %call.caller.user.name, wanted = text, refused = outcome);
    let answer = |id, done: &str| MemberChangeResponse {
        id,
        done: done.to_owned(),
        token: None,
        valid_until: None,
    };
    let (status, answer) = match done.map_err(|error| refused(&error))? {
        MemberChangeOutcome::Invited { node, token, until } => {
            let answer = MemberChangeResponse {
                token: Some(token),
                valid_until: Some(until.rfc3339()),
                ..answer(if id > 0 { id } else { node }, "invited")
            };
            (StatusCode::CREATED, answer)
        }
        MemberChangeOutcome::Promoted => (StatusCode::OK, answer(id, "promoted")),
        MemberChangeOutcome::Removed => (StatusCode::OK, answer(id, "removed")),
        MemberChangeOutcome::Moved => (StatusCode::OK, answer(id, "moved")),
        MemberChangeOutcome::Leads { node } => (StatusCode::OK, answer(node, "leads")),
    };
    reply(status, &answer)
}

async fn invite(store: Store, call: RequestContext, body: TypedBody<InviteRequest>) -> HandlerResult<MemberChangeResponse> {
    let InviteRequest { id, address, valid_for } = read(&call, body, None).await?;
    if id == Some(0) {
        return Err(Error::bad_request("id: it is 1 or greater"));
    }
    let wanted = MemberChange::Invite {
        node: id,
        address: host_port(&address).unwrap_or(address),
        valid_ms: u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX),
    };
    change(&store, &call, id.unwrap_or_default(), wanted).await
}

async fn promote(store: Store, call: RequestContext, body: TypedBody<PromoteRequest>) -> HandlerResult<MemberChangeResponse> {
    let id = member(&call)?;
    let PromoteRequest { instead_of } = read(&call, body, Some(PromoteRequest::default())).await?;
    change(&store, &call, id, MemberChange::Promote { node: id, instead_of }).await
}

async fn readdress(store: Store, call: RequestContext, body: TypedBody<AddressRequest>) -> HandlerResult<MemberChangeResponse> {
    let id = member(&call)?;
    let AddressRequest { address } = read(&call, body, None).await?;
    let address = host_port(&address).unwrap_or(address);
    change(&store, &call, id, MemberChange::Move { node: id, address }).await
}

async fn remove(store: Store, call: RequestContext) -> HandlerResult<MemberChangeResponse> {
    let id = member(&call)?;
    change(&store, &call, id, MemberChange::Remove { node: id }).await
}

async fn transfer(store: Store, call: RequestContext, body: TypedBody<LeaderRequest>) -> HandlerResult<MemberChangeResponse> {
    let LeaderRequest { id } = read(&call, body, Some(LeaderRequest::default())).await?;
    change(&store, &call, id.unwrap_or_default(), MemberChange::Transfer { to: id }).await
}
