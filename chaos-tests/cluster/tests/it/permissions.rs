//! Identities and permissions decide who may call a Pod.
use serde_json::Value;
use ursa_test_kit::cluster::KubeTestCluster;

use crate::shop::{self, response};

/// Permits all callers to the Pods that `$TARGET` selects, as far as the policy's namespace may decide.
const PERMISSION: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: $POLICY, labels: { kuma.io/mesh: $MESH } }
spec:
  targetRef: $TARGET
  rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: 'spiffe://$TRUST_DOMAIN' } }] } }]";

/// Returns a permission for everybody to call the Pods with this label `app`. It has the same name.
pub fn permission_to(app: &str) -> String {
    let target = format!("{{ kind: Dataplane, labels: {{ app: {app} }} }}");
    PERMISSION.replace("$POLICY", app).replace("$TARGET", &target)
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn mtls_call_needs_a_permission_in_the_pods_namespace() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("permit").await;
    let (other, shop) = (mesh.namespace("other").await, mesh.namespace("permit").await);
    let pods = shop::start(&shop, 1).await;
    mesh.enable_identities().await;
    response(&shop, "http://web/").prints("HTTP/1.1 403").await;

    // The port for probes leads to the application only for the paths of its probes.
    let past_the_sidecar = format!(
        "wget -q -O- http://{}/8080/index.html",
        shop::socket(shop::address(&pods[0]), 15007)
    );
    shop.exec("client", &past_the_sidecar).refused("404 Not Found").await;

    shop.apply(&permission_to("web")).run().await;
    shop::all_answer(&shop).await;

    // This permission changes nothing that a test could wait for. The deletion after it does: an Envoy that turns to 403 has both changes.
    other
        .apply(&PERMISSION.replace("$POLICY", "all").replace("$TARGET", "{ kind: Mesh }"))
        .run()
        .await;
    let has_both = |list: &Value| list["total"] == 2;
    cluster
        .zone()
        .await
        .wait_for(&mesh.path("/meshtrafficpermissions"), "the zone has both", has_both)
        .await;
    shop.kubectl("delete meshtrafficpermission web").run().await;
    response(&shop, "http://web/").prints("HTTP/1.1 403").await;

    shop.apply(&permission_to("web")).run().await;
    shop::all_answer(&shop).await;
    shop.kubectl("wait --for=condition=Ready meshtrafficpermission/web --timeout 5s")
        .prints("condition met")
        .await;
}
