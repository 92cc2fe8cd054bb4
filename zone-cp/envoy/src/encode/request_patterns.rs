//! Regular expressions for the methods and paths that guards name. They match the whole header
//! `:path`, with its query, after Envoy has normalized it. `\C` matches any byte, even if it is not
//! valid UTF-8. Source: RE2, "Syntax".

use ursa_model::{
    kind::{
        mesh_http_route::HttpMethod,
        mesh_traffic_permission::{RequestPathMatch, RequestPathType},
    },
    re2,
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

/// Matches a request target whose path has no parameters.
pub(crate) const NO_PARAMETERS: &str = r"[^;?]*(?:\?\C*)?";
/// Matches the parameters that may follow a path segment, such as `;a=1`.
const PARAMETERS: &str = "(?:;[^/?]*)?";
/// Matches the slash and the query that may follow the last segment.
const LENIENT_END: &str = r"(?:/(?:;[^/?]*)?)?(?:\?\C*)?";

/// How strictly a guard's rule matches the method and path of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spelling {
    /// Matches a method or path only as it is written. Rules that let requests in use this.
    Strict,
    /// Also matches the variants that common servers treat as the same request: different ASCII
    /// case, a trailing slash, parameters after a semicolon, and HEAD for GET. Rules that protect use this.
    Lenient,
}

/// Returns the pattern of a method.
pub(crate) fn method(method: HttpMethod, spelling: Spelling) -> String {
    match (spelling, method) {
        (Spelling::Strict, _) => method.as_str().to_owned(),
        (Spelling::Lenient, HttpMethod::Get) => "(?i)GET|HEAD".to_owned(),
        (Spelling::Lenient, _) => format!("(?i){}", method.as_str()),
    }
}

/// Returns the pattern of a path.
pub(crate) fn path(path: &RequestPathMatch, spelling: Spelling) -> String {
    let (flags, parameters) = match spelling {
        Spelling::Strict => ("", ""),
        Spelling::Lenient => ("(?i)", PARAMETERS),
    };
    let segments = path.value.split('/').filter(|segment| !segment.is_empty());
    let segments: String = segments.map(|segment| format!("/{}{parameters}", literal(segment))).collect();
    let end = match (path.kind, spelling) {
        (RequestPathType::Prefix, _) => r"(?:[/?]\C*)?",
        (RequestPathType::Exact, Spelling::Lenient) => LENIENT_END,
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

/// Returns the [`Spelling::Lenient`] pattern of a user's regular expression for paths. If that is too large for RE2, it matches every path.
pub(crate) fn lenient_expression(expression: &str) -> String {
    let (mut wider, mut rest) = (String::new(), expression);
    while let Some((token, after)) = rest.split_at_checked(token_length(rest)) {
        wider += &match token {
            "/" | r"\/" => format!("(?:{PARAMETERS}/)"),
            "$" | r"\z" => format!("(?:{PARAMETERS}{LENIENT_END}$)"),
            "." => "[^?]".to_owned(),
            "!" | "&" | "'" | "," | ":" | "=" | "@" => literal(token),
            r"\$" | r"\(" | r"\)" | r"\*" | r"\+" | r"\:" | r"\@" => literal(token.trim_start_matches('\\')),
            _ if token.starts_with(r"\Q") && !token.ends_with(r"\E") => format!(r"{token}\E"),
            _ => token.to_owned(),
        };
        rest = after;
    }
    let whole = format!("(?i:{wider}){PARAMETERS}{LENIENT_END}");
    if re2::check(&whole).is_ok() { whole } else { r"\C*".to_owned() }
}

/// Returns the length of the first token of a regular expression, in bytes. It is at least 1, even for an empty text.
fn token_length(text: &str) -> usize {
    let through = |end: &str| text.find(end).map_or(text.len(), |at| at + end.len());
    let characters = |count| text.chars().take(count).map(char::len_utf8).sum::<usize>().max(1);
    match text.as_bytes() {
        [b'\\', b'Q', ..] => through(r"\E"),
        [b'\\', ..] => characters(2),
        [b'(', b'?', ..] => text.find([':', ')', '>']).map_or(text.len(), |at| at + 1),
        [b'{', rest @ ..] => 1 + rest.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b',').count(),
        [b'[', ..] => class_length(text.as_bytes()),
        _ => characters(1),
    }
}

/// Returns the length of the character class at the start of `text`, such as `[^]a[:digit:]]`.
fn class_length(text: &[u8]) -> usize {
    let first = if text.starts_with(b"[^") { 2 } else { 1 };
    let mut at = first;
    loop {
        at += match text.get(at..).unwrap_or_default() {
            [] => return text.len(),
            [b']', ..] if at > first => return at + 1,
            [b'\\', ..] => 2,
            [b'[', b':', rest @ ..] => rest.windows(2).position(|pair| pair == b":]").map_or(1, |end| end + 4),
            _ => 1,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lenient_regex_widens_only_the_literal_parts() {
        for kept in [r"[^]/.[:digit:]\]$]{1,2}", r"(?:a|\.)(?P<n>é)(?s)", r"\Q/.$\E"] {
            assert_eq!(lenient_expression(kept), format!("(?i:{kept}){PARAMETERS}{LENIENT_END}"));
        }
        assert!(lenient_expression(r"a:.\Qb").starts_with(r"(?i:a(?:\x3a|(?i:%3a))[^?]\Qb\E)"));
        assert_eq!(lenient_expression(&"/{1000}".repeat(9)), r"\C*");
    }
}
