//! Sends the table of bad documents that all ways of writing share ([`ursa_backend::validation`]) through the REST API.

use super::*;

#[tokio::test]
async fn every_bad_document_is_refused() {
    let table: Vec<Value> = serde_json::from_str(include_str!("../../../backend/src/validation/bad_documents.json")).unwrap();
    let server = Server::global().await;
    for row in table {
        let (kind, name): (Kind, _) = (row["kind"].as_str().unwrap().parse().unwrap(), row["name"].as_str().unwrap());
        let put = async |version: &Value| {
            let mut document = json!({"type": kind.name(), "name": name, "labels": version["labels"]});
            if kind == Kind::Mesh {
                return server.put(&format!("/meshes/{name}"), document).await;
            }
            document["spec"] = version["spec"].clone();
            let path = format!("/meshes/default/{}/{name}", kind.descriptor().path);
            server.put(&path, document).await
        };
        let good = put(&row["good"]).await;
        assert!(good.status.is_success() || row["field"] == "name", "{}", good.text());
        let refusal = put(&row["bad"]).await.is(400).json();
        let field = refusal["invalid_parameters"][0]["field"].as_str().unwrap();
        assert!(field.starts_with(row["field"].as_str().unwrap()), "{}: {refusal}", row["why"]);
    }
}
