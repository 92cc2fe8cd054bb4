//! Tests who gets into a port, and how routes extend a denial.

use std::sync::Arc;

use serde_json::{Value, json};
use ursa_model::kind::mesh_traffic_permission::DENIAL;

use super::{AcceptedCallers::*, ProxyCertificate::*, *};
use crate::{
    DestinationIndex, PolicyIndex, match_proxy,
    testing::{MESH, dataplane, frontend, matched, policy, resource},
};

const KIOSK: &str = "spiffe://default.east.mesh.local/workload/kiosk";
const SHOP: &str = "spiffe://default.east.mesh.local/workload/shop";

fn exact(id: &str) -> Value {
    json!({"spiffeID": {"type": "Exact", "value": id}})
}

fn at(section: &str, kind: Kind, conf: &Value) -> Arc<ParsedPolicy> {
    let spec = json!({"targetRef": {"kind": "Dataplane", "sectionName": section}, "rules": [{"default": conf}]});
    policy(kind, "p", &[], spec)
}

#[test]
fn port_without_a_certificate_refuses_only_if_a_permission_restricts_its_callers() {
    let permission = |conf: Value| at("http", Kind::MeshTrafficPermission, &conf);
    let (allow, deny) = (
        permission(json!({"allow": [exact(SHOP)]})),
        permission(json!({"deny": [exact(KIOSK)]})),
    );
    let of_method = permission(json!({"deny": [{"method": "DELETE"}]}));
    let permissive = at("http", Kind::MeshTLS, &json!({"mode": "Permissive"}));
    for (policies, expected) in [
        (vec![], [Certified, PlainText, PlainText]),
        (vec![&allow], [Certified, Nobody, PlainText]),
        (vec![&deny], [Certified, Nobody, PlainText]),
        (vec![&of_method], [Certified, PlainText, PlainText]),
        (vec![&allow, &permissive], [CertifiedOrPlainText, PlainText, PlainText]),
    ] {
        let matched = matched(&policies.into_iter().cloned().collect());
        let accepts = |section, certificate| AcceptedCallers::at(&matched, section, certificate);
        assert_eq!([Present, Missing, NotUsed].map(|state| accepts("http", state)), expected);
        assert_eq!([Present, Missing].map(|state| accepts("9090", state)), [Certified, PlainText]);
        assert_eq!(are_other_ports_open(&matched, &frontend(), Missing), expected[1] == PlainText);
        assert!(!are_other_ports_open(&matched, &frontend(), Present));
    }
}

#[test]
fn permissive_port_opens_no_other_port_of_a_pod() {
    let inbounds = json!([{"port": 8080, "name": "http"}, {"port": 9100, "name": "metrics", "state": "Ignored"}]);
    let networking = json!({"address": "192.0.2.1", "inbound": inbounds});
    let pod = dataplane(&[("kuma.io/managed-by", "k8s-controller")], networking.clone());
    let open = |section| at(section, Kind::MeshTLS, &json!({"mode": "Permissive"}));
    let matched = |sections: &[&'static str], proxy| {
        let policies = sections.iter().map(|section| open(section)).collect();
        match_proxy(&policies, &DestinationIndex::default(), proxy, MESH)
    };
    // The expected values are for `http`, for `metrics`, and for the ports that the Pod does not declare.
    for (sections, expected) in [
        (&[][..], [false, false, false]),
        (&["http"], [true, false, false]),
        (&["metrics"], [false, true, false]),
        (&["http", "metrics"], [true, true, false]),
        (&[""], [true, true, true]),
    ] {
        let matched = matched(sections, &pod);
        let [http, metrics] = ["http", "metrics"].map(|section| AcceptedCallers::at(&matched, section, Present).include_plain_text());
        assert_eq!(
            [http, metrics, are_other_ports_open(&matched, &pod, Present)],
            expected,
            "{sections:?}"
        );
        assert_eq!(
            do_guards_close_unlisted(&matched, &pod, "metrics"),
            !(http && metrics),
            "{sections:?}"
        );
        assert_eq!(
            is_permissive_only_in_0_7(&matched, &pod, "metrics"),
            sections == ["http"],
            "{sections:?}"
        );
    }
    let machine = dataplane(&[], networking);
    assert!(are_other_ports_open(&matched(&["http", "metrics"], &machine), &machine, Present));
}

#[test]
fn decision_depends_on_the_caller_the_path_and_the_protocol() {
    let path = |value: &str| json!({"path": {"type": "Prefix", "value": value}});
    let lists = json!({"allow": [exact(SHOP), path("/public")], "deny": [exact(KIOSK), path("/admin")]});
    let matched = matched(&[at("http", Kind::MeshTrafficPermission, &lists)].into_iter().collect());
    let other = "spiffe://default.west.mesh.local/workload/shop";
    for (accepts, is_http, id, path, expected) in [
        (Certified, true, SHOP, Some("/"), "Allowed"),
        (Certified, true, SHOP, Some("/ADMIN;a/"), "Denied"),
        (Certified, true, SHOP, None, "Depends"),
        (Certified, true, KIOSK, Some("/public"), "Denied"),
        (Certified, true, other, Some("/p%75blic/a"), "Allowed"),
        (Certified, true, other, Some("/PUBLIC"), "NotAllowed"),
        (Certified, true, "", Some("/public"), "NeedsCertificate"),
        (Certified, false, SHOP, None, "Denied"),
        (CertifiedOrPlainText, true, "", Some("/"), "Allowed"),
        (CertifiedOrPlainText, true, "", Some("/admin"), "Denied"),
        (CertifiedOrPlainText, false, "", None, "Denied"),
        (PlainText, true, KIOSK, Some("/"), "Allowed"),
        (Nobody, true, SHOP, Some("/"), "Closed"),
    ] {
        let decision = PortAccess::new(&matched, "http", accepts, is_http).decide(AccessCall {
            id,
            workload: None,
            sni: "",
            path,
        });
        assert!(
            format!("{decision:?}").starts_with(expected),
            "{accepts:?} {id} {path:?}: {decision:?}"
        );
    }
}

