//! Proposes a change to the store, and responds with the outcome. The HTTP status depends on what the store applied, not on what the
//! handler expected. So a retried request gets the same response as the first one.

use std::time::{SystemTime, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tracing::error;
use ursa_api::writes::WriteResult;
use ursa_backend::{ProposeError, ProvisionalProposeError, ReadFreshness};
use ursa_model::{ResourceKey, Timestamp};
use ursa_runtime::{error::ErrorChain, stages};
use ursa_state::{ApplyOutcome, Changeset, CommitCondition, RequestId, ResourceCatalog, WriteOp, WriteOpError, WriteOpResult};
use uuid::Uuid;

use super::{ownership, rollout_guard::Aborts};
use crate::base::{Error, HandlerResult, body, etag, forward, json};
use crate::routing::{REQUEST_ID_HEADER, RequestContext, TypedBody, set_revision};
use crate::{access::audit, reading::wait::Wait, warnings};

/// A write that is about to be proposed.
pub(crate) struct Write {
    /// The changed resources, for logs.
    pub(crate) subject: String,
    pub(crate) ops: Vec<WriteOp>,
    pub(crate) warnings: Vec<String>,
    /// When the request had been read completely, in nanoseconds since 1970.
    pub(crate) received_ns: u64,
    pub(crate) id: WriteId,
    /// Set if the response must wait until the zones have stored the write, or until the proxies run it.
    pub(crate) wait: Option<Wait>,
}

impl Write {
    /// Creates a write that was received just now.
    pub(crate) fn new(subject: String, ops: Vec<WriteOp>, warnings: Vec<String>, id: WriteId, wait: Option<Wait>) -> Self {
        Self {
            subject,
            ops,
            warnings,
            received_ns: now_ns(),
            id,
            wait,
        }
    }
}

/// A version that no resource has, so a precondition on it always fails. Use it when a request may be a retry whose first attempt changed the state. The store
/// then returns the first attempt's result, or rejects the write if there was no first attempt.
pub(crate) const NO_VERSION: u64 = u64::MAX;

/// Nanoseconds since 1970.
pub(crate) fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// The two request ids of a write: the one that the client sees, and the one by which the store detects retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteId {
    pub(crate) client: RequestId,
    pub(crate) store: RequestId,
    /// Whether the client chose the id, so that this may be a retry.
    pub(crate) chosen: bool,
}

impl WriteId {
    /// Determines a write's ids. The store's id is a hash of the client's id, the method, the path and the body. Otherwise a second, different request with
    /// the same id would be mistaken for a retry.
    pub(crate) fn of(call: &RequestContext, body: &[u8]) -> Result<Self, Error> {
        let chosen = call.request_id()?;
        let client = chosen.unwrap_or_else(|| RequestId(Uuid::new_v4().as_u128()));
        let mut hash = Sha256::new();
        hash.update(client.0.to_be_bytes());
        for part in [call.method.as_str().as_bytes(), call.uri.path().as_bytes(), body] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let digest: [u8; 32] = hash.finalize().into();
        let store = digest.iter().take(16).fold(0_u128, |n, byte| (n << 8) | u128::from(*byte));
        Ok(Self {
            client,
            store: RequestId(store),
            chosen: chosen.is_some(),
        })
    }
}

impl<T: DeserializeOwned> TypedBody<T> {
    /// Reads the request of a write, and determines its ids. An empty body gives `empty`, if that is set. `hint` completes the message
    /// "expected an object…".
    pub(crate) async fn write_request(self, call: &RequestContext, empty: Option<T>, hint: &str) -> Result<(T, WriteId), Error> {
        if empty.is_none() {
            body::format(&call.headers)?;
        }
        let bytes = self.bytes(call).await?;
        let id = WriteId::of(call, &bytes)?;
        if let Some(empty) = empty.filter(|_| bytes.is_empty()) {
            return Ok((empty, id));
        }
        let value = body::parse(body::format(&call.headers)?, bytes).await.map_err(Error::bad_request)?;
        // serde would also accept an array, and read its elements as the fields.
        if !value.is_object() {
            return Err(Error::bad_request(format_args!("expected an object{hint}")));
        }
        Ok((serde_path_to_error::deserialize(value).map_err(Error::bad_request)?, id))
    }
}

