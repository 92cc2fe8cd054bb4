//! Tests issued certificates. rustls checks that they are accepted, and x509-parser checks their content.
use super::*;
use proptest::prelude::*;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::UnixTime;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{RootCertStore, crypto::aws_lc_rs};
use std::sync::Arc;
use std::time::Duration as StdDuration;

const DAY: StdDuration = StdDuration::from_secs(86_400);

/// Files of `tests/data`, by name.
macro_rules! data {
    ($name:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/", $name))
    };
}

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
}

fn id(text: &str) -> SpiffeId {
    text.parse().unwrap()
}

fn domain() -> TrustDomain {
    "default.east.mesh.local".parse().unwrap()
}

fn frontend() -> SpiffeId {
    id("spiffe://default.east.mesh.local/workload/frontend")
}

fn new_ca(key: KeyType) -> CertificateAuthority {
    let made = CertificateAuthority::generate_with(&domain(), key, now()).unwrap();
    CertificateAuthority::load(&made.cert_pem, &made.key_pem).unwrap()
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// A company's CAs: a root with an RSA key, an issuing CA below it that expires in twenty days, and a mesh's CA below that.
pub(crate) struct Company {
    pub(crate) root: String,
    pub(crate) issuing: String,
    pub(crate) mesh: CaMaterial,
    /// A certificate for the root CA's key rollover. It has the root's name and the root's new key, and is signed with the root's old key.
    pub(crate) rollover: String,
}

impl Company {
    pub(crate) fn new() -> Self {
        Self::with_most_below_issuing(1)
    }

    fn with_most_below_issuing(most_below: u8) -> Self {
        let params = |name: &str, most_below: u8, days: i64| {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(most_below));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            params.use_authority_key_identifier_extension = true;
            (params.not_before, params.not_after) = (now() - Duration::days(30), now() + Duration::days(days));
            params
        };
        let root_key = key_pair(data!("rsa.key")).unwrap();
        let issuing_key = KeyPair::generate_for(KeyType::EcP384.algorithm()).unwrap();
        let mesh_key = KeyPair::generate_for(KeyType::EcP256.algorithm()).unwrap();
        let (root, issuing) = (params("Root", 2, 3650), params("Issuing", most_below, 20));
        let (by_root, by_issuing) = (Issuer::from_params(&root, &root_key), Issuer::from_params(&issuing, &issuing_key));
        Self {
            root: root.self_signed(&root_key).unwrap().pem(),
            issuing: issuing.signed_by(&issuing_key, &by_root).unwrap().pem(),
            mesh: CaMaterial {
                cert_pem: params("Mesh", 0, 365).signed_by(&mesh_key, &by_issuing).unwrap().pem(),
                key_pem: mesh_key.serialize_pem(),
            },
            rollover: root.signed_by(&issuing_key, &by_root).unwrap().pem(),
        }
    }

    /// The chain, as an operator would have it in one file.
    fn chain(&self) -> String {
        format!("{}{}{}", self.mesh.cert_pem, self.issuing, self.root)
    }
}

/// Verifies the SVID as a server and as a client certificate, as mutual TLS does.
fn verify(svid: &Svid, ca_pem: &str, at: OffsetDateTime) -> Result<(), rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(der(ca_pem)).unwrap();
    let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(svid.cert_chain_pem.as_bytes())
        .collect::<Result<_, _>>()
        .unwrap();
    let (leaf, above) = chain.split_first().unwrap();
    let at = UnixTime::since_unix_epoch(StdDuration::from_secs(at.unix_timestamp().try_into().unwrap()));
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&ParsedCertificate::try_from(leaf)?, &roots, above, at, algorithms)?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .unwrap();
    clients.verify_client_cert(leaf, above, at).map(drop)
}

#[test]
fn svid_of_every_kind_of_ca_is_accepted() {
    for key in [KeyType::EcP256, KeyType::EcP384, KeyType::Ed25519, KeyType::Rsa2048] {
        let ca = new_ca(key);
        let svid = ca.issue(&frontend(), DAY, now()).unwrap();
        verify(&svid, ca.cert_pem(), now()).unwrap_or_else(|error| panic!("{key:?}: {error}"));
        let pair = KeyPair::from_pem(&svid.key_pem).unwrap();
        assert!(
            std::ptr::eq(pair.algorithm(), KeyType::EcP256.algorithm()),
            "{key:?}: the leaf's key is of the type that every Envoy takes"
        );
    }
}

