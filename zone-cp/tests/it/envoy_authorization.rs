//! External authorization at real Envoys: by gRPC at a sidecar, and by HTTP at routes of a gateway. Needs `ENVOY_BIN`.

use axum::{Router, extract::Request, http::StatusCode, response::IntoResponse};
use envoy_types::ext_authz::v3::{
    CheckResponseExt, OkHttpResponseBuilder,
    pb::{Authorization, AuthorizationServer, CheckRequest, CheckResponse},
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tonic::Status;
use ursa_model::{Kind, labels};
use ursa_test_kit::{network, wait};

use crate::{
    envoy::{EnvoyHttpConnection, binary, get, wait_answer},
    envoy_config::OneZone,
    envoy_permissions::status,
    gateway::{GatewayFixture, proxies, rule, to, to_backend},
    support::spiffe_id,
};

/// An authorization service that allows `/mine` and names the caller, never answers for `/hang`, and denies the rest.
struct Judge;

#[tonic::async_trait]
impl Authorization for Judge {
    async fn check(&self, request: tonic::Request<CheckRequest>) -> Result<tonic::Response<CheckResponse>, Status> {
        let attributes = request.into_inner().attributes.unwrap();
        let mut allowed = OkHttpResponseBuilder::new();
        allowed.add_header("x-caller", attributes.source.unwrap().principal, None, false);
        let mut answer = CheckResponse::with_status(Status::ok(""));
        answer.set_http_response(allowed);
        Ok(tonic::Response::new(
            match attributes.request.unwrap().http.unwrap().path.as_str() {
                "/mine" => answer,
                "/hang" => std::future::pending().await,
                _ => CheckResponse::with_status(Status::permission_denied("no")),
            },
        ))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sidecar_calls_the_authorization_service_and_fails_closed() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    // The authorization service is the frontend's application, so the mesh-wide policy also selects
    // the service's own inbound.
    let judge = TcpListener::bind((it.a.frontend.as_str(), it.a.app_port)).await.unwrap();
    let server = tonic::transport::Server::builder().add_service(AuthorizationServer::new(Judge));
    tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(judge)));
    let mut networking = it
        .zone
        .view()
        .list(Kind::Dataplane)
        .find(|proxy| proxy.name() == "frontend-1")
        .unwrap()
        .spec
        .to_value()["networking"]
        .take();
    networking["inbound"][0]["protocol"] = "grpc".into();
    it.zone.put_dataplane("frontend-1", "frontend", networking);
    let service = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "frontend"}});
    let mut auth = json!({"backendRef": service, "protocol": "GRPC", "responseHeaders": ["x-caller", "x-role"]});
    let policy = |auth: &Value| json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local/"}}], "externalAuth": auth}}]});
    it.zone.put_policy(Kind::MeshTrafficPermission, "judge", policy(&auth));
    let warnings = it.push_with_warnings().await.join("\n");
    assert!(
        warnings.contains("does not exist, so requests get 503") && warnings.contains("inbound sql refuses every connection"),
        "{warnings}"
    );
    wait_answer("the missing service closes", &it.http, "/mine", &[], |answer| answer.status == 503).await;

    let ports = json!([{"port": it.a.frontend_inbound, "appProtocol": "grpc"}]);
    it.zone
        .put_service("frontend", "east", ports, &[spiffe_id("east", "frontend")], true);
    assert_eq!(it.push_with_warnings().await.len(), 1);
    let forged = [("x-caller", "boss"), ("x-role", "boss"), ("x_role", "boss")];
    let answer = wait_answer("the judge allows", &it.http, "/mine", &forged, |answer| answer.status == 200).await;
    assert_eq!(answer.json()["headers"]["x-caller"], spiffe_id("east", "frontend"));
    assert!(!answer.body.contains("boss"), "{answer:?}");
    assert_eq!(status(&it.http, "GET /other").await, 403);

    auth["timeout"] = "100ms".into();
    for (fails_open, wanted) in [(true, 200), (false, 503)] {
        auth["failOpen"] = fails_open.into();
        it.zone.put_policy(Kind::MeshTrafficPermission, "judge", policy(&auth));
        it.push_with_warnings().await;
        wait_answer("the judge is too slow", &it.http, "/hang", &[], |answer| answer.status == wanted).await;
    }
}

/// Serves an HTTP authorization service under `/check`. The service allows the token `good`. Its response describes the check request that
/// it received, and Envoy forwards that description to the application.
pub(crate) async fn serve_http_judge(ip: &str) -> Value {
    let judge = async |request: Request| {
        let (request, body) = request.into_parts();
        let body = axum::body::to_bytes(body, 1024).await.unwrap();
        let header = |name: &str| request.headers.get(name).map_or("", |value| value.to_str().unwrap());
        let told = format!(
            "{} {} {} {} {}",
            request.method,
            request.uri,
            header("x-forwarded-uri"),
            header("x-real-ip") == "1.2.3.4",
            body.len()
        );
        let content_type = ("x-type", format!("{:?}", Vec::from_iter(request.headers.get_all("content-type"))));
        match header("authorization") {
            "good" => ([("x-told", told), content_type, ("set-cookie", "renewed=1".into())], "a body").into_response(),
            _ => (StatusCode::FOUND, [("location", "https://login.test/")]).into_response(),
        }
    };
    let port = network::next_port();
    let listener = TcpListener::bind((ip, port)).await.unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(judge)).await });
    json!({"name": "judge", "endpoints": [{"address": ip, "port": port}]})
}

