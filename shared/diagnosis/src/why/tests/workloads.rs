//! Tests the permissions of workloads that share the ServiceAccount `default`.

use ursa_model::{application, service_labels};
use ursa_traffic::{CalledServicePort, CallingWorkload, ledger::EdgeTraffic, outside::PassthroughHostTraffic};

use super::pair::{apply, run};
use super::*;
use crate::suggest::{self, LockAudit, PolicySuggestions};
use crate::why::MeshDiagnosisState;

const ID: &str = "spiffe://default.west.mesh.local/ns/shop/sa/default";
const SHOP: [(&str, &str); 3] = [
    ("k8s.kuma.io/namespace", "shop"),
    ("kuma.io/env", "kubernetes"),
    ("kuma.io/managed-by", "k8s-controller"),
];

impl Mesh {
    /// Returns a mesh with the namespace `shop` in zone west, in which the Service `redis` leads to port 6379.
    pub(crate) fn shop(release: &str) -> Self {
        let mut mesh = Self::new();
        mesh.run_release(release);
        ["web", "cart-blue"].into_iter().for_each(|workload| mesh.pod(workload, 8080));
        mesh.release_redis(6379);
        mesh
    }

    /// Lets zone west report this release of Ursa.
    pub(crate) fn run_release(&self, release: &str) {
        let subscriptions = json!([{"connectTime": EARLIER, "version": {"kumaCp": {"version": format!("0.0.0-preview.ursa.{release}")}}}]);
        let online = json!({"subscriptions": subscriptions, "ursaClosedGuards": true, "ursaZoneDrains": true, "ursaProgress": {}});
        self.observe(Kind::ZoneInsight, "west", Labels::new(), online);
    }

    fn pod(&self, workload: &str, port: u32) {
        let (application, port_text) = (application::of_name(workload), port.to_string());
        let (behind, behind_port) = (service_labels::behind(&application), service_labels::port_behind(&application, 80));
        let own = [
            ("app", application.as_str()),
            ("kuma.io/workload", "default"),
            ("k8s.kuma.io/service-account", "default"),
            ("ursa.io/workload-name", workload),
            (application::LABEL, &application),
            (&behind, "true"),
            (&behind_port, &port_text),
        ];
        let networking =
            json!({"address": "10.0.0.2", "inbound": [{"port": port}], "transparentProxying": {"redirectPortOutbound": 15001}});
        self.proxy(
            &format!("{workload}-1.shop"),
            labels("west", &[&SHOP[..], &own].concat()),
            networking,
        );
    }

    fn release_redis(&mut self, port: u32) {
        self.pod("redis", port);
        let own = [
            ("kuma.io/display-name", "redis"),
            ("k8s.kuma.io/service-name", "redis"),
            ("service.ursa.io/redis", "true"),
        ];
        let spec = json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {"app": "redis"}}},
            "ports": [{"port": 80, "targetPort": port}], "identities": [{"type": "SpiffeID", "value": ID}]});
        self.store(Kind::MeshService, "redis.shop", labels("west", &[SHOP, own].concat()), spec);
    }

    /// Opens the namespace as `ursactl add` does, or as `lock --audit` does.
    pub(crate) fn open_shop(&mut self, list: &str, labels: &[(&str, &str)]) {
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/zone": "west", "k8s.kuma.io/namespace": "shop"}});
        let own = [("ursa.io/unlocked", "recording")].iter().chain(labels);
        let own = Labels::from_iter(own.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        let everybody = json!({list: [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]});
        for (kind, conf) in [
            (Kind::MeshTrafficPermission, everybody),
            (Kind::MeshTLS, json!({"mode": "Permissive"})),
        ] {
            self.store(
                kind,
                "open",
                own.clone(),
                json!({"targetRef": target, "rules": [{"default": conf}]}),
            );
        }
    }

    /// Writes the permissions for the calls of these workloads to `redis`.
    pub(crate) fn allow_seen(&mut self, workloads: &[&str]) -> PolicySuggestions {
        let found = suggest::permissions(&MeshDiagnosisState::new(&self.catalog(), "default", None, NOW), &calls(workloads));
        found.items.iter().for_each(|item| apply(self, &item.resource));
        found
    }

    fn passes(&self, workload: &str) -> bool {
        self.why(&format!("{workload}.shop"), "redis.shop").answer().works
    }
}

