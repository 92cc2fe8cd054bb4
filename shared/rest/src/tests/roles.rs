//! Tests what AccessRoles allow to users who are not administrators, and what stays forbidden.

use ursa_state::observed::ObservedStateChange;

use super::*;

/// A server where jane, of the group shop, has a role with these rules.
pub(super) async fn with_rules(rules: Value) -> (Server, Member) {
    let server = Server::global().await;
    server
        .put("/access-roles/shop", json!({"type": "AccessRole", "name": "shop", "rules": rules}))
        .await
        .is(201);
    let subjects = json!([{"type": "Group", "name": "shop"}]);
    let binding = json!({"type": "AccessRoleBinding", "name": "shop", "subjects": subjects, "roles": ["shop", "gone"]});
    server.put("/access-role-bindings/shop", binding).await.is(201);
    let member = Member(server.user_token("jane", &["shop"]));
    (server, member)
}

pub(super) struct Member(String);

impl Member {
    pub(super) async fn call(&self, server: &Server, method: Method, path: &str, body: &Value) -> Got {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::AUTHORIZATION, format!("Bearer {}", self.0))
            .header(header::CONTENT_TYPE, "application/json");
        let body = if body.is_null() {
            Body::empty()
        } else {
            Body::from(body.to_string())
        };
        server.send(request.body(body).unwrap()).await
    }

    async fn put(&self, server: &Server, path: &str, body: &Value) -> u16 {
        self.call(server, Method::PUT, path, body).await.status.as_u16()
    }
}

pub(super) fn timeout(mesh: &str, name: &str, app: &str) -> Value {
    json!({"type": "MeshTimeout", "mesh": mesh, "name": name, "spec": {
        "targetRef": {"kind": "Dataplane", "labels": {"app": app}},
        "rules": [{"default": {"idleTimeout": "20s"}}],
    }})
}

#[tokio::test]
async fn whoever_may_delete_a_mesh_does_not_read_its_secrets_by_a_dry_run() {
    let (server, jane) = with_rules(json!([{"types": ["Mesh"], "access": ["DELETE"]}])).await;
    let delete = json!({"delete": [{"type": "Mesh", "name": "default"}]});
    let shown = jane
        .call(&server, Method::POST, "/changesets?dryRun=true", &delete)
        .await
        .is(200)
        .json();
    let secret = |shown: &Value| {
        let all = shown["changes"].as_array().unwrap();
        all.iter().find(|change| change["type"] == "Secret").unwrap().clone()
    };
    assert_eq!(secret(&shown).get("before"), None);
    let shown = server.post("/changesets?dryRun=true", delete).await.is(200).json();
    assert!(secret(&shown)["before"]["data"].is_string(), "an administrator may");
}

/// Each kind of Envoy query needs its own permission, such as `VIEW_STATS`. The permissions have the same names as in Kong Mesh.
#[tokio::test]
async fn each_envoy_admin_query_needs_its_own_permission() {
    let (server, jane) = with_rules(json!([{"access": ["VIEW_STATS", "VIEW_CLUSTERS"]}])).await;
    server.memory.observe([ObservedStateChange::Put {
        key: ResourceKey::new(Kind::Dataplane, "default", "dp-1").unwrap(),
        labels: Default::default(),
        spec: json!({"networking": {"address": "127.0.0.1"}}).into(),
        status: None,
        owner: None,
    }]);
    for (question, status) in [("stats", 200), ("clusters", 200), ("xds", 403), ("certs", 403)] {
        let path = format!("/meshes/default/dataplanes/dp-1/{question}");
        assert_eq!(
            jane.call(&server, Method::GET, &path, &Value::Null).await.status,
            status,
            "{question}"
        );
    }
}