#[test]
fn svid_verifies_only_within_its_validity_and_against_its_ca() {
    let (ca, other) = (new_ca(KeyType::EcP256), new_ca(KeyType::EcP256));
    let svid = ca.issue(&frontend(), DAY, now()).unwrap();
    assert!(verify(&svid, other.cert_pem(), now()).is_err());
    let around = |seconds| now() + Duration::seconds(seconds);
    for (at, accepted) in [(-301, false), (-300, true), (0, true), (86_400, true), (86_401, false)] {
        assert_eq!(verify(&svid, ca.cert_pem(), around(at)).is_ok(), accepted, "{at}");
    }
    assert_eq!((svid.not_before, svid.not_after), (around(-300), around(86_400)));
}

#[test]
fn leaf_has_exactly_the_fields_spiffe_requires() {
    let svid = new_ca(KeyType::EcP256).issue(&frontend(), DAY, now()).unwrap();
    let leaf = der(&svid.cert_chain_pem);
    let (_, leaf) = X509Certificate::from_der(&leaf).unwrap();
    assert_eq!(leaf.subject().iter().count(), 0);
    let san = leaf.subject_alternative_name().unwrap().unwrap();
    assert!(san.critical);
    assert_eq!(san.value.general_names, [GeneralName::URI(frontend().as_str())]);
    let usage = leaf.key_usage().unwrap().unwrap();
    assert!(usage.critical);
    let flags = usage.value;
    assert!(flags.digital_signature() && flags.key_encipherment() && flags.key_agreement());
    assert!(!flags.key_cert_sign() && !flags.crl_sign() && !leaf.is_ca());
    let extended = leaf.extended_key_usage().unwrap().unwrap().value;
    assert!(extended.server_auth && extended.client_auth && !extended.any);
    assert_eq!(leaf.validity().not_before.timestamp(), svid.not_before.unix_timestamp());
    assert_eq!(leaf.validity().not_after.timestamp(), svid.not_after.unix_timestamp());
    let serial: String = leaf.raw_serial().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((serial, svid.serial.len()), (svid.serial.clone(), 32));
    assert_eq!(svid.cert_chain_pem.matches("BEGIN CERTIFICATE").count(), 1);
}

#[test]
fn generated_ca_names_its_domain() {
    let ca = new_ca(KeyType::EcP256);
    let certificate = der(ca.cert_pem());
    let (_, parsed) = X509Certificate::from_der(&certificate).unwrap();
    assert_eq!(parsed.subject().to_string(), "O=Ursa, OU=Mesh, CN=default.east.mesh.local");
    assert_eq!(ca.trust_domain(), Some(&domain()));
    assert_eq!(parsed.validity().not_before.timestamp(), (now() - BACKDATE).unix_timestamp());
    assert_eq!(ca.not_after(), now() + CA_LIFETIME);
    let usage = parsed.key_usage().unwrap().unwrap().value;
    assert!(parsed.is_ca() && usage.key_cert_sign() && !usage.digital_signature());
}

