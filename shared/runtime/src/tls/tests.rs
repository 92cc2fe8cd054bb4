//! Tests the TLS files (first start, restart, renewal, damaged files, files of another CA) and handshakes.
use super::*;
use rustls::NamedGroup;
use std::os::unix::fs::PermissionsExt;
use time::Duration as Span;

fn sans(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

fn at(unix: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(unix).unwrap()
}

const NOW: i64 = 1_790_000_000;

fn load(dir: &Path, names: &[&str], now: OffsetDateTime) -> Result<ServerTls, Error> {
    ServerTls::load_or_create_at(dir, &sans(names), now)
}

#[test]
fn first_start_makes_private_keys_and_a_restart_keeps_them() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("tls");
    let first = load(&dir, &["localhost", "127.0.1.1", "::1", "zone.example"], at(NOW)).unwrap();
    for (file, mode) in [("ca.crt", 0o644), ("ca.key", 0o600), ("server.crt", 0o644), ("server.key", 0o600)] {
        let permissions = std::fs::metadata(dir.join(file)).unwrap().permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{file}");
    }
    let (dns, ips) = first.dns_and_ip_sans();
    assert_eq!(dns, ["localhost", "zone.example"]);
    assert_eq!(ips, ["127.0.1.1".parse::<IpAddr>().unwrap(), "::1".parse().unwrap()]);
    let again = load(&dir, &["localhost"], at(NOW + 86_400)).unwrap();
    assert_eq!(first.server_chain_pem(), again.server_chain_pem());
    assert_eq!(first.ca_pem(), again.ca_pem());
}

#[test]
fn new_name_or_near_expiry_renews_the_certificate_but_not_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let first = load(dir.path(), &["localhost"], at(NOW)).unwrap();
    let renamed = load(dir.path(), &["localhost", "10.0.0.1"], at(NOW)).unwrap();
    assert_ne!(first.server_chain_pem(), renamed.server_chain_pem());
    let later = at(NOW) + Span::days(340);
    let renewed = load(dir.path(), &["localhost"], later).unwrap();
    assert_ne!(renamed.server_chain_pem(), renewed.server_chain_pem());
    assert!(renewed.not_after() > later + Span::days(360));
    assert_eq!(first.ca_pem(), renewed.ca_pem());
}

#[test]
fn mismatched_certificate_and_key_are_regenerated() {
    let dir = tempfile::tempdir().unwrap();
    load(dir.path(), &["localhost"], at(NOW)).unwrap();
    let other = tempfile::tempdir().unwrap();
    load(other.path(), &["localhost"], at(NOW)).unwrap();
    std::fs::copy(other.path().join("server.key"), dir.path().join("server.key")).unwrap();
    load(dir.path(), &["localhost"], at(NOW)).unwrap();
    // The foreign certificate and its key belong together, but our CA did not sign them.
    std::fs::copy(other.path().join("server.key"), dir.path().join("server.key")).unwrap();
    std::fs::copy(other.path().join("server.crt"), dir.path().join("server.crt")).unwrap();
    let foreign = std::fs::read_to_string(other.path().join("server.crt")).unwrap();
    assert_ne!(load(dir.path(), &["localhost"], at(NOW)).unwrap().server_chain_pem(), foreign);
}

#[test]
fn without_the_ca_key_nothing_is_renewed() {
    let dir = tempfile::tempdir().unwrap();
    load(dir.path(), &["localhost"], at(NOW)).unwrap();
    std::fs::remove_file(dir.path().join("ca.key")).unwrap();
    load(dir.path(), &["localhost"], at(NOW)).unwrap();
    assert!(matches!(
        load(dir.path(), &["localhost", "other"], at(NOW)),
        Err(Error::CannotRenew { .. })
    ));
}