#[tokio::test]
async fn role_allows_exactly_what_its_rules_list() {
    let rules = json!([{"mesh": "default", "types": ["MeshTimeout"], "access": ["CREATE", "UPDATE"], "when": [
        {"targetRef": {"kind": "Dataplane", "labels": {"app": "shop"}}},
    ]}]);
    let (server, jane) = with_rules(rules).await;
    server.put("/meshes/other", json!({"type": "Mesh", "name": "other"})).await.is(201);
    let path = |mesh: &str, name: &str| format!("/meshes/{mesh}/meshtimeouts/{name}");
    assert_eq!(
        jane.put(&server, &path("default", "a"), &timeout("default", "a", "shop")).await,
        201
    );
    assert_eq!(
        jane.put(&server, &path("default", "a"), &timeout("default", "a", "shop")).await,
        200
    );
    for (path, body) in [
        (path("default", "b"), timeout("default", "b", "bank")),
        (path("default", "a"), timeout("default", "a", "bank")),
        (path("other", "a"), timeout("other", "a", "shop")),
        ("/meshes/default/meshtrafficpermissions/a".into(), a_permission("default", "a")),
        ("/meshes/default".into(), json!({"type": "Mesh", "name": "default"})),
        (
            "/access-roles/shop".into(),
            json!({"type": "AccessRole", "name": "shop", "rules": [{"access": ["CREATE"]}]}),
        ),
    ] {
        assert_eq!(jane.put(&server, &path, &body).await, 403, "{path} {body}");
    }
    // Jane also cannot take over a policy for another service by changing its target to her own service.
    server
        .put(&path("default", "bank"), timeout("default", "bank", "bank"))
        .await
        .is(201);
    let taken = timeout("default", "bank", "shop");
    assert_eq!(jane.put(&server, &path("default", "bank"), &taken).await, 403);
    jane.call(&server, Method::DELETE, &path("default", "a"), &Value::Null)
        .await
        .is(403);
    jane.call(&server, Method::GET, "/globalsecrets", &Value::Null).await.is(403);

    let both = json!([timeout("default", "c", "shop"), timeout("default", "d", "bank")]);
    jane.call(&server, Method::POST, "/changesets", &both).await.is(403);
    server.get(&path("default", "c")).await.is(404);
    let one = json!([timeout("default", "c", "shop")]);
    jane.call(&server, Method::POST, "/changesets", &one).await.is(200);
    let nobody = Member(server.user_token("joe", &["bank"]));
    nobody.call(&server, Method::POST, "/changesets", &one).await.is(403);

    server.delete("/access-role-bindings/shop").await.is(200);
    assert_eq!(
        jane.put(&server, &path("default", "a"), &timeout("default", "a", "shop")).await,
        403
    );
}

#[tokio::test]
async fn role_must_grant_tokens_and_secrets_explicitly() {
    let everything = json!([{"access": ["CREATE", "UPDATE", "DELETE", "READ", "GENERATE_USER_TOKEN"]},
        {"mesh": "default", "access": ["GENERATE_DATAPLANE_TOKEN"], "when": [{"dpToken": {"tags": [{"name": "kuma.io/workload", "value": "web"}]}}]},
        {"types": ["GlobalSecret"], "names": ["ca"], "access": ["READ"]}]);
    let (server, jane) = with_rules(everything).await;
    let ask = async |path: &str, body: Value| jane.call(&server, Method::POST, path, &body).await.status.as_u16();
    let secret = json!({"type": "GlobalSecret", "name": "ca", "data": "YQ=="});
    assert_eq!(jane.put(&server, "/global-secrets/ca", &secret).await, 403);
    server.put("/global-secrets/ca", secret).await.is(201);
    jane.call(&server, Method::GET, "/global-secrets/ca", &Value::Null).await.is(200);
    jane.call(&server, Method::GET, "/global-secrets/admin-user-token", &Value::Null)
        .await
        .is(403);
    assert_eq!(jane.put(&server, "/zones/z", &json!({"type": "Zone", "name": "z"})).await, 201);

    assert_eq!(ask("/tokens/zone", json!({"zone": "z"})).await, 403);
    assert_eq!(ask("/tokens/user", json!({"name": "joe", "validFor": "1h"})).await, 200);
    let admin = json!({"name": "joe", "groups": ["mesh-system:admin"], "validFor": "1h"});
    assert_eq!(ask("/tokens/user", admin).await, 403);
    assert_eq!(ask("/tokens/dataplane", json!({"mesh": "default", "workload": "web"})).await, 200);
    assert_eq!(ask("/tokens/dataplane", json!({"mesh": "default", "workload": "bank"})).await, 403);
    assert_eq!(ask("/tokens/dataplane", json!({"mesh": "default"})).await, 403);
    assert_eq!(ask("/tokens/dataplane", json!({"mesh": "other", "workload": "web"})).await, 403);
}

