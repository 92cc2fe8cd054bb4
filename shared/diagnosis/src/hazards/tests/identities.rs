//! Tests the hazards of identities: proxies that have none, and proxies that share one.

use super::*;

fn identity(selector: &[(&str, &str)], path: Option<&str>) -> Value {
    let provider = json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true}});
    let mut spec = json!({"selector": {"dataplane": {"matchLabels": plain(selector)}}, "provider": provider});
    if let Some(path) = path {
        spec["spiffeID"] = json!({"path": path});
    }
    spec
}

#[test]
fn permissions_without_a_mesh_identity_get_a_warning() {
    let mut mesh = mesh(&[]);
    let idle = |mesh: &Mesh| {
        Vec::from_iter(
            checked(mesh, "plain-text")
                .into_iter()
                .filter(|line| line.contains("MeshTrafficPermissions")),
        )
    };
    none(&idle(&mesh));
    mesh.delete(Kind::MeshIdentity, "identity");
    one(&idle(&mesh), &["Warning: ", "but no MeshIdentity, so"]);
    mesh.store(Kind::MeshTrafficPermission, "frontend", Labels::new(), permission("deny", FRONTEND));
    one(&idle(&mesh), &["Failed: ", "but no MeshIdentity, so"]);
    let by_path = json!({"rules": [{"default": {"deny": [{"path": {"type": "Prefix", "value": "/admin"}}]}}]});
    mesh.store(Kind::MeshTrafficPermission, "frontend", Labels::new(), by_path);
    none(&idle(&mesh));
}

#[test]
fn port_without_a_certificate_fails_the_check_unless_it_is_permissive() {
    let mut mesh = mesh(&[]);
    let closed = |mesh: &Mesh| Vec::from_iter(checked(mesh, "plain-text").into_iter().filter(|line| line.contains("refuse every")));
    none(&closed(&mesh));
    mesh.store(Kind::MeshIdentity, "identity", labels("east", &[]), identity(&[], None));
    one(&closed(&mesh), &["Failed: ", "of backend in west"]);
    let permissive = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    mesh.store(Kind::MeshTLS, "open", Labels::new(), permissive);
    none(&closed(&mesh));
}

#[test]
fn write_that_removes_identities_gets_a_warning() {
    let mut mesh = mesh(&[]);
    mesh.store(
        Kind::MeshTrafficPermission,
        "frontend",
        Labels::new(),
        of_workload("backend", json!({"allow": [{"method": "GET"}]})),
    );
    let key = |name: &str| ResourceKey::new(Kind::MeshIdentity, "default", name).unwrap();
    let put = |name: &str, selector: &[(&str, &str)]| {
        WriteOp::Put(PutOp {
            key: key(name),
            labels: Labels::new(),
            spec: identity(selector, None),
            status: None,
            owner: None,
            expect: Default::default(),
        })
    };
    let told = |ops: &[WriteOp]| lines(of_changes(ops, &mesh.catalog()));
    let delete = WriteOp::delete(key("identity"));
    one(
        &told(std::slice::from_ref(&delete)),
        &["leaves mesh default without a MeshIdentity", "`ursactl rollback`"],
    );
    one(
        &told(&[put("identity", &[("kuma.io/workload", "backend")])]),
        &["without a MeshIdentity: frontend in east. They"],
    );
    one(
        &told(&[put("identity", &[("kuma.io/workload", "frontend")])]),
        &["of backend in east", "They refuse every connection"],
    );
    none(&told(&[put("next", &[]), delete.clone()]));
    none(&told(&[delete, WriteOp::delete(ResourceKey::mesh_itself("default").unwrap())]));
}

