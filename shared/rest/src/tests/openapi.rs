//! Tests the declarations of routes: the OpenAPI document is complete, the declared rights are enforced, and the examples can be written.

use std::collections::BTreeSet;

use ursa_model::kind::ALL;

use super::*;

async fn description(server: &Server) -> Value {
    server.get("/openapi.json").await.is(200).json()
}

fn operations(document: &Value) -> impl Iterator<Item = (&str, &str, &Value)> {
    let paths = document["paths"].as_object().unwrap();
    paths.iter().flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (path.as_str(), method.as_str(), operation))
    })
}

/// Fills in the parameters of a path.
fn filled(path: &str) -> String {
    let path = path.replace("{mesh}", "default").replace("{question}", "stats");
    Vec::from_iter(path.split('/').map(|part| if part.starts_with('{') { "x" } else { part })).join("/")
}

#[tokio::test]
async fn write_returns_the_headers_that_it_declares() {
    let server = Server::global().await;
    let put = &description(&server).await["paths"]["/meshes/{name}"]["put"];
    assert!(
        put["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .any(|known| known["name"] == "If-Match")
    );
    let answer = server
        .put("/meshes/m?wait=1ms&waitForProxies=1ms", json!({"type": "Mesh", "name": "m"}))
        .await;
    let declared = put["responses"]["201"]["headers"].as_object().unwrap();
    assert_eq!(declared.keys().filter(|name| answer.headers.contains_key(*name)).count(), 3);
}

#[tokio::test]
async fn only_streams_and_raw_dumps_lack_a_schema() {
    for server in [Server::global().await, Server::zone().await] {
        let (document, mut untyped) = (description(&server).await, BTreeSet::new());
        for (path, method, operation) in operations(&document) {
            for response in operation["responses"].as_object().unwrap().values() {
                let mut content = response["content"].as_object().unwrap().clone();
                content.retain(|media, _| !["text/event-stream", "application/x-ndjson"].contains(&media.as_str()));
                assert!(!content.is_empty(), "{method} {path} declares no response");
                if content.values().any(|body| body["schema"] == json!({})) {
                    untyped.insert(path);
                }
            }
        }
        assert_eq!(
            untyped,
            ["/config", "/meshes/{mesh}/dataplanes/{name}/{question}", "/openapi.json"].into()
        );
    }
}

#[tokio::test]
async fn every_schema_has_a_name_of_its_own() {
    let document = description(&Server::global().await).await;
    let schemas = document["components"]["schemas"].as_object().unwrap();
    let numbered = Vec::from_iter(schemas.keys().filter(|name| name.ends_with(char::is_numeric)));
    assert!(
        numbered.is_empty(),
        "two types have one name; use `#[schemars(rename)]`: {numbered:?}"
    );
    // Requests and responses have separate generators, so a name that both use gets no number: the response's schema wins.
    let step = schemas["KeyRotation"]["properties"]["step"]["$ref"].as_str().unwrap();
    let steps = &schemas[step.rsplit('/').next().unwrap()];
    assert!(steps.to_string().contains("revokeOld"), "{steps}");
    for kind in crate::routing::served_kinds() {
        assert_eq!(schemas[kind.name()]["properties"]["type"]["const"], kind.name());
    }
    for reference in document.to_string().split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(schemas.contains_key(name), "{name} is missing");
    }
}

#[tokio::test]
async fn caller_without_a_token_or_role_is_denied_where_the_document_says_so() {
    for server in [Server::global().await, Server::zone().await] {
        // A rotation looks for its MeshIdentity first. The test beside the demo covers it.
        for (path, method, operation) in operations(&description(&server).await).filter(|(path, ..)| !path.ends_with("_rotation")) {
            let request = || {
                http::Request::builder()
                    .method(method.to_ascii_uppercase().as_str())
                    .uri(filled(path))
            };
            let status = async |request: http::request::Builder| {
                let response = server.router.clone().oneshot(request.body(axum::body::Body::empty()).unwrap());
                response.await.unwrap().status()
            };
            let is_public = operation["security"][0] == json!({});
            let of_nobody = status(request()).await;
            assert_eq!(of_nobody == 401, !is_public, "{method} {path}: {of_nobody}");
            let of_reader = status(request().header("authorization", server.reader())).await;
            let needs_role = operation["security"].is_array() && !is_public;
            assert_eq!(of_reader == 403, needs_role, "{method} {path}: {of_reader}");
        }
    }
}