#[test]
fn bad_input_has_typed_errors() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["", "-a", "a..b", "Upper", "spiffe://x", "a b"] {
        assert!(matches!(load(dir.path(), &[name], at(NOW)), Err(Error::Name { .. })), "{name:?}");
    }
    load(dir.path(), &["localhost"], at(NOW)).unwrap();
    let ca = dir.path().join("ca.crt");
    std::fs::write(&ca, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    assert!(load(dir.path(), &["localhost"], at(NOW)).is_err(), "a damaged CA is not replaced");
    assert!(client_config(&std::fs::read(&ca).unwrap(), &[]).is_err());
    assert!(matches!(client_config(b"", &[]), Err(Error::Invalid { .. })));
    let der = client_config(&[0x30, 0x82, 0xff], &[]).unwrap_err().to_string();
    assert!(der.contains("openssl x509 -inform der"), "{der}");
}

/// Runs a handshake in memory, and returns the key exchange that both sides chose.
fn handshake(client: Arc<ClientConfig>, server: Arc<ServerConfig>, name: &'static str) -> Result<NamedGroup, rustls::Error> {
    let mut client = rustls::ClientConnection::new(client, name.try_into().unwrap()).unwrap();
    let mut server = rustls::ServerConnection::new(server).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut sent = Vec::new();
        client.write_tls(&mut sent).unwrap();
        server.read_tls(&mut sent.as_slice()).unwrap();
        server.process_new_packets()?;
        let mut answer = Vec::new();
        server.write_tls(&mut answer).unwrap();
        client.read_tls(&mut answer.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    Ok(client.negotiated_key_exchange_group().unwrap().name())
}

#[test]
fn key_exchange_is_post_quantum_unless_the_peer_lacks_it() {
    use aws_lc_rs::kx_group::{SECP256R1, X25519, X25519MLKEM768};
    let dir = tempfile::tempdir().unwrap();
    let tls = ServerTls::load_or_create(dir.path(), &sans(&["localhost"])).unwrap();
    let (client, server) = (client_config(tls.ca_pem().as_bytes(), &[]).unwrap(), tls.server_config(&[]));
    let chosen = |client: &Arc<ClientConfig>, server: &Arc<ServerConfig>| handshake(client.clone(), server.clone(), "localhost").unwrap();
    assert_eq!(chosen(&client, &server), NamedGroup::X25519MLKEM768);
    // The groups of a peer, and the result, whether that peer is the client or the server.
    for (kx_groups, expected) in [
        (vec![X25519, SECP256R1, X25519MLKEM768], X25519MLKEM768),
        (vec![X25519], X25519),
        (vec![SECP256R1], SECP256R1),
    ] {
        let provider = Arc::new(CryptoProvider {
            kx_groups,
            ..aws_lc_rs::default_provider()
        });
        let other_client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(server_verifier(tls.ca_pem().as_bytes()).unwrap())
            .with_no_client_auth();
        let other_server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(tls.current.clone());
        assert_eq!(chosen(&Arc::new(other_client), &server), expected.name());
        assert_eq!(chosen(&client, &Arc::new(other_server)), expected.name());
    }
}

/// A client must accept a third-party server whose certificate is itself the trusted CA. `openssl req -x509` creates such certificates.
#[test]
fn third_party_server_may_present_the_trusted_ca_itself() {
    let mut params = rcgen::CertificateParams::new(sans(&["sso.example"])).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let shakes_hands = |name: &'static str, version: &'static SupportedProtocolVersion| {
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap();
        let private = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let server = server
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], private)
            .unwrap();
        let client = public_client_config(Some(certificate.pem().as_bytes())).unwrap();
        handshake(Arc::new(client), Arc::new(server), name).map(drop)
    };
    for version in TlsVersions::Tls12AndTls13.list() {
        assert_eq!(shakes_hands("sso.example", version), Ok(()));
        shakes_hands("other.example", version).unwrap_err();
    }
}

#[test]
fn files_of_the_operator_are_used_as_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let made = ServerTls::load_or_create(dir.path(), &sans(&["localhost"])).unwrap();
    let file = |name: &str| dir.path().join(name);
    let given = ServerTls::from_files(&file("server.crt"), &file("server.key"), Some(&file("ca.crt"))).unwrap();
    assert_eq!((given.ca_pem(), given.server_chain_pem()), (made.ca_pem(), made.server_chain_pem()));
    let alone = ServerTls::from_files(&file("server.crt"), &file("server.key"), None).unwrap();
    assert_eq!(alone.ca_pem(), made.server_chain_pem());
    assert!(matches!(
        ServerTls::from_files(&file("server.crt"), &file("ca.key"), None),
        Err(Error::Invalid { .. })
    ));
    assert!(matches!(
        ServerTls::from_files(&file("no"), &file("ca.key"), None),
        Err(Error::File { .. })
    ));
}

