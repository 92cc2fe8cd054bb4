//! Defines the table columns of each resource type, and computes their cells. Does no I/O.
use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;
use time::OffsetDateTime;
use ursa_ctl_client::client::typed;
use ursa_model::kind::enrolment::{Enrolment, EnrolmentPurpose};
use ursa_model::kind::mesh_service::MeshServiceStatus;
use ursa_model::kind::mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch, SpiffeIdMatchType};
use ursa_model::kind::rollout::{RolloutPhase, RolloutStatus};
use ursa_model::{Labels, kind::mesh_identity::MeshIdentityStatus};

use crate::durations::{self, age};
use crate::health::{self, Overview, of_conditions};
use crate::kinds::Kind;
use crate::resource::{NAMESPACE, ZONE, display_name, label, labels, meta, reported_workload, spec, status};
use crate::table::{Cell, Table};
use crate::terminal::Colour;

/// The name of the made-up type under which one table shows policies of all types.
pub(crate) const ANY_POLICY: &str = "Policy";

/// The status of a rollout as text, which can be read even if a newer version adds a phase.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StatusText {
    phase: String,
    pub message: String,
}

impl StatusText {
    pub(crate) fn of(rollout: &Value) -> Self {
        status(rollout).unwrap_or_default()
    }
}

/// Builds the table for resources of one type. `meshes` adds a column for the mesh.
pub(crate) fn table(kind: &Kind, resources: &[Value], meshes: bool, wide: bool) -> Table {
    let head = head(kind, meshes, wide);
    let mut table = Table::new(head.iter().copied());
    if matches!(head.last(), Some(&("WHY" | "CALLERS"))) {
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
        "Zone" => &["STATUS", "VERSION", "CONNECTED", "AGE", "DRAINED", "WHY"],
        "MeshService" => &["STATUS", "ZONE", "PORTS", "PROXIES", "AGE", "WHY"],
        "MeshMultiZoneService" => &["ZONE", "PORTS", "PROXIES", "AGE"],
        "MeshInsight" => &["PROXIES", "AGE"],
        "MeshIdentity" => &["READY", "ZONE", "AGE", "WHY"],
        "Rollout" => &["STATUS", "AGE", "WHY"],
        "Enrolment" => &["AGE", "FOR", "EXPIRES", "USED"],
        ANY_POLICY => &["TYPE", "TARGET", "ZONE", "AGE"],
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
    if kind.name == "MeshTrafficPermission" {
        head.extend(["DECISION", "CALLERS"]);
    } else if kind.policy.is_some() {
        head.push("TO");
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
        "DRAINED" => overview.drained_cell(),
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
        (_, "NAME") if has_display_name(kind) => display_name(resource).into(),
        (_, "NAME" | "STORED-NAME") => meta(resource).name.into(),
        (_, "NAMESPACE") => label(resource, NAMESPACE).into(),
        (_, "TYPE") => meta(resource).kind.into(),
        (_, "MESH") => meta(resource).mesh.into(),
        (_, "ZONE") => label(resource, ZONE).into(),
        (_, "AGE") => age(meta(resource).creation_time).into(),
        (_, "CHANGED") => age(meta(resource).modification_time).into(),
        (_, "REVISION") => resource[crate::revisions::FIELD].as_str().unwrap_or_default().into(),
        (_, "KRI") => meta(resource).kri.into(),
        (_, "LABELS") => labels(resource).join(",").into(),
        (_, "WORKLOAD") => reported_workload(resource).into(),
        (_, "TARGET") => target(resource).into(),
        (_, "TO") => destinations(resource).into(),
        (_, "DECISION") => decision(resource),
        (_, "CALLERS") => callers(resource).into(),
        ("Enrolment", _) => spec(resource)
            .map(|spec| enrolment_field(&spec, column, OffsetDateTime::now_utc()))
            .unwrap_or_default()
            .into(),
        ("Rollout", "STATUS") => status(resource).map_or_else(
            || StatusText::of(resource).phase.into(),
            |status: RolloutStatus| phase(status.phase),
        ),
        ("Rollout", "WHY") => StatusText::of(resource).message.into(),
        (_, "PORTS") => {
            let ports = resource["spec"]["ports"].as_array().into_iter().flatten();
            Vec::from_iter(ports.map(|port| port["port"].to_string())).join(",").into()
        }
        ("MeshInsight", "PROXIES") => {
            let count = |field: &str| resource["dataplanes"][field].as_u64().unwrap_or(0);
            format!("{}/{}", count("online"), count("total")).into()
        }
        (_, "PROXIES") => proxies(resource).unwrap_or_default().into(),
        (_, "READY") => ready(resource),
        (_, "WHY") => of_conditions(resource).join("; ").into(),
        _ => Cell::default(),
    }
}

/// Computes a cell of an enrolment token: what it admits, when it expires, or who has used it.
fn enrolment_field(enrolment: &Enrolment, column: &str, now: OffsetDateTime) -> String {
    let name = &enrolment.name;
    match column {
        "FOR" => match (enrolment.purpose, &enrolment.mesh) {
            (EnrolmentPurpose::Zone, _) => format!("zone {name}"),
            (EnrolmentPurpose::Workload, Some(mesh)) => format!("workload {mesh}/{name}"),
            (EnrolmentPurpose::Workload, None) => format!("workload {name}"),
        },
        "EXPIRES" => match durations::parse(&enrolment.expires).filter(|end| *end > now) {
            Some(end) => format!("in {}", durations::short(end - now)),
            None => "expired".to_owned(),
        },
        "USED" => match (&enrolment.used, enrolment.machines) {
            (Some(used), _) if used.from.is_empty() => "yes".to_owned(),
            (Some(used), _) => format!("yes, from {}", used.from),
            // Each machine that joins with such a token gets its own Enrolment.
            (None, Some(machines)) => format!("reusable, by {machines} machines"),
            (None, None) => "no".to_owned(),
        },
        _ => String::new(),
    }
}

/// Formats how many of a service's proxies are connected and healthy.
fn proxies(service: &Value) -> Option<String> {
    let counts = status::<MeshServiceStatus>(service)?.dataplane_proxies;
    Some(format!("{}/{}", counts.healthy.unwrap_or(0), counts.total?))
}

fn ready(identity: &Value) -> Cell {
    let conditions = status::<MeshIdentityStatus>(identity).unwrap_or_default().conditions;
    match conditions.iter().find(|one| one.kind == "Ready").map(|one| one.status.as_str()) {
        Some("True") => Cell::from("yes").colour(Colour::Green),
        Some(_) => Cell::from("no").colour(Colour::Red),
        None => Cell::default(),
    }
}

/// The target of a policy. Unlike the model's type, it reads the kinds of any version, and the fields of Kuma 2.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TargetRef {
    kind: String,
    name: String,
    labels: Labels,
    tags: Labels,
}

