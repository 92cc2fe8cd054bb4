//! Unusual requests, addresses and renewals at a gateway, with real Envoys. Needs `ENVOY_BIN`.

use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_state::events::EventReason;
use ursa_zone_cp::aging::CertExpiryWarnings;
use ursa_zone_world::proxy::NewProxyStream;

use crate::{
    envoy::{binary, get, wait_answer},
    gateway::{GatewayFixture, https, rule, to, to_backend},
    https::PublicCa,
    support::{DemoAddresses, east},
};

fn put(it: &mut GatewayFixture, http: Value, rules: Value) {
    let app = json!({"name": "app", "endpoints": [{"address": it.a.backend_east, "port": it.a.app_port}]});
    let listeners = json!([{"name": "http", "port": it.ports[0], "protocol": "HTTP"}]);
    it.zone
        .put_gateway(json!({"listeners": listeners, "http": http, "backends": [app]}));
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slashes_stay_as_they_are_unless_a_route_looks_at_paths() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let (at, path) = (it.at(it.ports[0]), "/api//team%2Fshop");
    for (http, prefix, is_unchanged) in [
        (json!({}), "/", true),
        (json!({}), "/api", false),
        (json!({"paths": "Unchanged"}), "/api", true),
        (json!({"paths": "Normalized"}), "/", false),
    ] {
        put(&mut it, http, json!([rule(prefix, to_backend())]));
        it.push().await;
        wait_answer("the path is handled as set", &at, path, &[], |answer| match is_unchanged {
            true => answer.json()["path"] == path,
            false => answer.header("location") == "/api/team/shop",
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_handles_upgrades_underscore_headers_and_redirects() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let at = it.at(it.ports[0]);
    let to_https = json!({"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]});
    let rules = json!([
        rule("/", json!({"backendRefs": [{"kind": "GatewayBackend", "sectionName": "app"}]})),
        rule("/secure", to_https)
    ]);
    put(&mut it, json!({"keepUnderscoreHeaders": true, "upgrades": ["Mine"]}), rules);
    assert_eq!(it.push().await, Vec::<String>::new());
    let answer = wait_answer("the gateway answers", &at, "/", &[("api_key", "1")], |answer| answer.status == 200).await;
    assert_eq!(answer.json()["headers"]["api_key"], "1");
    for (protocol, status) in [("SPDY/3.1", 101), ("mine", 200), ("other", 403)] {
        let answer = get(&at, "/", &[("connection", "upgrade"), ("upgrade", protocol)]).await.unwrap();
        assert_eq!(answer.status, status, "{protocol}");
    }
    for host in ["shop.test", "shop.test:8000"] {
        let answer = get(&at, "/secure?to=https://a:443/", &[("host", host)]).await.unwrap();
        assert_eq!(answer.header("location"), "https://shop.test/secure?to=https://a:443/");
    }
    assert_eq!(it.complaints().await, Vec::<String>::new());
}

#[test]
fn all_addresses_binds_ipv6_only_if_the_machine_has_it() {
    let mut zone = east(&DemoAddresses::default());
    zone.put_gateway_proxy("edge-1", "127.0.1.60");
    zone.put_gateway(json!({"allAddresses": true, "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]}));
    for (has_ipv6, wanted) in [(false, &["0.0.0.0"][..]), (true, &["0.0.0.0", "::"])] {
        zone.connect_as(
            "edge-1",
            NewProxyStream {
                has_ipv6,
                ..NewProxyStream::default()
            },
        );
        let addresses: Vec<String> = zone
            .plan("edge-1")
            .listeners
            .values()
            .map(|listener| listener.socket.ip.to_string())
            .collect();
        assert_eq!(addresses, wanted);
    }
}

#[test]
fn bad_renewal_keeps_the_last_certificate_and_warns_of_its_expiry() {
    let (mut zone, ca) = (east(&DemoAddresses::default()), PublicCa::new());
    zone.put_gateway(json!({"listeners": [https("shop", 443, "shop.test")]}));
    zone.put_secret("shop", &ca.issue(&["shop.test"]));
    let good = zone.world();
    zone.put_secret(
        "shop",
        ca.issue(&["shop.test"])
            .split_inclusive("-----END CERTIFICATE-----")
            .next()
            .unwrap(),
    );
    let bad = zone.next_world(&good);
    let secrets = |world: &ursa_zone_world::world::ZoneSnapshot| world.mesh("default").unwrap().gateway_secrets.clone();
    assert_eq!(secrets(&bad).certificate("shop"), Ok(secrets(&good).certificate("shop").unwrap()));
    assert!(secrets(&bad).refused_renewal("shop").is_some());

    let (mut aging, end) = (CertExpiryWarnings::default(), secrets(&good).certificate("shop").unwrap().not_after);
    let mut told = |hours_left: i64| {
        let reports = aging.due_warnings(&bad, end - time::Duration::hours(hours_left)).into_iter();
        let reports = reports.filter(|report| report.reason == EventReason::CertificateExpiring);
        reports.map(|report| report.message).collect::<String>()
    };
    assert_eq!(told(15 * 24), "");
    assert!(told(48).starts_with("the certificate for shop.test in Secret shop expires at"));
    assert_eq!(told(47), "");
    assert!(told(-1).contains("expired at"));

    zone.delete(Kind::Secret, "shop");
    assert!(secrets(&zone.next_world(&bad)).certificate("shop").is_err());
}
