//! Reads request bodies, with limits on size, time and nesting. The Content-Type selects JSON or YAML, in UTF-8 or UTF-16.
//! [`ursa_runtime::document`] parses the text and builds the error messages.

use axum::body::Body;
use http::{HeaderMap, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::Value;
use ursa_runtime::{document, lease, text};

use super::depth::{self, MAX_DEPTH};
use super::error::Error;
use crate::RequestLimits;

/// Larger bodies are parsed on a blocking thread: a megabyte of YAML takes tens of milliseconds.
const PARSE_INLINE: usize = 64 * 1024;

/// Format of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Yaml,
}

/// Returns the format that the Content-Type names. Fails with 415 if the header is missing or names another format.
pub(crate) fn format(headers: &HeaderMap) -> Result<Format, Error> {
    let value = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let essence = value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match essence.as_str() {
        "application/json" => Ok(Format::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" | "text/x-yaml" => Ok(Format::Yaml),
        _ => Err(Error::unsupported_media_type()),
    }
}

/// Reads a request body, within the limits on size and time.
pub(crate) async fn read(headers: &HeaderMap, body: Body, limits: &RequestLimits) -> Result<Vec<u8>, Error> {
    let announced = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok())
        .and_then(|v| v.parse::<usize>().ok());
    if announced.is_some_and(|bytes| bytes > limits.max_body) {
        return Err(Error::too_large(limits.max_body));
    }
    match lease::within(limits.body_timeout, Limited::new(body, limits.max_body).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes().into()),
        Ok(Err(error)) if error.downcast_ref::<LengthLimitError>().is_some() => Err(Error::too_large(limits.max_body)),
        Ok(Err(_)) => Err(Error::bad_request("the body of the request ended early")),
        Err(lease::DeadlineExpired(_)) => Err(Error::body_timeout()),
    }
}

/// Parses a body. The error is a message for the client.
pub(crate) async fn parse(format: Format, bytes: Vec<u8>) -> Result<Value, String> {
    parse_with(parse_now, format, bytes).await
}

/// Parses a body that may contain several YAML documents. A JSON body has one.
pub(crate) async fn parse_all(format: Format, bytes: Vec<u8>) -> Result<Vec<Value>, String> {
    parse_with(parse_all_now, format, bytes).await
}

async fn parse_with<T: Send + 'static>(how: fn(Format, &[u8]) -> Result<T, String>, format: Format, bytes: Vec<u8>) -> Result<T, String> {
    if bytes.len() <= PARSE_INLINE {
        return how(format, &bytes);
    }
    match tokio::task::spawn_blocking(move || how(format, &bytes)).await {
        Ok(parsed) => parsed,
        Err(_) => Err("it cannot be parsed".into()),
    }
}

fn parse_all_now(format: Format, bytes: &[u8]) -> Result<Vec<Value>, String> {
    match format {
        Format::Json => parse_now(format, bytes).map(|value| vec![value]),
        Format::Yaml => document::all_from_yaml(&text::decode(bytes).map_err(|error| error.to_string())?),
    }
}

fn parse_now(format: Format, bytes: &[u8]) -> Result<Value, String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    match format {
        // Checked first, so that no recursive parser sees a text that is too deep.
        Format::Json if depth::exceeds(text.as_bytes(), MAX_DEPTH) => Err(document::too_deep(MAX_DEPTH)),
        Format::Json => document::from_json(&text).map_err(|reason| match document::looks_like_yaml(&text) {
            true => "this looks like YAML: send it with the header `Content-Type: application/yaml`".to_owned(),
            false => reason,
        }),
        // Accept a file that ends in `---`, followed by nothing or only by comments.
        Format::Yaml => document::from_yaml(&text).or_else(|reason| {
            let all = document::all_from_yaml(&text).unwrap_or_default();
            <[Value; 1]>::try_from(all).map(|[only]| only).map_err(|_| reason)
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn yaml_reads_as_the_same_value_as_json() {
        let yaml = "type: Mesh\nname: demo\nskipCreatingInitialPolicies: ['*']\nn: 4\n";
        assert_eq!(
            parse_now(Format::Yaml, yaml.as_bytes()).unwrap(),
            json!({"type": "Mesh", "name": "demo", "skipCreatingInitialPolicies": ["*"], "n": 4})
        );
    }

    #[test]
    fn empty_yaml_documents_are_ignored() {
        for yaml in [
            "a: 1\n---\n",
            "---\na: 1\n---\n# the end\n",
            "# nothing\n---\na: 1\n...\n---\n---\n",
        ] {
            assert_eq!(parse_now(Format::Yaml, yaml.as_bytes()), Ok(json!({"a": 1})), "{yaml}");
        }
        let two = parse_now(Format::Yaml, b"a: 1\n---\na: 2\n").unwrap_err();
        assert!(two.contains("more than one document"), "{two}");
    }

    /// Tests the error for a body whose format does not match its Content-Type. The parser's own error messages are tested in the parser's
    /// module.
    #[test]
    fn content_type_mismatch_error_suggests_the_right_header() {
        let header = "this looks like YAML: send it with the header `Content-Type: application/yaml`";
        for yaml in [
            "type: Mesh\nname: demo\n",
            "# a mesh\n---\ntype: Mesh\n",
            "- a\n",
            "type: Mesh\n broken: [",
            "\"type\": \"Mesh\"",
        ] {
            assert_eq!(parse_now(Format::Json, yaml.as_bytes()), Err(header.to_owned()), "{yaml}");
        }
        let json = parse_now(Format::Json, b"{'type': 'Mesh'}").unwrap_err();
        assert!(json.contains("double quotes") && !json.contains("YAML"), "{json}");
        // JSON is YAML as well.
        assert_eq!(parse_now(Format::Yaml, br#"{"type": "Mesh"}"#), Ok(json!({"type": "Mesh"})));
    }

    #[test]
    fn json_and_yaml_have_the_same_depth_limit() {
        assert_eq!(MAX_DEPTH, document::MAX_DEPTH);
        let text = format!("{}{}", "[".repeat(MAX_DEPTH + 1), "]".repeat(MAX_DEPTH + 1));
        for format in [Format::Json, Format::Yaml] {
            let reason = parse_now(format, text.as_bytes()).unwrap_err();
            assert!(reason.starts_with("nested deeper than 64 levels"), "{reason}");
        }
    }

    #[test]
    fn editor_encodings_and_line_endings_parse_the_same() {
        let yaml = "type: Zone\nname: east\ndata: |\n  a\n  b\n";
        let want = json!({"type": "Zone", "name": "east", "data": "a\nb\n"});
        for (format, text) in [(Format::Yaml, yaml.to_owned()), (Format::Json, want.to_string())] {
            let with_mark = format!("\u{feff}{text}");
            for bytes in [
                text.replace('\n', "\r\n").into_bytes(),
                with_mark.clone().into_bytes(),
                with_mark.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                with_mark.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            ] {
                assert_eq!(parse_now(format, &bytes).as_ref(), Ok(&want), "{format:?}: {bytes:?}");
            }
        }
    }

    #[test]
    fn json_up_to_the_depth_is_read() {
        let nested = |n: usize| format!("{}{}", "[".repeat(n), "]".repeat(n));
        assert!(parse_now(Format::Json, nested(MAX_DEPTH).as_bytes()).is_ok());
        assert!(
            parse_now(Format::Json, nested(MAX_DEPTH + 1).as_bytes())
                .unwrap_err()
                .contains("deeper")
        );
    }
}