#[test]
fn cas_of_kuma_and_of_operators_are_loaded() {
    let west = id("spiffe://default.west.mesh.local/workload/backend");
    let kuma = CertificateAuthority::load(data!("rsa.crt"), data!("rsa.key")).unwrap();
    assert_eq!(kuma.trust_domain().map(TrustDomain::as_str), Some("default.west.mesh.local"));
    verify(&kuma.issue(&west, DAY, now()).unwrap(), data!("rsa.crt"), now()).unwrap();
    assert!(matches!(kuma.issue(&frontend(), DAY, now()), Err(Error::TrustDomain { .. })));
    for (name, cert, key) in [
        ("p256, SEC1 behind parameters", data!("p256.crt"), data!("p256.key")),
        ("p384, PKCS#8", data!("p384.crt"), data!("p384.key")),
        ("Ed25519, PKCS#8 v1", data!("ed25519.crt"), data!("ed25519.key")),
        ("RSA, PKCS#8", data!("rsa.crt"), data!("rsa.pkcs8.pem")),
    ] {
        let ca = CertificateAuthority::load(cert, key).unwrap_or_else(|error| panic!("{name}: {error}"));
        let svid = ca.issue(&west, DAY, now()).unwrap();
        verify(&svid, cert, now()).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
}

#[test]
fn unusable_ca_is_rejected_on_load() {
    let material = |cert: &str, key: &str| match CertificateAuthority::load(cert, key) {
        Err(Error::Material { part, reason }) => (part, reason),
        other => panic!("expected a refusal, got {other:?}"),
    };
    assert_eq!(
        material(data!("no-ca.crt"), data!("p256.key")).1,
        "it is not a CA (basic constraints)"
    );
    assert_eq!(material(data!("rsa.crt"), data!("p256.key")).1, "it does not belong to the key");
    assert_eq!(material("", data!("p256.key")).0, "certificate");
    assert_eq!(material(data!("rsa.crt"), "").0, "key");
    assert_eq!(material(data!("rsa.crt"), data!("rsa.crt")).0, "key");
    assert_eq!(material(&data!("rsa.crt")[..200], data!("rsa.key")).0, "certificate");
    assert_eq!(material(data!("rsa.crt"), data!("rsa1024.key")).0, "key");
    for encrypted in [
        text::encode("ENCRYPTED PRIVATE KEY", b"x"),
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\neA==\n-----END RSA PRIVATE KEY-----\n"
            .to_owned(),
    ] {
        let (part, reason) = material(data!("rsa.crt"), &encrypted);
        assert!(part == "key" && reason.contains("passphrase"), "{reason}");
    }
    let company = Company::with_most_below_issuing(0);
    let (_, reason) = material(&company.chain(), &company.mesh.key_pem);
    assert!(reason.contains("CN=Issuing") && reason.contains("path length"), "{reason}");
}

#[test]
fn ca_with_repeated_subject_attributes_issues_valid_svids() {
    let ca = CertificateAuthority::load(data!("two-ous.crt"), data!("p256.key")).unwrap();
    let svid = ca.issue(&frontend(), DAY, now()).unwrap();
    verify(&svid, data!("two-ous.crt"), now()).unwrap();
}

#[test]
fn intermediate_ca_serves_its_chain_and_verifies_against_the_root() {
    let company = Company::new();
    let bundle = |pem: &str| TrustBundle::parse(pem).unwrap();
    let in_another_order = format!(
        "{}{}{}{}",
        company.root, company.mesh.key_pem, company.issuing, company.mesh.cert_pem
    );
    for file in [company.chain(), in_another_order] {
        let ca = CertificateAuthority::load(&file, &company.mesh.key_pem).unwrap();
        let svid = ca.issue(&frontend(), DAY, now()).unwrap();
        verify(&svid, &company.root, now()).unwrap();
        assert!(
            svid.cert_chain_pem
                .ends_with(&format!("{}{}", company.mesh.cert_pem, company.issuing)),
            "leaf, CA, those above, no root"
        );
        assert!(!ca.is_self_signed());
        assert_eq!(ca.roots().iter().map(TrustedCa::to_pem).collect::<String>(), company.root);
        assert_eq!(ca.not_after(), now() + Duration::days(20), "the issuing CA ends first");
        assert!(ca.issue(&frontend(), DAY * 100, now()).unwrap().not_after <= ca.not_after());
        assert!(ca.is_trusted_by(&bundle(&company.root)) && !ca.is_trusted_by(&bundle(&company.issuing)));
        assert!(!ca.is_trusted_by(&bundle(data!("rsa.crt"))), "the same key under another name");
    }
    // The CA can be loaded without its root certificate, because the operator may have put the root into a MeshTrust.
    let ca = CertificateAuthority::load(&company.mesh.cert_pem, &company.mesh.key_pem).unwrap();
    assert!(ca.roots().is_empty() && !ca.is_trusted_by(&bundle(&company.root)));
    assert!(
        ca.is_trusted_by(&bundle(&format!("{}{}", company.issuing, company.root))),
        "the way up may be in the bundle"
    );
    let own = new_ca(KeyType::Rsa2048);
    assert!(own.is_self_signed() && own.is_trusted_by(&bundle(own.cert_pem())) && !own.is_trusted_by(&bundle(&company.root)));
}

#[test]
fn svid_with_invalid_id_or_validity_is_not_issued() {
    let ca = new_ca(KeyType::EcP256);
    assert!(matches!(ca.issue(&domain().id(), DAY, now()), Err(Error::NoPath { .. })));
    assert!(matches!(ca.issue(&frontend(), StdDuration::ZERO, now()), Err(Error::Validity(_))));
    for at in [now() - Duration::days(1), now() + CA_LIFETIME, now() + CA_LIFETIME * 2] {
        assert!(
            matches!(ca.issue(&frontend(), DAY, at), Err(Error::OutsideCaValidity { .. })),
            "{at}"
        );
    }
}

#[test]
fn leaf_never_outlives_its_ca() {
    let ca = new_ca(KeyType::EcP256);
    let late = ca.not_after() - Duration::hours(1);
    assert_eq!(ca.issue(&frontend(), DAY, late).unwrap().not_after, ca.not_after());
    assert_eq!(ca.issue(&frontend(), StdDuration::MAX, now()).unwrap().not_after, ca.not_after());
}

#[test]
fn two_svids_share_neither_key_nor_serial() {
    let ca = new_ca(KeyType::EcP256);
    let (a, b) = (
        ca.issue(&frontend(), DAY, now()).unwrap(),
        ca.issue(&frontend(), DAY, now()).unwrap(),
    );
    assert_ne!(a.serial, b.serial);
    assert_ne!(a.key_pem, b.key_pem);
}

#[test]
fn debug_output_hides_private_keys() {
    let made = CertificateAuthority::generate(&domain(), now()).unwrap();
    let ca = CertificateAuthority::load(&made.cert_pem, &made.key_pem).unwrap();
    let shown = format!("{made:?} {ca:?} {:?}", ca.issue(&frontend(), DAY, now()).unwrap());
    assert!(!shown.contains("PRIVATE KEY"), "{shown}");
}

#[test]
fn renewal_leaves_19_of_24_hours() {
    let (begin, end) = (now(), now() + Duration::hours(24));
    assert_eq!(renew_at(begin, end, 0.0), begin + Duration::hours(4));
    assert!(end - renew_at(begin, end, 1.0) > Duration::hours(19));
    assert!(renew_at(begin, end, f64::NAN) == renew_at(begin, end, 0.0));
    assert_eq!(renew_at(end, begin, 0.0), end, "nothing to wait for");
}

proptest! {
    #[test]
    fn renewal_time_stays_within_the_validity_period(life in 0_i64..1_000_000_000, jitter in -1.0..1.0_f64) {
        let (begin, end) = (now(), now() + Duration::seconds(life));
        let at = renew_at(begin, end, jitter);
        prop_assert!(begin <= at && at <= end);
        let part = (at - begin) / (end - begin).max(Duration::SECOND);
        prop_assert!(life == 0 || (0.13..0.2).contains(&part), "{part}");
    }
}

#[test]
fn subject_names_the_token_unless_a_ca_constrains_subjects() {
    let token = crate::token::TokenDigest::of("id");
    let subject = |ca: &CertificateAuthority| {
        let leaf = der(&ca
            .issue_for(
                &frontend(),
                &[],
                &ProxySubject {
                    token: Some(token),
                    workload: None,
                },
                DAY,
                now(),
            )
            .unwrap()
            .cert_chain_pem);
        X509Certificate::from_der(&leaf).unwrap().1.subject().to_string()
    };
    assert_eq!(subject(&new_ca(KeyType::EcP256)), token.subject());

    let mut company = DistinguishedName::new();
    company.push(DnType::OrganizationName, "Company");
    for (permitted, expected) in [
        (rcgen::GeneralSubtree::DnsName("example.org".into()), token.subject()),
        (rcgen::GeneralSubtree::DirectoryName(company), String::new()),
    ] {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: vec![permitted],
            excluded_subtrees: Vec::new(),
        });
        let ca = CertificateAuthority::load(params.self_signed(&key).unwrap().pem(), key.serialize_pem()).unwrap();
        assert_eq!(subject(&ca), expected);
    }
}
