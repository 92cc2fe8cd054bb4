//! Regular expressions for the methods and paths that permissions name. They match the whole header
//! `:path`, with its query, after Envoy has normalized it. `\C` matches any byte, even if it is not
//! valid UTF-8. Source: RE2, "Syntax".

use ursa_model::kind::{
    mesh_http_route::Method,
    mesh_traffic_permission::{RequestPath, RequestPathType},
};

/// Matches paths that servers interpret differently. Java servers drop what follows a semicolon, so they read `/public/..;/admin` and `/;/admin` as
/// `/admin`.
pub(crate) const UNCLEAR_PATH: &str = r"[^?]*/(?:\.\.?;|;[^/?]*/)\C*";
/// Matches a request target whose path has only ASCII characters. Envoy's normalization escapes all other bytes.
pub(super) const ASCII_PATH: &str = r"[\x00-\x3e\x40-\x7f]*(?:\?\C*)?";
/// Matches an ASCII path that Envoy's normalization would change or refuse. It has a dot segment, a repeated slash or a backslash, or it
/// escapes a slash, a backslash or an unreserved character. Source: RFC 3986, 6.2.2, and Envoy, `normalize_path`.
pub(super) const UNNORMALIZED_PATH: &str =
    r"(?i)[^?]*(?:/\.\.?(?:[/?]\C*)?|(?://|\\|%(?:2[d-f]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5[cf]|7e))\C*)";
/// Matches an ASCII path that Envoy's `normalize_path` alone would change. Unlike [`UNNORMALIZED_PATH`], it allows `//` and escaped slashes.
pub(super) const UNRESOLVED_PATH: &str =
    r"(?i)[^?]*(?:/\.\.?(?:[/?]\C*)?|(?:/\.\.;|\\|%(?:2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e))\C*)";

/// How strictly an allow or deny entry of a permission matches the method and path of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spelling {
    /// Matches a method or path only as it is written. Allow entries use this.
    Strict,
    /// Also matches the variants that common servers treat as the same request: different ASCII
    /// case, a trailing slash, parameters after a semicolon, and HEAD for GET. Deny entries use
    /// this.
    Lenient,
}

pub(super) fn method(method: Method, spelling: Spelling) -> String {
    match (spelling, method) {
        (Spelling::Strict, _) => method.as_str().to_owned(),
        (Spelling::Lenient, Method::Get) => "(?i)GET|HEAD".to_owned(),
        (Spelling::Lenient, _) => format!("(?i){}", method.as_str()),
    }
}

pub(super) fn path(path: &RequestPath, spelling: Spelling) -> String {
    let (flags, parameters) = match spelling {
        Spelling::Strict => ("", ""),
        Spelling::Lenient => ("(?i)", "(?:;[^/?]*)?"),
    };
    let segments = path.value.split('/').filter(|segment| !segment.is_empty());
    let segments: String = segments.map(|segment| format!("/{}{parameters}", literal(segment))).collect();
    let end = match (path.kind, spelling) {
        (RequestPathType::Prefix, _) => r"(?:[/?]\C*)?",
        (RequestPathType::Exact, Spelling::Lenient) => r"(?:/(?:;[^/?]*)?)?(?:\?\C*)?",
        (RequestPathType::Exact, Spelling::Strict) if path.value.ends_with('/') => r"/(?:\?\C*)?",
        (RequestPathType::Exact, Spelling::Strict) => r"(?:\?\C*)?",
    };
    format!("{flags}{segments}{end}")
}

/// Returns a pattern for a path segment that matches with or without percent-encoded punctuation. Envoy has already decoded letters and digits.
fn literal(segment: &str) -> String {
    let byte = |byte: u8| match byte {
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ if byte.is_ascii_graphic() => format!(r"(?:\x{byte:02x}|(?i:%{byte:02x}))"),
        _ => format!("(?i:%{byte:02x})"),
    };
    segment.bytes().map(byte).collect()
}
