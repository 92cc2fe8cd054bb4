//! Tests each step of a call, at a global control plane that knows two zones. Each case removes or adds one thing.

use serde_json::{Value, json};
use ursa_model::{Kind, Labels, ResourceKey, Timestamp};
use ursa_state::{
    Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, ResourceCatalog, StoreCommand, StoreState, WriteOp,
    observed::ObservedStateChange,
};

use super::{CallDiagnosisInput, CallExplanation, CallFinding, CallStep, CheckStatus, ZoneDiagnosisFacts, explain};

mod cluster;
mod denial;
mod evidence;
mod following;
mod pages;
mod pair;
mod workloads;

pub(crate) const NOW: Timestamp = Timestamp(1_800_000_000_000);
const EARLIER: &str = "2026-12-01T00:00:00Z";
const LATER: &str = "2036-12-01T00:00:00Z";
pub(crate) const FRONTEND: &str = "spiffe://default.east.mesh.local/workload/frontend";

/// A mesh in which `frontend` of zone east may call `backend` of both zones.
pub(crate) struct Mesh {
    state: StoreState,
    observed: ObservedStateStore,
    requests: u128,
    /// The time of the next writes.
    pub(crate) clock: Timestamp,
    reports: ZoneDiagnosisFacts,
    lost: Vec<crate::LostProxy>,
}

pub(crate) fn labels(zone: &str, more: &[(&str, &str)]) -> Labels {
    let own = [("kuma.io/origin", "zone"), ("kuma.io/env", "universal"), ("kuma.io/zone", zone)];
    own.iter()
        .chain(more)
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

fn key(kind: Kind, name: &str) -> ResourceKey {
    let mesh = match kind.descriptor().scope {
        ursa_model::KindScope::Mesh => "default",
        ursa_model::KindScope::Global => "",
    };
    ResourceKey::new(kind, mesh, name).unwrap()
}

/// The insight of a proxy that is online and has a certificate.
pub(crate) fn insight() -> Value {
    json!({"subscriptions": [{"connectTime": EARLIER}],
        "mTLS": {"issuedBackend": "kri_mid_default___identity_", "certificateExpirationTime": LATER}})
}

impl Mesh {
    pub(crate) fn new() -> Self {
        let mut mesh = Self {
            state: StoreState::default(),
            observed: ObservedStateStore::default(),
            requests: 0,
            clock: NOW,
            reports: ZoneDiagnosisFacts::default(),
            lost: Vec::new(),
        };
        let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
            "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}});
        mesh.store(Kind::MeshIdentity, "identity", Labels::new(), identity);
        for zone in ["east", "west"] {
            let online = json!({"subscriptions": [{"connectTime": EARLIER}], "ursaClosedGuards": true, "ursaZoneDrains": true});
            mesh.observe(Kind::ZoneInsight, zone, Labels::new(), online);
            let name = format!("backend-{zone}");
            let own = [("kuma.io/display-name", "backend"), ("kuma.io/workload", "backend")];
            let inbound = json!([{"port": 8080, "name": "http", "protocol": "http"}]);
            mesh.proxy(&name, labels(zone, &own[1..]), json!({"address": "192.0.2.1", "inbound": inbound}));
            let id = format!("spiffe://default.{zone}.mesh.local/workload/backend");
            let service = json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "backend"}}},
                "ports": [{"port": 8080, "name": "http", "targetPort": 8080, "appProtocol": "http"}],
                "identities": [{"type": "SpiffeID", "value": id}]});
            mesh.store(Kind::MeshService, &name, labels(zone, &own[..1]), service);
            mesh.store(
                Kind::MeshZoneAddress,
                &format!("ingress-{zone}"),
                labels(zone, &[]),
                json!({"address": "192.0.2.9", "port": 10001}),
            );
            let trust = json!({"trustDomain": format!("default.{zone}.mesh.local")});
            mesh.store(Kind::MeshTrust, &format!("trust-{zone}"), labels(zone, &[]), trust);
        }
        mesh.frontend(json!({"transparentProxying": {"redirectPortOutbound": 15001}}));
        mesh.store(
            Kind::MeshTrafficPermission,
            "frontend",
            Labels::new(),
            permission("allow", FRONTEND),
        );
        mesh
    }

    pub(crate) fn store(&mut self, kind: Kind, name: &str, labels: Labels, spec: Value) {
        let put = PutOp {
            key: key(kind, name),
            labels,
            spec,
            // The status of a generated MeshTrust names the identity that it was created for.
            status: (kind == Kind::MeshTrust).then(|| json!({"origin": {"kri": "kri_mid_default___identity_"}})),
            owner: None,
            expect: Default::default(),
        };
        self.apply(WriteOp::Put(put));
    }

    pub(crate) fn delete(&mut self, kind: Kind, name: &str) {
        self.apply(WriteOp::delete(key(kind, name)));
    }

    pub(crate) fn catalog(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: self.state.view().clone(),
            observed: self.observed.view(),
        }
    }

    pub(crate) fn apply(&mut self, op: WriteOp) {
        self.requests += 1;
        let mut set = Changeset::atomic(RequestId(self.requests), self.clock, vec![op]);
        set.actor = "ada".to_owned();
        assert!(
            self.state
                .apply(self.state.applied_index() + 1, &StoreCommand::Change(set))
                .rejected
                .is_none()
        );
    }

    pub(crate) fn observe(&self, kind: Kind, name: &str, labels: Labels, spec: Value) {
        self.observed.apply(
            NOW,
            [ObservedStateChange::Put {
                key: key(kind, name),
                labels,
                spec: spec.into(),
                status: None,
                owner: None,
            }],
        );
    }

    pub(crate) fn proxy(&self, name: &str, labels: Labels, networking: Value) {
        self.observe(Kind::Dataplane, name, labels, json!({"networking": networking}));
        self.observe(Kind::DataplaneInsight, name, Labels::new(), insight());
    }

    pub(crate) fn frontend(&self, more: Value) {
        let mut networking = json!({"address": "192.0.2.2", "inbound": [{"port": 80}]});
        networking.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.proxy("frontend-1", labels("east", &[("kuma.io/workload", "frontend")]), networking);
    }

    pub(crate) fn offline(&self, proxy: &str) {
        let left = json!({"subscriptions": [{"connectTime": EARLIER, "disconnectTime": EARLIER}]});
        self.observe(Kind::DataplaneInsight, proxy, Labels::new(), left);
    }

    pub(crate) fn why(&self, caller: &str, service: &str) -> CallExplanation {
        self.at(None, caller, service)
    }

    fn at(&self, here: Option<&str>, caller: &str, service: &str) -> CallExplanation {
        let catalog = self.catalog();
        explain(&CallDiagnosisInput {
            catalog: &catalog,
            mesh: "default",
            here,
            caller,
            service,
            reports: &self.reports,
            lost: &self.lost,
            now: NOW,
        })
    }
}

