//! Tests the OpenAPI document: it lists every route, each listed route responds, and its examples can be written.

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

/// Scans the source files, and returns the path patterns of all routes that they register.
fn routes_in_sources() -> BTreeSet<String> {
    let crates = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let mut files = vec![
        std::path::PathBuf::from(crates).join("rest/src/routes"),
        std::path::PathBuf::from(crates).join("plane/src"),
    ];
    let mut found = BTreeSet::new();
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(path).unwrap();
        let text = text.split("#[cfg(test)]").next().unwrap();
        for route in text.split(".route(").skip(1) {
            let route = route.trim_start().trim_start_matches("&format!(");
            let Some((path, _)) = route.strip_prefix('"').and_then(|route| route.split_once('"')) else {
                continue;
            };
            let path = path
                .replace("{proxy}", "/meshes/{mesh}/dataplanes/{name}")
                .replace("{{", "{")
                .replace("}}", "}");
            found.insert(path);
        }
    }
    found
}

#[tokio::test]
async fn every_route_is_described() {
    let document = description(&Server::global().await).await;
    let described: BTreeSet<String> = operations(&document).map(|(path, ..)| path.to_owned()).collect();
    let is_made_of_kinds = |path: &String| path.contains("{item}") || path.contains("{collection}");
    let missing: Vec<String> = routes_in_sources()
        .into_iter()
        .filter(|path| !is_made_of_kinds(path) && !described.contains(path))
        .collect();
    assert_eq!(missing, Vec::<String>::new());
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
async fn what_is_described_is_there() {
    for server in [Server::global().await, Server::zone().await] {
        let document = description(&server).await;
        // Skip the cluster routes, because this test server does not have them.
        let elsewhere = ["/cluster", "/encryption", "/held-removals"];
        for (path, method, _) in operations(&document).filter(|(path, ..)| !elsewhere.iter().any(|part| path.starts_with(part))) {
            let real = path.replace("{mesh}", "default").replace("{question}", "stats");
            let real = real
                .split('/')
                .map(|part| if part.starts_with('{') { "x" } else { part })
                .collect::<Vec<_>>()
                .join("/");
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
async fn the_examples_can_be_written() {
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
