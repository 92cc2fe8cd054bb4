//! The request that the user asks about, and its path as each proxy reads it.
//! Source: Envoy, `normalize_path`, `merge_slashes` and `path_with_escaped_slashes_action` of the HTTP connection manager; RFC 3986, 6.2.2.

use std::time::Duration;

/// A request's path, query and timeout. Its method and headers are never known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Request {
    /// The path without the query. `None` if the user named no path.
    pub(super) path: Option<String>,
    /// The query without its question mark. It is known only if the path is.
    pub(super) query: String,
    /// How long the caller's proxy waits for the response.
    pub(super) timeout: Option<Duration>,
}

impl Request {
    /// Reads the path and the query from an address such as `http://backend/a?b`.
    pub(super) fn parse(address: &str) -> Self {
        let address = address.trim();
        let rest = match (address.split_once("://"), address.split_once('/')) {
            (Some((_, rest)), _) => rest,
            (None, Some((word, name))) if super::name::destination_kind(word).is_some() => name,
            (None, _) => address,
        };
        let rest = rest.split('#').next().unwrap_or_default();
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        Self {
            path: rest.find('/').map(|start| rest.split_at(start).1.to_owned()),
            query: query.to_owned(),
            timeout: None,
        }
    }
}

/// Normalizes a path as an outbound does whose routes look at paths: decodes unreserved characters, turns backslashes into slashes, and resolves dot segments.
pub(super) fn normalize(path: &str) -> String {
    let path = path.replace('\\', "/");
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let escape = part.split_at_checked(2);
        let escape = escape.and_then(|(hex, rest)| Some((char::from(u8::from_str_radix(hex, 16).ok()?), rest)));
        decoded += &match escape.filter(|(letter, _)| letter.is_ascii_alphanumeric() || "-._~".contains(*letter)) {
            Some((letter, rest)) => format!("{letter}{rest}"),
            None => format!("%{part}"),
        };
    }
    let mut segments: Vec<&str> = Vec::new();
    for segment in decoded.split('/').skip(1) {
        match segment {
            "." => {}
            // Envoy ignores the parameters of this segment, as Java servers do.
            segment if segment == ".." || segment.starts_with("..;") => drop(segments.pop()),
            segment => segments.push(segment),
        }
    }
    if decoded.ends_with("/.") || decoded.ends_with("/..") {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

/// Returns a path as a proxy whose permissions look at paths compares it.
///
/// # Errors
/// The proxy refuses this path whatever the permissions say. The error describes the path.
pub(super) fn protect(path: &str) -> Result<String, &'static str> {
    let lowercase = path.to_ascii_lowercase();
    if lowercase.contains("%00") {
        return Err("a path with a null character");
    }
    if lowercase.contains("%2f") || lowercase.contains("%5c") {
        return Err("a path with an escaped slash");
    }
    let mut path = normalize(path);
    while path.contains("//") {
        path = path.replace("//", "/");
    }
    let folders = path.rsplit_once('/').map_or("", |(folders, _)| folders);
    if path.contains("/.;") || folders.contains("/;") {
        return Err("a path that servers read in different ways");
    }
    Ok(path)
}