/// Returns whether the ports `web` and `metrics` of the workload `next` deny a request of the kiosk, which `orders` denies.
fn routed(denial: (&[(&str, &str)], Value), route: (Kind, &[(&str, &str)], Value), next_namespace: &str, path: &str) -> [bool; 2] {
    let place = |namespace| [("kuma.io/zone", "east"), ("k8s.kuma.io/namespace", namespace)];
    let service = |name: &str, namespace| {
        let spec = json!({"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": name}}},
            "ports": [{"port": 80, "targetPort": 8080}, {"port": 81, "name": "admin", "targetPort": "admin"}]});
        let labels = [&place(namespace)[..], &[("kuma.io/display-name", name)]].concat();
        Arc::new(ParsedResource::parse(Arc::new(resource(Kind::MeshService, name, &labels, spec))).unwrap())
    };
    let destinations = DestinationIndex::new([service("orders", "shop"), service("next", next_namespace)], []);
    let reference = |name: &str| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
    let (kind, labels, mut rule) = route;
    let mut backend = reference("next");
    backend["labels"]["k8s.kuma.io/namespace"] = json!(next_namespace);
    backend["port"] = json!(80);
    rule["default"]["backendRefs"] = json!([backend]);
    let mut parent = reference("orders");
    parent["sectionName"] = json!("80");
    let mut target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "orders"}});
    target
        .as_object_mut()
        .unwrap()
        .extend(denial.1.as_object().cloned().unwrap_or_default());
    let spec = json!({"targetRef": target, "rules": [{"default": {"deny": [exact(KIOSK)]}}]});
    let policies = PolicyIndex::from_iter([
        policy(Kind::MeshTrafficPermission, "denial", denial.0, spec),
        policy(kind, "route", labels, json!({"to": [{"targetRef": parent, "rules": [rule]}]})),
    ]);
    let inbounds = json!([{"port": 8080, "name": "web"}, {"port": 9090, "name": "metrics"}]);
    let labels = [&place(next_namespace)[..], &[("kuma.io/workload", "next")]].concat();
    let proxy = dataplane(&labels, json!({"address": "192.0.2.1", "inbound": inbounds}));
    let matched = match_proxy(&policies, &destinations, &proxy, MESH);
    ["web", "metrics"].map(|section| {
        let (lists, path) = (PermissionLists::at(&matched, section), Some(path));
        assert_eq!(
            lists
                .denying(AccessCall {
                    id: SHOP,
                    workload: None,
                    sni: "",
                    path
                })
                .count(),
            0
        );
        lists
            .denying(AccessCall {
                id: KIOSK,
                workload: None,
                sni: "",
                path,
            })
            .count()
            > 0
    })
}

const OF_URSACTL: &[(&str, &str)] = &[(DENIAL, "deny-kiosk")];

fn http_rule(path: &str) -> Value {
    json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "default": {}})
}

#[test]
fn denial_follows_a_route_to_the_routed_port_and_requests() {
    let denies = |target: Value, kind, rule, path| routed((OF_URSACTL, target), (kind, &[], rule), "shop", path);
    assert_eq!(denies(json!({}), Kind::MeshHTTPRoute, http_rule("/"), "/"), [true, false]);
    assert_eq!(denies(json!({}), Kind::MeshTCPRoute, json!({"default": {}}), "/"), [true, false]);
    for (section, expected) in [("web", true), ("8080", true), ("admin", false), ("metrics", false)] {
        let target = json!({"sectionName": section});
        assert_eq!(
            denies(target, Kind::MeshHTTPRoute, http_rule("/"), "/"),
            [expected, false],
            "{section}"
        );
    }
    let mut rewritten = http_rule("/api");
    let rewrite = json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2"}});
    rewritten["default"]["filters"] = json!([{"type": "URLRewrite", "urlRewrite": rewrite}]);
    for (rule, denied, allowed) in [(http_rule("/api"), "/api/a", "/"), (rewritten, "/v2/a", "/api/a")] {
        assert_eq!(denies(json!({}), Kind::MeshHTTPRoute, rule.clone(), denied), [true, false]);
        assert_eq!(denies(json!({}), Kind::MeshHTTPRoute, rule, allowed), [false, false]);
    }
}

#[test]
fn route_of_a_caller_or_to_another_namespace_locks_nobody_out() {
    let denies = |denial, route, namespace| routed((denial, json!({})), (Kind::MeshHTTPRoute, route, http_rule("/")), namespace, "/")[0];
    let (producer, consumer) = (
        [("kuma.io/policy-role", "producer"), ("k8s.kuma.io/namespace", "shop")],
        [("kuma.io/policy-role", "consumer"), ("k8s.kuma.io/namespace", "shop")],
    );
    assert!(denies(OF_URSACTL, &producer[..], "shop"));
    assert!(!denies(OF_URSACTL, &consumer[..], "shop"));
    assert!(!denies(OF_URSACTL, &producer[..], "billing"));
    assert!(!denies(&[], &producer[..], "shop"), "a policy by hand selects only its proxies");
    assert!(!denies(&[(DENIAL, "a"), ("kuma.io/effect", "shadow")], &producer[..], "shop"));
}
