//! A small REST API that keeps resources in memory.
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

/// A token that is well formed.
pub const TOKEN: &str = "eyJhbGciOiJFUzI1NiJ9.eyJhIjoxfQ.AAAA";

#[derive(Default)]
pub struct MockApi {
    pub resources: BTreeMap<String, Value>,
    pub revision: u64,
    /// Whether the mock accepts several resources in one changeset.
    pub has_changesets: bool,
    /// The rollouts of the mesh `default`, or `None` to simulate a control plane without rollouts. A write with `force=true` ends them.
    pub rollouts: Option<Vec<Value>>,
    /// Whether the mock cannot say what proxies run, like Kuma.
    pub lacks_in_effect: bool,
    /// Prepared responses. The mock returns them, in order, for the first requests that it receives, regardless of method and path.
    pub first: Vec<(StatusCode, Value)>,
    /// Prepared event streams for watch requests: the first connection gets the first stream, and so on.
    pub streams: Vec<&'static str>,
    /// Method, path and request id of all requests.
    pub seen: Vec<(String, String, String)>,
}

pub type SharedMockApi = Arc<Mutex<MockApi>>;

pub fn types() -> Value {
    json!({"resources": [
        {"name": "Mesh", "scope": "Global", "path": "meshes", "shortName": "m"},
        {"name": "Zone", "scope": "Global", "path": "zones", "shortName": "z"},
        {"name": "MeshTimeout", "scope": "Mesh", "path": "meshtimeouts", "shortName": "mt", "policy": {}},
    ]})
}

/// Normalizes a resource, as a real control plane does.
fn canonical(mut resource: Value) -> Value {
    if resource["spec"]["idle"] == "60s" {
        resource["spec"]["idle"] = json!("1m0s");
    }
    resource
}

