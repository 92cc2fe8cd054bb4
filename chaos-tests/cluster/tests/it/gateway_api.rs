//! Routes of the Gateway API whose parent is a Service.
use kube::api::DynamicObject;
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, TestNamespace, wait_for};

use crate::installation::deploy;
use crate::shop::{self, response, secure_mesh};

/// Installs the CRDs, unless the cluster has them. The zone runs already, so it must notice them.
pub async fn install_crds() {
    let find = TestCommand::new("kubectl get crd httproutes.gateway.networking.k8s.io --ignore-not-found");
    if find.run().await.is_empty() {
        // Unlike a client-side apply, this succeeds when two tests do it at once.
        TestCommand::new("kubectl apply --server-side -f")
            .arg(deploy("kubernetes/gateway-api.yaml"))
            .run()
            .await;
    }
}

/// Waits until the route has the condition `kind` for its parent, and that condition's `field` begins with `text`.
async fn wait_for_condition(shop: &TestNamespace<'_>, (route_kind, name): (&str, &str), kind: &str, field: &str, text: &str) {
    let accept = |route: &DynamicObject| {
        let mut conditions = route.data["status"]["parents"][0]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == kind && condition[field].as_str().is_some_and(|value| value.starts_with(text)))
    };
    let api = shop.custom("gateway.networking.k8s.io/v1", route_kind);
    wait_for(&api, name, &format!("the {field} of {kind} is {text}"), accept).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn route_is_followed_and_its_status_tells_of_a_missing_backend() {
    let cluster = KubeTestCluster::shared().await;
    install_crds().await;
    let shop = secure_mesh(&cluster, "route").await.namespace("route").await;
    shop::start(&shop, 1).await;
    let route = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: marked }
spec:
  parentRefs: [{ group: '', kind: Service, name: web }]
  rules:
    - filters: [{ type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: X-Route, value: marked }] } }]
      backendRefs: [{ name: $BACKEND, port: 80 }]";
    let marked = ("HTTPRoute", "marked");
    shop.apply(&route.replace("$BACKEND", "web")).run().await;
    response(&shop, "http://web/").prints("x-route: marked").await;
    wait_for_condition(&shop, marked, "Accepted", "reason", "Accepted").await;

    shop.apply(&route.replace("$BACKEND", "nobody")).run().await;
    wait_for_condition(&shop, marked, "ResolvedRefs", "reason", "BackendNotFound").await;
    response(&shop, "http://web/").prints("HTTP/1.1 500").await;
    shop.kubectl("delete httproute marked").run().await;
    shop::all_answer(&shop).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn rule_with_an_unsupported_filter_answers_500_and_the_other_rule_works() {
    let cluster = KubeTestCluster::shared().await;
    install_crds().await;
    let shop = secure_mesh(&cluster, "filter").await.namespace("filter").await;
    shop::start(&shop, 1).await;
    let route = "
apiVersion: gateway.networking.k8s.io/v1
kind: $KIND
metadata: { name: guarded }
spec:
  parentRefs: [{ group: '', kind: Service, name: web }]
  rules:
    - matches: [$MATCH]
      filters: [{ type: ExtensionRef, extensionRef: { group: example.com, kind: BasicAuth, name: admins } }]
    - backendRefs: [{ name: web, port: 80 }]";
    // Each kind has a path of its own, to which the application would answer 404.
    for (kind, matches) in [
        ("HTTPRoute", "{ path: { type: PathPrefix, value: /HTTPRoute } }"),
        ("GRPCRoute", "{ method: { service: GRPCRoute } }"),
    ] {
        shop.apply(&route.replace("$KIND", kind).replace("$MATCH", matches)).run().await;
        response(&shop, &format!("http://web/{kind}/Call")).prints("HTTP/1.1 500").await;
        assert_eq!(shop.exec("client", "wget -q -O- http://web/").run().await, "hello\n");
        wait_for_condition(&shop, (kind, "guarded"), "PartiallyInvalid", "message", "Dropped Rule").await;
        shop.kubectl(&format!("delete {kind} guarded")).run().await;
    }
}
