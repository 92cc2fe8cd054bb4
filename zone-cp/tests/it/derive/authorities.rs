//! Tests identities with an operator's CA, and the status of an identity.

use ursa_model::kind::secret::Secret;
use ursa_pki::{CaMaterial, CertificateAuthority};

use super::*;
use crate::support::COMPANY;

/// Builds a MeshIdentity that originates in this zone. The operator provides its CA in two Secrets.
fn own_identity(with: &Value) -> WriteOp {
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let mut bundled = json!({"ca": {"certificate": secret("mesh-ca"), "privateKey": secret("mesh-ca-key")}});
    for (key, value) in with.as_object().unwrap() {
        bundled[key] = value.clone();
    }
    put(
        Kind::MeshIdentity,
        "own",
        json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": {"type": "Bundled", "bundled": bundled}}),
        &[("kuma.io/origin", "zone"), ("kuma.io/zone", "west")],
    )
}

fn secret(name: &str, content: &[u8]) -> WriteOp {
    put(
        Kind::Secret,
        name,
        serde_json::to_value(Secret::of(content)).unwrap(),
        &[("kuma.io/origin", "global")],
    )
}

/// Returns the status of the `Ready` condition, and all conditions as text.
fn ready(z: &Zone, identity: &str) -> (Value, String) {
    let conditions = z.get(Kind::MeshIdentity, identity).unwrap()["status"]["conditions"].clone();
    for condition in conditions.as_array().unwrap() {
        assert!(condition["message"].is_string(), "Kuma's schema requires it: {condition}");
    }
    let of_ready = conditions.as_array().unwrap().iter().find(|c| c["type"] == "Ready").unwrap();
    (of_ready["status"].clone(), conditions.to_string())
}

#[test]
fn provided_intermediate_ca_issues_once_its_secrets_exist() {
    let mut z = Zone::new();
    z.apply(vec![backend("backend-1", "127.0.2.10"), own_identity(&json!({}))]);
    z.settle(Timestamp(5));
    let (is_ready, status) = ready(&z, "own");
    assert!(
        is_ready == "False" && status.contains("there is no Secret mesh-ca in mesh default"),
        "{status}"
    );
    assert!(
        z.problems.iter().any(|p| p.contains("there is no Secret mesh-ca")),
        "{:?}",
        z.problems
    );
    assert!(z.get(Kind::Secret, "own-root-ca").is_none() && z.get(Kind::MeshTrust, "own").is_none());

    // Use the encoding in which Windows saves a file.
    let certificate = format!("\u{feff}{}", COMPANY.0.replace('\n', "\r\n"));
    z.apply(vec![
        secret("mesh-ca", certificate.as_bytes()),
        secret("mesh-ca-key", COMPANY.1.as_bytes()),
    ]);
    z.settle(Timestamp(6));
    let (is_ready, status) = ready(&z, "own");
    assert!(is_ready == "True" && status.contains("can issue until 2125-12-31"), "{status}");
    assert_eq!(z.problems, Vec::<String>::new());
    let trust = z.get(Kind::MeshTrust, "own").unwrap();
    let ca = CertificateAuthority::load(COMPANY.0, COMPANY.1).unwrap();
    let root = ca.roots()[0].to_pem();
    assert_eq!(
        trust["spec"],
        json!({"trustDomain": "default.west.mesh.local", "caBundles": [{"type": "Pem", "pem": {"value": root}}]})
    );
    assert_eq!(trust["status"]["origin"]["kri"], "kri_mid_default_west__own_");

    let proxy = ProxyId::new("default", "backend-1");
    let mut issuer = CertificateIssuer::default();
    issuer.update(&z.world, [&proxy].into_iter(), OffsetDateTime::now_utc(), &mut z.problems);
    let svid = &issuer.svids()[&proxy];
    assert_eq!(svid.spiffe_id, "spiffe://default.west.mesh.local/workload/backend");
    assert_eq!(
        svid.chain_pem.matches("BEGIN CERTIFICATE").count(),
        3,
        "leaf, CA, the one above; no root"
    );
    assert_eq!(z.get(Kind::MeshService, "backend").unwrap()["status"]["tls"]["status"], "Ready");
}

#[test]
fn invalid_provided_ca_is_reported_in_the_status() {
    let below_root = COMPANY.0.rsplit_once("subject=").unwrap().0;
    let domain = |name: &str| CertificateAuthority::generate(&name.parse().unwrap(), OffsetDateTime::now_utc()).unwrap();
    let (own, other) = (domain("default.west.mesh.local"), domain("other.local"));
    let past = CertificateAuthority::generate(&"default.west.mesh.local".parse().unwrap(), OffsetDateTime::UNIX_EPOCH).unwrap();
    let allowed = json!({"insecureAllowSelfSigned": true});
    let files = |ca: &CaMaterial| (ca.cert_pem.clone(), ca.key_pem.clone());
    let company = (COMPANY.0.to_owned(), COMPANY.1.to_owned());
    for ((certificate, key), with, reason) in [
        (
            (below_root.to_owned(), COMPANY.1.to_owned()),
            json!({}),
            "do not lead up to a self-signed one",
        ),
        ((COMPANY.0.to_owned(), own.key_pem.clone()), json!({}), "does not belong to the key"),
        (files(&own), json!({}), "self-signed certificates are not allowed"),
        (files(&other), allowed.clone(), "its CA is of trust domain other.local"),
        (
            files(&past),
            allowed.clone(),
            "valid from 1969-12-31 23:55 UTC to 1979-12-30 00:00 UTC only",
        ),
        (company, json!({"meshTrustCreation": "Disabled"}), "no MeshTrust of trust domain"),
        (files(&own), allowed, ""),
    ] {
        let mut z = Zone::new();
        z.apply(vec![
            backend("backend-1", "127.0.2.10"),
            secret("mesh-ca", certificate.as_bytes()),
            secret("mesh-ca-key", key.as_bytes()),
            own_identity(&with),
        ]);
        z.settle(Timestamp(5));
        let (is_ready, status) = ready(&z, "own");
        assert_eq!(is_ready == "True", reason.is_empty(), "{status}");
        assert!(status.contains(reason), "{reason}: {status}");
        assert_eq!(
            z.problems
                .iter()
                .any(|p| p.contains("issues no certificates") || p.contains("is not used yet")),
            !reason.is_empty(),
            "{:?}",
            z.problems
        );
    }
}