pub(crate) fn permission(list: &str, id: &str) -> Value {
    json!({"rules": [{"default": {list: [{"spiffeID": {"type": "Exact", "value": id}}]}}]})
}

fn problems(explanation: &CallExplanation) -> Vec<&CallFinding> {
    explanation
        .steps
        .iter()
        .filter(|finding| finding.verdict != CheckStatus::Ok)
        .collect()
}

/// Asserts that the call fails at `step`, and that the message and the advice contain the given texts.
#[track_caller]
fn ends(explanation: &CallExplanation, step: CallStep, message: &str, advice: &str) {
    let failed = explanation.steps.iter().find(|finding| finding.verdict == CheckStatus::Failed);
    let failed = failed.unwrap_or_else(|| panic!("nothing has failed: {:#?}", explanation.steps));
    assert!(
        failed.step == step && failed.message.contains(message) && failed.advice.contains(advice),
        "{:#?}",
        explanation.steps
    );
}

#[test]
fn working_call_has_no_problems_under_any_service_name() {
    let mesh = Mesh::new();
    for caller in ["frontend-1", "frontend"] {
        for (service, zone) in [
            ("backend", "east"),
            ("backend:8080", "east"),
            ("http://backend.svc.mesh.local:8080/x", "east"),
            ("backend.svc.west.mesh.local", "west"),
            ("backend-west", "west"),
        ] {
            let explanation = mesh.why(caller, service);
            assert!(problems(&explanation).is_empty(), "{service}: {:#?}", explanation.steps);
            assert!(
                explanation.steps[1].message.contains(&format!("zone {zone}")),
                "{:?}",
                explanation.steps[1]
            );
            let ends = explanation.ends.unwrap();
            assert_eq!(ends.cluster, format!("kri_msvc_default_{zone}__backend_http"));
            assert_eq!(ends.called.unwrap().inbound, "self_inbound_dp_http");
        }
    }
}

