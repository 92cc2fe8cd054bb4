//! The API's HTTP error responses, with one constructor for each kind of error that Kuma has. Handlers pass the error's title.
//!
//! The body is always Kuma's error JSON, and reveals nothing about the program's internals. Source: Kuma, `pkg/core/rest/errors`. Unlike in Kuma, errors of
//! the router (404, 405, 406, 413, 415) have the JSON body too.

use std::{borrow::Cow, fmt};

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use ursa_backend::StoreUnavailable;
use ursa_model::{FieldViolations, validate::FieldViolation};
use ursa_questions::question::DiagnosticQueryError;

/// Maximum length of request text that an error quotes, in bytes.
const MAX_TEXT: usize = 512;
/// Maximum number of violations in one error response. The client sees further violations after it has corrected these.
pub(crate) const MAX_VIOLATIONS: usize = 100;
/// The `Retry-After` value, in seconds. A new leader is usually elected within this time.
const RETRY_AFTER: u32 = 1;

type Text = Cow<'static, str>;

/// An HTTP error response.
#[derive(Clone, PartialEq, Eq)]
pub struct Error(Box<Problem>);

#[derive(Clone, PartialEq, Eq)]
struct Problem {
    status: StatusCode,
    title: Text,
    detail: Text,
    violations: FieldViolations,
    retry_after: Option<u32>,
    challenge: bool,
    etag: Option<HeaderValue>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(rename = "Error")]
