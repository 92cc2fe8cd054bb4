//! Tests the hazards of identities: proxies that have none, and proxies that share one.

use super::*;

fn identity(selector: &[(&str, &str)], path: Option<&str>) -> Value {
    let mut spec = json!({"selector": {"dataplane": {"matchLabels": plain(selector)}}});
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
    mesh.store(Kind::MeshIdentity, "identity", labels("east", &[]), identity(&[], None));
    one(
        &idle(&mesh),
        &["Warning: Mesh default has MeshTrafficPermissions, but no MeshIdentity in west, so"],
    );
    mesh.store(
        Kind::MeshTrafficPermission,
        "frontend",
        labels("east", &[]),
        permission("allow", FRONTEND),
    );
    none(&idle(&mesh));
    mesh.delete(Kind::MeshIdentity, "identity");
    one(&idle(&mesh), &["but no MeshIdentity, so"]);
    let by_path = json!({"rules": [{"default": {"deny": [{"path": {"type": "Prefix", "value": "/admin"}}]}}]});
    mesh.store(Kind::MeshTrafficPermission, "frontend", Labels::new(), by_path);
    none(&idle(&mesh));
}

#[test]
fn write_that_removes_identities_gets_a_warning() {
    let mesh = mesh(&[]);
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