#[test]
fn caller_in_two_zones_names_both_and_can_be_chosen_by_its_zone() {
    let mesh = Mesh::new();
    let networking = json!({"address": "192.0.2.3", "inbound": [{"port": 80}], "transparentProxying": {"redirectPortOutbound": 15001}});
    mesh.proxy("frontend-2", labels("west", &[("kuma.io/workload", "frontend")]), networking);
    let both = &mesh.why("frontend", "backend").steps[0];
    assert_eq!(both.zones, ["east", "west"]);
    assert_eq!(both.message, "frontend-1 of zone east is connected; frontend also runs in west");
    let east = mesh.why("east/frontend", "backend");
    assert!(problems(&east).is_empty() && east.steps[0].zones.is_empty(), "{:#?}", east.steps);
    ends(&mesh.why("west/frontend", "backend"), CallStep::Permission, "", "");
    ends(
        &mesh.why("north/frontend", "backend"),
        CallStep::Caller,
        "no proxy in zone \"north\"",
        "east",
    );
    ends(
        &mesh.why("east/frontent", "backend"),
        CallStep::Caller,
        "no proxy, workload",
        "Did you mean frontend?",
    );
    mesh.offline("frontend-2");
    assert!(mesh.why("frontend", "backend").steps[0].zones.is_empty());
    ends(&mesh.why("west/frontend", "backend"), CallStep::Caller, "is not connected", "");
}

#[test]
fn caller_in_two_namespaces_must_be_named_with_its_namespace() {
    let mesh = Mesh::new();
    for namespace in ["acme", "shop"] {
        let own = labels("east", &[("kuma.io/workload", "job"), ("k8s.kuma.io/namespace", namespace)]);
        let networking = json!({"address": "192.0.2.3", "inbound": [{"port": 80}], "transparentProxying": {"redirectPortOutbound": 15001}});
        mesh.proxy(&format!("job-{namespace}"), own, networking);
    }
    ends(
        &mesh.why("job", "backend"),
        CallStep::Caller,
        "several namespaces",
        "job.acme, job.shop",
    );
    assert_eq!(
        mesh.why("job.shop", "backend").steps[0].message,
        "job-shop of zone east is connected"
    );
}

#[test]
fn unknown_caller_or_service_gets_suggestions() {
    let mesh = Mesh::new();
    for (caller, service, step, message, advice) in [
        (
            "frontent",
            "backend",
            CallStep::Caller,
            "no proxy, workload or service",
            "Did you mean frontend?",
        ),
        ("frontend", "backent", CallStep::Name, "no service", "Did you mean backend?"),
        ("frontend", "backend:80", CallStep::Name, "no port 80, only 8080", "backend:8080"),
        (
            "frontend",
            "http://backend.svc.mesh.local",
            CallStep::Name,
            "no port 80",
            "backend.svc.mesh.local:8080",
        ),
        ("frontend", "example.com", CallStep::Name, "no service", "MeshExternalService"),
        ("frontend", "127.0.0.1:9", CallStep::Name, "no outbound at 127.0.0.1:9", ""),
    ] {
        ends(&mesh.why(caller, service), step, message, advice);
    }
    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshService, "backend-east");
    ends(
        &mesh.why("frontend", "backend.svc.mesh.local"),
        CallStep::Name,
        "no service",
        "Call backend.svc.west.mesh.local",
    );
}

#[test]
fn caller_must_be_connected_and_have_an_outbound() {
    let mesh = Mesh::new();
    mesh.offline("frontend-1");
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Caller,
        "not connected",
        "describe proxy frontend-1",
    );
    mesh.frontend(json!({}));
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Outbound,
        "no outbound",
        "Add an outbound",
    );
    let refs = json!([{"kind": "MeshService", "name": "other"}]);
    mesh.frontend(json!({"transparentProxying": {"redirectPortOutbound": 15001, "reachableBackends": {"refs": refs}}}));
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Outbound,
        "does not list it",
        "reachableBackends",
    );
    let west = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}, "port": 8080});
    mesh.frontend(json!({"outbound": [{"port": 10001, "backendRef": west}]}));
    for service in ["backend", "localhost:10001"] {
        let explanation = mesh.why("frontend", service);
        assert!(problems(&explanation).is_empty(), "{:#?}", explanation.steps);
        assert!(
            explanation.steps[1].message.contains("zone west"),
            "the one that it calls: {:?}",
            explanation.steps[1]
        );
    }
}

