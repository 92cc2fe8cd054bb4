//! Tests which peers a proxy calls and accepts: identities, certificates, endpoints and sockets. Also tests that equal `ZoneSnapshot`s
//! give equal xDS versions.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::{
    ads::TestAdsServer,
    demo::*,
    envoy::{RunningEnvoy, binary, free_addresses, get, wait_answer},
    support::{COMPANY, ZoneFixture, east, labels as label_map, spiffe_id, trust_domain},
};
use axum::Router;
use serde_json::{Value, json};
use ursa_model::{Kind, hash::hashed, labels};
use ursa_pki::{CertificateAuthority, TrustedCa};
use ursa_zone_envoy::{
    ProxyConfigEncoder, ProxyConfigPlan, build,
    plan::{self, cluster::ClusterDiscovery, listener::ConnectionHandler},
    snapshot::{XdsResourceSet, XdsType},
};
use ursa_zone_world::proxy::ProxyId;

#[test]
fn remote_service_without_known_identities_gets_no_endpoints() {
    let (mut east, _) = demo();
    let ports = json!([{"name": "http", "port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    east.put_service("backend", "west", ports.clone(), &[], true);
    let plan = east.plan("frontend-1");
    assert!(plan.clusters[BACKEND_WEST].tls.is_none() && plan.endpoints[BACKEND_WEST].is_empty());
    assert_eq!(
        plan.warnings,
        [format!("{BACKEND_WEST} has no endpoints: its identities are not known")]
    );

    let new = east
        .view()
        .list(Kind::MeshService)
        .find(|service| service.zone() == Some("west"))
        .unwrap()
        .clone();
    east.put(
        Kind::MeshService,
        new.name(),
        new.labels.clone(),
        json!({"state": "Unavailable", "selector": {}, "ports": ports}),
    );
    assert_eq!(
        east.plan("frontend-1").warnings,
        [""; 0],
        "a service without a proxy has no identity yet"
    );

    // A proxy without an identity calls no service of another zone either.
    east.put_service("backend", "west", ports, &[spiffe_id("west", "backend")], true);
    east.svids = Default::default();
    east.delete(Kind::MeshIdentity, &hashed("default", "identity", &[]));
    let plan = east.plan("frontend-1");
    assert!(plan.clusters[BACKEND_WEST].tls.is_none() && plan.endpoints[BACKEND_WEST].is_empty());
    assert_eq!(names(&plan.secrets), Vec::<&str>::new());
    assert!(plan.warnings[0].contains("this proxy has no identity"), "{:?}", plan.warnings);
}

#[test]
fn local_service_is_called_with_tls_once_all_its_proxies_are_ready() {
    let (mut east, _) = demo();
    put_route(
        &mut east,
        json!([{"matches": root(), "default": {"backendRefs": [backend("east", 1)]}}]),
    );
    let ports = json!([{"name": "http", "port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    east.put_service(
        "backend",
        "east",
        ports.clone(),
        &[spiffe_id("east", "backend"), "spiffe://a/b".into()],
        true,
    );
    let plan = east.plan("frontend-1");
    let sans = &plan.clusters[BACKEND_EAST].tls.as_ref().unwrap().sans;
    assert_eq!(sans, &["spiffe://a/b".into(), spiffe_id("east", "backend")], "sorted");

    let mut before = ZoneFixture::clone(&east);
    before.delete(Kind::MeshService, "backend");
    before.put_service("backend", "east", ports, &[], false);
    let plan = before.plan("frontend-1");
    assert!(plan.clusters[BACKEND_EAST].tls.is_none());
    assert_eq!(plan.endpoints[BACKEND_EAST].len(), 1);
}

#[test]
fn inbounds_are_plain_without_a_mesh_identity_and_closed_without_a_certificate() {
    let (_, mut west) = demo();
    let mut plain = ZoneFixture::clone(&west);
    plain.svids = Default::default();
    plain.delete(Kind::MeshIdentity, &hashed("default", "identity", &[]));
    let plan = plain.plan("backend-1");
    assert!(plan.listeners[INBOUND].chains[0].tls.is_none());
    assert!(plan.routes[INBOUND].routes[0].permissions.is_none());
    assert_eq!(plan.warnings, Vec::<String>::new());

    // The identity is new and has no MeshTrust yet, so it cannot have issued a certificate. The proxy still uses plaintext.
    let mut early = ZoneFixture::clone(&west);
    early.svids = Default::default();
    early.delete(Kind::MeshTrust, "trust-west");
    assert!(early.plan("backend-1").listeners[INBOUND].chains[0].tls.is_none());

    // If the MeshIdentity has been ready before, its proxies never fall back to plaintext.
    let mut before = ZoneFixture::clone(&early);
    before.put_identity_with(
        bundled(json!({"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}})),
        true,
    );
    assert_eq!(names(&before.plan("backend-1").listeners), Vec::<&str>::new());

    // A MeshIdentity without a provider only announces SPIFFE IDs for a migration. It does not turn TLS on.
    let naming = json!({"selector": {"dataplane": {"matchLabels": {}}}});
    early.put_trust("west");
    early.put(Kind::MeshIdentity, &hashed("default", "identity", &[]), label_map([]), naming);
    assert!(early.plan("backend-1").listeners[INBOUND].chains[0].tls.is_none());

    // The CA exists but the certificate does not, so the proxy accepts no caller.
    west.svids = Default::default();
    let plan = west.plan("backend-1");
    assert_eq!(names(&plan.listeners), Vec::<&str>::new());
    assert!(plan.warnings[0].contains("its inbounds are closed"), "{:?}", plan.warnings);

    // A certificate without a trust bundle is not usable either.
    west.issue("backend-1", "backend");
    for zone in ["east", "west"] {
        west.delete(Kind::MeshTrust, &format!("trust-{zone}"));
    }
    let plan = west.plan("backend-1");
    assert_eq!((names(&plan.listeners), names(&plan.secrets)), (vec![], vec![]));
}

fn bundled(with: Value) -> Value {
    json!({"type": "Bundled", "bundled": with})
}

#[test]
fn proxy_whose_identity_cannot_issue_has_closed_inbounds_and_a_warning() {
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let own = |cert: &str, key: &str| bundled(json!({"ca": {"certificate": secret(cert), "privateKey": secret(key)}}));
    let file = json!({"type": "File", "file": {"path": "/etc/ursa/mesh.key"}});
    for (provider, reason) in [
        (
            own("nowhere", "company-key"),
            "provider.bundled.ca.certificate: there is no Secret nowhere",
        ),
        (own("company-crt", "identity-private-key"), "does not belong to the key"),
        (own("company-key", "company-key"), "no certificate"),
        (own("identity-root-ca", "identity-private-key"), "insecureAllowSelfSigned"),
        (
            bundled(json!({"ca": {"certificate": secret("company-crt"), "privateKey": file}})),
            "file /etc/ursa/mesh.key",
        ),
        (bundled(json!({"autogenerate": {"enabled": true}})), "insecureAllowSelfSigned"),
        (
            bundled(
                json!({"meshTrustCreation": "Disabled", "ca": {"certificate": secret("company-crt"), "privateKey": secret("company-key")}}),
            ),
            "no MeshTrust of trust domain default.west.mesh.local has the root",
        ),
        (json!({"type": "Extension", "extension": {"name": "acmpca"}}), "does not exist here"),
        (json!({"type": "Extension", "extension": {"name": "vault"}}), "not signed yet"),
    ] {
        let (_, mut west) = demo();
        west.put_secret("company-crt", COMPANY.0);
        west.put_secret("company-key", COMPANY.1);
        let may_have_issued = provider["bundled"]["meshTrustCreation"] == "Disabled";
        west.put_identity_with(provider, false);
        assert!(
            west.plan("backend-1").listeners.contains_key(INBOUND),
            "a proxy with a certificate keeps it: {reason}"
        );
        west.svids = Default::default();
        if !may_have_issued {
            let plan = west.plan("backend-1");
            assert!(
                plan.listeners[INBOUND].chains[0].tls.is_none(),
                "one that never issued closes nothing"
            );
            assert!(
                plan.warnings[0].contains("is not used yet") && plan.warnings[0].contains(reason),
                "{:?}",
                plan.warnings
            );
            west.put_trust_of_identity();
        }
        let plan = west.plan("backend-1");
        assert_eq!(names(&plan.listeners), Vec::<&str>::new(), "{reason}");
        assert!(
            plan.warnings[0].contains("its inbounds are closed") && plan.warnings[0].contains(reason),
            "{:?}",
            plan.warnings
        );
    }
}

#[test]
fn trust_without_a_root_is_reported() {
    let (_, mut west) = demo();
    let issuing = COMPANY.0.split_inclusive("-----END CERTIFICATE-----").nth(1).unwrap();
    west.put_trust_in("north", issuing);
    west.world();
    assert!(
        west.problems
            .iter()
            .any(|p| p.contains("default.north.mesh.local") && p.contains("self-signed")),
        "{:?}",
        west.problems
    );
}

/// Shows that a real Envoy accepts a certificate chain only if the chain's root is in the trust bundle, as [`TrustedCa::is_root`] says.
#[allow(clippy::disallowed_methods)] // a test's own application
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_trusts_an_intermediate_ca_only_through_its_root() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    let listener = tokio::net::TcpListener::bind((a.backend_east.as_str(), a.app_port)).await.unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(|| async { "hello" })).await });
    let mut zone = east(&a);
    zone.allow_frontend();
    let to = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": a.backend_inbound});
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({
            "address": a.frontend,
            "inbound": [{"port": a.frontend_inbound, "servicePort": a.app_port, "serviceAddress": a.frontend, "name": "http", "protocol": "http"}],
            "outbound": [{"address": a.frontend, "port": a.frontend_outbound, "backendRef": to}]
        }),
    );
    let ca = CertificateAuthority::load(COMPANY.0, COMPANY.1).unwrap();
    zone.issue_from(&ca, "frontend-1", "frontend");
    zone.issue_from(&ca, "backend-1", "backend");
    let (ads, encoder) = (TestAdsServer::start().await, ProxyConfigEncoder::default());
    let envoys = ["default.frontend-1", "default.backend-1"].map(|node| RunningEnvoy::start(&binary, node, &ads));
    let outbound = format!("{}:{}", a.frontend, a.frontend_outbound);
    let root: String = ca.roots().iter().map(TrustedCa::to_pem).collect();
    let below_root = COMPANY.0.rsplit_once("subject=").unwrap().0;
    for (pem, believed) in [(below_root, false), (root.as_str(), true)] {
        zone.put_trust_in("east", pem);
        for proxy in ["frontend-1", "backend-1"] {
            ads.serve(&format!("default.{proxy}"), zone.snapshot(proxy, &encoder));
            assert_eq!(ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
        }
        if believed {
            wait_answer("believed by its root", &outbound, "/", &[], |r| r.status == 200).await;
            continue;
        }
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        while envoys[0].stat("ssl.fail_verify_error").await == 0 {
            assert!(tokio::time::Instant::now() < deadline, "no certificate was refused");
            assert_eq!(get(&outbound, "/", &[]).await.map(|answer| answer.status), Ok(503));
        }
    }
    assert!(get(&outbound, "/", &[]).await.is_ok_and(|answer| answer.body == "hello"));
    drop(envoys);
}

#[test]
fn invalid_trust_bundle_is_skipped_and_others_stay() {
    let (_, mut west) = demo();
    let rubbish = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    west.put(
        Kind::MeshTrust,
        "bad",
        label_map([]),
        json!({"trustDomain": "bad.test", "caBundles": [{"type": "Pem", "pem": {"value": rubbish}}]}),
    );
    let plan = west.plan("backend-1");
    let plan::SdsSecret::Trust { domains } = &plan.secrets[TRUST] else {
        panic!("no bundle")
    };
    assert_eq!(names(domains), [trust_domain("east"), trust_domain("west")]);
    assert!(west.problems[0].contains("bad.test"), "{:?}", west.problems);
}

#[test]
fn only_ready_inbounds_of_the_right_port_are_endpoints() {
    let mut zone = ZoneFixture::new("east");
    let inbounds = |state: &str| json!([{"port": 80, "name": "web", "protocol": "http", "state": state}, {"port": 81, "name": "other"}]);
    for (name, address, state) in [
        ("b", "10.0.0.2", "Ready"),
        ("a", "10.0.0.10", "Ready"),
        ("c", "10.0.0.3", "NotReady"),
        ("d", "10.0.0.4", "Ignored"),
    ] {
        zone.put_dataplane(name, "web", json!({"address": address, "inbound": inbounds(state)}));
    }
    zone.put_dataplane("named", "web", json!({"address": "host.test", "inbound": inbounds("Ready")}));
    zone.put_dataplane("other", "other", json!({"address": "10.0.0.9", "inbound": inbounds("Ready")}));
    zone.put_service(
        "web",
        "east",
        json!([{"port": 8000, "targetPort": "web", "appProtocol": "http"}]),
        &[],
        false,
    );
    let reference = json!({"kind": "MeshService", "name": "web", "port": 8000});
    zone.put_dataplane(
        "caller",
        "caller",
        json!({"address": "10.0.0.1", "inbound": [{"port": 9}], "outbound": [{"port": 7000, "backendRef": reference}]}),
    );
    let plan = zone.plan("caller");
    let name = "kri_msvc_default_east__web_8000";
    let sockets: Vec<String> = plan.endpoints[name]
        .groups
        .iter()
        .flat_map(|g| &g.endpoints)
        .map(|e| e.socket.to_string())
        .collect();
    assert_eq!(sockets, ["10.0.0.2:80", "10.0.0.10:80"], "by address as a number");
    assert_eq!(
        plan.listeners[name].socket.to_string(),
        "127.0.0.1:7000",
        "the default address of an outbound"
    );
    assert!(plan.warnings[0].contains("host.test"), "{:?}", plan.warnings);
}

#[test]
fn listeners_never_share_a_socket() {
    let (mut east, _) = demo();
    let to = |zone: &str| json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: zone}, "port": 8080});
    east.put_dataplane(
        "frontend-1",
        "frontend",
        json!({
            "address": "127.0.1.10",
            "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}],
            "outbound": [
                {"address": "127.0.1.10", "port": 20001, "backendRef": to("west")},
                {"address": "127.0.1.10", "port": 20002, "backendRef": to("west")},
                {"address": "127.0.1.10", "port": 20001, "backendRef": to("east")},
                {"address": "127.0.1.10", "port": 8080, "backendRef": to("east")},
                {"address": "127.0.1.10", "port": 20003, "backendRef": to("nowhere")},
            ]
        }),
    );
    let plan = east.plan("frontend-1");
    let second = format!("{BACKEND_WEST}@127.0.1.10:20002");
    assert_eq!(names(&plan.listeners), [BACKEND_WEST, &second, INBOUND]);
    assert_eq!(plan.listeners[BACKEND_WEST].socket.to_string(), "127.0.1.10:20001");
    assert_eq!(plan.listeners[&second].chains, plan.listeners[BACKEND_WEST].chains);
    assert_eq!(plan.warnings.len(), 3, "{:?}", plan.warnings);
    assert_eq!(
        plan.clusters[INBOUND].members,
        ClusterDiscovery::Static(plan::IpAndPort {
            ip: "127.0.1.10".parse().unwrap(),
            port: 18080
        })
    );
}

#[test]
fn tcp_permissions_are_enforced_in_the_listener() {
    let (_, mut west) = demo();
    west.put_dataplane(
        "db-1",
        "db",
        json!({"address": "127.0.2.30", "inbound": [{"port": 5432, "servicePort": 15432, "name": "sql"}]}),
    );
    west.issue("db-1", "db");
    let plan = west.plan("db-1");
    let ConnectionHandler::Tcp(tcp) = &plan.listeners["self_inbound_dp_sql"].chains[0].handler else {
        panic!("not TCP")
    };
    assert!(tcp.permissions.as_ref().is_some_and(|p| p.allow.is_empty()));
    assert_eq!(tcp.idle_timeout, Some(Duration::from_secs(7200)));
    assert_eq!(names(&plan.routes), Vec::<&str>::new());

    west.put_policy(
        Kind::MeshTrafficPermission,
        "by-sni",
        json!({"rules": [{"default": {"allow": [{"sni": {"type": "Exact", "value": "sni.msvc.default.west.db.sql"}}]}}]}),
    );
    assert!(
        west.plan("db-1").listeners["self_inbound_dp_sql"].tls_inspector,
        "an SNI has to be read to be compared"
    );
}

#[test]
fn callers_may_have_timeouts_of_their_own() {
    let (_, mut west) = demo();
    west.put_policy(
        Kind::MeshTimeout,
        "for-frontend",
        json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}}, "rules": [{
            "matches": [{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}],
            "default": {"http": {"requestTimeout": "3s"}}}]}),
    );
    let plan = west.plan("backend-1");
    let routes = &plan.routes[INBOUND].routes;
    assert_eq!(routes.len(), 2);
    assert_eq!(
        routes[0].matcher.caller.as_ref().unwrap().spiffe_id.as_ref().unwrap().value,
        spiffe_id("east", "frontend")
    );
    assert_eq!(
        (forward(&routes[0]).timeout, forward(&routes[0]).idle_timeout),
        (Some(Duration::from_secs(3)), Some(Duration::from_secs(3600)))
    );
    assert_eq!(
        (routes[1].matcher.caller.as_ref(), forward(&routes[1]).timeout),
        (None, Some(Duration::ZERO))
    );
    assert!(routes.iter().all(|r| r.permissions.is_some()), "every route is guarded");
}