/// The planned write for one resource. Its first operation changes that resource. `title` is the title of error responses.
pub(crate) struct Decision {
    pub(crate) write: Write,
    pub(crate) subject: ResourceKey,
    pub(crate) title: &'static str,
}

/// A request to change one resource.
pub(crate) trait PlanWrite: Sync {
    /// Plans the write from the state in `call`. `repeat` says that this may be a retry of a request that was already applied.
    fn decide(&self, call: &RequestContext, repeat: bool) -> impl Future<Output = Result<Decision, Error>> + Send;
}

/// The error for a write that was planned on a possibly outdated store view. The caller must plan the write again.
#[derive(Debug)]
pub(crate) enum Replan {
    /// Nothing was changed.
    OnNewest,
    /// Nothing was changed, and this node's own view is now new enough for a proposal on this basis.
    OnOwn(CommitCondition),
    /// The outcome of the proposal is unknown, so it may still be committed.
    InDoubt,
}

/// Plans a write, proposes it, and builds the response. The first plan may use this node's own view, which no quorum has confirmed. If
/// that plan is not committed, the write is planned again on a newer view.
pub(crate) async fn decide_and_commit(call: &mut RequestContext, id: WriteId, asked: &impl PlanWrite) -> HandlerResult<WriteResult> {
    // If the first proposal ends with an unknown outcome, this holds the name of its resource, for the audit log.
    let mut doubtful: Option<String> = None;
    while call.basis.is_some() {
        if let Ok(decision) = asked.decide(call, id.chosen).await {
            let subject = decision.write.subject.clone();
            match commit(call, decision, false).await {
                Ok(response) => return forward(response),
                // The leader refuses a view as outdated at most once, because it checks only the term of the second proposal.
                Err(Replan::OnOwn(basis)) => {
                    if call.catch_up(basis).await {
                        continue;
                    }
                }
                Err(Replan::OnNewest) => {}
                Err(Replan::InDoubt) => doubtful = Some(subject),
            }
        }
        if let Err(error) = call.refresh().await {
            let Some(subject) = doubtful else { return Err(error) };
            return Err(unknown(call, &subject, id));
        }
    }
    let doubt = doubtful.is_some();
    let again = match asked.decide(call, id.chosen || doubt).await {
        Ok(decision) => match commit(call, decision, doubt).await {
            Ok(response) => return forward(response),
            Err(again) => again,
        },
        // The second attempt to plan the write failed. The first proposal may have been committed and caused this failure, so report that
        // the outcome is unknown.
        Err(_) if let Some(subject) = &doubtful => return Err(unknown(call, subject, id)),
        Err(error) => {
            let mut response = error.into_response();
            set_revision(response.headers_mut(), &call.catalog, call.catalog.durable.revision());
            return forward(response);
        }
    };
    error!(?again, "a write could not be decided on the newest state");
    Err(Error::outcome_unknown(id.client))
}

/// Records in the audit log that the outcome of a write is unknown, and returns the matching 504 error.
fn unknown(call: &RequestContext, subject: &str, id: WriteId) -> Error {
    audit::write_failed(&call.caller, &call.method, subject, &ProposeError::Unknown, &id.client);
    Error::outcome_unknown(id.client)
}

async fn commit(call: &RequestContext, decision: Decision, doubt: bool) -> Result<Response, Replan> {
    let Decision { write, subject, title } = decision;
    try_commit(call, write, doubt, |applied, after, warnings| {
        if has_lost_condition(call, applied, &subject) {
            let stored = after.and_then(|after| after.get(&subject));
            return Error::not_as_expected(stored.map(|stored| etag(stored))).into_response();
        }
        answer(applied, &subject, warnings, title)
    })
    .await
}

