//! Parses server addresses as users write them, and explains the mistake when an address leads to the wrong port.
use std::fmt::Display;
use std::net::Ipv6Addr;

/// URL schemes that imply TLS. A plain `host:port` implies TLS too, in every setting and flag.
const SCHEMES: [&str; 2] = ["https://", "grpcs://"];

/// Why a string is not a valid address. The message is meant to follow the quoted string, as in `"a" is not host:port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("is not host:port, such as cp.example.com:5682")]
    Form,
    #[error("is not host:port: it names another protocol, but the server speaks TLS; write https:// in front, or nothing")]
    Scheme,
    #[error("is not host:port: remove everything after the port")]
    Path,
    #[error("is not host:port: ports are numbers from 1 to 65535")]
    Port,
}

/// Parses the address of a TLS server into `host:port`. Also accepts an `https://` or `grpcs://` URL, and trailing slashes.
///
/// # Errors
/// The text is neither `host:port` nor such a URL.
pub fn parse(text: &str) -> Result<String, AddressError> {
    let text = text.trim();
    let scheme = SCHEMES
        .iter()
        .find(|scheme| text.get(..scheme.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(scheme)));
    let bare = text.get(scheme.map_or(0, |scheme| scheme.len())..).unwrap_or_default();
    if bare.contains("://") {
        return Err(if scheme.is_some() {
            AddressError::Form
        } else {
            AddressError::Scheme
        });
    }
    let bare = bare.trim_end_matches('/');
    if let Some((front, _)) = bare.split_once(['/', '?', '#']) {
        return Err(parse(front).err().unwrap_or(AddressError::Path));
    }
    let (host, port) = bare.rsplit_once(':').ok_or(AddressError::Form)?;
    if !is_host(host) {
        return Err(AddressError::Form);
    }
    let is_port = port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0);
    if is_port { Ok(bare.to_owned()) } else { Err(AddressError::Port) }
}

/// Like [`parse`], but returns `None` instead of the error.
pub fn host_port(text: &str) -> Option<String> {
    parse(text).ok()
}

/// Whether `host` is a DNS name, an IPv4 address, or an IPv6 address with or without brackets.
fn is_host(host: &str) -> bool {
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_name = |host: &str| {
        let ends = [host.bytes().next(), host.bytes().last()];
        ends.iter().all(|end| end.is_some_and(|b| b.is_ascii_alphanumeric() || b == b'.'))
            && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
    };
    bracketed.unwrap_or(host).parse::<Ipv6Addr>().is_ok() || is_name(host)
}

/// One of the servers of a control plane. Users easily mix up their ports, and then reach a server that speaks another protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// The REST API of any control plane.
    Api,
    /// Zone sync (KDS) of a global control plane.
    ZoneSync,
    /// Bootstrap and xDS of a zone control plane.
    Proxies,
}

impl ServerKind {
    /// Returns an error message for a user who gave the wrong address. It says that this kind of server does not listen at `address`, and
    /// names the server's default port.
    pub fn wrong_address_message(self, address: impl Display) -> String {
        let (port, default) = match self {
            Self::Api => ("REST API port of a control plane", 5682),
            Self::ZoneSync => ("zone sync port of a global control plane", 5685),
            Self::Proxies => ("proxy port of a zone control plane", 5678),
        };
        format!("{address} is not the {port}; by default that is {default}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_reduced_to_host_and_port() {
        for (text, meant) in [
            ("cp.example.com:5682", "cp.example.com:5682"),
            ("https://cp.example.com:5682", "cp.example.com:5682"),
            ("HTTPS://10.0.0.1:5682/", "10.0.0.1:5682"),
            ("grpcs://global:5685//", "global:5685"),
            (" [::1]:5683 ", "[::1]:5683"),
            ("::1:5683", "::1:5683"),
        ] {
            assert_eq!(host_port(text).as_deref(), Some(meant), "{text}");
        }
    }

    #[test]
    fn invalid_address_error_gives_the_reason() {
        for (text, wanted) in [
            ("", AddressError::Form),
            ("a", AddressError::Form),
            (":5682", AddressError::Form),
            ("https://a", AddressError::Form),
            ("https://user@a:1", AddressError::Form),
            ("a b:1", AddressError::Form),
            ("https://https://a:1", AddressError::Form),
            ("ä:1", AddressError::Form),
            ("-a:1", AddressError::Form),
            ("http://a:1", AddressError::Scheme),
            ("grpc://a:1", AddressError::Scheme),
            ("https://a:1/path", AddressError::Path),
            ("a:1?x=y", AddressError::Path),
            ("https://a/path", AddressError::Form),
            ("a:0", AddressError::Port),
            ("a:+5", AddressError::Port),
            ("a:65536", AddressError::Port),
        ] {
            assert_eq!(parse(text), Err(wanted), "{text}");
        }
    }

    #[test]
    fn wrong_port_error_names_the_expected_server_and_port() {
        assert_eq!(
            ServerKind::ZoneSync.wrong_address_message("global:5682"),
            "global:5682 is not the zone sync port of a global control plane; by default that is 5685"
        );
    }
}