/// Formats a policy's target, such as `Dataplane app=web`.
fn target(policy: &Value) -> String {
    let Ok(TargetRef { kind, name, labels, tags }) = typed(&policy["spec"]["targetRef"]) else {
        return "Mesh".to_owned();
    };
    let mut shown = vec![kind, name];
    shown.extend(labels.iter().chain(&tags).map(|(name, value)| format!("{name}={value}")));
    shown.retain(|part| !part.is_empty());
    shown.join(" ")
}

/// Names the destinations in a policy's `to`, such as `backend`. Empty if the policy names no other one than the whole mesh.
fn destinations(policy: &Value) -> String {
    let items = policy["spec"]["to"].as_array().into_iter().flatten();
    let name = |TargetRef {
                    kind, name, mut labels, ..
                }| {
        let name = labels.remove(ursa_model::labels::DISPLAY_NAME).unwrap_or(name);
        if name.is_empty() { kind } else { name }
    };
    let names = BTreeSet::from_iter(items.filter_map(|item| typed(&item["targetRef"]).ok()).map(name));
    match names.iter().all(|name| name == "Mesh") {
        true => String::new(),
        false => ursa_diagnosis::listed(names),
    }
}

/// Returns the entries of a permission that allow calls, and those that deny calls.
fn entries(permission: &Value) -> [Vec<PermissionMatch>; 2] {
    let (mut allow, mut deny) = (Vec::new(), Vec::new());
    for rule in typed::<MeshTrafficPermission>(&permission["spec"]).unwrap_or_default().rules {
        allow.extend(rule.default.allow.into_iter().chain(rule.default.allow_with_shadow_deny));
        deny.extend(rule.default.deny);
    }
    [allow, deny]
}

fn decision(permission: &Value) -> Cell {
    match entries(permission).map(|list| !list.is_empty()) {
        [true, true] => Cell::from("both").colour(Colour::Yellow),
        [true, false] => Cell::from("allow"),
        [false, true] => Cell::from("deny").colour(Colour::Red),
        [false, false] => Cell::default(),
    }
}

/// Formats the callers of an entry, such as `web`, `web.shop (GET /cart)` or `spiffe://default.*`.
fn caller(entry: &PermissionMatch) -> String {
    let name = match &entry.spiffe_id {
        None => "*".to_owned(),
        Some(id) if id.kind == SpiffeIdMatchType::Prefix => entry.identity(),
        Some(id) => match Vec::from_iter(id.value.split('/').skip(3))[..] {
            ["workload", name] => name.to_owned(),
            ["ns", namespace, "sa", account] => format!("{}.{namespace}", entry.workload.as_deref().unwrap_or(account)),
            _ => entry.identity(),
        },
    };
    match entry.requests() {
        requests if requests.is_empty() => name,
        requests => format!("{name} ({requests})"),
    }
}