#[test]
fn caller_needs_an_identity_if_the_server_requires_mtls() {
    let mut mesh = Mesh::new();
    let plain = json!({"subscriptions": [{"connectTime": EARLIER}]});
    mesh.observe(Kind::DataplaneInsight, "frontend-1", Labels::new(), plain.clone());
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Identity,
        "has issued no certificate",
        "meshidentities",
    );
    mesh.delete(Kind::MeshTrust, "trust-east");
    mesh.observe(Kind::DataplaneInsight, "backend-east", Labels::new(), plain.clone());
    let never_issued = mesh.why("frontend", "backend");
    ends(
        &never_issued,
        CallStep::Permission,
        "refuses every connection",
        "Let a MeshIdentity select it",
    );
    mesh.delete(Kind::MeshIdentity, "identity");
    let explanation = mesh.why("frontend", "backend");
    assert!(problems(&explanation).is_empty(), "all is in plain text: {:#?}", explanation.steps);
    let elsewhere = mesh.why("frontend", "backend-west");
    ends(&elsewhere, CallStep::Identity, "has no identity", "Make a MeshIdentity");
    let example = problems(&elsewhere)[0].example.as_ref().unwrap();
    Kind::MeshIdentity.written(&example["spec"]).unwrap();

    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshTrust, "trust-west");
    ends(
        &mesh.why("frontend", "backend-west"),
        CallStep::Identity,
        "no MeshTrust for the trust domain default.west.mesh.local",
        "",
    );
    assert!(problems(&mesh.why("frontend", "backend")).is_empty());
}

#[test]
fn cross_zone_call_needs_an_ingress_and_a_ready_proxy() {
    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshZoneAddress, "ingress-west");
    ends(
        &mesh.why("frontend", "backend-west"),
        CallStep::Gateway,
        "no ingress",
        "zone-ingress run",
    );
    assert!(problems(&mesh.why("frontend", "backend")).is_empty());

    mesh.offline("backend-east");
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Proxies,
        "No proxy of MeshService backend of zone east is connected",
        "describe proxy",
    );
    let not_ready = json!({"address": "192.0.2.1", "inbound": [{"port": 8080, "name": "http", "state": "NotReady"}]});
    mesh.proxy("backend-east", labels("east", &[("kuma.io/workload", "backend")]), not_ready);
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Port,
        "not ready at backend-east",
        "Start the application",
    );
    mesh.observed
        .apply(NOW, [ObservedStateChange::Delete(key(Kind::Dataplane, "backend-east"))]);
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Proxies,
        "has no proxy",
        "kuma.io/workload=backend",
    );
}

#[test]
fn denial_names_its_permission_or_suggests_a_missing_one() {
    let mut mesh = Mesh::new();
    mesh.store(Kind::MeshTrafficPermission, "nobody", Labels::new(), permission("deny", FRONTEND));
    ends(
        &mesh.why("frontend", "backend"),
        CallStep::Permission,
        "MeshTrafficPermission nobody denies",
        "edit meshtrafficpermission nobody",
    );
    mesh.delete(Kind::MeshTrafficPermission, "nobody");
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    let explanation = mesh.why("frontend", "backend");
    ends(&explanation, CallStep::Permission, FRONTEND, "Apply one");
    // Applying the example policy from the finding must fix the call, and must allow no other calls.
    let example = problems(&explanation)[0].example.clone().unwrap();
    let written = Kind::MeshTrafficPermission.written(&example["spec"]).unwrap();
    mesh.store(Kind::MeshTrafficPermission, "example", Labels::new(), written.spec);
    assert!(problems(&mesh.why("frontend", "backend")).is_empty());
    ends(&mesh.why("backend-west", "backend-east"), CallStep::Outbound, "no outbound", "");
}

