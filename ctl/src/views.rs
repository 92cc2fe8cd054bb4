//! Defines the table columns of each resource type, and computes their cells. Does no I/O.
use serde_json::Value;

use crate::durations::age;
use crate::health::{self, Overview, of_conditions};
use crate::kinds::Kind;
use crate::resource::{DISPLAY_NAME, NAMESPACE, items, label, text};
use crate::table::{Cell, Table};
use crate::terminal::Colour;

const ZONE: &str = "kuma.io/zone";
const WORKLOAD: &str = "kuma.io/workload";

/// Builds the table for resources of one type. `meshes` adds a column for the mesh.
pub(crate) fn table(kind: &Kind, resources: &[Value], meshes: bool, wide: bool) -> Table {
    let head = head(kind, meshes, wide);
    let mut table = Table::new(head.iter().copied());
    if head.last() == Some(&"WHY") {
        table = table.with_text();
    }
    for resource in resources {
        table.row(row(kind, resource, &head));
    }
    table.without_empty()
}

/// Builds the row of a resource, with one cell for each column of [`head`].
pub(crate) fn row<'a>(kind: &'a Kind, resource: &'a Value, head: &'a [&'static str]) -> impl Iterator<Item = Cell> + 'a {
    let has_health = matches!(kind.name.as_str(), "Dataplane" | "Zone" | "MeshService");
    let overview = has_health.then(|| Overview::of(resource));
    head.iter().map(move |column| {
        let of_health = overview.as_ref().and_then(|overview| health_field(overview, column));
        of_health.unwrap_or_else(|| field(kind, resource, column))
    })
}

/// The columns of a type.
pub(crate) fn head(kind: &Kind, meshes: bool, wide: bool) -> Vec<&'static str> {
    let own: &[&'static str] = match kind.name.as_str() {
        "Dataplane" => &["STATUS", "ZONE", "WORKLOAD", "ADDRESS", "PORTS", "REVISION", "AGE", "WHY"],
        "Zone" => &["STATUS", "VERSION", "CONNECTED", "AGE", "WHY"],
        "MeshService" => &["STATUS", "ZONE", "PORTS", "PROXIES", "AGE", "WHY"],
        "MeshMultiZoneService" => &["ZONE", "PORTS", "PROXIES", "AGE"],
        "MeshInsight" => &["PROXIES", "AGE"],
        "MeshIdentity" => &["READY", "ZONE", "AGE", "WHY"],
        "Rollout" => &["STATUS", "AGE", "WHY"],
        _ if kind.policy.is_some() => &["TARGET", "ZONE", "AGE"],
        _ => &["ZONE", "AGE"],
    };
    let mut head = vec!["NAME"];
    head.extend(own);
    if let Some(zone) = head.iter().position(|column| *column == "ZONE") {
        head.insert(zone + 1, "NAMESPACE");
    }
    if meshes && kind.is_in_mesh() {
        head.insert(1, "MESH");
    }
    if wide {
        head.extend(["CHANGED", "LABELS", "KRI"]);
        head.extend(has_display_name(kind).then_some("STORED-NAME"));
    }
    head
}

/// Whether tables show the display name (the resource's name in its own zone) for this type, instead of the stored name. Policies are shown
/// by stored name. One policy's display name could equal another's stored name, and a user could then delete the wrong policy.
fn has_display_name(kind: &Kind) -> bool {
    matches!(kind.name.as_str(), "Dataplane" | "MeshService" | "Workload")
}

/// Computes a cell from the health of a proxy, a zone or a service. Returns `None` if the column is not about health.
fn health_field(overview: &Overview, column: &str) -> Option<Cell> {
    let networking = || overview.dataplane.as_ref().map(|dataplane| &dataplane.networking);
    Some(match column {
        "STATUS" => health::cell(overview.health().state),
        "WHY" => health::reason(&overview.health()).into(),
        "VERSION" => overview.open_connection().version.into(),
        "CONNECTED" => age(&overview.connection().open_since.unwrap_or_default()).into(),
        "PROXIES" => overview
            .proxies
            .map(|proxies| format!("{}/{}", proxies.ready, proxies.total))?
            .into(),
        "ADDRESS" => networking()?.address.as_str().into(),
        "PORTS" => {
            let inbounds = networking()?.inbound.iter().map(|inbound| inbound.port);
            let ports = inbounds.chain(networking()?.listeners.iter().map(|listener| listener.port));
            ports.map(|port| port.to_string()).collect::<Vec<_>>().join(",").into()
        }
        _ => return None,
    })
}

