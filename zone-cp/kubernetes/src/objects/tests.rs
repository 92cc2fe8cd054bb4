//! Tests the conversion between resources and objects, and provides the objects that other tests share.

use super::*;

pub(crate) fn place() -> Installation {
    Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    }
}

/// A row of the table of bad documents that all ways of writing share ([`ursa_backend::validation`]), as objects of a cluster.
pub(crate) struct BadDocument {
    pub(crate) why: String,
    pub(crate) kind: Kind,
    pub(crate) class: String,
    /// The start of the path of the wrong field.
    pub(crate) field: String,
    pub(crate) good: DynamicObject,
    pub(crate) bad: DynamicObject,
}

pub(crate) fn bad_documents() -> Vec<BadDocument> {
    let table = include_str!("../../../../shared/backend/src/validation/bad_documents.json");
    let read = |row: Value| {
        let text = |field: &str| row[field].as_str().unwrap().to_owned();
        let kind = text("kind").parse().unwrap();
        let object = |version: &Value| {
            let namespace = (!is_cluster_wide(kind)).then_some("ursa-system");
            let metadata = json!({"name": row["name"], "namespace": namespace, "labels": version["labels"]});
            serde_json::from_value(json!({"metadata": metadata, "spec": version["spec"]})).unwrap()
        };
        BadDocument {
            why: text("why"),
            kind,
            class: text("class"),
            field: text("field"),
            good: object(&row["good"]),
            bad: object(&row["bad"]),
        }
    };
    serde_json::from_str::<Vec<Value>>(table).unwrap().into_iter().map(read).collect()
}

fn resource(kind: Kind, mesh: &str, name: &str, given: &[(&str, &str)], spec: Value) -> Resource {
    let key = ResourceKey::new(kind, mesh, name).unwrap();
    let given = given.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    Resource::unstored(key, given, (kind.descriptor().canonical)(spec).unwrap())
}

/// Returns the object as the API server would return it.
fn given_back(mut object: DynamicObject) -> DynamicObject {
    object.metadata.resource_version = Some("7".into());
    serde_json::from_value(serde_json::to_value(object).unwrap()).unwrap()
}

#[test]
fn resources_round_trip_through_kubernetes_objects() {
    let long = "x".repeat(100);
    let timeout = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]});
    let all = [
        resource(
            Kind::MeshTimeout,
            "default",
            "slow-7c4",
            &[("kuma.io/origin", "global"), ("kuma.io/display-name", &long)],
            timeout.clone(),
        ),
        resource(Kind::MeshTimeout, "other", "slow", &[("a", "b")], timeout),
        resource(Kind::Mesh, "", "default", &[], json!({})),
        resource(Kind::Secret, "default", "key_1", &[], json!({"data": "AAEC"})),
        resource(Kind::Config, "", "kuma-cluster-id", &[], json!({"config": "abc"})),
        resource(
            Kind::Dataplane,
            "default",
            "web-1",
            &[],
            json!({"networking": {"address": "10.0.0.1", "inbound": [{"port": 80}]}}),
        ),
    ];
    for mut before in all {
        before.owner = ResourceKey::mesh_itself("default").ok();
        let seen = read(before.kind(), &given_back(object(&before, &place())), &place())
            .unwrap()
            .unwrap();
        assert_eq!(
            (&seen.put.key, &seen.put.labels, &seen.put.spec),
            (&before.key, &before.labels, &*before.spec)
        );
        assert_eq!((seen.put.owner, seen.version), (before.owner.clone(), 7));
        assert_eq!(seen.address, address(&before, &place()));
        assert!(is_dns1123_subdomain(&seen.address.name), "{}", seen.address.name);
    }
}

#[test]
fn user_object_name_gets_its_namespace_as_suffix() {
    let mut object = DynamicObject::new("slow", &Group::Usual.resource(Kind::MeshTimeout)).within("shop");
    object.data = json!({"spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}});
    let seen = read(Kind::MeshTimeout, &object, &place()).unwrap().unwrap();
    assert_eq!(seen.put.key.to_string(), "MeshTimeout/default/slow.shop");
    let label = |key: &str| seen.put.labels.get(key).map(String::as_str);
    assert_eq!(label(labels::DISPLAY_NAME), Some("slow"));
    assert_eq!(
        (label(labels::ENV), label(labels::K8S_NAMESPACE)),
        (Some("kubernetes"), Some("shop"))
    );
    let stored = Resource::unstored(seen.put.key.clone(), seen.put.labels.clone(), seen.put.spec.clone());
    assert_eq!(address(&stored, &place()), seen.address);
    assert_eq!(seen.put.owner, None, "its mesh may come later");

    object.data = json!({"spec": {"to": [{"targetRef": {"kind": "Mesh"}, "defaults": {}}]}});
    let found = read(Kind::MeshTimeout, &object, &place()).unwrap_err().to_string();
    assert!(found.contains("spec.to[0].defaults"), "{found}");
    assert_eq!(key(Kind::MeshTimeout, &object, &place()).unwrap(), Some(seen.put.key));
}

#[test]
fn only_the_namespace_of_the_installation_may_name_the_secrets_of_the_mesh() {
    let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "a"}});
    let jwt = |login: Option<Value>| {
        let mut provider = json!({"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}});
        login.into_iter().for_each(|login| provider["login"] = login);
        (Kind::MeshJWT, json!({"rules": [{"default": {"providers": [provider]}}]}))
    };
    let gateway = (
        Kind::MeshGateway,
        json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "a"}}}),
    );
    let is_read = |(kind, spec): &(Kind, Value), namespace: &str| {
        let object = DynamicObject::new("a", &Group::Usual.resource(*kind))
            .within(namespace)
            .data(json!({"spec": spec}));
        read(*kind, &object, &place()).is_ok()
    };
    for resource in [gateway, jwt(Some(json!({"clientId": "a", "clientSecret": secret})))] {
        assert!(is_read(&resource, "ursa-system") && !is_read(&resource, "shop"), "{resource:?}");
    }
    assert!(is_read(&jwt(None), "shop"));
}

#[test]
fn non_mesh_secrets_are_ignored() {
    let mut object = DynamicObject::new("tls", &Group::Usual.resource(Kind::Secret)).within("ursa-system");
    object.data = json!({"type": "kubernetes.io/tls", "data": {"value": "AAEC"}});
    assert_eq!(read(Kind::Secret, &object, &place()).unwrap(), None);
}