#[test]
fn private_keys_are_not_printed_and_renewal_changes_only_the_secret() {
    let (_, mut west) = demo();
    let encoder = ProxyConfigEncoder::default();
    let before = west.snapshot("backend-1", &encoder);
    let key = west.svids[&ProxyId::new("default", "backend-1")].key_pem.clone();
    let plan: ProxyConfigPlan = west.plan("backend-1");
    let shown = format!("{plan:?}{}", serde_json::to_string(&plan).unwrap());
    assert!(!shown.contains("PRIVATE KEY") && !shown.contains(key.lines().nth(1).unwrap()));
    assert!(!format!("{encoder:?}{before:?}").contains("PRIVATE KEY"));

    west.issue("backend-1", "backend");
    assert_eq!(
        changed(&before, &west.snapshot("backend-1", &encoder)),
        [(XdsType::Secret, IDENTITY.to_owned())]
    );
}

#[test]
fn equal_worlds_give_equal_versions_and_share_bytes() {
    let (mut east_a, _) = demo();
    let mut east_b = ZoneFixture::clone(&east_a);
    let encoder = ProxyConfigEncoder::default();
    let a = east_a.snapshot("frontend-1", &encoder);
    let b = east_b.snapshot("frontend-1", &ProxyConfigEncoder::default());
    assert_eq!(versions(&a), versions(&b), "the cache does not matter");
    let again = east_b.snapshot("frontend-1", &encoder);
    for (name, resource) in a.of(XdsType::Cluster).iter() {
        assert_eq!(
            resource.bytes.as_ptr(),
            again.of(XdsType::Cluster)[name].bytes.as_ptr(),
            "{name} is encoded once"
        );
    }
    assert!(
        a.resources
            .values()
            .flat_map(XdsResourceSet::values)
            .all(|r| r.version.split(' ').next().unwrap().len() == 16)
    );
    let world = east_a.world();
    assert!(build(&world, &ProxyId::new("default", "nobody"), &encoder).is_none());
    assert!(build(&world, &ProxyId::new("other", "frontend-1"), &encoder).is_none());
    assert_eq!(a.zone_revision, world.zone_revision);
}

