//! Tests changesets of several resources, and conditional writes.

use super::*;

async fn apply(server: &Server, query: &str, yaml: &str) -> Got {
    let request = Request::post(format!("/changesets{query}"))
        .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
        .header(header::CONTENT_TYPE, "application/yaml");
    server.send(request.body(Body::from(yaml.to_owned())).unwrap()).await
}

const BOTH: &str = "\
type: MeshTimeout
mesh: shop
name: slow
spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 20s}}]}
---
# The mesh comes later in the file, and is made first.
type: Mesh
name: shop
skipCreatingInitialPolicies: ['*']
";

#[tokio::test]
async fn changeset_commits_in_one_revision_or_previews_as_dry_run() {
    let server = Server::global().await;
    let before = server.memory.now().durable.revision();
    let shown = apply(&server, "?dryRun=true", BOTH).await.is(200).json();
    let names = |answer: &Value| -> Vec<String> {
        let changes = answer["changes"].as_array().unwrap();
        changes
            .iter()
            .map(|c| {
                format!(
                    "{} {}/{}",
                    c["operation"].as_str().unwrap(),
                    c["type"].as_str().unwrap(),
                    c["name"].as_str().unwrap()
                )
            })
            .collect()
    };
    let wanted = ["create Mesh/shop", "create MeshTimeout/slow"];
    assert!(wanted.iter().all(|name| names(&shown).contains(&(*name).to_owned())), "{shown}");
    assert_eq!(server.memory.now().durable.revision(), before, "a dry run changes nothing");

    let done = apply(&server, "", BOTH).await.is(200).json();
    assert_eq!(done["revision"], before + 1);
    assert!(wanted.iter().all(|name| names(&done).contains(&(*name).to_owned())), "{done}");
    server.get("/meshes/shop/meshtimeouts/slow").await.is(200);
    let again = apply(&server, "", BOTH).await.is(200).json();
    assert_eq!(again["changes"], json!([]));

    let gone = json!({"delete": [{"type": "Mesh", "name": "shop"}, {"type": "MeshTimeout", "mesh": "shop", "name": "slow"}, {"type": "Mesh", "name": "none"}]});
    let gone = server.post("/changesets", gone).await.is(200).json();
    assert!(gone["warnings"][0].as_str().unwrap().contains("none"), "{gone}");
    server.get("/meshes/shop").await.is(404);
}