#[test]
fn operator_files_load_and_an_invalid_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    ServerTls::load_or_create(dir.path(), &sans(&["localhost"])).unwrap();
    let file = |name: &str| dir.path().join(name);
    let given = || ServerTls::from_files(&file("server.crt"), &file("server.key"), Some(&file("ca.crt")));
    let wanted = given().unwrap();
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    for name in ["server.crt", "server.key", "ca.crt"] {
        let text = std::fs::read_to_string(file(name)).unwrap();
        let of_windows: Vec<u8> = format!("\u{feff}{text}")
            .replace('\n', "\r\n")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for (what, bytes) in [
            ("a mark", format!("\u{feff}{text}").into_bytes()),
            ("UTF-16", of_windows),
            ("quotes and blanks", format!("  \"{}\"\n", text.trim_end()).into_bytes()),
        ] {
            std::fs::write(file(name), bytes).unwrap();
            let tls = given().unwrap_or_else(|error| panic!("{name} with {what}: {error}"));
            assert_eq!((tls.ca_pem(), tls.server_chain_pem()), (wanted.ca_pem(), wanted.server_chain_pem()));
        }
        for (bytes, reason) in [
            (&[0x30, 0x82, 0xff][..], "it is not a PEM file"),
            (
                encrypted.as_bytes(),
                if name.ends_with("key") {
                    "encrypted with a password"
                } else {
                    "but ENCRYPTED PRIVATE KEY"
                },
            ),
            (b"".as_slice(), "in it: PEM has lines such as"),
        ] {
            std::fs::write(file(name), bytes).unwrap();
            let told = given().unwrap_err().to_string();
            assert!(told.contains(name) && told.contains(reason), "{told}");
        }
        std::fs::write(file(name), text).unwrap();
    }
    std::fs::copy(file("ca.key"), file("server.key")).unwrap();
    let told = given().unwrap_err().to_string();
    assert!(
        told.contains("server.key: it is not the key of the certificate in") && told.contains("server.crt"),
        "{told}"
    );
}

/// Both CAs of a bundle must be read, even if each begins with a byte-order mark.
#[test]
fn no_ca_of_a_bundle_is_lost() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let cas = dirs.each_ref().map(|dir| {
        ServerTls::load_or_create(dir.path(), &sans(&["localhost"]))
            .unwrap()
            .ca_pem()
            .to_owned()
    });
    let bundle = format!("\u{feff}{}\u{feff}{}", cas[0].trim_end(), cas[1]);
    assert_eq!(given(bundle.as_bytes()).unwrap().len(), 2);
}

/// The error for an expired operator-provided certificate must name the file and the remedy. This happens when a node restarts after a long
/// downtime.
#[test]
fn expired_operator_certificate_error_names_file_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    load(dir.path(), &["localhost"], OffsetDateTime::now_utc() - Span::days(366)).unwrap();
    let file = |name: &str| dir.path().join(name);
    let refused = ServerTls::from_files(&file("server.crt"), &file("server.key"), Some(&file("ca.crt"))).unwrap_err();
    let text = refused.to_string();
    for part in ["server.crt", "expired at 20", "Z: put a new one in its place"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn running_server_uses_the_renewed_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let tls = load(dir.path(), &["localhost"], at(NOW)).unwrap();
    let config = tls.server_config(&["h2"]);
    assert!(!tls.refresh(at(NOW) + Span::days(10)).unwrap());
    let before = tls.not_after();
    assert!(tls.refresh(at(NOW) + Span::days(340)).unwrap());
    assert!(tls.not_after() > before);
    assert_eq!(config.alpn_protocols, [b"h2".to_vec()]);
}

#[test]
fn server_certificate_can_be_issued_for_local_names() {
    let dir = tempfile::tempdir().unwrap();
    let names = local_names();
    assert!(names.contains(&"localhost".to_owned()));
    ServerTls::load_or_create(dir.path(), &names).unwrap();
}