/// Builds a route rule that forwards a request to the backend only if the authorization service `judge` allows it.
pub(crate) fn judged(mut auth: Value) -> Value {
    auth["backendRef"] = json!({"kind": "GatewayBackend", "sectionName": "judge"});
    auth["protocol"] = "HTTP".into();
    let mut conf = to_backend();
    conf["filters"] = json!([{"type": "ExternalAuth", "externalAuth": auth}]);
    conf
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_route_calls_an_http_authorization_service() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let (at, listeners) = (
        it.at(it.ports[0]),
        json!([{"name": "http", "port": it.ports[0], "protocol": "HTTP"}]),
    );
    let judge = serve_http_judge(&it.a.backend_west).await;
    it.zone.put_gateway(json!({"listeners": listeners, "backends": [judge]}));
    let rules = json!([
        rule("/", to_backend()),
        rule("/admin", judged(json!({"pathPrefix": "/check/", "responseHeaders": ["x-told"]}))),
        rule("/upload", judged(json!({"responseHeaders": ["*"], "maxBodyBytes": 8}))),
    ]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
    let deny = json!({"targetRef": proxies(), "rules": [{"default": {"deny": [{"method": "TRACE"}, {"method": "DELETE"}]}}]});
    it.zone.put_policy(Kind::MeshTrafficPermission, "edge-only", deny);
    assert_eq!(it.push().await, Vec::<String>::new());
    wait::until("the gateway answers", async || status(&at, "GET /").await == 200).await;

    let refused = get(&at, "/admin", &[]).await.unwrap();
    assert_eq!((refused.status, refused.header("location")), (302, "https://login.test/"));
    for (request, wanted) in [
        ("GET //admin", 302),
        ("GET /a/..%2Fadmin", 400),
        ("GET /;a/admin", 400),
        ("DELETE /", 403),
    ] {
        assert_eq!(status(&at, request).await, wanted, "{request}");
    }
    let headers = [
        ("authorization", "good"),
        ("x-told", "forged"),
        ("x-forwarded-uri", "/public"),
        ("x-real-ip", "1.2.3.4"),
    ];
    let answer = get(&at, "/admin?a", &headers).await.unwrap();
    assert_eq!(answer.json()["headers"]["x-told"], "GET /check/admin?a /admin?a false 0");
    assert_eq!(answer.header("set-cookie"), "renewed=1");

    let upload = async |body: &[u8]| {
        EnvoyHttpConnection::new(TcpStream::connect(&at).await.unwrap())
            .send("POST", "/upload", &headers, body)
            .await
            .unwrap()
    };
    let seen = upload(b"123").await.json()["headers"].take();
    assert_eq!(
        [&seen["x-told"], &seen["content-length"], &seen["content-type"]],
        [&json!("POST /upload /upload false 3"), &json!("3"), &Value::Null]
    );
    assert_eq!(upload(b"123456789").await.status, 413);
    assert_eq!(seen["x-type"], "[]");
    for (sent, checked) in [("text/plain", "text/plain"), ("application/grpc+proto", "application/octet-stream")] {
        let answer = get(&at, "/upload", &[headers[0], ("content-type", sent)]).await.unwrap();
        let seen = answer.json()["headers"].take();
        assert_eq!([&seen["content-type"], &seen["x-type"]], [sent, &format!("[{checked:?}]")]);
    }

    // Envoy's own error response to a gRPC request has the status 200, which must not count as the service's consent.
    let dead = json!({"name": "judge", "endpoints": [{"address": it.a.backend_west, "port": network::next_port()}]});
    it.zone.put_gateway(json!({"listeners": listeners, "backends": [dead]}));
    it.push().await;
    wait_answer("the dead service closes", &at, "/admin", &headers, |answer| answer.status == 503).await;
    let as_grpc = get(&at, "/admin", &[("content-type", "application/grpc")]).await.unwrap();
    assert_eq!((as_grpc.header("grpc-status"), as_grpc.body.as_str()), ("14", ""), "{as_grpc:?}");

    it.zone.put_gateway(json!({"listeners": listeners}));
    assert!(it.push().await.iter().any(|warning| warning.ends_with("so requests get 503")));
    wait_answer("the missing service closes", &at, "/admin", &headers, |answer| answer.status == 503).await;
    assert_eq!(status(&at, "GET /").await, 200);
}