fn calls(workloads: &[&str]) -> Vec<EdgeTraffic> {
    Vec::from_iter(workloads.iter().map(|workload| {
        let mut flow = EdgeTraffic::default();
        let [zone, namespace] = ["west", "shop"].map(str::to_owned);
        flow.edge.from = CallingWorkload {
            zone: zone.clone(),
            namespace: namespace.clone(),
            workload: (*workload).to_owned(),
        };
        flow.edge.to = CalledServicePort {
            kind: "MeshService".to_owned(),
            zone,
            namespace,
            name: "redis".to_owned(),
            port: "80".to_owned(),
        };
        flow.edge.mesh = "default".to_owned();
        flow.identities.insert(ID.to_owned());
        flow
    }))
}

fn also_allowed(found: &PolicySuggestions) -> Vec<&str> {
    let ports = found.namespaces.iter().flatten().flat_map(|survey| &survey.ports);
    ports.flat_map(|port| &port.also_allowed).map(String::as_str).collect()
}

#[test]
fn lock_allows_a_caller_and_its_next_release_but_no_other_workload_of_its_account() {
    let mut mesh = Mesh::shop("0.8.0");
    mesh.open_shop("allow", &[]);
    assert_eq!(also_allowed(&mesh.allow_seen(&["cart-blue"])), [""; 0]);
    mesh.delete(Kind::MeshTrafficPermission, "open");
    mesh.delete(Kind::MeshTLS, "open");
    mesh.pod("cart-green", 8080);
    assert_eq!(
        ["cart-blue", "cart-green", "web"].map(|name| mesh.passes(name)),
        [true, true, false]
    );
    mesh.release_redis(3000);
    assert_eq!(["cart-blue", "web"].map(|name| mesh.passes(name)), [true, false]);
}

#[test]
fn lock_names_who_else_passes_in_a_zone_that_reads_only_ids() {
    let mut mesh = Mesh::shop("0.7.0");
    mesh.open_shop("allow", &[]);
    let found = mesh.allow_seen(&["cart-blue"]);
    assert!(also_allowed(&found).contains(&"web.shop in west"), "{found:#?}");
}

#[test]
fn allow_and_deny_name_one_workload_or_the_whole_account() {
    let mut mesh = Mesh::shop("0.8.0");
    for (command, passes) in [
        ("allow web.shop redis.shop", [true, false]),
        ("allow default.shop redis.shop", [true, true]),
        ("deny web.shop redis.shop", [false, true]),
        ("deny default.shop", [false, false]),
    ] {
        let found = run(&mut mesh, command).unwrap();
        assert_eq!(found.same_identity, [].into(), "{command}");
        assert_eq!(["web", "cart-blue"].map(|name| mesh.passes(name)), passes, "{command}");
    }
}

#[test]
fn denial_of_one_release_names_the_others_that_it_cuts_off() {
    let mut mesh = Mesh::shop("0.8.0");
    mesh.pod("cart-green", 8080);
    let found = run(&mut mesh, "deny cart-green.shop redis.shop").unwrap();
    assert_eq!(found.same_identity, ["cart-blue.shop".to_owned()].into());
}

