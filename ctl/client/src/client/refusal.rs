//! Turns an error response into a message for the user, with advice. Does no I/O.
use hyper::StatusCode;
use serde_json::Value;

use crate::error::{Error, FailureExitCode};

// Titles and details of errors in Kuma's REST API, which has no codes for them. Ursa sends the same.
// Source: Kuma, `pkg/core/rest/errors/error_handler.go` and `pkg/api-server/resource_endpoints.go`.
const ACCESS_DENIED: &str = "Access Denied";
const NOT_AUTHENTICATED: &str = "Invalid authentication data";
const NO_MESH: &str = "Failed to retrieve Mesh";
const INVALID: &str = "Resource is not valid";
const NOT_FOUND: &str = "Not found";

/// Builds the error for an unsuccessful response.
pub(super) fn explain(status: StatusCode, body: Option<&Value>, address: &str, token: &str) -> Error {
    let text = |field: &str| body.and_then(|body| body.get(field)).and_then(Value::as_str).unwrap_or_default();
    let (title, detail) = (text("title"), text("detail"));
    let mut message = match (title, detail) {
        ("", "") => format!("{address} answers {status}"),
        (NO_MESH, _) => "there is no such mesh".to_owned(),
        // The detail is empty or generic, so show the title. The invalid fields are appended below.
        (title, "" | INVALID | NOT_FOUND) => title.to_owned(),
        (_, detail) => detail.to_owned(),
    };
    let fields = body.and_then(|body| body.get("invalid_parameters")).and_then(Value::as_array);
    for field in fields.into_iter().flatten() {
        let text = |name: &str| field.get(name).and_then(Value::as_str).unwrap_or_default();
        let line = match text("field") {
            "" => text("reason").to_owned(),
            name => format!("{name}: {}", text("reason")),
        };
        if !message.contains(&line) {
            message += &format!("\n  {line}");
        }
    }
    let exit = match status {
        StatusCode::NOT_FOUND => FailureExitCode::NotFound,
        StatusCode::UNAUTHORIZED if token.is_empty() && title == NOT_AUTHENTICATED => {
            message = format!("{address} needs a token: give one with --token-file, or run `ursactl login`");
            FailureExitCode::Denied
        }
        StatusCode::UNAUTHORIZED => {
            message = format!(
                "{address} does not accept the token: it has expired, is revoked, or belongs to another control plane; run `ursactl login` with a new one"
            );
            FailureExitCode::Denied
        }
        StatusCode::FORBIDDEN => {
            // Suggest logging in only for "Access Denied". Other 403 responses have other causes, such as an enrolment token that was
            // already used.
            if token.is_empty() && title == ACCESS_DENIED {
                message += "; you are not logged in: `ursactl login` takes a token";
            }
            FailureExitCode::Denied
        }
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT | StatusCode::BAD_GATEWAY | StatusCode::TOO_MANY_REQUESTS => {
            FailureExitCode::Unreachable
        }
        _ => FailureExitCode::Failed,
    };
    Error::new(exit, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_are_wrong_are_listed() {
        let body = json!({"status": 400, "title": "Could not create a resource", "detail": "Resource is not valid",
            "invalid_parameters": [{"field": "spec.to", "reason": "must be there"}, {"field": "", "reason": "all is wrong"}]});
        let error = explain(StatusCode::BAD_REQUEST, Some(&body), "cp:1", "t");
        assert_eq!(
            error.to_string(),
            "Could not create a resource\n  spec.to: must be there\n  all is wrong"
        );
        assert_eq!(error.exit(), FailureExitCode::Failed);
    }

    #[test]
    fn each_status_has_its_exit_code() {
        for (status, exit) in [
            (401, FailureExitCode::Denied),
            (403, FailureExitCode::Denied),
            (404, FailureExitCode::NotFound),
            (409, FailureExitCode::Failed),
            (503, FailureExitCode::Unreachable),
        ] {
            let error = explain(StatusCode::from_u16(status).unwrap(), None, "cp:1", "");
            assert_eq!(error.exit(), exit, "{error}");
        }
        let refused = |title: &str| explain(StatusCode::FORBIDDEN, Some(&json!({"title": title, "detail": "no"})), "cp:1", "").to_string();
        assert!(refused("Access Denied").contains("not logged in"));
        assert_eq!(refused("Not enrolled"), "no");
    }

    #[test]
    fn missing_token_is_told_apart_from_a_refused_one() {
        let body = json!({"title": NOT_AUTHENTICATED});
        let message = |token| explain(StatusCode::UNAUTHORIZED, Some(&body), "cp:1", token).to_string();
        assert!(message("").contains("needs a token") && message("t").contains("does not accept the token"));
    }
}
