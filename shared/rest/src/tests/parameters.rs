//! Tests that a misspelt query parameter is rejected, and that parameters known only to Kuma's clients are ignored.

use super::{
    table::{As, BAD, MTP, Table, gets, rows},
    *,
};

const REMOVAL: &str = r#"{"delete": [{"type": "Mesh", "name": "default"}]}"#;

#[tokio::test]
async fn misspelt_parameter_is_refused_with_the_nearest_one() {
    let server = Server::global().await;
    let body = || a_permission("default", "p").to_string();
    let json = "application/json";
    let mut table = Table::of(&server);
    rows! { table;
        "a write that would not wait", As::Admin, "PUT", &format!("{MTP}?wiat=5s"), json, body() => 400, BAD, r#"\"wiat\", did you mean \"wait\""#;
        "in capitals", As::Admin, "PUT", &format!("{MTP}?Wait=5s"), json, body() => 400, BAD, r#"did you mean \"wait\""#;
        "a removal that would not wait", As::Admin, "DELETE", "/meshes/default?waits=5s", "", "" => 400, BAD, r#"did you mean \"wait\""#;
        "a removal that would be carried out", As::Admin, "DELETE", "/meshes/default?dryRun=true", "", "" => 400, BAD, "nothing was changed";
        "a write that would be carried out", As::Admin, "PUT", &format!("{MTP}?dry-run"), json, body() => 400, BAD, "nothing was changed";
        "a removal with a plan", As::Admin, "DELETE", "/meshes/default?plan=true", "", "" => 400, BAD, "nothing was changed";
        "a write with a condition", As::Admin, "PUT", &format!("{MTP}?unchangedSince=1"), json, body() => 400, BAD, "nothing was changed";
        "a dry run without a value", As::Admin, "POST", "/changesets?dryRun", json, REMOVAL => 400, BAD, "once and with a value";
        "two dry runs", As::Admin, "POST", "/changesets?dryRun=false&dryRun=true", json, REMOVAL => 400, BAD, "once and with a value";
        "a plan without its hash", As::Admin, "POST", "/changesets?plan=", json, REMOVAL => 400, BAD, "once and with a value";
        "a condition without a revision", As::Admin, "POST", "/changesets?unchangedSince=", json, REMOVAL => 400, BAD, "once and with a value";
        "deletions in all zones", As::Admin, "POST", "/zones/_held/_confirm?zone=", json, "{}" => 400, BAD, "once and with a value";
        "a rollback that would be carried out", As::Admin, "POST", "/_rollback?dryRun=true", json, r#"{"to":1}"# => 400, BAD, r#"\"dryRun\", known here are: wait"#;
    }
    gets! { table;
        "events of everybody", "/events?subjet=Dataplane/web" => 400, BAD, r#"\"subjet\", did you mean \"subject\""#;
        "a parameter of another route", "/events?name=web" => 400, BAD, r#"\"name\", known here are: subject, mesh"#;
        "a filter where there is none", "/events?filter[labels.a]=b" => 400, BAD, r#"\"filter\""#;
        "changes of everything", "/_changes?from=1&tpye=Mesh" => 400, BAD, r#"did you mean \"type\""#;
        "history of everything", "/_history?nam=web" => 400, BAD, r#"did you mean \"name\""#;
        "progress of the newest", "/zones/_applied?revison=1" => 400, BAD, r#"did you mean \"revision\""#;
        "the present instead of the past", "/meshes/default?revison=1" => 400, BAD, r#"did you mean \"revision\""#;
        "all instead of some", "/meshes/default/dataplanes?fliter[labels.a]=b" => 400, BAD, r#"did you mean \"filter\""#;
        "only the first of two meshes", "/events?mesh=a&mesh=b" => 400, BAD, "different values";
        "only the last of two labels", "/meshes?filter[labels.a]=b&filter[labels.a]=c" => 400, BAD, "different values";
        "a list in brackets", "/events?mesh[]=a" => 400, BAD, "without brackets";
        "a filter without its label", "/meshes?filter=a" => 400, BAD, "labels.KEY";
        "the first page again", "/meshes?ofset=100" => 400, BAD, r#"did you mean \"offset\""#;
    }
    table.check().await;
}

#[tokio::test]
async fn kuma_client_parameters_are_ignored_on_kuma_routes() {
    let server = Server::global().await;
    for path in [
        "/meshes/default/dataplanes?size=5&size=5&tag=a:b&tag=c:d&x=1&x=2",
        "/meshes?pretty=true&x=1&=",
        "/meshes?size=5&offset=0&name=d&stale=true",
        "/meshes/default/dataplanes?filter[labels.a]=b&gateway=false&tag=a:b",
        "/meshes/default?format=k8s&namespace=n&mesh=default",
    ] {
        server.get(path).await.is(200);
    }
    let body = a_permission("default", "p");
    server.put(&format!("{MTP}?fieldManager=me&wait=1ms"), body).await.is(201);
}