#[tokio::test]
async fn added_route_is_checked_and_described_by_its_declaration() {
    let server = Server::global().await;
    let info = ServerInfo {
        hostname: String::new(),
        version: String::new(),
        instance_id: String::new(),
        based_on_kuma: None,
    };
    let api = ApiContext::new(
        ControlPlaneMode::Global,
        Arc::new(server.memory.clone()),
        info,
        Value::Null,
        PropagationLog::default(),
    );
    let handler = |_: crate::RequestContext| async { crate::ok(&true) };
    let more = crate::routes! { [tag: "More"]
        /// An open route
        GET "/open" => handler, Reader, query: [MESH];
        GET "/closed" => handler, Admin("it");
        GET "/forgetful" => handler, Admin("it"), authorizes_late: true;
    };
    let router = crate::router_with(api, more);
    let server = Server { router, ..server };
    for (path, status) in [("/open?mesh=a", 200), ("/open?zone=a", 400), ("/closed", 403), ("/forgetful", 500)] {
        let request = server.read(path).body(axum::body::Body::empty()).unwrap();
        assert_eq!(server.router.clone().oneshot(request).await.unwrap().status(), status, "{path}");
    }
    let open = &description(&server).await["paths"]["/open"]["get"];
    assert_eq!([&open["summary"], &open["parameters"][0]["name"]], ["An open route", "mesh"]);
    assert_eq!(open["responses"]["200"]["content"]["application/json"]["schema"]["type"], "boolean");
}

#[tokio::test]
async fn every_operation_has_an_id_and_texts() {
    let document = description(&Server::global().await).await;
    let mut ids = BTreeSet::new();
    for (path, method, operation) in operations(&document) {
        assert!(
            ids.insert(operation["operationId"].as_str().unwrap()),
            "{method} {path} has the id of another one"
        );
        assert!(!operation["summary"].as_str().unwrap().is_empty());
        for parameter in operation["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|parameter| parameter["in"] == "query")
        {
            assert_ne!(parameter["description"], "", "{method} {path}: {parameter}");
        }
    }
}

#[tokio::test]
async fn every_documented_operation_is_routed() {
    for server in [Server::global().await, Server::zone().await] {
        let document = description(&server).await;
        for (path, method, _) in operations(&document) {
            let real = filled(path);
            let method: Method = method.to_ascii_uppercase().parse().unwrap();
            let got = server.admin(method.clone(), &real, &Value::Null).await;
            let text = got.text();
            assert!(
                got.status != 405 && !text.contains("nothing at this path"),
                "{method} {real}: {text}"
            );
        }
    }
}

#[tokio::test]
async fn every_example_is_accepted_by_the_api() {
    let server = Server::global().await;
    let document = description(&server).await;
    let with_pem = ["MeshTrust"];
    for kind in ALL
        .iter()
        .filter(|kind| !kind.descriptor().internal && !with_pem.contains(&kind.name()))
    {
        let of_kind = |(path, method, operation): (&str, &str, &Value)| {
            (method == "put" && operation["tags"][0] == kind.name() && path.ends_with("/{name}"))
                .then(|| (path.to_owned(), operation.clone()))
        };
        let Some((path, operation)) = operations(&document).find_map(of_kind) else {
            continue;
        };
        let example = &operation["requestBody"]["content"]["application/json"]["example"];
        if *kind == Kind::Enrolment {
            continue;
        }
        assert!(example.is_object(), "{kind} has no example");
        let path = path
            .replace("{mesh}", "default")
            .replace("{name}", example["name"].as_str().unwrap());
        let got = server.put(&path, example.clone()).await;
        assert!(got.status.is_success(), "{path}: {}", got.text());
    }
}
