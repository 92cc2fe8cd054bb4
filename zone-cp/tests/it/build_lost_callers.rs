//! Which filter chains a change of permissions replaces at HTTP ports, without Envoy.

use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_pki::token::Revocations;
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::proxy::NewProxyStream;
use ursa_zone_xds::{
    admission::Loss,
    guards::{GuardVersions, RestrictedFilterChains},
    snapshot::XdsType,
};

use crate::support::{DemoAddresses, ZoneFixture, east, spiffe_id};

fn exactly(workload: &str) -> Value {
    json!({"spiffeID": {"type": "Exact", "value": spiffe_id("east", workload)}})
}

fn permit(zone: &mut ZoneFixture, name: &str, lists: Value) {
    zone.put_policy(Kind::MeshTrafficPermission, name, json!({"rules": [{"default": lists}]}));
}

/// Makes a change, and returns the positions of the proxy's chains that lose a caller by it.
fn narrowed(zone: &mut ZoneFixture, proxy: &str, change: impl FnOnce(&mut ZoneFixture)) -> Vec<usize> {
    let (encoder, mut chains) = (ProxyConfigEncoder::default(), RestrictedFilterChains::default());
    let before = GuardVersions::of(&zone.snapshot(proxy, &encoder));
    change(zone);
    let after = zone.snapshot(proxy, &encoder);
    before.find_narrowed(&after, Loss::Chain, &mut chains);
    Vec::from_iter(after.of(XdsType::Listener).values().flat_map(|listener| chains.indexes(listener)))
}

#[test]
fn http_inbound_closes_only_when_a_caller_loses_access() {
    let patch = |kind: &str, path: &str, value: Value| {
        let change =
            json!({"match": {"origin": "inbound"}, "operation": "Patch", "jsonPatches": [{"op": "add", "path": path, "value": value}]});
        Some((Kind::MeshProxyPatch, json!({"default": {"appendModifications": [{kind: change}]}})))
    };
    let log = json!({"rules": [{"default": {"backends": [{"type": "File", "file": {"path": "/dev/null"}}]}}]});
    let permissive = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    for (has_old_envoys, policy, all) in [
        (false, None, &[0][..]),
        (true, None, &[0]),
        (false, Some((Kind::MeshAccessLog, log)), &[0]),
        (false, patch("listener", "/perConnectionBufferLimitBytes", json!(65_536)), &[0]),
        (false, patch("virtualHost", "/domains/-", json!("x")), &[0]),
        // Envoy crashes unless it replaces both chains together.
        (false, Some((Kind::MeshTLS, permissive)), &[0, 1]),
    ] {
        let mut zone = east(&DemoAddresses::default());
        zone.has_old_envoys = has_old_envoys;
        policy.iter().for_each(|(kind, spec)| zone.put_policy(*kind, "setup", spec.clone()));
        let mut expect = |what: &str, closed: &[usize], change: &dyn Fn(&mut ZoneFixture)| {
            assert_eq!(
                narrowed(&mut zone, "backend-1", change),
                closed,
                "{what}, {has_old_envoys}, {policy:?}"
            );
        };
        let allow = |zone: &mut ZoneFixture, workloads: &[&str]| {
            let callers = Vec::from_iter(workloads.iter().map(|workload| exactly(workload)));
            permit(zone, "allow", json!({"allow": callers}));
        };
        let deny = |zone: &mut ZoneFixture, workload: &str| permit(zone, "deny", json!({"deny": [exactly(workload)]}));
        expect("first callers", &[], &|zone| allow(zone, &["a", "b"]));
        expect("one more caller", &[], &|zone| allow(zone, &["a", "b", "c"]));
        expect("a denial of a stranger", &[], &|zone| deny(zone, "stranger"));
        expect("a denial of a caller", all, &|zone| deny(zone, "a"));
        expect("a zone joins", &[], &|zone| zone.put_trust("north"));
        expect("the denial is lifted", &[], &|zone| {
            zone.delete_policy(Kind::MeshTrafficPermission, "deny")
        });
        expect("a caller is removed", all, &|zone| allow(zone, &["a", "b"]));
    }
}