/// Formats the callers of a permission. If it both allows and denies, each list has its decision in front, and the denied callers come first.
fn callers(permission: &Value) -> String {
    let [allowed, denied] = entries(permission).map(|list| ursa_diagnosis::listed(BTreeSet::from_iter(list.iter().map(caller))));
    match allowed.is_empty() || denied.is_empty() {
        true => allowed + &denied,
        false => format!("deny {denied}; allow {allowed}"),
    }
}

/// The phase of a rollout, in its colour.
pub(crate) fn phase(phase: RolloutPhase) -> Cell {
    let cell = Cell::from(format!("{phase:?}"));
    match phase {
        RolloutPhase::Succeeded => cell.colour(Colour::Green),
        RolloutPhase::Paused => cell.colour(Colour::Yellow),
        RolloutPhase::TakenBack => cell.colour(Colour::Red),
        _ => cell,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resource::DISPLAY_NAME;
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
    fn policy_names_its_destinations_unless_it_is_for_the_whole_mesh() {
        let to = |target: Value| destinations(&json!({"spec": {"to": [{"targetRef": target}]}}));
        assert_eq!(to(json!({"kind": "MeshService", "labels": {DISPLAY_NAME: "backend"}})), "backend");
        assert_eq!(to(json!({"kind": "Mesh"})), "");
    }

    #[test]
    fn enrolment_shows_what_it_admits_its_expiry_and_its_use() {
        let now = durations::parse("2030-01-31T11:30:00Z").unwrap();
        let row = |spec: Value| ["FOR", "EXPIRES", "USED"].map(|column| enrolment_field(&typed(&spec).unwrap(), column, now));
        let mut spec = json!({"purpose": "zone", "name": "lab", "digest": "", "expires": "2030-01-31T12:00:00Z"});
        assert_eq!(row(spec.clone()), ["zone lab", "in 30m", "no"]);
        (spec["purpose"], spec["mesh"], spec["machines"]) = (json!("workload"), json!("shop"), json!(5));
        assert_eq!(row(spec.clone()), ["workload shop/lab", "in 30m", "reusable, by 5 machines"]);
        spec["expires"] = json!("2030-01-31T11:00:00Z");
        spec["used"] = json!({"installation": "a", "at": "2030-01-31T10:00:00Z", "from": "10.0.0.7"});
        assert_eq!(row(spec), ["workload shop/lab", "expired", "yes, from 10.0.0.7"]);
    }

    #[test]
    fn values_of_a_newer_version_leave_no_cell_empty() {
        let cell = |name: &str, resource: &Value, column| {
            field(
                &Kind {
                    name: name.to_owned(),
                    ..Kind::default()
                },
                resource,
                column,
            )
        };
        let rollout = json!({"status": {"phase": "Queued", "message": "it waits"}});
        assert_eq!(cell("Rollout", &rollout, "STATUS"), Cell::from("Queued"));
        assert_eq!(cell("Rollout", &rollout, "WHY"), Cell::from("it waits"));
        let service = json!({"spec": {"state": "Asleep", "ports": [{"port": 80}]}});
        assert_eq!(cell("MeshService", &service, "PORTS"), Cell::from("80"));
    }

    #[test]
    fn permissions_show_their_decision_and_callers_after_the_released_columns() {
        let kind = Kind {
            name: "MeshTrafficPermission".to_owned(),
            policy: Some(json!({})),
            ..Kind::default()
        };
        let exact = |id: &str| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.{id}")}});
        let everybody = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default."}});
        let admin = json!({"path": {"type": "Prefix", "value": "/admin"}});
        let all = [
            ("a", json!({"allow": [exact("east/ns/shop/sa/web")]})),
            ("b", json!({"deny": [exact("east/workload/report"), exact("west/workload/report")]})),
            ("c", json!({"allow": [everybody], "deny": [admin]})),
            ("d", json!({"allowWithShadowDeny": [exact("east/other")]})),
        ]
        .map(|(name, conf)| json!({"name": name, "spec": {"rules": [{"default": conf}]}}));
        assert_eq!(
            table(&kind, &all, false, false).render(None, Paint(false)),
            "NAME  TARGET  DECISION  CALLERS\n\
             a     Mesh    allow     web.shop\n\
             b     Mesh    deny      report\n\
             c     Mesh    both      deny * (/admin/*); allow spiffe://default.*\n\
             d     Mesh    allow     spiffe://default.east/other\n"
        );
        assert!(head(&kind, false, true).ends_with(&["AGE", "CHANGED", "LABELS", "KRI", "DECISION", "CALLERS"]));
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