/// Whether the request's `If-Match` names versions of the resource, and not just any version.
pub(super) fn names_version(call: &RequestContext) -> bool {
    call.headers
        .get(header::IF_MATCH)
        .is_some_and(|tags| tags.as_bytes().trim_ascii() != b"*")
}

/// Whether the store rejected a write because another write has made the request's `If-Match` or `If-None-Match` false.
fn has_lost_condition(call: &RequestContext, applied: &ApplyOutcome, subject: &ResourceKey) -> bool {
    match &applied.rejected {
        Some((_, WriteOpError::Conflict { key, want, .. })) => key == subject && (*want == NO_VERSION || names_version(call)),
        Some((_, WriteOpError::Exists(key))) => key == subject && call.headers.get(header::IF_NONE_MATCH).is_some_and(|tags| tags == "*"),
        _ => false,
    }
}

/// Proposes a write. `answer` builds the response from three inputs: the outcome, a view that includes the write, and the warnings.
/// `answer` is called twice: first without warnings, to get the status for the audit log, and then for the actual response.
pub(crate) async fn commit_with<T>(
    call: &RequestContext,
    write: Write,
    answer: impl Fn(&ApplyOutcome, Option<&ResourceCatalog>, Vec<String>) -> HandlerResult<T>,
) -> HandlerResult<T> {
    let id = write.id.client;
    let respond = |applied: &ApplyOutcome, after: Option<&ResourceCatalog>, warnings| answer(applied, after, warnings).into_response();
    let done = try_commit(call, write, false, respond).await;
    forward(done.map_err(|_| Error::outcome_unknown(id))?)
}

/// Proposes a write once. `doubt` says that an earlier proposal of this write may still be committed. If this proposal then fails, the outcome of the write is
/// unknown.
async fn try_commit(
    call: &RequestContext,
    write: Write,
    doubt: bool,
    answer: impl Fn(&ApplyOutcome, Option<&ResourceCatalog>, Vec<String>) -> Response,
) -> Result<Response, Replan> {
    let Write {
        subject,
        mut ops,
        mut warnings,
        received_ns,
        id,
        wait,
    } = write;
    let (forced, aborts) = match ownership::check(call, &ops).and_then(|forced| Ok((forced, Aborts::of(call, &ops)?))) {
        Ok(checked) => checked,
        // The check failed on a store view that may be outdated. Plan the write again on the newest view, in which a conflicting rollout
        // may have ended.
        Err(_) if call.basis.is_some() => return Err(Replan::OnNewest),
        Err(_) if doubt => return Ok(unknown(call, &subject, id).into_response()),
        Err(error) => return Ok(error.into_response()),
    };
    warnings.extend(warnings::of_changes(&ops, &call.catalog));
    aborts.append_to(&mut ops, &call.catalog);
    warnings.extend(forced.into_iter().chain(aborts.warnings(false)));
    let mut set = Changeset::atomic(id.store, Timestamp::now(), ops);
    set.actor = call.caller.user.name.clone();
    let backend = &call.api().backend;
    let outcome = match call.basis {
        None => backend.propose(set).await,
        Some(basis) => match backend.propose_on(basis, set).await {
            Ok(applied) => Ok(applied),
            Err(ProvisionalProposeError::Failed(error)) => Err(error),
            Err(ProvisionalProposeError::Deposed) => return Err(Replan::OnNewest),
            Err(ProvisionalProposeError::Behind(basis)) => return Err(Replan::OnOwn(basis)),
            Err(ProvisionalProposeError::OutcomeUnknown) => return Err(Replan::InDoubt),
        },
    };
    let committed_ns = now_ns();
    let mut response = match outcome {
        Ok(applied) => {
            record_stages(call, &applied, &subject, received_ns, committed_ns);
            // Write the audit log before waiting for the zones, because the request is cancelled if the client disconnects during that
            // wait.
            let after = call.api().backend.catalog(ReadFreshness::Stale).await.ok();
            let status = answer(&applied, after.as_ref(), Vec::new()).status();
            audit::written(&call.caller, &call.method, &subject, applied.revision, status, &id.client);
            let headers = match wait {
                Some(wait) if applied.rejected.is_none() => wait.after(call, &applied, &mut warnings).await,
                _ => HeaderMap::new(),
            };
            let mut response = answer(&applied, after.as_ref(), warnings);
            response.headers_mut().extend(headers);
            set_revision(response.headers_mut(), &call.catalog, applied.revision);
            response
        }
        Err(reason) => {
            let reason = if doubt { ProposeError::Unknown } else { reason };
            audit::write_failed(&call.caller, &call.method, &subject, &reason, &id.client);
            propose_error(&reason, id.client).into_response()
        }
    };
    if let Ok(value) = HeaderValue::from_str(&id.client.to_string()) {
        response.headers_mut().insert(REQUEST_ID_HEADER, value);
    }
    Ok(response)
}