#[tokio::test]
async fn users_can_query_their_own_permissions() {
    let (server, jane) = with_rules(json!([{"mesh": "default", "types": ["MeshTimeout"], "access": ["CREATE"]}])).await;
    let may = async |query: &str| {
        let got = jane
            .call(&server, Method::GET, &format!("/who-am-i/access?{query}"), &Value::Null)
            .await;
        got.is(200).json()["allowed"].clone()
    };
    assert_eq!(may("access=create&type=MeshTimeout&mesh=default").await, true);
    assert_eq!(may("access=create&type=MeshTimeout&mesh=other").await, false);
    assert_eq!(may("access=read&type=MeshTimeout&mesh=other").await, true);
    assert_eq!(may("access=generate-zone-token").await, false);
    assert_eq!(may("").await, Value::Null);
    let bad = jane
        .call(&server, Method::GET, "/who-am-i/access?access=fly", &Value::Null)
        .await
        .is(400);
    assert!(bad.text().contains("GENERATE_ZONE_TOKEN"), "{}", bad.text());
    let all = server.admin_get("/who-am-i/access?access=delete&type=Mesh").await.is(200).json();
    assert_eq!(all, json!({"admin": true, "rules": [], "allowed": true}));
}

#[tokio::test]
async fn invalid_role_rule_is_rejected_by_field() {
    let server = Server::global().await;
    for (rule, field) in [
        (json!({"access": []}), "rules[0].access"),
        (json!({"access": ["FLY"]}), "rules[0].access[0]"),
        (json!({"access": ["CREATE"], "types": ["MeshTimout"]}), "rules[0].types[0]"),
        (json!({"access": ["CREATE"], "types": ["Zone"], "mesh": "default"}), "rules[0].mesh"),
        (
            json!({"access": ["READ"], "when": [{"targetRef": {"kind": "Mesh"}}]}),
            "rules[0].when",
        ),
        (json!({"access": ["CREATE"], "when": [{}]}), "rules[0].when[0]"),
        (json!({"access": ["CREATE"], "meshes": ["a"]}), "rules[0].meshes"),
    ] {
        let role = json!({"type": "AccessRole", "name": "r", "rules": [rule]});
        let got = server.put("/access-roles/r", role).await.is(400).json();
        assert_eq!(got["invalid_parameters"][0]["field"], field, "{got}");
    }
}

#[tokio::test]
async fn reads_need_a_token_unless_anonymous_reads_are_on() {
    let statuses = async |server: &Server| {
        let mut all = Vec::new();
        for path in ["/", "/meshes", "/meshhttproutes", "/who-am-i", "/global-secrets"] {
            all.push(server.send(Request::get(path).body(Body::empty()).unwrap()).await.status.as_u16());
        }
        all
    };
    assert_eq!(statuses(&Server::global().await).await, [200, 401, 401, 401, 401]);
    assert_eq!(statuses(&Server::zone().await).await, [200, 401, 401, 401, 401]);
    assert_eq!(
        statuses(&Server::global().await.with_anonymous_reads()).await,
        [200, 200, 200, 200, 403]
    );
}

fn token_rule(tags: &[(&str, &str)]) -> Value {
    let tags = Vec::from_iter(tags.iter().map(|(name, value)| json!({"name": name, "value": value})));
    json!({"mesh": "default", "access": ["GENERATE_DATAPLANE_TOKEN"], "when": [{"dpToken": {"tags": tags}}]})
}

#[tokio::test]
async fn rule_must_name_each_tag_that_gives_an_identity_or_a_role() {
    const EGRESS: &str = "kuma.io/listener-zoneegress";
    let (server, jane) = with_rules(json!([
        token_rule(&[("kuma.io/workload", "shop")]),
        token_rule(&[("kuma.io/workload", "shop"), ("app", "shop")]),
        token_rule(&[("kuma.io/workload", "out"), (EGRESS, "enabled")]),
        token_rule(&[("team", "a")]),
        {"mesh": "other", "access": ["GENERATE_DATAPLANE_TOKEN"]},
    ]))
    .await;
    server.put("/meshes/other", json!({"type": "Mesh", "name": "other"})).await.is(201);
    let identity = json!({"type": "MeshIdentity", "mesh": "default", "name": "a", "spec": {
        "selector": {"dataplane": {"matchLabels": {"tier": "gold"}}}, "spiffeID": {"path": "/{{ .Workload }}/{{ label \"app\" }}"},
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}}});
    server.put("/meshes/default/meshidentities/a", identity).await.is(201);
    for (mesh, workload, tags, status) in [
        ("default", "shop", json!({"version": ["1"]}), 200),
        ("default", "shop", json!({"app": ["shop"]}), 200),
        ("default", "shop", json!({"app": ["shop", "bank"]}), 403),
        ("default", "shop", json!({"tier": ["gold"]}), 403),
        ("default", "shop", json!({EGRESS: ["enabled"]}), 403),
        ("default", "out", json!({EGRESS: ["enabled"]}), 200),
        (
            "default",
            "out",
            json!({EGRESS: ["enabled"], "kuma.io/listener-zoneingress": ["enabled"]}),
            403,
        ),
        ("default", "bank", json!({"team": ["a"]}), 403),
        ("other", "bank", json!({"app": ["bank"]}), 200),
        ("other", "bank", json!({EGRESS: ["enabled"]}), 403),
    ] {
        let body = json!({"mesh": mesh, "name": "a", "workload": workload, "tags": tags});
        assert_eq!(
            jane.call(&server, Method::POST, "/tokens/dataplane", &body).await.status,
            status,
            "{body}"
        );
    }
}

