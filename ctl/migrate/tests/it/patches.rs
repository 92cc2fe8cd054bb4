//! The names, tags and origins by which a MeshProxyPatch matches.
use serde_json::Value;
use ursa_migrate::ConversionStatus;
use ursa_model::Kind;
use ursa_runtime::document::from_yaml;

use crate::outcome::{MigrationOutcome, machine};

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: db, namespace: shop}
spec: {selector: {app: db}, ports: [{name: sql, port: 5432}]}";

/// Returns a patch that adds the cluster `own`, and then removes something.
fn patch(part: &str, matching: &str) -> String {
    let all = format!("[{{cluster: {{operation: Add, value: 'name: own'}}}}, {{{part}: {{operation: Remove, match: {{{matching}}}}}}}]");
    format!("type: MeshProxyPatch\nname: p\nspec: {{default: {{appendModifications: {all}}}}}")
}

#[test]
fn patch_matchers_are_rewritten_to_ursas_resource_names() {
    for (part, matching, wanted) in [
        ("cluster", "name: own", "{name: own}"),
        (
            "cluster",
            "name: db_shop_svc_5432",
            "{origin: outbound, name: kri_msvc_default_east_shop_db_sql}",
        ),
        (
            "cluster",
            "name: web",
            "{origin: outbound, name: kri_msvc_default_east__web_80}, {origin: outbound, name: kri_msvc_default_east__web_8080}",
        ),
        (
            "listener",
            "name: 'outbound:passthrough:ipv4'",
            "{name: self_transparentproxy_passthrough_outbound_ipv4}",
        ),
        (
            "listener",
            "origin: outbound, tags: {kuma.io/service: db_shop_svc_5432}",
            "{origin: outbound, tags: {kuma.io/unified-name: kri_msvc_default_east_shop_db_sql}}",
        ),
        (
            "httpFilter",
            "origin: inbound, name: f, listenerTags: {kuma.io/protocol: http}",
            "{origin: inbound, name: f, listenerTags: {kuma.io/workload: web}}",
        ),
    ] {
        let got = MigrationOutcome::in_east(&[SERVICE, &machine("w", "web"), &patch(part, matching)]).whole();
        let new = got.0.resources.iter().find(|new| new.kind == Kind::MeshProxyPatch).unwrap();
        let all = new.spec["default"]["appendModifications"].as_array().unwrap().iter().skip(1);
        assert_eq!(
            Value::from_iter(all.map(|one| one[part]["match"].clone())),
            from_yaml(&format!("[{wanted}]")).unwrap()
        );
    }
}

#[test]
fn patch_that_would_match_nothing_is_left_to_the_user() {
    for (part, matching, text) in [
        ("cluster", "name: db_shop_svc_5432", "--zone"),
        ("cluster", "name: 'localhost:80'", "cluster.match.name"),
        ("listener", "name: own", "listener.match.name"),
        (
            "listener",
            "origin: inbound, tags: {kuma.io/service: unknown}",
            "listener.match.tags",
        ),
        ("httpFilter", "origin: gateway", "httpFilter.match.origin"),
    ] {
        MigrationOutcome::of(&[SERVICE, &patch(part, matching)]).reports(ConversionStatus::ByHand, text);
    }
    let guard = "AddFirst, value: envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication";
    MigrationOutcome::of(&[&patch("httpFilter", "origin: gateway").replace("Remove", guard)])
        .reports(ConversionStatus::Unsafe, "`jwt_authn`");
}