#[tokio::test]
async fn one_invalid_document_rejects_the_changeset_and_all_errors_are_listed() {
    let server = Server::global().await;
    let mistakes = "\
type: Mesh
name: shop
---
type: MeshTimeout
name: a
spec: {to: [{targetRef: {kind: Mesh}, defualt: {}}]}
---
type: MeshTimeout
mesh: nowhere
name: b
---
type: MeshTimeot
name: c
---
type: ZoneInsight
name: d
---
name: e
---
type: Mesh
name: shop
";
    let refused = apply(&server, "", mistakes).await.is(400).json();
    let told: Vec<&str> = refused["invalid_parameters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["field"].as_str().unwrap())
        .collect();
    for field in [
        "MeshTimeout/default/a: spec.to[0].defualt",
        "MeshTimeout/nowhere/b",
        "MeshTimeot/c",
        "ZoneInsight/d",
        "/e",
        "Mesh/shop",
    ] {
        assert!(told.contains(&field), "{field} in {refused}");
    }
    server.get("/meshes/shop").await.is(404);
    apply(&server, "", "").await.is(400);
    apply(&server, "?dryrun=true", BOTH).await.is(400);
    let request = Request::post("/changesets").header(header::CONTENT_TYPE, "application/yaml");
    server.send(request.body(Body::from(BOTH)).unwrap()).await.is(401);
}

#[tokio::test]
async fn changeset_does_not_overwrite_a_concurrent_change() {
    let server = Server::global().await;
    let path = "/meshes/default/meshtrafficpermissions/one";
    let mut mine = a_permission("default", "one");
    server.put(path, mine.clone()).await.is(201);
    let read = server.get(path).await.is(200);
    let since = format!("?unchangedSince={}&history={}", read.revision(), read.header("ursa-history"));
    // A change of another resource must not make the `unchangedSince` condition fail.
    server
        .put("/meshes/default/meshtrafficpermissions/two", a_permission("default", "two"))
        .await
        .is(201);
    apply(&server, &format!("{since}&dryRun=true"), &mine.to_string()).await.is(200);
    mine["labels"] = json!({"team": "mine"});
    apply(&server, &since, &mine.to_string()).await.is(200);
    // A second client now writes an edit that is based on the same, now outdated, revision.
    let theirs = a_permission("default", "one").to_string();
    for query in [format!("{since}&dryRun=true"), since.clone()] {
        let refused = apply(&server, &query, &theirs).await.is(412).json();
        assert!(
            refused["detail"]
                .as_str()
                .unwrap()
                .contains("MeshTrafficPermission/default/one has changed"),
            "{refused}"
        );
    }
    assert_eq!(server.get(path).await.json()["labels"]["team"], "mine");
    server.delete(path).await.is(200);
    apply(&server, &since, &theirs).await.is(412);
    apply(&server, "?unchangedSince=x", &theirs).await.is(400);
    apply(&server, "?unchangedSince=1&history=77", &theirs).await.is(400);
}

#[tokio::test]
async fn retried_conditional_changeset_gets_its_first_response() {
    let server = Server::global().await;
    let since = server.get("/").await.revision();
    let ask = async |key: &str| {
        let request = Request::post(format!("/changesets?unchangedSince={since}"))
            .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
            .header(header::CONTENT_TYPE, "application/json")
            .header("idempotency-key", key);
        server
            .send(request.body(Body::from(a_permission("default", "one").to_string())).unwrap())
            .await
    };
    let first = ask("a").await.is(200).json();
    assert_eq!(ask("a").await.is(200).json()["revision"], first["revision"]);
    let other = ask("b").await.is(412).json();
    assert!(
        other["detail"].as_str().unwrap().contains("has changed since you read it"),
        "{other}"
    );
}

#[tokio::test]
async fn conditional_write_fails_on_a_stale_etag() {
    let server = Server::global().await;
    let path = "/meshes/default/meshtrafficpermissions/one";
    let put = async |name: &str, value: &str| {
        let request = Request::put(path)
            .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
            .header(header::CONTENT_TYPE, "application/json")
            .header(name, value);
        server
            .send(request.body(Body::from(a_permission("default", "one").to_string())).unwrap())
            .await
    };
    put("if-match", "*").await.is(412);
    put("if-none-match", "*").await.is(201);
    put("if-none-match", "*").await.is(412);
    let tag = server.get(path).await.is(200).header("etag").to_owned();
    put("if-match", &tag).await.is(200);
    let refused = put("if-match", "\"1\"").await.is(412).json();
    assert!(refused["detail"].as_str().unwrap().contains(&tag), "{refused}");
}

#[tokio::test]
async fn route_finds_a_gateway_of_the_same_changeset() {
    let server = Server::global().await;
    let route = "\
type: MeshHTTPRoute
name: shop
spec:
  to:
    - targetRef: {kind: MeshGateway, labels: {kuma.io/display-name: edge}}
      rules: [{matches: [{path: {type: PathPrefix, value: /}}], default: {backendRefs: [{kind: GatewayBackend, sectionName: old}]}}]
---
{type: Mesh, name: default}
";
    let gateway = "\
type: MeshGateway
name: edge
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: edge}}
  listeners: [{name: http, port: 80, protocol: HTTP}]
";
    let alone = apply(&server, "?dryRun=true", route).await.is(200).json();
    assert!(alone["warnings"].to_string().contains("there is no MeshGateway edge"), "{alone}");
    let both = apply(&server, "", &format!("{route}---\n{gateway}")).await.is(200).json();
    assert!(both["warnings"].is_null(), "{both}");
}
