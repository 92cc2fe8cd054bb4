//! The certificate of this Pod's node, in the folder that the containers share. It is reissued long before it expires, when the CA changes, and when
//! the node gets another name, such as a load balancer's address. The node reloads the files within a minute.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};
use ursa_pki::{CaMaterial, node::ClusterCa};
use ursa_runtime::fs;

use super::identity::PodIdentity;

/// Certificate lifetime. Renewal is automatic, so it can be short.
const LIFE: Duration = Duration::days(90);
const RENEWED_BEFORE: Duration = Duration::days(30);

pub(super) const CA: &str = "ca.crt";
pub(super) const CERTIFICATE: &str = "node.crt";
pub(super) const KEY: &str = "node.key";
/// Name of the file that records the node id, host names and CA for which the certificate was issued, and its expiry time.
const MADE_FOR: &str = "certificate.json";

/// The node id, host names and CA for which a certificate was issued.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct CertificateInputs {
    id: u64,
    names: Vec<String>,
    /// The CA's certificate, as PEM.
    ca: String,
}

#[derive(Serialize, Deserialize)]
struct IssuedCertificate {
    made_for: CertificateInputs,
    /// Expiry time, in seconds since 1970.
    ends: i64,
}

/// Issues a certificate for this Pod's node, unless the current certificate has the same id, names and CA and does not expire soon. Returns
/// whether it issued one.
///
/// # Errors
/// A name is invalid, the CA cannot be used, or the files cannot be written.
pub(super) fn keep(place: &PodIdentity, id: u64, mut names: Vec<String>, ca: &CaMaterial, now: OffsetDateTime) -> Result<bool> {
    names.sort();
    names.dedup();
    let made_for = CertificateInputs {
        id,
        names,
        ca: ca.cert_pem.clone(),
    };
    let file = place.file(MADE_FOR);
    // If the file is unreadable for any reason, issue a new certificate.
    let made = std::fs::read(&file)
        .ok()
        .and_then(|text| serde_json::from_slice::<IssuedCertificate>(&text).ok());
    let serves = |made: &IssuedCertificate| made.made_for == made_for && made.ends > (now + RENEWED_BEFORE).unix_timestamp();
    if made.as_ref().is_some_and(serves) {
        return Ok(false);
    }
    let certificate = ClusterCa::load(ca)?.issue(id, &made_for.names, LIFE, now)?;
    let made = IssuedCertificate {
        made_for,
        ends: certificate.not_after.unix_timestamp(),
    };
    for (name, text, mode) in [
        (KEY, certificate.key_pem, fs::PRIVATE),
        (CERTIFICATE, certificate.cert_pem, fs::PUBLIC),
        (CA, ca.cert_pem.clone(), fs::PUBLIC),
        (MADE_FOR, serde_json::to_string(&made)?, fs::PUBLIC),
    ] {
        let path = place.file(name);
        fs::write_atomic(&path, text.as_bytes(), mode).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::identity::pod;
    use super::*;

    #[test]
    fn node_certificate_is_reissued_when_names_or_ca_change() {
        let dir = tempfile::tempdir().unwrap();
        let place = PodIdentity {
            run_dir: dir.path().to_owned(),
            ..pod(0)
        };
        let now = OffsetDateTime::now_utc();
        let made = || ClusterCa::generate(&"ursa".parse().unwrap(), now).unwrap();
        let (ca, other_ca) = (made(), made());
        let names = |more: &[&str]| more.iter().map(|name| (*name).to_owned()).chain(place.names(0)).collect::<Vec<_>>();
        assert!(keep(&place, 1, names(&[]), &ca, now).unwrap());
        assert!(!keep(&place, 1, names(&["localhost"]), &ca, now).unwrap(), "it has this name");
        assert!(keep(&place, 1, names(&["198.18.0.11"]), &ca, now).unwrap());
        assert!(keep(&place, 1, names(&["198.18.0.11"]), &ca, now + LIFE - RENEWED_BEFORE).unwrap());
        assert!(keep(&place, 1, names(&["198.18.0.11"]), &other_ca, now).unwrap());
        assert_eq!(std::fs::read_to_string(place.file(CA)).unwrap(), other_ca.cert_pem);
        assert!(keep(&place, 1, names(&["a b"]), &ca, now).is_err());
    }
}