#[tokio::test]
async fn team_gives_its_proxies_no_private_key_that_it_may_not_read() {
    let own = json!({"types": ["Secret"], "names": ["own"], "access": ["READ"]});
    let (server, jane) = with_rules(json!([token_rule(&[("kuma.io/workload", "shop")]), {"access": ["CREATE", "UPDATE"]}, own])).await;
    let gateway = |workload: &str, secret: &str| {
        let tls = json!({"certificates": [{"type": "Secret", "secretRef": {"kind": "Secret", "name": secret}}]});
        json!({"type": "MeshGateway", "mesh": "default", "name": "a", "spec": {
            "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": workload}},
            "listeners": [{"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls}]}})
    };
    let path = "/meshes/default/meshgateways/a";
    for (workload, secret, status) in [("edge", "bank", 201), ("shop", "bank", 403), ("shop", "own", 200)] {
        assert_eq!(
            jane.put(&server, path, &gateway(workload, secret)).await,
            status,
            "{workload}, {secret}"
        );
    }
    jane.call(&server, Method::POST, "/changesets", &json!({"put": [gateway("shop", "bank")]}))
        .await
        .is(403);
    server.put(path, gateway("shop", "bank")).await.is(200);
    assert_eq!(
        jane.put(&server, path, &gateway("shop", "bank")).await,
        200,
        "an administrator gave it"
    );
}

#[tokio::test]
async fn team_cannot_reference_a_secret_that_it_cannot_read() {
    let own = json!({"types": ["Secret"], "names": ["own"], "access": ["READ"]});
    let (server, jane) = with_rules(json!([{"access": ["CREATE", "UPDATE"]}, own])).await;
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let service = |host: &str, key: &str| {
        let verification = json!({"caCert": secret("ca"), "clientCert": secret("certificate"), "clientKey": secret(key)});
        json!({"type": "MeshExternalService", "mesh": "default", "name": "a", "spec": {"match": {"port": 80, "protocol": "http"},
            "endpoints": [{"address": host, "port": 443}], "tls": {"enabled": true, "verification": verification}}})
    };
    let path = "/meshes/default/meshexternalservices/a";
    assert_eq!(jane.put(&server, path, &service("bank.example", "bank")).await, 403);
    assert_eq!(jane.put(&server, path, &service("bank.example", "own")).await, 201);
    server.put(path, service("bank.example", "bank")).await.is(200);
    assert_eq!(jane.put(&server, path, &service("bank.example", "bank")).await, 200);
    assert_eq!(jane.put(&server, path, &service("jane.example", "bank")).await, 403);
}

#[tokio::test]
async fn role_that_grants_access_to_credentials_gets_a_warning() {
    let (server, _) = with_rules(json!([{"access": ["READ"]}])).await;
    for (kind, names, access, warns) in [
        ("GlobalSecret", json!([]), "READ", true),
        ("GlobalSecret", json!(["admin-user-token"]), "READ", true),
        ("GlobalSecret", json!(["ca"]), "READ", false),
        ("Secret", json!([]), "READ", true),
        ("AccessRole", json!([]), "READ", false),
        ("AccessRoleBinding", json!([]), "CREATE", true),
        ("Enrolment", json!([]), "UPDATE", true),
    ] {
        let mut role = json!({"type": "AccessRole", "name": "shop", "rules": [{"types": [kind], "access": [access]}]});
        // A rule for all names omits the field.
        if names != json!([]) {
            role["rules"][0]["names"] = names.clone();
        }
        let answer = server.put("/access-roles/shop", role).await.is(200).json().to_string();
        assert_eq!(answer.contains("rules[0] lets its users"), warns, "{kind} {names}: {answer}");
    }
}
