//! The rows of a proxy's, a team's and a reader's token.
use serde_json::{Value, json};

use super::site::LeakTestMesh;
use crate::outages::verdicts::items;

/// The gains of a token for the workload `shop` in zone `east`.
const SHOP_IN_EAST: [&str; 4] = [
    "east: proxy",
    "spiffe://default.east.mesh.local/workload/shop",
    "east: POST /tokens/renew",
    "east: POST /tokens/nodes",
];

async fn revoke(site: &LeakTestMesh, plane: &str, token: &str) {
    site.builder.write("leaked.token", token).unwrap();
    site.ursactl(plane, "token revoke --file leaked.token").await;
}

#[tokio::test]
async fn dataplane_token_grants_only_the_proxies_it_names() {
    let Some(site) = LeakTestMesh::start().await else { return };
    let token = site
        .token("global", "dataplane", json!({"mesh": "default", "workload": "shop"}))
        .await;
    let in_west = SHOP_IN_EAST.map(|gain| gain.replace("east", "west"));
    let mut gains = vec!["global: POST /tokens/renew", "global: POST /tokens/nodes"];
    gains.extend(SHOP_IN_EAST);
    gains.extend(in_west.iter().map(String::as_str));
    site.gives(&token, &gains).await;
    revoke(&site, "global", &token).await;
    site.gives_nothing(&token).await;

    let token = site
        .ursactl("global", "token dataplane --workload shop --zone east --valid-for 1h")
        .await;
    let gains = site.sweep(token.trim()).await;
    assert!(gains.contains(SHOP_IN_EAST[1]) && !gains.contains(&in_west[1]), "{gains:?}");

    let tags = json!({"kuma.io/listener-zoneingress": ["enabled"], "kuma.io/listener-zoneegress": ["enabled"]});
    let token = site
        .token("east", "dataplane", json!({"mesh": "default", "workload": "shop", "tags": tags}))
        .await;
    site.gives(
        &token,
        &[&SHOP_IN_EAST[..], &["east: ingress", "east: egress", "secret client-key"]].concat(),
    )
    .await;
}

#[tokio::test]
async fn team_token_grants_only_its_policies_and_workload() {
    let Some(site) = LeakTestMesh::start().await else { return };
    // The examples of the OpenAPI document are the manual's role `shop-team` and its binding.
    for path in ["/access-roles/{name}", "/access-role-bindings/{name}"] {
        let example = &site.paths["east"][path]["put"]["requestBody"]["content"]["application/json"]["example"];
        site.put("east", example.clone()).await;
    }
    let token = site.token("east", "user", json!({"name": "jane", "groups": ["shop"]})).await;
    let own = [
        "east: read",
        "east: PUT /meshes/{mesh}/meshtimeouts/{name}",
        "east: PUT /meshes/{mesh}/meshretries/{name}",
        "east: PUT /meshes/{mesh}/meshhttproutes/{name}",
        "east: DELETE /meshes/{mesh}/meshtimeouts/{name}",
        "east: DELETE /meshes/{mesh}/meshretries/{name}",
        "east: DELETE /meshes/{mesh}/meshhttproutes/{name}",
        "east: POST /tokens/dataplane",
        "east: POST /enrolments",
        "east: POST /enrolments/{name}/redeem",
    ];
    site.gives(&token, &[&own[..], &SHOP_IN_EAST].concat()).await;

    // Even a role for all Dataplanes makes no egress, but it may apply one that exists.
    site.put(
        "east",
        json!({"type": "AccessRole", "name": "shop-team", "rules": [{"types": ["Dataplane"], "access": ["CREATE", "UPDATE"]}]}),
    )
    .await;
    let egress = |workload: &str| {
        json!({"type": "Dataplane", "mesh": "default", "name": "out", "labels": {"kuma.io/workload": workload}, "networking": {
            "address": "127.0.0.6", "listeners": [{"type": "ZoneEgress", "address": "127.0.0.6", "port": 10002, "name": "out"}]}})
    };
    let jane = site.api("east").with_token(&token);
    let write = async |workload| {
        jane.put("/meshes/default/dataplanes/out", &egress(workload))
            .await
            .unwrap()
            .status
            .as_u16()
    };
    assert_eq!(write("shop").await, 403);
    site.put("east", egress("out")).await;
    assert_eq!([write("out").await, write("shop").await], [200, 403]);

    site.builder.write("leaked.token", &token).unwrap();
    site.ursactl("east", "token revoke --file leaked.token --with-issued").await;
    let list = async |path: &str| site.api("east").get_json(path).await.unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    for invitation in items(&list("/enrolments").await, "items") {
        site.ursactl("east", &format!("delete enrolment {}", text(&invitation["name"])))
            .await;
    }
    // The tokens of the invitations are left.
    for issued in items(&list("/tokens").await, "items")
        .iter()
        .filter(|issued| issued["holder"] == "shop" && issued["issuedBy"] != "jane")
    {
        site.ursactl("east", &format!("token revoke {}", text(&issued["id"]))).await;
    }
    site.gives_nothing(&token).await;
}

#[tokio::test]
async fn reader_token_reads_no_secret_and_writes_nothing() {
    let Some(site) = LeakTestMesh::start().await else { return };
    let token = site.token("global", "user", json!({"name": "joe"})).await;
    site.gives(&token, &["global: read"]).await;
    revoke(&site, "global", &token).await;
    site.gives_nothing(&token).await;
}