#[test]
fn spiffe_template_shared_across_namespaces_gets_a_warning() {
    let mut mesh = mesh(&[]);
    let by_workload = Some("/workload/{{ .Workload }}");
    let told = |mesh: &mut Mesh, spec: Value| write(mesh, Kind::MeshIdentity, "identity", Labels::new(), spec);
    none(&told(&mut mesh, identity(&[], by_workload)));
    let pod = labels("east", &[("kuma.io/env", "kubernetes"), (K8S_NAMESPACE, "shop")]);
    mesh.proxy("client", pod, json!({"address": "10.1.0.4"}));
    let shared = ["Warning: ", "can give Pods of different namespaces the same ID"];
    one(&checked(&mesh, "spiffe-ids"), &shared);
    for path in [
        "/sa/{{ .ServiceAccount }}",
        "/{{ label \"team\" }}",
        "/{{ .Namespace }}-{{ .Workload }}",
        "/{{ .Workload }}{{ .Namespace }}",
    ] {
        one(&told(&mut mesh, identity(&[], Some(path))), &shared);
    }
    for path in [
        None,
        Some("/{{ .Namespace }}/{{ .Workload }}"),
        Some("/{{ label \"k8s.kuma.io/namespace\" }}"),
    ] {
        none(&told(&mut mesh, identity(&[], path)));
    }
    none(&told(&mut mesh, identity(&[(K8S_NAMESPACE, "shop")], by_workload)));
    mesh.store(
        Kind::MeshIdentity,
        "pods",
        Labels::new(),
        identity(&[("kuma.io/env", "kubernetes")], None),
    );
    none(&told(&mut mesh, identity(&[], by_workload)));
}

#[test]
fn port_without_a_certificate_stops_the_upgrade_until_its_command_is_run() {
    let mut mesh = mesh(&[]);
    assert_eq!(closing_ports(&mesh.catalog()).len(), 0);
    let uncertified = json!({"subscriptions": [{"connectTime": "2026-12-01T00:00:00Z"}]});
    mesh.observe(Kind::DataplaneInsight, "backend-west", Labels::new(), uncertified);
    let [port] = Vec::from_iter(closing_ports(&mesh.catalog())).try_into().unwrap();
    assert_eq!(port.port, "port 8080 (http) of backend in west");
    let offered: Value = serde_json::from_str(port.command.split('\'').nth(1).unwrap()).unwrap();
    mesh.store(Kind::MeshTLS, "offered", Labels::new(), offered["spec"].clone());
    assert_eq!(closing_ports(&mesh.catalog()).len(), 0);
}

#[test]
fn port_that_only_its_neighbours_have_opened_stops_the_upgrade_until_it_has_a_mode() {
    for mode in ["Permissive", "Strict"] {
        let mut mesh = mesh(&[]);
        let labels = plain(&[
            ("kuma.io/managed-by", "k8s-controller"),
            ("kuma.io/workload", "default"),
            ("ursa.io/workload-name", "shop"),
            ("kuma.io/zone", "west"),
        ]);
        let inbounds = json!([{"port": 8080, "name": "web"}, {"port": 9100, "name": "metrics", "state": "Ignored"}]);
        mesh.proxy("shop", labels, json!({"address": "10.0.0.9", "inbound": inbounds}));
        assert_eq!(closing_ports(&mesh.catalog()).len(), 0);
        let target = json!({"kind": "Dataplane", "sectionName": "web"});
        let outside = json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]});
        mesh.store(Kind::MeshTLS, "outside", Labels::new(), outside);
        let [port] = Vec::from_iter(closing_ports(&mesh.catalog())).try_into().unwrap();
        assert!(port.port.starts_with("port 9100 "), "{port:?}");
        let offered: Value = serde_json::from_str(port.command.replace("Permissive", mode).split('\'').nth(1).unwrap()).unwrap();
        assert_eq!(
            offered["spec"]["targetRef"]["labels"]["ursa.io/workload-name"], "shop",
            "it opens no other workload"
        );
        mesh.store(Kind::MeshTLS, "offered", Labels::new(), offered["spec"].clone());
        assert_eq!(closing_ports(&mesh.catalog()).len(), 0);
    }
}

#[test]
fn permission_that_closes_a_port_without_a_certificate_gets_a_warning() {
    let mut mesh = mesh(&[]);
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    let write = [WriteOp::Put(PutOp {
        key: ResourceKey::new(Kind::MeshTrafficPermission, "default", "new").unwrap(),
        labels: Labels::new(),
        spec: of_workload("backend", json!({"allow": [{"method": "GET"}]})),
        status: None,
        owner: None,
        expect: Default::default(),
    })];
    none(&lines(of_changes(&write, &mesh.catalog())));
    mesh.store(
        Kind::MeshIdentity,
        "identity",
        Labels::new(),
        identity(&[("kuma.io/workload", "frontend")], None),
    );
    one(
        &lines(of_changes(&write, &mesh.catalog())),
        &["of backend in west", "They refuse every connection"],
    );
}
