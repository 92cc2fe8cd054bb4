//! The CORS filter of a gateway's route. It tells browsers which other origins may call the route. Source: Gateway API, `HTTPCORSFilter` in
//! `apis/v1/httproute_types.go`.

use serde::{Deserialize, Serialize};

use super::validate::validate_header_name;
use crate::{hostname, kind::common::validate_len, validate::FieldViolations};

/// Maximum number of items of each list; the Gateway API's limit.
const MAX_ITEMS: usize = 64;
/// The wildcard entry in a list.
pub const ALL: &str = "*";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CorsConf {
    /// The allowed origins, such as `https://shop.example.com`, `https://*.example.com:8443` or `*`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_origins: Vec<String>,
    /// Allows requests with cookies or other credentials.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_credentials: bool,
    /// The methods that a page may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_methods: Vec<String>,
    /// The request headers that a page may send.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_headers: Vec<String>,
    /// The response headers that a page may read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expose_headers: Vec<String>,
    /// How long a browser may cache the response to a preflight request, in seconds. Default 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u32>,
}

/// An item of `allowOrigins` other than [`ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorsOrigin<'a> {
    pub scheme: &'a str,
    /// The origin's host, as an exact name or a wildcard pattern. See [`hostname`].
    pub host: &'a str,
    /// The port. `None` means the scheme's default port, which browsers omit.
    pub port: Option<u16>,
}

impl<'a> CorsOrigin<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let usual = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let (host, port) = match rest.split_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (rest, usual),
        };
        let name = host.strip_prefix("*.").unwrap_or(host);
        let is_name = !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'.'));
        (host == hostname::ANY || is_name && name.len() <= 253).then_some(Self {
            scheme,
            host,
            port: (port != usual).then_some(port),
        })
    }
}

impl CorsConf {
    pub(super) fn validate(&self, at: &str, out: &mut FieldViolations) {
        validate_len(&format!("{at}.allowOrigins"), &self.allow_origins, MAX_ITEMS, out);
        for (i, origin) in self.allow_origins.iter().enumerate() {
            if origin != ALL && CorsOrigin::parse(origin).is_none() {
                let why = "must be a scheme and a host without a path, such as https://shop.example.com or https://*.example.com";
                out.add(format!("{at}.allowOrigins[{i}]"), why);
            }
        }
        for (field, list) in [
            ("allowMethods", &self.allow_methods),
            ("allowHeaders", &self.allow_headers),
            ("exposeHeaders", &self.expose_headers),
        ] {
            validate_len(&format!("{at}.{field}"), list, MAX_ITEMS, out);
            for (i, name) in list.iter().enumerate() {
                validate_header_name(&format!("{at}.{field}[{i}]"), &name.to_ascii_lowercase(), out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_parses_into_scheme_host_and_port() {
        let read = |text| CorsOrigin::parse(text).map(|origin| (origin.host, origin.port));
        assert_eq!(read("https://a.test:443"), Some(("a.test", None)));
        assert_eq!(read("http://*.test:443"), Some(("*.test", Some(443))));
        for bad in [
            "a.test",
            "https://a.test/",
            "ftp://a.test",
            "https://a*.test",
            "https://",
            "https://a.test:x",
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
