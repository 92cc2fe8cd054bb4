//! Tests manual writes to resources that a Kubernetes cluster owns.

use super::{roles::timeout, *};

const SLOW: &str = "/meshes/default/meshtimeouts/slow";

fn slow(app: &str, owner: Option<&str>) -> Value {
    let mut resource = timeout("default", "slow", app);
    if let Some(owner) = owner {
        resource["labels"] = json!({"ursa.io/cluster": owner, "ursa.io/cluster-id": "one"});
    }
    resource
}

impl Server {
    async fn put_as_cluster(&self, zone: &str, app: &str) -> Got {
        let request = Request::post("/changesets").header(header::AUTHORIZATION, format!("Bearer {}", self.admin));
        let request = request
            .header(header::CONTENT_TYPE, "application/json")
            .header("ursa-cluster", zone);
        self.send(request.body(Body::from(slow(app, Some(zone)).to_string())).unwrap())
            .await
    }

    async fn owned_by_east(&self) -> Value {
        self.admin_get("/zones/east/_owned").await.is(200).json()["resources"].clone()
    }
}

#[tokio::test]
async fn manual_write_to_an_owned_resource_names_the_owner() {
    let server = Server::global().await;
    let before = server.put(SLOW, slow("by-hand", None)).await.is(201).revision();
    server.put_as_cluster("east", "git").await.is(200);
    let changed = slow("other", None);
    for refused in [
        server.put(SLOW, changed.clone()).await,
        server.delete(SLOW).await,
        server.post("/changesets", changed.clone()).await,
        server.post("/changesets?dryRun=true", changed.clone()).await,
        server
            .post("/meshes/default/rollouts", json!({"waves": "rest", "put": [changed]}))
            .await,
        server.post("/_rollback", json!({"to": before})).await,
        server.put_as_cluster("west", "other").await,
    ] {
        assert!(
            refused
                .is(409)
                .text()
                .contains("the cluster of zone east owns MeshTimeout/default/slow")
        );
    }
    server.put(SLOW, slow("git", None)).await.is(200);
    server.put_as_cluster("east", "next").await.is(200);
    assert_eq!(server.owned_by_east().await[0]["spec"]["targetRef"]["labels"]["app"], "next");
    server.get("/zones/east/_owned").await.is(403);
}

#[tokio::test]
async fn forced_write_keeps_the_owner_unless_it_names_none() {
    let (server, forced) = (Server::global().await, format!("{SLOW}?force=true"));
    server.put_as_cluster("east", "git").await.is(200);
    let written = server.put(&forced, slow("emergency", None)).await.is(200);
    assert!(written.text().contains("holds until its object there changes"));
    assert_eq!(server.owned_by_east().await[0]["labels"]["ursa.io/cluster-id"], "one");
    server.put(&forced, slow("released", Some(""))).await.is(200);
    assert_eq!(server.owned_by_east().await, json!([]));
    server.delete(SLOW).await.is(200);
}
