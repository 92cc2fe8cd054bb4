//! Writes and reads MeshTimeouts, the policy with which tests follow a change between the cluster and the control planes.
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use ursa_test_kit::cluster::{AdminRestClient, KubeTestMesh, TestCommand, TestNamespace, wait_for_list};

/// Returns the `kubectl apply` of the policy `slow`. `field` is `default`, unless the test wants a typo.
pub fn apply(shop: &TestNamespace<'_>, field: &str, idle: &str) -> TestCommand {
    let policy = "
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: { name: slow, labels: { kuma.io/mesh: $MESH } }
spec: { to: [{ targetRef: { kind: Mesh }, $FIELD: { idleTimeout: $IDLE } }] }";
    shop.apply(&policy.replace("$FIELD", field).replace("$IDLE", idle))
}

/// Writes a policy through the REST API.
pub async fn put(rest: &AdminRestClient, mesh: &KubeTestMesh<'_>, name: &str, idle: &str) {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]});
    let policy = json!({"type": "MeshTimeout", "mesh": mesh.name, "name": name, "spec": spec});
    rest.put(&mesh.path(&format!("/meshtimeouts/{name}")), &policy).await;
}

/// Waits until a control plane has `count` policies whose names begin with `prefix`, and all of them have this idle timeout.
pub async fn wait_at(rest: &AdminRestClient, mesh: &KubeTestMesh<'_>, prefix: &str, count: usize, idle: &str) {
    let accept = |list: &Value| {
        let policies = list["items"].as_array().unwrap().iter();
        let named = policies.filter(|policy| policy["name"].as_str().unwrap().starts_with(prefix));
        Vec::from_iter(named.map(idle_timeout)) == vec![idle; count]
    };
    let what = format!("{count} policies {prefix}* have {idle}");
    rest.wait_for(&mesh.path("/meshtimeouts"), &what, accept).await;
}

/// Waits as [`wait_at`] does for the objects in the zone's namespace, and returns their names.
pub async fn wait_in_cluster(mesh: &KubeTestMesh<'_>, prefix: &str, count: usize, idle: &str) -> Vec<String> {
    let api = mesh.system().custom("kuma.io/v1alpha1", "MeshTimeout");
    let is_named = |policy: &&DynamicObject| policy.name_any().starts_with(prefix);
    let accept =
        |all: &[DynamicObject]| Vec::from_iter(all.iter().filter(is_named).map(|policy| idle_timeout(&policy.data))) == vec![idle; count];
    let (selector, what) = (
        format!("kuma.io/mesh={}", mesh.name),
        format!("{count} objects {prefix}* have {idle}"),
    );
    let all = wait_for_list(&api, &selector, &what, accept).await;
    all.iter().filter(is_named).map(ResourceExt::name_any).collect()
}

fn idle_timeout(policy: &Value) -> &str {
    policy["spec"]["to"][0]["default"]["idleTimeout"].as_str().unwrap_or("none")
}