pub(crate) struct ErrorBody<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    status: u16,
    title: &'a str,
    detail: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    invalid_parameters: Vec<InvalidParameter<'a>>,
    details: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    causes: Vec<Cause<'a>>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct InvalidParameter<'a> {
    field: &'a str,
    reason: &'a str,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct Cause<'a> {
    field: &'a str,
    message: &'a str,
}

impl Error {
    fn new(status: StatusCode, title: impl Into<Text>, detail: impl Into<Text>) -> Self {
        Self(Box::new(Problem {
            status,
            title: title.into(),
            detail: short(detail.into()),
            violations: FieldViolations::default(),
            retry_after: None,
            challenge: false,
            etag: None,
        }))
    }

    fn with(mut self, violations: FieldViolations) -> Self {
        self.0.violations = violations;
        self.0.violations.0.truncate(MAX_VIOLATIONS);
        for violation in &mut self.0.violations.0 {
            violation.field = short(std::mem::take(&mut violation.field).into()).into_owned();
            violation.reason = short(std::mem::take(&mut violation.reason).into()).into_owned();
        }
        self
    }

    /// 503: the client should repeat the request.
    pub fn try_later(detail: impl Into<Text>) -> Self {
        let mut error = Self::new(StatusCode::SERVICE_UNAVAILABLE, "Service unavailable", detail);
        error.0.retry_after = Some(RETRY_AFTER);
        error
    }

    fn with_field(self, field: impl Into<String>, reason: impl Into<String>) -> Self {
        let (field, reason) = (field.into(), reason.into());
        self.with(FieldViolations(vec![FieldViolation { field, reason }]))
    }

    /// The resource, or its mesh, does not exist.
    pub fn not_found(title: &'static str) -> Self {
        Self::new(StatusCode::NOT_FOUND, title, "Not found")
    }

    /// The request cannot be read.
    pub fn bad_request(detail: impl fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Bad Request", format!("bad request: {detail}"))
    }

    /// 400: the request body cannot be parsed as a resource of `kind`.
    pub fn unparsable(kind: impl fmt::Display, reason: impl AsRef<str>) -> Self {
        Self::new(
            StatusCode::BAD_REQUEST,
            "Bad Request",
            format!("invalid {kind} object: {:?}", short(reason.as_ref().to_owned().into())),
        )
    }

    /// 400: the request body cannot be parsed as a resource of `kind`. `violations` lists the fields that failed.
    pub fn unreadable(kind: impl fmt::Display, violations: FieldViolations) -> Self {
        Self::unparsable(kind, violations.to_string()).with(violations)
    }

    /// 400: the resource has invalid fields.
    pub fn invalid(title: &'static str, violations: FieldViolations) -> Self {
        Self::new(StatusCode::BAD_REQUEST, title, "Resource is not valid").with(violations)
    }

    /// 400: one field or parameter is invalid.
    pub fn invalid_field(title: &'static str, field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::invalid(title, FieldViolations::default()).with_field(field, reason)
    }

    /// The mesh was deleted between the check and the write.
    pub fn mesh_missing(title: &'static str, mesh: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, title, "Mesh is not found").with_field("mesh", format!("mesh of name {mesh} is not found"))
    }

    /// 400: a list parameter, such as the offset, is invalid.
    pub fn store_invalid(title: &'static str, reason: impl fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, title, format!("invalid: {reason}"))
    }

    /// The query parameter `size`, the page size of a list, is out of range.
    pub fn page_size(title: &'static str, reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, title, "Invalid page size").with_field("size", reason)
    }

    /// There is no key to sign a token with.
    pub fn signing_key(detail: String) -> Self {
        Self::new(StatusCode::NOT_FOUND, "Signing Key not found", detail)
    }

    /// The secret that should contain the signing key contains no valid key.
    pub fn broken_signing_key(detail: String) -> Self {
        Self::new(StatusCode::CONFLICT, "Signing Key unusable", detail)
    }

    /// 405: resources of this kind are read-only on this control plane.
    pub fn read_only(detail: &'static str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed", detail)
    }

    /// 412: a precondition of the request, such as `If-Match` or `If-None-Match`, is not met.
    pub(crate) fn precondition_failed(detail: String) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "Precondition failed", detail)
    }

    /// 412 for a write of one resource. `etag` is that of the stored resource, or `None` if there is none.
    pub(crate) fn not_as_expected(etag: Option<String>) -> Self {
        let mut error = Self::precondition_failed(match &etag {
            Some(tag) => format!("the resource has changed: its ETag is {tag}; read it again"),
            None => "the resource does not exist".to_owned(),
        });
        error.0.etag = etag.and_then(|tag| HeaderValue::from_str(&tag).ok());
        error
    }

    /// Converts the error into violations for a response about several resources. `of` names the resource that failed.
    pub(crate) fn into_violations(self, of: &str) -> FieldViolations {
        let Problem { detail, violations, .. } = *self.0;
        if violations.is_empty() {
            return FieldViolations(vec![FieldViolation {
                field: of.to_owned(),
                reason: detail.into_owned(),
            }]);
        }
        let below = |violation: FieldViolation| FieldViolation {
            field: match violation.field.as_str() {
                "" => of.to_owned(),
                field => format!("{of}: {field}"),
            },
            ..violation
        };
        FieldViolations(violations.0.into_iter().map(below).collect())
    }

    /// Another request changed the same resource at the same time.
    pub fn conflict(detail: impl fmt::Display) -> Self {
        Self::new(StatusCode::CONFLICT, "Conflict", detail.to_string())
    }

    /// 403: the user lacks permission. `what` completes the message "cannot access …".
    pub fn denied(user: &impl fmt::Display, what: impl fmt::Display) -> Self {
        Self::new(
            StatusCode::FORBIDDEN,
            "Access Denied",
            format!("user {:?} cannot access {what}", short(user.to_string().into())),
        )
    }

    /// A machine's enrolment is refused.
    pub(crate) fn not_enrolled(detail: impl Into<Text>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Not enrolled", detail)
    }

    /// The token is not accepted. The reason is written only to the audit log.
    pub fn unauthenticated() -> Self {
        let mut error = Self::new(StatusCode::UNAUTHORIZED, "Invalid authentication data", "Unauthenticated");
        error.0.challenge = true;
        error
    }

    /// The store cannot answer; nothing was changed.
    pub fn unavailable(why: &StoreUnavailable) -> Self {
        let detail = match &why.leader {
            Some(leader) => format!("{why}; the leader is {leader}"),
            None => why.to_string(),
        };
        Self::try_later(detail)
    }

    /// A proxy, or the control plane of its zone, did not respond. The status code and title are the same as in Kuma.
    pub(crate) fn no_answer(why: &DiagnosticQueryError) -> Self {
        let status = match why {
            DiagnosticQueryError::Unanswered(_) | DiagnosticQueryError::ZoneOffline(_) => StatusCode::BAD_REQUEST,
            DiagnosticQueryError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut error = Self::new(status, "Could not execute admin operation", why.to_string());
        error.0.retry_after = matches!(why, DiagnosticQueryError::Busy).then_some(RETRY_AFTER);
        error
    }

    /// Too many requests are already waiting until zones have received a change. Nothing was changed.
    pub(crate) fn too_many_waiters() -> Self {
        Self::try_later("too many requests wait for zones at the moment, try again later or without wait")
    }

    /// Too many clients are streaming the event log already.
    pub(crate) fn too_many_followers() -> Self {
        let detail =
            "too many clients follow the events of this node at the moment: ask another one, try again later, or read them without follow";
        Self::try_later(detail)
    }

    /// Too many clients watch lists already.
    pub(crate) fn too_many_watchers() -> Self {
        let detail =
            "too many clients watch lists of this node at the moment: ask another one, try again later, or read the list without watch";
        Self::try_later(detail)
    }

    /// Too many requests read history already.
    pub(crate) fn too_many_history_readers() -> Self {
        Self::try_later("too many requests read the history at the moment, try again later")
    }

    /// 410: the requested revision has been compacted.
    pub(crate) fn compacted(field: &str, detail: String) -> Self {
        Self::new(StatusCode::GONE, "Revision is no longer kept", detail.clone()).with_field(field, detail)
    }

    /// 413: the change exceeds the maximum size of a Raft log entry.
    pub(crate) fn change_too_large(bytes: usize, limit: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "Payload too large",
            format!("the change has {bytes} bytes, but the limit is {limit}: split it by mesh, type or name"),
        )
    }

    /// There is no space for the write; nothing was changed.
    pub(crate) fn no_space(detail: String) -> Self {
        let mut error = Self::new(StatusCode::INSUFFICIENT_STORAGE, "Insufficient storage", detail);
        error.0.retry_after = Some(RETRY_AFTER);
        error
    }

    /// 504: it is unknown whether the write was committed.
    pub fn outcome_unknown(request_id: impl fmt::Display) -> Self {
        let mut error = Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "Outcome unknown",
            format!(
                "the write may or may not have been committed; to learn which, send the same request again with the header ursa-request-id: {request_id}"
            ),
        );
        error.0.retry_after = Some(RETRY_AFTER);
        error
    }

    /// The body, or the change it asks for, is too large.
    pub fn too_large(limit: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "Payload too large",
            format!("the request must not be larger than {limit} bytes"),
        )
    }

    /// 408: the request body did not arrive in time.
    pub fn body_timeout() -> Self {
        Self::new(
            StatusCode::REQUEST_TIMEOUT,
            "Request timeout",
            "the body of the request did not arrive in time",
        )
    }

    /// 404: no route matches the path.
    pub fn no_route() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Not Found", "there is nothing at this path")
    }

    /// The path belongs to a kind that does not exist here.
    pub fn no_kind(detail: String) -> Self {
        Self::new(StatusCode::NOT_FOUND, "Not Found", detail)
    }

    /// 501: Kuma supports this request, but Ursa does not support it yet.
    pub fn not_yet(detail: &'static str) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, "Not yet in this version", detail)
    }

    /// The path does not support the method.
    pub fn no_method() -> Self {
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "Method not allowed",
            "the path does not support this method",
        )
    }

    /// 406: the Accept header excludes JSON.
    pub fn not_acceptable() -> Self {
        Self::new(
            StatusCode::NOT_ACCEPTABLE,
            "Not Acceptable",
            "the answer is application/json, which the Accept header excludes",
        )
    }

    /// 415: the request body is neither JSON nor YAML.
    pub fn unsupported_media_type() -> Self {
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "Unsupported Media Type",
            "the Content-Type must be application/json or application/yaml",
        )
    }

    /// An internal error. The caller logs the cause.
    pub fn internal(title: &'static str) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, title, "Internal Server Error")
    }

    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    pub fn title(&self) -> &str {
        &self.0.title
    }
}