#[test]
fn identity_that_cannot_issue_reports_not_ready() {
    let mut z = Zone::new();
    z.apply(vec![
        put(
            Kind::MeshIdentity,
            "names",
            json!({"selector": {"dataplane": {"matchLabels": {}}}}),
            &[],
        ),
        put(
            Kind::MeshIdentity,
            "other",
            json!({"provider": {"type": "Extension", "extension": {"name": "acmpca"}}}),
            &[],
        ),
        put(
            Kind::MeshIdentity,
            "generated",
            json!({"provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}}),
            &[],
        ),
    ]);
    z.settle(Timestamp(5));
    for (identity, reason) in [
        ("names", "PartiallyReady"),
        ("other", "ProviderNotFoundError"),
        ("generated", "insecureAllowSelfSigned"),
    ] {
        let (is_ready, status) = ready(&z, identity);
        assert!(is_ready == "False" && status.contains(reason), "{status}");
    }
    assert!(z.get(Kind::Secret, "generated-root-ca").is_none(), "a CA that is not allowed");
}

#[test]
fn stored_status_without_messages_is_rewritten() {
    let mut z = Zone::new();
    z.apply(vec![identity(json!({}))]);
    z.settle(Timestamp(5));
    const NAME: &str = "identity-fx89fx8cww447z7x";
    let WriteOp::Put(mut old) = identity(json!({})) else { panic!() };
    old.status = Some(json!({"conditions": [{"type": "Ready", "status": "True", "reason": "Ready"}]}));
    z.apply(vec![WriteOp::Put(old)]);
    z.settle(Timestamp(6));
    assert_eq!(ready(&z, NAME).0, "True");
}

#[test]
fn proxy_switches_ca_only_after_all_proxies_trust_it() {
    let mut z = Zone::new();
    let files = [secret("mesh-ca", COMPANY.0.as_bytes()), secret("mesh-ca-key", COMPANY.1.as_bytes())];
    z.apply(
        [
            vec![
                backend("backend-1", "127.0.2.10"),
                own_identity(&json!({"insecureAllowSelfSigned": true})),
            ],
            files.to_vec(),
        ]
        .concat(),
    );
    z.settle(Timestamp(5));
    let proxy = ProxyId::new("default", "backend-1");
    let mut issuer = CertificateIssuer::default();
    let t0 = OffsetDateTime::now_utc();
    let mut at = |z: &mut Zone, seconds: i64| {
        issuer.update(&z.world, [&proxy].into_iter(), t0 + Duration::seconds(seconds), &mut z.problems);
        (
            issuer.svids()[&proxy].clone(),
            issuer.next_renewal(t0 + Duration::seconds(seconds)).unwrap(),
        )
    };
    let (first, _) = at(&mut z, 0);

    // The key is deleted. No new certificate is issued, and existing ones stay.
    z.apply(vec![WriteOp::delete(key(Kind::Secret, "mesh-ca-key"))]);
    z.settle(Timestamp(6));
    assert!(Arc::ptr_eq(&first, &at(&mut z, 20).0));

    // If the new CA has a different root, the root is added to the MeshTrust before the CA issues certificates.
    let next = CertificateAuthority::generate(&"default.west.mesh.local".parse().unwrap(), t0).unwrap();
    z.apply(vec![
        secret("mesh-ca", next.cert_pem.as_bytes()),
        secret("mesh-ca-key", next.key_pem.as_bytes()),
    ]);
    z.settle(Timestamp(7));
    assert_eq!(
        z.get(Kind::MeshTrust, "own").unwrap()["spec"]["caBundles"]
            .as_array()
            .unwrap()
            .len(),
        2,
        "the old one stays"
    );
    let (kept, due) = at(&mut z, 30);
    assert!(Arc::ptr_eq(&first, &kept) && due == std::time::Duration::from_secs(10), "{due:?}");
    let (second, _) = at(&mut z, 40);
    assert_ne!(first.serial, second.serial);
    assert_eq!(second.chain_pem.matches("BEGIN CERTIFICATE").count(), 1);
}

#[test]
fn upgrade_alone_does_not_activate_a_stored_spire_identity() {
    let stored = |timeout: &str| {
        let spec = json!({"provider": {"type": "Spire", "spire": {"agent": {"timeout": timeout}}}});
        let WriteOp::Put(mut stored) = put(Kind::MeshIdentity, "spire", spec, &[]) else {
            unreachable!()
        };
        let message = "the provider Spire does not exist here; the provider Bundled does";
        stored.status = Some(json!({"conditions": [{"type": "Ready", "status": "False", "reason": "Failure", "message": message}]}));
        vec![WriteOp::Put(stored)]
    };
    let mut z = Zone::new();
    z.apply(stored("1s"));
    assert_eq!(z.settle(Timestamp(1)), 0);
    assert!(
        z.problems[0].contains("is not used yet") && z.problems[0].contains("change its spec"),
        "{:?}",
        z.problems
    );
    z.apply(stored("2s"));
    z.settle(Timestamp(2));
    assert_eq!((ready(&z, "spire").0.as_str(), z.problems.len()), (Some("True"), 0));
}