/// Converts a failed proposal to the error response for the client.
pub fn propose_error(reason: &ProposeError, id: RequestId) -> Error {
    match reason {
        ProposeError::Unavailable(why) => Error::unavailable(why),
        ProposeError::Unknown => Error::outcome_unknown(id),
        ProposeError::TooLarge { bytes, limit } => Error::change_too_large(*bytes, *limit),
        ProposeError::NoSpace(why) => Error::no_space(why.clone()),
        ProposeError::Unsupported(why) => Error::conflict(why),
    }
}

/// Records when a write was received and committed, for latency measurements. Skips writes that changed nothing, because they have no
/// revision of their own.
fn record_stages(call: &RequestContext, applied: &ApplyOutcome, subject: &str, received_ns: u64, committed_ns: u64) {
    let changed = applied.rejected.is_none() && applied.results.iter().any(|r| *r != WriteOpResult::Unchanged);
    if !call.api().site.is_global() || !changed {
        return;
    }
    let history = call.catalog.durable.history_id().to_string();
    let recorder = &call.api().stages;
    recorder.record_at(stages::RECEIVED, &history, applied.revision, subject, received_ns);
    recorder.record_at(stages::COMMITTED, &history, applied.revision, subject, committed_ns);
}

fn answer(applied: &ApplyOutcome, subject: &ResourceKey, warnings: Vec<String>, title: &'static str) -> Response {
    if let Some((_, reason)) = &applied.rejected {
        return rejected(reason, subject, title).into_response();
    }
    match applied.results.first() {
        Some(WriteOpResult::Created) => json(StatusCode::CREATED, &WriteResult { warnings }),
        Some(WriteOpResult::Updated | WriteOpResult::Unchanged | WriteOpResult::Deleted(_)) => {
            json(StatusCode::OK, &WriteResult { warnings })
        }
        Some(WriteOpResult::Refused(reason)) => rejected(reason, subject, title).into_response(),
        None => {
            error!(%subject, "the store applied a write without returning its result");
            Error::internal(title).into_response()
        }
    }
}

pub(crate) fn rejected(reason: &WriteOpError, subject: &ResourceKey, title: &'static str) -> Error {
    match reason {
        WriteOpError::Missing(key) if key == subject => Error::not_found(title),
        WriteOpError::Conflict { key, want: NO_VERSION, .. } => {
            Error::precondition_failed(format!("{key} has changed since you read it: read it again"))
        }
        WriteOpError::Exists(_) | WriteOpError::Missing(_) | WriteOpError::Conflict { .. } => Error::conflict(reason),
        WriteOpError::OwnerMissing(owner) => Error::mesh_missing(title, owner.name()),
        WriteOpError::OwnerCycle(_) => {
            error!(error = %ErrorChain(reason), "a write of the API was malformed");
            Error::internal(title)
        }
    }
}