/// Cuts the text to at most [`MAX_TEXT`] bytes.
fn short(text: Text) -> Text {
    if text.len() <= MAX_TEXT {
        return text;
    }
    let mut end = MAX_TEXT;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}...", &text[..end]).into()
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", self.0.status.as_u16(), self.0.title, self.0.detail)?;
        if self.0.violations.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.0.violations)
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Error {}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let problem = &self.0;
        let violations = || problem.violations.0.iter().map(|v| (v.field.as_str(), v.reason.as_str()));
        let body = ErrorBody {
            kind: "/std-errors",
            status: problem.status.as_u16(),
            title: &problem.title,
            detail: &problem.detail,
            invalid_parameters: violations().map(|(field, reason)| InvalidParameter { field, reason }).collect(),
            details: &problem.detail,
            causes: violations().map(|(field, message)| Cause { field, message }).collect(),
        };
        let mut response = (problem.status, axum::Json(body)).into_response();
        if let Some(seconds) = problem.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Some(etag) = &problem.etag {
            response.headers_mut().insert(header::ETAG, etag.clone());
        }
        if problem.challenge {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_details_and_violations_are_truncated() {
        let error = Error::unparsable("Mesh", "ä".repeat(10_000));
        assert!(error.0.detail.len() <= MAX_TEXT + 3, "{}", error.0.detail.len());
        let many = FieldViolations(
            (0..500)
                .map(|i| FieldViolation {
                    field: i.to_string(),
                    reason: "x".repeat(9_999),
                })
                .collect(),
        );
        let error = Error::invalid("t", many);
        assert_eq!(error.0.violations.0.len(), MAX_VIOLATIONS);
        assert!(error.0.violations.0.iter().all(|v| v.reason.len() <= MAX_TEXT + 3));
    }
}
