//! `ursactl lock --audit`: the permission that keeps a namespace open, and the report of whom the lock would refuse.
use serde_json::Value;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::Result;
use ursa_diagnosis::suggest::{LockAudit, LockAuditList};
use ursa_model::kind::mesh_traffic_permission::AUDIT;

use crate::durations::age;
use crate::kinds::part;
use crate::resource::{label, meta};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, width};

pub(super) fn is_audit(policy: &Value) -> bool {
    label(policy, AUDIT) == "true"
}

/// Returns the permission of `ursactl add` in the form of an audit: it allows the same callers, and reports them as denied.
pub(super) fn permission(of_add: &Value) -> Value {
    let mut spec = of_add["spec"].clone();
    for conf in spec["rules"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(|rule| rule["default"].as_object_mut())
    {
        let callers = conf.remove("allow");
        conf.extend(callers.map(|callers| ("allowWithShadowDeny".to_owned(), callers)));
    }
    let (own, mut labels) = (meta(of_add), of_add["labels"].clone());
    labels[AUDIT] = "true".into();
    serde_json::json!({"type": own.kind, "mesh": own.mesh, "name": own.name, "labels": labels, "spec": spec})
}

/// Returns the running audits of a mesh. Kuma has none.
pub(crate) fn running(client: &mut BlockingClient, mesh: &str) -> Result<Vec<LockAudit>> {
    let list = client.find(&format!("/meshes/{}/_audits", part(mesh)))?;
    list.map_or(Ok(Vec::new()), |list| typed(&list).map(|list: LockAuditList| list.items))
}

/// Formats whom an audit would refuse.
pub(crate) fn report(audit: &LockAudit, paint: Paint) -> String {
    let LockAudit {
        zone, namespace, since, ..
    } = audit;
    let result = if audit.would_refuse.is_empty() {
        "no caller."
    } else {
        "these callers:"
    };
    let mut out = format!(
        "\n{}\n",
        line(&format!(
            "The audit of {namespace} in {zone} began {} ago. It would refuse {result}",
            age(since)
        ))
    );
    for missing in &audit.missing {
        out += &(line(&format!("It lacks the callers in zone {}: {}", missing.zone, missing.reason)) + "\n");
    }
    let mut table = Table::new(["FROM", "TO"]);
    for edge in &audit.would_refuse {
        table.row([format!("{} in {}", edge.from, edge.from.zone), edge.to.to_string()].map(Cell::from));
    }
    out.extend(audit.would_refuse.first().map(|_| table.render(width(), paint)));
    out
}
