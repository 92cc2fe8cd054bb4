//! The parts that the policies for logs and traces share: the reference to a MeshOpenTelemetryBackend, and addresses of collectors. Source: Kuma,
//! `api/common/v1alpha1/targetref.go`, `ValidateBackendResourceRef` in `pkg/core/validators/common_validators.go`.

use serde::{Deserialize, Serialize};

use crate::name::is_address;
use crate::{labels::Labels, validate::FieldViolations};

/// The only kind that a reference may name.
const KIND: &str = "MeshOpenTelemetryBackend";

/// Selects a MeshOpenTelemetryBackend by labels. If several match, the oldest is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OtelBackendRef {
    /// Must be `MeshOpenTelemetryBackend`.
    #[serde(default)]
    pub kind: String,
    /// The labels of the backend, such as `kuma.io/display-name`.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl OtelBackendRef {
    /// Validates a required reference.
    pub fn validate(given: Option<&Self>, at: &str, out: &mut FieldViolations) {
        let Some(given) = given else {
            out.add(at, "must be defined");
            return;
        };
        if given.kind != KIND {
            out.add(format!("{at}.kind"), format!("must be one of: {KIND}"));
        }
        if given.labels.is_empty() {
            out.add(at, "backendRef must have exactly one defined: labels");
        }
    }
}

/// The parsed URL of a collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorAddress<'a> {
    pub is_https: bool,
    /// Host and port as they are written.
    pub authority: &'a str,
    pub host: &'a str,
    pub port: u16,
    /// The URL's path. It is empty or begins with a slash.
    pub path: &'a str,
}

impl<'a> CollectorAddress<'a> {
    /// Parses an `http://` or `https://` URL. The port and the path are optional.
    pub fn parse(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (is_https, default) = match scheme {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        let bare = authority.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let (host, port) = match host_and_port(authority) {
            Some(found) => found,
            None => (bare.unwrap_or(authority), default),
        };
        let is_plain = path.bytes().all(|c| c.is_ascii_graphic() && !b"?#".contains(&c));
        (is_address(host) && is_plain).then_some(Self {
            is_https,
            authority,
            host,
            port,
            path,
        })
    }
}

/// Host and port of an address like `logs.test:5000` or `[::1]:5000`.
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (written, port) = address.rsplit_once(':')?;
    let bare = written.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let port = port.parse().ok().filter(|port| *port != 0)?;
    let host = bare.unwrap_or(written);
    // Brackets are required for an IPv6 address, and not allowed otherwise.
    (is_address(host) && bare.is_some() == host.contains(':')).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_into_host_and_port() {
        for (address, want) in [
            ("logs.test:5000", Some(("logs.test", 5000))),
            ("10.0.0.1:1", Some(("10.0.0.1", 1))),
            ("[::1]:5000", Some(("::1", 5000))),
            ("::1:5000", None),
            ("[a]:5000", None),
            ("a:0", None),
            ("a:b", None),
            (":1", None),
            ("http://a:1", None),
        ] {
            assert_eq!(host_and_port(address), want, "{address}");
        }
    }

    #[test]
    fn collector_url_parses_into_scheme_host_port_and_path() {
        let read = |url| CollectorAddress::parse(url).map(|a| (a.is_https, a.host, a.port, a.path));
        for (url, want) in [
            (
                "http://zipkin.test:9411/api/v2/spans",
                Some((false, "zipkin.test", 9411, "/api/v2/spans")),
            ),
            ("https://a", Some((true, "a", 443, ""))),
            ("http://[::1]:80", Some((false, "::1", 80, ""))),
            ("http://[::1]/a", Some((false, "::1", 80, "/a"))),
            ("a:1", None),
            ("ftp://a", None),
            ("http://a b", None),
            ("http://user@a", None),
            ("http://a:70000", None),
            ("http://a/b?c", None),
        ] {
            assert_eq!(read(url), want, "{url}");
        }
    }
}