pub async fn answer(State(api): State<SharedMockApi>, method: Method, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
    let mut api = api.lock().unwrap();
    let header = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
            .to_owned()
    };
    api.seen.push((method.to_string(), uri.to_string(), header("ursa-request-id")));
    if !api.first.is_empty() {
        let (status, body) = api.first.remove(0);
        return (status, axum::Json(body)).into_response();
    }
    if method != Method::GET && header(header::AUTHORIZATION.as_str()) != format!("Bearer {TOKEN}") {
        return (
            StatusCode::FORBIDDEN,
            axum::Json(json!({"title": "Access Denied", "detail": "user cannot write"})),
        )
            .into_response();
    }
    let path = uri.path().to_owned();
    let not_found = || {
        (
            StatusCode::NOT_FOUND,
            axum::Json(json!({"title": "Could not retrieve a resource", "detail": "Not found"})),
        )
            .into_response()
    };
    if api.rollouts.is_some() && uri.query() == Some("force=true") {
        api.rollouts = Some(Vec::new());
    }
    let (status, value) = match (method.as_str(), path.as_str()) {
        ("GET", path) if api.resources.contains_key(path) => (StatusCode::OK, api.resources[path].clone()),
        ("POST", "/changesets") if api.resources.contains_key("POST /changesets") => {
            (StatusCode::OK, api.resources["POST /changesets"].clone())
        }
        ("GET", "/_in-effect") if !api.lacks_in_effect => (StatusCode::OK, json!({"inEffect": true})),
        ("GET", "/") => (StatusCode::OK, json!({"product": "Kuma", "version": "1"})),
        ("GET", "/who-am-i") => (StatusCode::OK, json!({"name": "me", "groups": []})),
        ("GET", "/_resources") if api.rollouts.is_some() => {
            let mut types = types();
            let rollout = json!({"name": "Rollout", "scope": "Mesh", "path": "rollouts"});
            types["resources"].as_array_mut().unwrap().push(rollout);
            (StatusCode::OK, types)
        }
        ("GET", "/meshes/default/rollouts") => (StatusCode::OK, json!({"items": api.rollouts})),
        ("GET", "/_resources") => (StatusCode::OK, types()),
        ("GET", "/events") => (StatusCode::OK, json!({"items": [], "next": null})),
        ("GET", "/zones") => {
            let zones = json!([{"name": "east", "labels": {"env": "test"}}, {"name": "north"}, {"name": "west"}]);
            (StatusCode::OK, json!({"total": 3, "items": zones}))
        }
        ("GET", "/zones/_applied") => {
            let zones = json!([{"name": "east", "online": true, "reports": true, "applied": !uri.to_string().contains("revision=2&")}]);
            (StatusCode::OK, json!({"revision": 1, "zones": zones}))
        }
        ("GET", _) if uri.to_string().contains("watch=true") => match api.streams.is_empty() {
            true => (StatusCode::FORBIDDEN, json!({"title": "Access Denied", "detail": "no more"})),
            false => return ([(header::CONTENT_TYPE, "text/event-stream")], api.streams.remove(0)).into_response(),
        },
        ("GET", path) if path.ends_with("meshtimeouts") => {
            let prefix = format!("{path}/");
            let items: Vec<&Value> = api
                .resources
                .iter()
                .filter(|(key, _)| key.starts_with(&prefix))
                .map(|(_, value)| value)
                .collect();
            // Two items per page, to test that the client reads all pages.
            let offset: usize = uri
                .query()
                .and_then(|query| query.split("offset=").nth(1))
                .map_or(0, |offset| offset.parse().unwrap());
            let next = (offset + 2 < items.len()).then(|| format!("https://elsewhere{path}?offset={}", offset + 2));
            (
                StatusCode::OK,
                json!({"total": items.len(), "items": items.iter().skip(offset).take(2).collect::<Vec<_>>(), "next": next}),
            )
        }
        ("PUT", path) => {
            let mut value: Value = serde_json::from_slice(&body).unwrap();
            if value["spec"]["bad"] == true {
                let field = json!([{"field": "spec.bad", "reason": "must not be \u{1b}[31mtrue"}]);
                return (
                    StatusCode::BAD_REQUEST,
                    axum::Json(json!({"title": "T", "detail": "Resource is not valid", "invalid_parameters": field})),
                )
                    .into_response();
            }
            value["creationTime"] = json!("2026-01-01T00:00:00Z");
            let old = api.resources.insert(path.to_owned(), value);
            api.revision += 1;
            (
                if old.is_some() { StatusCode::OK } else { StatusCode::CREATED },
                json!({"warnings": ["mind this"]}),
            )
        }
        ("POST", "/changesets") if api.has_changesets => {
            let result = |changes: Vec<Value>, warnings: &[&str]| {
                let is_dry = uri.query().is_some();
                json!({"history": "h", "revision": 1, "dryRun": is_dry, "changes": changes, "warnings": warnings})
            };
            let asked: Value = serde_json::from_slice(&body).unwrap();
            if asked["delete"].is_array() {
                // Simulate the deletion of a mesh that contains all resources: report every stored resource as deleted.
                let gone = api
                    .resources
                    .values()
                    .map(|one| json!({"operation": "delete", "type": one["type"], "mesh": one["mesh"], "name": one["name"]}));
                return axum::Json(result(gone.collect(), &[])).into_response();
            }
            let all: Vec<Value> = serde_json::from_value(asked).unwrap();
            if all.iter().any(|one| one["spec"]["bad"] == true) {
                let field = json!([{"field": "MeshTimeout/default/b: spec.bad", "reason": "must not be true"}]);
                let refused = json!({"title": "T", "detail": "Resource is not valid", "invalid_parameters": field});
                return (StatusCode::BAD_REQUEST, axum::Json(refused)).into_response();
            }
            let mut changes = Vec::new();
            for one in all {
                let part = |field: &str| one[field].as_str().unwrap_or_default().to_owned();
                let path = match part("type").as_str() {
                    "Mesh" => format!("/meshes/{}", part("name")),
                    _ => format!("/meshes/{}/meshtimeouts/{}", part("mesh"), part("name")),
                };
                let one = canonical(one);
                let before = api.resources.get(&path).cloned();
                if before.as_ref() == Some(&one) {
                    continue;
                }
                changes.push(json!({"type": one["type"], "mesh": one["mesh"], "name": one["name"], "before": before, "after": one}));
                if uri.query().is_none() {
                    api.resources.insert(path, one);
                }
            }
            api.revision += u64::from(uri.query().is_none());
            (StatusCode::OK, result(changes, &["mind this"]))
        }
        ("DELETE", path) => match api.resources.remove(path) {
            Some(_) => (StatusCode::OK, json!({})),
            None => return not_found(),
        },
        _ => return not_found(),
    };
    let headers = [("ursa-revision", api.revision.to_string()), ("ursa-history", "h".to_owned())];
    (status, headers, axum::Json(value)).into_response()
}