#[test]
fn hostnames_are_replaced_by_their_resolved_addresses() {
    let (mut east, mut west) = demo();
    let inbound = json!([{"port": 8080, "servicePort": 18080, "serviceAddress": "127.0.2.10", "name": "http", "protocol": "http"}]);
    west.put_dataplane("backend-1", "backend", json!({"address": "backend.test", "inbound": inbound}));
    east.put_zone_address("west", "ingress.test", 10001);
    let unresolved = west.plan("backend-1");
    assert!(!unresolved.listeners.contains_key(INBOUND));
    assert!(
        unresolved.warnings.iter().any(|w| w.contains("backend.test")),
        "{:?}",
        unresolved.warnings
    );
    assert!(west.plan("zone-ingress").endpoints[BACKEND_WEST].is_empty());
    assert!(east.plan("frontend-1").endpoints[BACKEND_WEST].is_empty());

    west.names.insert("backend.test".into(), "127.0.2.10".parse().unwrap());
    east.names.insert("ingress.test".into(), "127.0.2.2".parse().unwrap());
    assert_eq!(west.plan("backend-1").listeners[INBOUND].socket.to_string(), "127.0.2.10:8080");
    let sockets = |plan: ProxyConfigPlan| -> Vec<String> {
        let groups = plan.endpoints[BACKEND_WEST].groups.clone();
        groups.into_iter().flat_map(|g| g.endpoints).map(|e| e.socket.to_string()).collect()
    };
    assert_eq!(sockets(west.plan("zone-ingress")), ["127.0.2.10:8080"]);
    assert_eq!(sockets(east.plan("frontend-1")), ["127.0.2.2:10001"]);
}

