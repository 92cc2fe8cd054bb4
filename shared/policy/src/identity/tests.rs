//! Tests which identity is selected, and the ids that its templates produce.

use serde_json::{Value, json};
use ursa_model::kind::mesh_identity::{DOMAIN_VARIABLES, PATH_VARIABLES};

use super::*;
use crate::testing::{frontend, identity};

fn selects(labels: Value) -> Value {
    json!({"selector": {"dataplane": {"matchLabels": labels}}})
}

#[test]
fn most_specific_identity_comes_first() {
    let all = [
        identity("all", &[], selects(json!({}))),
        identity("b", &[], selects(json!({"kuma.io/workload": "frontend"}))),
        identity("a", &[], selects(json!({"kuma.io/zone": "east"}))),
        identity("other", &[], selects(json!({"kuma.io/workload": "backend"}))),
        identity("nobody", &[], json!({})),
    ];
    let found: Vec<&str> = selecting(&all, &frontend()).iter().map(|i| i.resource.name()).collect();
    assert_eq!(found, ["a", "b", "all"]);
}

#[test]
fn spiffe_id_comes_from_the_default_or_a_template() {
    let id = |of: &[(&str, &str)], spec: Value| spiffe_id(&identity("i", of, spec), "east", &frontend());
    assert_eq!(
        id(&[], json!({})).as_deref(),
        Ok("spiffe://default.east.mesh.local/workload/frontend")
    );
    assert_eq!(
        id(&[("kuma.io/zone", "west")], json!({})).as_deref(),
        Ok("spiffe://default.west.mesh.local/workload/frontend")
    );
    let templates = json!({"spiffeID": {"trustDomain": "{{ label \"team\" }}.io", "path": "/{{ label \"kuma.io/display-name\" }}"}});
    assert_eq!(
        id(&[("team", "pay")], templates.clone()).as_deref(),
        Ok("spiffe://pay.io/frontend-1")
    );
    assert_eq!(id(&[], templates), Err(template::Error::NoLabel("team".into())));
}

/// Every template variable that validation accepts must get a value when the SPIFFE ID is rendered.
#[test]
fn every_valid_template_variable_has_a_value() {
    let all = |names: &[&str]| names.iter().map(|name| format!("{{{{ .{name} }}}}")).collect::<String>();
    let templates = json!({"spiffeID": {"trustDomain": all(&DOMAIN_VARIABLES), "path": all(&PATH_VARIABLES)}});
    let id = spiffe_id(&identity("i", &[], templates), "east", &frontend()).unwrap();
    assert!(id.starts_with("spiffe://defaulteast") && id.ends_with("frontend"), "{id}");
}
