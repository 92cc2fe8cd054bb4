//! Explains why a TLS connection failed, for the person who configured it.
use std::error::Error as StdError;
use std::io;

use rustls::{AlertDescription, CertificateError as Certificate, Error};

use crate::error::ErrorChain;

/// Limits the chain of causes: a cyclic `source()` would never end.
const MAX_DEPTH: usize = 32;

/// What the user must correct so that a TLS connection succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailureCause {
    /// The trusted CA is wrong, or the server name that the client used is wrong.
    Certificate,
    /// The port is wrong: the server there speaks another protocol than the client.
    Protocol,
    /// The failure has another cause.
    Other,
}

/// Explains why a client does not accept a server, or the server a client. For any other error, returns the error with all its causes.
pub fn reason(error: &(dyn StdError + 'static)) -> String {
    handshake(error)
        .and_then(told)
        .map_or_else(|| ErrorChain(error).to_string(), str::to_owned)
}

/// Classifies a connection error by what the user must correct.
pub fn cause(error: &(dyn StdError + 'static)) -> TlsFailureCause {
    match handshake(error) {
        Some(Error::InvalidCertificate(_)) => TlsFailureCause::Certificate,
        // `CertificateRequired` also means that the client used the wrong port. Only the port for connections between control plane nodes
        // requires a client certificate.
        Some(
            Error::InvalidMessage(_)
            | Error::NoApplicationProtocol
            | Error::AlertReceived(AlertDescription::NoApplicationProtocol | AlertDescription::CertificateRequired),
        ) => TlsFailureCause::Protocol,
        _ => TlsFailureCause::Other,
    }
}

/// Finds the rustls error among the causes of `error`.
fn handshake<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    let mut next = Some(error);
    for _ in 0..MAX_DEPTH {
        let error = next?;
        // The error of the handshake is inside an I/O error, which does not return it as its source.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let found = inner
            .and_then(|inner| inner.downcast_ref::<Error>())
            .or_else(|| error.downcast_ref::<Error>());
        if found.is_some() {
            return found;
        }
        next = error.source();
    }
    None
}

fn told(error: &Error) -> Option<&'static str> {
    match error {
        Error::InvalidCertificate(certificate) => match certificate {
            Certificate::UnknownIssuer | Certificate::BadSignature => {
                Some("the certificate of the server was not signed by the CA that is trusted here")
            }
            Certificate::Expired | Certificate::ExpiredContext { .. } => {
                Some("the certificate of the server has expired, or the clock here is wrong")
            }
            Certificate::NotValidYet | Certificate::NotValidYetContext { .. } => {
                Some("the certificate of the server is not valid yet: is a clock wrong?")
            }
            Certificate::NotValidForName | Certificate::NotValidForNameContext { .. } => {
                Some("the certificate of the server is not valid for the name or address that was called")
            }
            _ => Some("the certificate of the server is damaged, or is not a server certificate"),
        },
        Error::InvalidMessage(_) => Some("the server does not speak TLS"),
        Error::NoApplicationProtocol | Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            Some("the server speaks another protocol: is it the right port?")
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => Some("the server requires a client certificate"),
        Error::AlertReceived(AlertDescription::ProtocolVersion) => Some("the server does not speak TLS 1.3"),
        Error::AlertReceived(_) => Some("the server refused the TLS connection"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("transport error")]
    struct Outer(#[source] io::Error);

    #[test]
    fn refused_certificate_is_explained_wherever_it_is_in_the_chain() {
        let refused = || io::Error::new(io::ErrorKind::InvalidData, Error::InvalidCertificate(Certificate::UnknownIssuer));
        let errors: [Box<dyn StdError>; 3] = [
            Box::new(refused()),
            Box::new(Outer(refused())),
            Box::new(Error::InvalidCertificate(Certificate::UnknownIssuer)),
        ];
        for error in errors {
            assert!(reason(error.as_ref()).contains("not signed by the CA"), "{error}");
            assert_eq!(cause(error.as_ref()), TlsFailureCause::Certificate);
        }
        let other = Outer(io::Error::other("refused"));
        assert_eq!(
            (reason(&other).as_str(), cause(&other)),
            ("transport error: refused", TlsFailureCause::Other)
        );
    }

    #[test]
    fn tls_errors_from_a_wrong_port_are_recognised() {
        let alert = |alert| Outer(io::Error::new(io::ErrorKind::InvalidData, Error::AlertReceived(alert)));
        for (description, wanted, says) in [
            (
                AlertDescription::NoApplicationProtocol,
                TlsFailureCause::Protocol,
                "is it the right port?",
            ),
            (
                AlertDescription::CertificateRequired,
                TlsFailureCause::Protocol,
                "a client certificate",
            ),
            (
                AlertDescription::HandshakeFailure,
                TlsFailureCause::Other,
                "refused the TLS connection",
            ),
        ] {
            let error = alert(description);
            assert_eq!(cause(&error), wanted, "{description:?}");
            let told = reason(&error);
            assert!(told.contains(says) && !told.contains("alert"), "{told}");
        }
    }
}