#[test]
fn egress_closes_only_the_external_service_that_loses_a_caller() {
    let mut zone = east(&DemoAddresses::default());
    zone.put_egress("127.0.1.30", 10002);
    for (name, protocol) in [("api", "http"), ("db", "tcp"), ("feed", "grpc")] {
        let spec = json!({"match": {"port": 443, "protocol": protocol}, "endpoints": [{"address": "192.0.2.1", "port": 8080}]});
        zone.put_policy(Kind::MeshExternalService, name, spec);
    }
    permit(&mut zone, "allow", json!({"allow": [exactly("frontend")]}));
    for (index, name) in ["api", "db", "feed"].into_iter().enumerate() {
        let mut entry = exactly("frontend");
        entry["sni"] = json!({"type": "Exact", "value": format!("sni.extsvc.default.{name}.443")});
        let deny = |zone: &mut ZoneFixture| permit(zone, "deny", json!({"deny": [entry]}));
        assert_eq!(narrowed(&mut zone, "zone-egress", deny), [index]);
    }
}

#[test]
fn revocation_closes_only_the_ports_that_admit_the_identity_of_the_token() {
    let (mut zone, mut list) = (east(&DemoAddresses::default()), Revocations::new());
    permit(&mut zone, "allow", json!({"allow": [exactly("a"), exactly("b")]}));
    // `None` is an id that an older release or an editor has added. An empty list stands for any identity.
    for (id, workloads, closed) in [
        ("1", None, &[][..]),
        ("2", Some(&["stranger"][..]), &[]),
        ("3", Some(&["a"]), &[0]),
        ("3", Some(&["a"]), &[]),
        ("4", Some(&["a"]), &[0]),
        ("5", Some(&[]), &[0]),
    ] {
        list.extend(&Revocations::parse(id));
        if let Some(workloads) = workloads {
            list.add_identities(id, &workloads.iter().map(|workload| format!("/workload/{workload}")).collect());
        }
        let revoke = |zone: &mut ZoneFixture| zone.put_secret("dataplane-token-revocations-default", &list.to_text());
        assert_eq!(narrowed(&mut zone, "backend-1", revoke), closed, "token {id}");
    }
    let widen = |zone: &mut ZoneFixture| permit(zone, "more", json!({"allow": [exactly("stranger")]}));
    assert_eq!(narrowed(&mut zone, "backend-1", widen), [0; 0]);
    assert_eq!(narrowed(&mut zone, "backend-1", |zone| zone.put_trust("north")), [0; 0]);
}

/// The encoder keeps resources by their version, so a version must differ wherever the module changes the bytes.
#[test]
fn proxy_that_restarts_with_or_without_the_module_gets_no_resource_of_its_earlier_envoy() {
    let (mut zone, encoder) = (east(&DemoAddresses::default()), ProxyConfigEncoder::default());
    let networking = json!({"address": "127.0.9.1", "inbound": [{"port": 80, "protocol": "http"}, {"port": 81, "protocol": "tcp"}]});
    zone.put_dataplane("both", "both", networking);
    zone.issue("both", "both");
    permit(&mut zone, "allow", json!({"allow": [exactly("a")]}));
    for proxy in ["both", "backend-1"] {
        for has_module in [true, false, true] {
            zone.connect_as(
                proxy,
                NewProxyStream {
                    has_module,
                    ..NewProxyStream::default()
                },
            );
            let snapshot = zone.snapshot(proxy, &encoder);
            let listeners = snapshot
                .of(XdsType::Listener)
                .values()
                .filter(|listener| listener.name.starts_with("self_inbound"));
            let uses_module = Vec::from_iter(listeners.map(|listener| String::from_utf8_lossy(&listener.bytes).contains("ursa.module")));
            assert!(
                !uses_module.is_empty() && uses_module.iter().all(|uses| *uses == has_module),
                "{proxy}: {uses_module:?}"
            );
        }
    }
}