#[test]
fn call_to_an_undeclared_port_is_reported_by_the_plan_and_the_audit() {
    let mut mesh = Mesh::shop("0.8.0");
    mesh.open_shop("allowWithShadowDeny", &[("ursa.io/audit", "true")]);
    let mut flows = calls(&["web"]);
    flows[0].edge.to = CalledServicePort::passthrough();
    flows[0].counts.hosts.extend([6379, 9121].map(|port| PassthroughHostTraffic {
        host: "redis.shop.pod.mesh.local".to_owned(),
        port,
        ..PassthroughHostTraffic::default()
    }));
    let catalog = mesh.catalog();
    let state = MeshDiagnosisState::new(&catalog, "default", None, NOW);
    let skipped = suggest::permissions(&state, &flows).skipped_in("shop");
    assert!(
        matches!(&skipped[..], [only] if only.starts_with("web.shop in west calls redis.shop:9121")),
        "{skipped:?}"
    );
    let mut audit = LockAudit::all(&catalog, None).remove(0);
    audit.judge(&state, &flows);
    assert_eq!(Vec::from_iter(audit.would_refuse.iter().map(|edge| &edge.to.port)), ["9121"]);
}

#[test]
fn plain_call_of_a_sidecar_keeps_no_port_open_but_one_more_call_does() {
    let mut mesh = Mesh::shop("0.8.0");
    mesh.open_shop("allow", &[]);
    for (plain_calls, stays_open) in [(1, false), (2, true)] {
        let [mut own, mut outside] = calls(&["web", "web"]).try_into().unwrap();
        own.edge.to = CalledServicePort::passthrough();
        own.counts.hosts.push(PassthroughHostTraffic {
            host: "redis.shop.pod.mesh.local".to_owned(),
            port: 6379,
            connections: 1,
            ..PassthroughHostTraffic::default()
        });
        (outside.edge.from, outside.counts.connections) = (CallingWorkload::outside("west"), plain_calls);
        outside.identities.clear();
        let found = suggest::permissions(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW), &[own, outside]);
        let open = found.outside.iter().flatten().count();
        assert_eq!(
            (open, found.items.len()),
            (usize::from(stays_open), usize::from(!stays_open)),
            "{plain_calls}"
        );
    }
}

#[test]
fn why_finds_a_scraped_port_by_the_number_that_prometheus_uses() {
    let mut mesh = Mesh::shop("0.8.0");
    let conf = json!({"rules": [{"default": {"plainTextPaths": ["/metrics"]}}]});
    mesh.store(Kind::MeshTLS, "scrapes", Labels::new(), conf);
    for (target, works) in [("80/metrics", true), ("6379/metrics", true), ("6379/admin", false), ("80", false)] {
        let answer = mesh.why("outside", &format!("redis.shop:{target}")).answer();
        assert_eq!(answer.works, works, "{answer:#?}");
    }
}

#[test]
fn audit_reports_only_the_callers_without_a_permission() {
    let mut mesh = Mesh::shop("0.8.0");
    mesh.open_shop("allow", &[]);
    mesh.allow_seen(&["cart-blue"]);
    mesh.open_shop("allowWithShadowDeny", &[("ursa.io/audit", "true")]);
    let catalog = mesh.catalog();
    let [audit] = &mut LockAudit::all(&catalog, None)[..] else {
        panic!()
    };
    audit.judge(
        &MeshDiagnosisState::new(&catalog, "default", None, NOW),
        &calls(&["cart-blue", "web"]),
    );
    assert!(mesh.passes("web"));
    let message = audit.finding().message;
    assert!(
        message.ends_with("would refuse the calls of web.shop in west to redis.shop:80 in west"),
        "{message}"
    );
}

#[test]
fn why_names_a_changed_target_port() {
    let mut mesh = Mesh::shop("0.8.0");
    run(&mut mesh, "allow web.shop redis.shop").unwrap();
    mesh.release_redis(6397);
    mesh.pod("redis", 6379);
    let steps = format!("{:?}", mesh.why("web.shop", "redis.shop").steps);
    assert!(steps.contains("port 80 leads to 6397, and no longer to 6379"), "{steps}");
}
