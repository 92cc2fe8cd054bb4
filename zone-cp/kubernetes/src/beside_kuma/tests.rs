use std::{convert::Infallible, sync::Arc};

use axum::http::{Request, Response};
use kube::client::Body;
use parking_lot::Mutex;

use super::*;

const KUMA_2: &str = "Dataplane DataplaneInsight MeshGateway";
const KUMA_3: &str = "Dataplane DataplaneInsight";

/// Runs both steps in a cluster with these kinds of `kuma.io`, and these objects in the zone's namespace. Returns the result, and the
/// writes. The first attempt to copy the cluster's only Mesh fails.
async fn start(beside_kuma: bool, kinds: &'static str, objects: &[&'static str]) -> (Result<(), Refusal>, Vec<String>) {
    let (writes, objects) = (Arc::new(Mutex::new(Vec::<String>::new())), objects.to_vec());
    let noted = writes.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        let (path, mut writes) = (request.uri().path(), noted.lock());
        let name = path.rsplit('/').next().unwrap();
        let kind = |kind| json!({"kind": kind, "name": "meshes", "namespaced": kind != "MeshGateway", "singularName": "", "verbs": []});
        let list = |kinds: &'static str| json!({"groupVersion": "", "resources": Vec::from_iter(kinds.split(' ').map(kind))});
        let failure = |code: u16, reason: &str| (code, json!({"status": "Failure", "reason": reason, "code": code}));
        let (status, body) = match (request.method().as_str(), path) {
            ("GET", "/apis") => (
                200,
                json!({"groups": [{"name": "kuma.io", "versions": []}, {"name": "move.ursa.io", "versions": []}]}),
            ),
            ("GET", "/apis/kuma.io/v1alpha1") => (200, list(kinds)),
            ("GET", "/apis/move.ursa.io/v1alpha1") => (200, list("Mesh")),
            ("GET", "/apis/move.ursa.io/v1alpha1/meshes") => (200, json!({"metadata": {}, "items": [{"metadata": {"name": "shop"}}]})),
            ("GET", _) if name == MARKER && objects.contains(&COPYING) => (200, json!({"data": {COPYING: "true"}})),
            ("GET", _) if objects.contains(&name) || writes.iter().any(|write| write.ends_with(name)) => (200, json!({})),
            ("GET", _) => failure(404, "NotFound"),
            (method, _) => {
                writes.push(format!("{method} {}", path.strip_prefix("/apis/").unwrap_or(name)));
                if writes.len() == 2 {
                    failure(404, "NotFound")
                } else {
                    (200, json!({"metadata": {}}))
                }
            }
        };
        let response = Response::builder().status(status).body(Body::from(body.to_string().into_bytes()));
        std::future::ready(Ok::<_, Infallible>(response.unwrap()))
    });
    let (client, config) = (
        Client::new(service, "default"),
        Config {
            beside_kuma,
            ..Config::default()
        },
    );
    let mut result = Box::pin(admit(&client, &config)).await;
    if result.is_ok() {
        result = Box::pin(take_over(&client, &config)).await;
    }
    (result, writes.lock().clone())
}

#[tokio::test(start_paused = true)]
async fn start_beside_kuma_is_refused_only_if_harmful_and_writes_nothing() {
    let ca = authority::NAME;
    for (beside_kuma, kinds, objects, result) in [
        (false, KUMA_2, vec![], Err(Refusal::KumaIsInstalled)),
        (false, KUMA_3, vec![], Err(Refusal::KumaIsInstalled)),
        (false, "Dataplane MeshGateway MeshJWT", vec![], Err(Refusal::KumaIsInstalled)),
        (false, KUMA_2, vec![ca, MARKER], Err(Refusal::KumaIsInstalled)),
        (false, KUMA_2, vec![ca], Ok(())),
        (false, "Dataplane", vec![], Ok(())),
        (false, "Dataplane DataplaneInsight MeshJWT", vec![OF_KUMA], Ok(())),
        (true, KUMA_2, vec![OF_KUMA], Err(Refusal::NamespaceOfKuma)),
        (true, "MeshJWT", vec![ca], Err(Refusal::InUsualGroup)),
        (true, "MeshJWT", vec![ca, COPYING], Err(Refusal::InUsualGroup)),
        (true, "", vec![ca, MARKER], Ok(())),
    ] {
        assert_eq!(
            start(beside_kuma, kinds, &objects).await,
            (result, Vec::new()),
            "{kinds} {objects:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn migration_marker_stays_until_every_object_is_copied() {
    let (marked, copied) = (&*format!("PATCH {MARKER}"), "POST kuma.io/v1alpha1/meshes");
    assert_eq!(start(true, KUMA_2, &[]).await, (Ok(()), vec![marked.to_owned()]));
    let (result, writes) = start(false, "Dataplane MeshJWT", &[authority::NAME, MARKER]).await;
    assert_eq!(result, Ok(()));
    assert_eq!(writes, [marked, copied, marked, copied, &format!("DELETE {MARKER}")]);
}