/// Computes one cell. A type-specific column must be requested only for resources of that type.
fn field(kind: &Kind, resource: &Value, column: &str) -> Cell {
    match (kind.name.as_str(), column) {
        (_, "NAME") if has_display_name(kind) && !label(resource, DISPLAY_NAME).is_empty() => label(resource, DISPLAY_NAME).into(),
        (_, "NAME" | "STORED-NAME") => text(resource, "/name").into(),
        (_, "NAMESPACE") => label(resource, NAMESPACE).into(),
        (_, "MESH") => text(resource, "/mesh").into(),
        (_, "ZONE") => label(resource, ZONE).into(),
        (_, "AGE") => age(text(resource, "/creationTime")).into(),
        (_, "CHANGED") => age(text(resource, "/modificationTime")).into(),
        (_, "REVISION") => resource[crate::revisions::FIELD].as_str().unwrap_or_default().into(),
        (_, "KRI") => text(resource, "/kri").into(),
        (_, "LABELS") => labels(resource).into(),
        (_, "WORKLOAD") => label(resource, WORKLOAD).into(),
        (_, "TARGET") => target(resource.pointer("/spec/targetRef")).into(),
        ("Rollout", "STATUS") => phase(text(resource, "/status/phase")),
        ("Rollout", "WHY") => text(resource, "/status/message").into(),
        (_, "PORTS") => ports(items(resource, "/spec/ports")),
        ("MeshInsight", "PROXIES") => {
            let count = |field: &str| resource["dataplanes"][field].as_u64().unwrap_or(0);
            format!("{}/{}", count("online"), count("total")).into()
        }
        (_, "PROXIES") => proxies(&resource["status"]["dataplaneProxies"]).into(),
        (_, "READY") => ready(resource),
        (_, "WHY") => of_conditions(resource).join("; ").into(),
        _ => Cell::default(),
    }
}

fn labels(resource: &Value) -> String {
    let labels = resource.get("labels").and_then(Value::as_object);
    let shown = labels
        .into_iter()
        .flatten()
        .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()));
    shown.collect::<Vec<_>>().join(",")
}

fn ports(places: &[Value]) -> Cell {
    let shown: Vec<String> = places.iter().map(|place| place["port"].to_string()).collect();
    shown.join(",").into()
}

/// Formats how many of a service's proxies are connected and healthy.
fn proxies(counts: &Value) -> String {
    let number = |field: &str| counts.get(field).and_then(Value::as_u64);
    match (number("healthy"), number("total")) {
        (healthy, Some(total)) => format!("{}/{total}", healthy.unwrap_or(0)),
        _ => String::new(),
    }
}

fn ready(resource: &Value) -> Cell {
    let condition = items(resource, "/status/conditions")
        .iter()
        .find(|condition| text(condition, "/type") == "Ready");
    match condition.map(|condition| text(condition, "/status")) {
        Some("True") => Cell::from("yes").colour(Colour::Green),
        Some(_) => Cell::from("no").colour(Colour::Red),
        None => Cell::default(),
    }
}

/// Formats a policy's target, such as `Dataplane app=web`.
pub(crate) fn target(target: Option<&Value>) -> String {
    let Some(target) = target.filter(|target| target.is_object()) else {
        return "Mesh".to_owned();
    };
    let mut shown = vec![text(target, "/kind").to_owned(), text(target, "/name").to_owned()];
    for pointer in ["/labels", "/tags"] {
        let pairs = target.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
        shown.extend(pairs.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())));
    }
    shown.retain(|part| !part.is_empty());
    shown.join(" ")
}

/// The phase of a rollout, in its colour.
pub(crate) fn phase(phase: &str) -> Cell {
    match phase {
        "Succeeded" => Cell::from(phase).colour(Colour::Green),
        "Paused" => Cell::from(phase).colour(Colour::Yellow),
        "TakenBack" => Cell::from(phase).colour(Colour::Red),
        _ => Cell::from(phase),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::terminal::Paint;

    #[test]
    fn proxies_and_services_are_named_as_in_their_cluster() {
        let resource = json!({"name": "web-x7b2", "labels": {DISPLAY_NAME: "web", NAMESPACE: "shop", ZONE: "east"}});
        for (name, shown, stored) in [
            ("Dataplane", "web", Some("web-x7b2")),
            ("MeshService", "web", Some("web-x7b2")),
            ("MeshTimeout", "web-x7b2", None),
        ] {
            let kind = Kind {
                name: name.to_owned(),
                ..Kind::default()
            };
            let head = head(&kind, false, true);
            let cell = |column| head.contains(&column).then(|| field(&kind, &resource, column));
            let expected = [Some(shown), Some("shop"), stored].map(|text| text.map(Cell::from));
            assert_eq!(["NAME", "NAMESPACE", "STORED-NAME"].map(cell), expected, "{name}");
        }
    }

    #[test]
    fn columns_without_content_are_left_out() {
        let kind = Kind {
            name: "MeshTimeout".to_owned(),
            scope: "Mesh".to_owned(),
            policy: Some(json!({})),
            ..Kind::default()
        };
        let one =
            json!({"name": "a", "mesh": "m", "spec": {"targetRef": {"kind": "Dataplane", "labels": {"app": "web"}}}, "labels": {"x": "y"}});
        let other = json!({"name": "b", "mesh": "n", "spec": {}});
        let all = [one, other];
        assert_eq!(
            table(&kind, &all, false, false).render(None, Paint(false)),
            "NAME  TARGET\na     Dataplane app=web\nb     Mesh\n"
        );
        let wide = table(&kind, &all, true, true).render(None, Paint(false));
        assert!(
            wide.starts_with("NAME  MESH  TARGET             LABELS\na     m     Dataplane app=web  x=y\n"),
            "{wide}"
        );
    }
}
