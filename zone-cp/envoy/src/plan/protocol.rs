//! The protocol that a port speaks.

use super::cluster::HttpVersion;

/// The HTTP protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpProtocol {
    Http1,
    Http2,
    Grpc,
}

impl HttpProtocol {
    /// Parses a port's protocol. Returns `None` for protocols that are proxied as TCP.
    pub(crate) fn parse(protocol: &str) -> Option<Self> {
        match protocol {
            "http" => Some(Self::Http1),
            "http2" => Some(Self::Http2),
            "grpc" => Some(Self::Grpc),
            _ => None,
        }
    }

    /// Returns the HTTP version that the application speaks.
    pub(crate) fn version(self) -> HttpVersion {
        match self {
            Self::Http1 => HttpVersion::Http1,
            Self::Http2 | Self::Grpc => HttpVersion::Http2,
        }
    }
}