#[test]
fn with_spire_a_proxy_asks_the_agent_of_its_machine() {
    use ursa_zone_envoy::{names::SPIRE_AGENT, plan::cluster::ClusterDiscovery};

    let (_, mut west) = demo();
    west.put_identity_with(json!({"type": "Spire", "spire": {"agent": {"timeout": "3s"}}}), true);
    let plan = west.plan("backend-1");
    let tls = plan.listeners[INBOUND].chains[0].tls.as_ref().unwrap();
    assert_eq!(tls.identity, "spiffe://default.west.mesh.local/workload/backend");
    assert!(
        tls.trust == "ALL" && plan.secrets.is_empty(),
        "the zone's own certificate is not sent"
    );
    let agent = &plan.clusters[SPIRE_AGENT];
    assert_eq!(agent.members, ClusterDiscovery::Pipe("/tmp/spire-agent/public/api.sock".into()));
    assert_eq!(agent.connect_timeout.as_secs(), 3);

    let stream = ursa_zone_world::proxy::NewProxyStream {
        spire_socket: Some("/run/agent.sock".into()),
        ..Default::default()
    };
    west.connect_as("backend-1", stream);
    assert_eq!(
        west.plan("backend-1").clusters[SPIRE_AGENT].members,
        ClusterDiscovery::Pipe("/run/agent.sock".into())
    );
}
