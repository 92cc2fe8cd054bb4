//! The subject of a proxy's certificate. It says what the SPIFFE ID cannot: which token has got the certificate, and which of the workloads
//! with that ID holds it. Envoy compares it in the form of RFC 2253:
//!
//! ```text
//! OU=token-0123456789abcdef                                a machine
//! OU=token-0123456789abcdef,UID=cart-blue,O=cart,DC=ursa   a Pod, with its workload and its application
//! ```
//! A second URI would break the X509-SVID standard, and Kuma's permissions. A common name or a DNS name could pass for a host name.

use rcgen::{DistinguishedName, DnType, DnValue};

use crate::token::TokenDigest;

/// The object identifiers of `DC` and `UID`. Source: RFC 4519, 2.4 and 2.39.
const DOMAIN_COMPONENT: [u64; 7] = [0, 9, 2342, 19_200_300, 100, 1, 25];
const USER_ID: [u64; 7] = [0, 9, 2342, 19_200_300, 100, 1, 1];

/// The end of each subject that names a workload.
pub const NAMES_WORKLOAD: &str = ",DC=ursa";

/// Returns the text that a subject contains if `name` is its workload or its application.
pub fn containing(name: &str) -> String {
    format!("={name},")
}

/// The contents of a certificate's subject.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxySubject {
    /// The proxy's token. Called proxies refuse the certificate once that token is revoked.
    pub token: Option<TokenDigest>,
    /// The names of a Pod's workload and of its application. Both must be values of labels, which RFC 2253 does not escape.
    pub workload: Option<[String; 2]>,
}

impl ProxySubject {
    pub(crate) fn encode(&self) -> Result<DistinguishedName, rcgen::Error> {
        let mut name = DistinguishedName::new();
        // RFC 2253 prints the last attribute first.
        if let Some([workload, application]) = &self.workload {
            name.push(DnType::from_oid(&DOMAIN_COMPONENT), DnValue::Ia5String("ursa".try_into()?));
            name.push(DnType::OrganizationName, application);
            name.push(DnType::from_oid(&USER_ID), workload);
        }
        if let Some(token) = self.token {
            name.push(DnType::OrganizationalUnitName, token.unit());
        }
        Ok(name)
    }
}