#[test]
fn external_service_needs_an_egress_that_allows_the_caller() {
    let mut mesh = Mesh::new();
    let api = json!({"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": "api.example.com", "port": 443}]});
    mesh.store(
        Kind::MeshExternalService,
        "api",
        Labels::from([("kuma.io/origin".into(), "global".into())]),
        api,
    );
    ends(
        &mesh.why("frontend", "api.extsvc.mesh.local"),
        CallStep::Gateway,
        "Zone east has no egress",
        "--egress-port",
    );
    let listener = json!({"address": "192.0.2.3", "listeners": [{"type": "ZoneEgress", "port": 10002, "name": "egress"}]});
    mesh.proxy("egress-1", labels("east", &[("kuma.io/workload", "egress")]), listener);
    assert!(
        problems(&mesh.why("frontend", "api")).is_empty(),
        "{:#?}",
        mesh.why("frontend", "api").steps
    );
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    let explanation = mesh.why("frontend", "api");
    ends(&explanation, CallStep::Permission, "No MeshTrafficPermission", "");
    let example = problems(&explanation)[0].example.clone().unwrap();
    assert_eq!(example["spec"]["targetRef"]["labels"], json!({"kuma.io/workload": "egress"}));
    mesh.store(Kind::MeshTrafficPermission, "example", Labels::new(), example["spec"].clone());
    assert!(problems(&mesh.why("frontend", "api")).is_empty());
}

#[test]
fn unknown_state_is_not_reported_as_a_failure() {
    let mesh = Mesh::new();
    let mut left = insight();
    left["subscriptions"][0]["disconnectTime"] = json!(EARLIER);
    mesh.observe(Kind::DataplaneInsight, "backend-west", Labels::new(), left);
    mesh.observe(
        Kind::ZoneInsight,
        "west",
        Labels::new(),
        json!({"subscriptions": [{"connectTime": EARLIER, "disconnectTime": EARLIER}]}),
    );
    let away = mesh.why("frontend", "backend-west");
    assert_eq!(
        problems(&away).iter().map(|f| (f.step, f.verdict)).collect::<Vec<_>>(),
        [(CallStep::Proxies, CheckStatus::Unknown)],
        "{:#?}",
        away.steps
    );
    // A zone control plane knows only its own proxies.
    let in_zone = mesh.at(Some("east"), "frontend", "backend-west");
    assert_eq!(
        problems(&in_zone).iter().map(|f| f.verdict).collect::<Vec<_>>(),
        [CheckStatus::Unknown],
        "{:#?}",
        in_zone.steps
    );
    assert!(serde_json::to_value(in_zone.answer()).unwrap()["works"] == true);
}

#[test]
fn path_limited_permission_is_reported_and_checked_against_the_path() {
    let mut mesh = Mesh::new();
    let mut spec = permission("allow", FRONTEND);
    let lists = &mut spec["rules"][0]["default"];
    lists["allow"][0]["path"] = json!({"type": "Prefix", "value": "/api"});
    lists["deny"] = json!([{"path": {"type": "Exact", "value": "/api/keys"}}]);
    mesh.store(Kind::MeshTrafficPermission, "frontend", Labels::new(), spec);
    let without_path = mesh.why("frontend", "backend");
    let [limited] = problems(&without_path)[..] else {
        panic!("{:#?}", without_path.steps)
    };
    assert!(
        limited.verdict == CheckStatus::Warning
            && limited.message.contains("allows /api/*")
            && limited.message.contains("denies /api/keys")
    );
    let at = |path: &str| mesh.why("frontend", &format!("http://backend:8080{path}"));
    assert!(problems(&at("/api/cart?a=1")).is_empty());
    ends(&at("/apis"), CallStep::Permission, "at /apis", "Apply one");
    ends(&at("/api/KEYS/"), CallStep::Permission, "MeshTrafficPermission frontend denies", "");
}

#[test]
fn caller_without_a_sidecar_gets_in_only_where_the_port_is_permissive() {
    let mut mesh = Mesh::new();
    ends(
        &mesh.why("outside", "backend"),
        CallStep::Permission,
        "outside has none",
        "Permissive",
    );
    ends(
        &mesh.why("outside", "backent"),
        CallStep::Name,
        "no service",
        "Did you mean backend?",
    );
    let spec =
        json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/zone": "west"}}, "rules": [{"default": {"mode": "Permissive"}}]});
    mesh.store(Kind::MeshTLS, "open", Labels::new(), spec);
    let (both, west) = (mesh.why("outside", "backend"), mesh.why("outside", "backend.svc.west.mesh.local"));
    assert!(both.answer().headline.contains("may fail: Calls to zone east fail"), "{both:#?}");
    for one in [&west, &mesh.why("outside", "kri_msvc_default_west__backend_http")] {
        assert!(problems(one).is_empty(), "{one:#?}");
    }
    let edge = west.ends.unwrap().edge;
    assert!(edge.from == ursa_traffic::CallingWorkload::outside("west") && both.ends.unwrap().includes(&edge));
}
