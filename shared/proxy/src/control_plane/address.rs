//! The address of a zone control plane's proxy server.
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use http::Uri;
use rustls::pki_types::ServerName;

/// Port of a control plane's proxy server, when the address names none. Source: Kuma.
const DEFAULT_PORT: u16 = 5678;

/// Address of a zone control plane's proxy server. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlPlaneAddress(Arc<Address>);

#[derive(Debug, PartialEq, Eq)]
struct Address {
    /// The host. An IPv6 address has no brackets.
    host: String,
    port: u16,
    server_name: ServerName<'static>,
}

/// Why a text is not a valid control plane address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    /// Not a URL.
    #[error("is not a URL such as https://zone-cp:5678")]
    Url,
    /// The scheme is not `https`, so the token would be sent unencrypted.
    #[error("must begin with https://, because the request carries the token")]
    Scheme,
    /// The URL has a path. The path is fixed and cannot be configured.
    #[error("must have no path or user")]
    Path,
    /// The host is neither a DNS name nor an IP address.
    #[error("its host is neither a DNS name nor an IP address")]
    Host,
}

impl FromStr for ControlPlaneAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let uri: Uri = text.trim().parse().map_err(|_| InvalidAddress::Url)?;
        match uri.scheme_str() {
            Some("https") => {}
            Some(_) => return Err(InvalidAddress::Scheme),
            None => return Err(InvalidAddress::Url),
        }
        let authority = uri.authority().ok_or(InvalidAddress::Url)?;
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() || authority.as_str().contains('@') {
            return Err(InvalidAddress::Path);
        }
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = match authority.port_u16() {
            Some(port) => port,
            // `port_u16` returns `None` both for a missing port and for a port that is out of range. Use the default only if the port is
            // missing.
            None if authority.as_str().ends_with(authority.host()) => DEFAULT_PORT,
            None => return Err(InvalidAddress::Url),
        };
        Self::new(host, port)
    }
}

impl ControlPlaneAddress {
    /// Creates an address. An IPv6 address in `host` must have no brackets.
    pub(super) fn new(host: String, port: u16) -> Result<Self, InvalidAddress> {
        let server_name = ServerName::try_from(host.clone()).map_err(|_| InvalidAddress::Host)?;
        Ok(Self(Arc::new(Address { host, port, server_name })))
    }

    pub(super) fn server_name(&self) -> ServerName<'static> {
        self.0.server_name.clone()
    }

    /// Returns `host:port` for the Host header. The control plane writes this host into the bootstrap as the one that Envoy connects to.
    pub(super) fn authority(&self) -> String {
        let Address { host, port, .. } = &*self.0;
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }
}

impl fmt::Display for ControlPlaneAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}", self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, InvalidAddress> {
        text.parse::<ControlPlaneAddress>().map(|address| address.to_string())
    }

    #[test]
    fn addresses_are_checked_when_read() {
        assert_eq!(parse("https://127.0.1.1:5678").unwrap(), "https://127.0.1.1:5678");
        assert_eq!(parse("https://zone-cp/").unwrap(), "https://zone-cp:5678");
        assert_eq!(parse("https://[::1]:1").unwrap(), "https://[::1]:1");
        assert_eq!(parse("http://zone-cp:5678"), Err(InvalidAddress::Scheme));
        assert_eq!(parse("zone-cp:5678"), Err(InvalidAddress::Url));
        assert_eq!(parse("https://zone-cp:5678/bootstrap"), Err(InvalidAddress::Path));
        assert_eq!(parse("https://user@zone-cp"), Err(InvalidAddress::Path));
        assert_eq!(parse("https://a_b..c"), Err(InvalidAddress::Host));
        assert_eq!(parse("https://zone-cp:99999"), Err(InvalidAddress::Url));
    }
}
