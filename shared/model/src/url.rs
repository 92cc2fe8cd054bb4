//! HTTPS addresses of servers that a proxy calls.

use http::Uri;

use crate::name::is_address;

const MAX_LENGTH: usize = 2048;
const HTTPS_PORT: u16 = 443;

/// An address that begins with `https://`, without a user or a fragment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsUrl {
    /// A DNS name in lower case, or an IP address without brackets.
    pub host: String,
    pub port: u16,
    /// The path and query. It is `/` if the URL has no path.
    pub path: String,
}

impl HttpsUrl {
    pub fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok().filter(|_| text.len() <= MAX_LENGTH && !text.contains('#'))?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'))?;
        let port = match authority.as_str().strip_prefix(authority.host())? {
            "" => HTTPS_PORT,
            _ => authority.port_u16().filter(|port| *port != 0)?,
        };
        let host = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        (uri.scheme_str() == Some("https") && is_address(&host)).then_some(Self { host, port, path })
    }

    /// The value of the header `host`.
    pub fn authority(&self) -> String {
        let host = if self.host.contains(':') {
            format!("[{}]", self.host)
        } else {
            self.host.clone()
        };
        if self.port == HTTPS_PORT {
            host
        } else {
            format!("{host}:{}", self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_https_urls_parse() {
        let read = |text| HttpsUrl::parse(text).map(|url| format!("{}{}", url.authority(), url.path));
        assert_eq!(read("https://A.test:443").as_deref(), Some("a.test/"));
        assert_eq!(read("https://[::1]:8443/a?b").as_deref(), Some("[::1]:8443/a?b"));
        for bad in [
            "http://a.test",
            "a.test",
            "https://u@a.test",
            "https://a.test:99999",
            "https://a.test/#b",
            "https://0.0.0.0",
            "",
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
