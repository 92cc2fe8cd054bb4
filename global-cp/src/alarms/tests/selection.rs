//! Tests which services a silence and a receiver name, and who may silence them.

use serde_json::json;
use ursa_model::kind::access_role::{AccessRole, RequestedAction};

use super::{Selector, installation::Installation};
use crate::alarms::silences::SilenceRequest;

#[test]
fn silence_name_may_have_a_zone_prefix() {
    let evidence = Installation::new().evidence;
    let id = |name: &str, zone: &str| {
        let request: SilenceRequest = serde_json::from_value(json!({"name": name, "zone": zone, "seconds": 5})).unwrap();
        request.resolve(&evidence.catalog, evidence.now).ok().map(|silence| silence.id)
    };
    assert_eq!(id("east/pay", "").unwrap(), id("pay", "east").unwrap());
    for (name, zone) in [
        ("east/", ""),
        ("/pay", ""),
        ("west/pay", ""),
        ("east/east/pay", ""),
        ("east/pay", "west"),
    ] {
        assert_eq!(id(name, zone), None, "{name} {zone}");
    }
}

#[test]
fn only_a_role_that_may_change_a_service_silences_it() {
    for (rule, allowed) in [
        (json!({"access": ["TAP"]}), [false, false]),
        (
            json!({"access": ["UPDATE"], "when": [{"targetRef": {"kind": "Mesh"}}]}),
            [false, false],
        ),
        (json!({"access": ["UPDATE"], "names": ["pay"]}), [true, false]),
        (json!({"access": ["UPDATE"], "types": ["MeshService"]}), [true, true]),
    ] {
        let role: AccessRole = serde_json::from_value(json!({"rules": [rule]})).unwrap();
        assert_eq!(
            ["pay", ""].map(|name| role.allows(&RequestedAction::on_alarms("default", name))),
            allowed,
            "{rule}"
        );
    }
}

#[test]
fn each_name_of_a_receiver_that_selects_nothing_gets_a_warning() {
    let catalog = Installation::new().evidence.catalog;
    for (lists, wanted) in [
        (["", "", ""], None),
        (["default", "", "pay api.example.com:443"], None),
        (["", "", "web pya pay.shop"], Some("service pya, service pay.shop")),
        (["default other", "", ""], Some("mesh other")),
        (["", "shop", "pay"], Some("service pay, namespace shop")),
    ] {
        let [meshes, namespaces, services] = lists.map(|list| Vec::from_iter(list.split_whitespace().map(str::to_owned)));
        let warning = Selector {
            meshes,
            namespaces,
            services,
        }
        .warning("chat", &catalog);
        assert_eq!(warning, wanted.map(|names| format!("Receiver chat selects nothing with {names}")));
    }
}
