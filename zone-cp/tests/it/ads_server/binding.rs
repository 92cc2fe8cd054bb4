//! A token must name each label that decides its proxy's SPIFFE ID, and the proxy's role.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::mesh::TOKEN_BINDING, kuma_tags, labels::LISTENER_ZONE_EGRESS};
use ursa_pki::token::DataplaneClaims;
use ursa_test_kit::wait;
use ursa_zone_cp::dp::binding::findings;

use crate::common::{MESH, TestZone, backend, first_request, put};

const KUMA_TAGS: &str = "env=dev kuma.io/service=web_shop";

fn set_binding(zone: &TestZone, value: &str) {
    zone.store
        .put(vec![put(Kind::Mesh, "", MESH, &[(TOKEN_BINDING, value)], json!({}))]);
}

fn set_identity(zone: &TestZone, selector: Value, templates: Value) {
    let spec = json!({"selector": {"dataplane": {"matchLabels": selector}}, "spiffeID": templates,
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}});
    zone.store.put(vec![put(Kind::MeshIdentity, MESH, "identity", &[], spec)]);
}

/// Connects a proxy of the workload `backend` with the label `app: web` and [`KUMA_TAGS`]. Returns its open stream, or why it is refused.
async fn connect(zone: &TestZone, name: &str, tag: Option<(&str, &str)>, sends_dataplane: bool) -> Result<impl Sized + use<>, String> {
    let token = zone.token(&DataplaneClaims {
        mesh: MESH.into(),
        workload: "backend".into(),
        tags: tag
            .into_iter()
            .map(|(key, value)| (key.to_owned(), vec![value.to_owned()]))
            .collect(),
        ..DataplaneClaims::default()
    });
    let dataplane = backend(name).replace(
        r#""labels":{"#,
        &format!(r#""labels":{{"app":"web","ursa.io/kuma-tags":"{KUMA_TAGS}","#),
    );
    let request = first_request(&format!("default.{name}"), sends_dataplane.then_some(dataplane.as_str()));
    let (requests, mut responses) = zone.stream(Some(&token), request).await;
    wait::within("a response", responses.message())
        .await
        .map_err(|status| status.message().to_owned())?;
    Ok((requests, responses))
}

#[tokio::test]
async fn token_must_name_each_label_that_decides_the_id() {
    // The Mesh has no labels, as under a Kuma global control plane.
    let zone = TestZone::start().await;
    for (name, selector, templates, needed) in [
        ("a", json!({}), json!({"path": "/{{ label \"app\" }}"}), Some(("app", "web"))),
        (
            "b",
            json!({}),
            json!({"path": "/{{ label \"kuma.io/display-name\" }}"}),
            Some(("kuma.io/display-name", "b")),
        ),
        ("c", json!({"app": "web"}), json!({"path": "/admin"}), Some(("app", "web"))),
        (
            "d",
            json!({"app": "web"}),
            json!({"trustDomain": "production"}),
            Some(("app", "web")),
        ),
        ("e", json!({"app": "web"}), json!({}), None),
        (
            "f",
            json!({"kuma.io/zone": "west"}),
            json!({"path": "/{{ label \"kuma.io/env\" }}/{{ .Workload }}"}),
            None,
        ),
    ] {
        set_identity(&zone, selector, templates);
        if let Some((key, value)) = needed {
            let refusal = connect(&zone, name, None, true).await.err().expect(name);
            assert!(refusal.contains(&format!("--tag {key}={value}")), "{refusal}");
        }
        assert_eq!(connect(&zone, name, needed, true).await.err(), None);
    }
}

#[tokio::test]
async fn connected_proxy_gets_no_id_that_its_token_does_not_name() {
    let zone = TestZone::start().await;
    set_identity(&zone, json!({}), json!({"path": "/web"}));
    let _streams = [
        connect(&zone, "new", Some(("app", "web")), true).await.unwrap(),
        connect(&zone, "old", None, true).await.unwrap(),
    ];
    let paths = async || {
        let world = zone.worlds.borrow().clone();
        Vec::from_iter(
            world
                .svids
                .values()
                .map(|svid| svid.spiffe_id.replace("spiffe://default.west.mesh.local", "")),
        )
    };
    wait::for_state("both have certificates", &paths, |paths| paths == &["/web", "/web"]).await;
    assert_eq!(findings(&zone.worlds.borrow()), []);

    set_identity(&zone, json!({}), json!({"path": "/app/{{ label \"app\" }}"}));
    wait::for_state("only one gets the new ID", &paths, |paths| paths == &["/app/web", "/web"]).await;
    let found = format!("{:?}", findings(&zone.worlds.borrow()));
    assert!(found.contains("Failed") && found.contains(": old (--tag app=web)"), "{found}");
}

#[tokio::test]
async fn stored_egress_needs_the_token_of_an_egress() {
    let (zone, tag) = (TestZone::start().await, (LISTENER_ZONE_EGRESS, "enabled"));
    let listener = json!({"type": "ZoneEgress", "address": "127.0.2.2", "port": 10002, "name": "egress"});
    for (name, binding, lifecycle) in [
        ("a", "lenient", None),
        ("b", "strict", None),
        ("c", "lenient", Some(ursa_zone_world::phase::BY_PROXY)),
    ] {
        set_binding(&zone, binding);
        let mut labels = vec![("kuma.io/workload", "backend"), tag];
        labels.extend(lifecycle.map(|by| (ursa_zone_world::phase::LIFECYCLE, by)));
        let spec = json!({"networking": {"address": "127.0.2.2", "listeners": [listener]}});
        zone.store.put(vec![put(Kind::Dataplane, MESH, name, &labels, spec)]);
        let refusal = connect(&zone, name, None, false).await.err();
        assert_eq!(
            refusal.map(|why| why.contains("--tag kuma.io/listener-zoneegress=enabled")),
            Some(true),
            "{name}"
        );
        assert_eq!(connect(&zone, name, Some(tag), false).await.err(), None);
    }
}

#[tokio::test]
async fn certificate_in_kumas_form_needs_a_token_with_all_tags() {
    let zone = TestZone::start().await;
    set_identity(&zone, json!({}), json!({"trustDomain": MESH, "path": kuma_tags::PATH}));
    let (fewer, more) = ("kuma.io/service=web_shop", format!("{KUMA_TAGS} team=a"));
    for tags in [None, Some(fewer), Some(more.as_str())] {
        let refusal = connect(&zone, "a", tags.map(|tags| (kuma_tags::LABEL, tags)), true).await.err();
        assert!(
            refusal.as_ref().is_some_and(|why| why.contains(kuma_tags::LABEL)),
            "{tags:?}: {refusal:?}"
        );
    }
    let _stream = connect(&zone, "a", Some((kuma_tags::LABEL, KUMA_TAGS)), true).await.unwrap();
    let ids = async || Vec::from_iter(zone.worlds.borrow().svids.values().map(|svid| svid.spiffe_id.clone()));
    wait::for_state("it has its old ID", &ids, |ids| ids == &["spiffe://default/web_shop"]).await;
}
