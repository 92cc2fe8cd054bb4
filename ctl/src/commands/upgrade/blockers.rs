//! Finds what would stop working in the zones that still run 0.7, once they are upgraded. `ursactl upgrade check` fails for it, and
//! `upgrade clusters` and `vm upgrade` stop before they change anything.
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::check::NamedCheckResult;
use ursa_diagnosis::hazards::{ClosingPort, READ_KINDS, closing_ports};
use ursa_model::kind::{SpecEncoding, StorageTier};
use ursa_model::{ResourceKey, Timestamp, capabilities::UrsaRelease};
use ursa_state::observed::ObservedStateChange;
use ursa_state::{ControlPlaneRole, ObservedStateStore, PutOp, ResourceCatalog, StoreView, WriteOp, WritePrecondition};

use super::{Mesh, hanging, list};
use crate::resource::meta;
use crate::terminal::line;

/// What the upgrade would break.
#[derive(Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct UpgradeBlockers {
    closing_ports: Vec<ClosingPort>,
    /// The other causes, each with its remedy.
    others: Vec<String>,
}

/// Reads the resources that decide which ports close.
fn catalog(client: &mut BlockingClient, role: ControlPlaneRole) -> Result<ResourceCatalog> {
    let (mut ops, mut changes) = (Vec::new(), Vec::new());
    for kind in READ_KINDS {
        let listed = list(client, &format!("/{}", kind.descriptor().path)).map_err(|error| error.about("the ports that will close"))?;
        for resource in listed {
            let Ok(key) = ResourceKey::new(kind, meta(&resource).mesh, meta(&resource).name) else {
                continue;
            };
            let labels = typed(&resource["labels"]).unwrap_or_default();
            let status = resource.get("status").cloned();
            let spec = match kind.descriptor().encoding {
                SpecEncoding::Json => resource["spec"].clone(),
                SpecEncoding::Proto(_) => resource,
            };
            let (owner, expect) = (None, WritePrecondition::Any);
            match role.tier(kind) {
                StorageTier::Durable => ops.push(WriteOp::Put(PutOp {
                    key,
                    labels,
                    spec,
                    status,
                    owner,
                    expect,
                })),
                StorageTier::Observed => changes.push(ObservedStateChange::Put {
                    key,
                    labels,
                    spec: spec.into(),
                    status,
                    owner,
                }),
            }
        }
    }
    let (durable, _) = StoreView::default()
        .preview(ops)
        .map_err(|(_, why)| Error::failed(format!("the ports that will close are not known: {why}")))?;
    let observed = ObservedStateStore::default();
    observed.apply(Timestamp::default(), changes);
    Ok(ResourceCatalog {
        role,
        durable,
        observed: observed.view(),
    })
}

/// Returns what the upgrade does to the subject of a finding, if it stops it. Only a zone knows tokens and invalid objects, and 0.7 tells
/// them only in these words.
fn of_finding(check: &NamedCheckResult) -> Option<String> {
    let finding = &check.finding;
    if finding.code == "token-binding" && finding.message.contains("its token does not name") {
        let (remedy, _) = finding.advice.split_once(". When no zone lists")?;
        return Some(format!("{}. The new zone will refuse such a proxy. {remedy}", finding.message));
    }
    // An invalid permission that only allows closes nothing. The finding does not say whether it denies too.
    let is_guard = matches!(finding.subject.kind.as_str(), "MeshTrafficPermission" | "MeshJWT");
    (is_guard && finding.message.contains("is invalid, and it is not applied")).then(|| {
        format!(
            "{}. If it denies or checks calls, the ports that it selects will close. {}",
            finding.message, finding.advice
        )
    })
}

impl UpgradeBlockers {
    pub(super) fn find(client: &mut BlockingClient, mesh: &Mesh) -> Result<Self> {
        let is_due = |zone: &str| match mesh.is_global {
            true => mesh.zones.get(zone).is_some_and(|(release, _)| *release == Some(UrsaRelease::V0_7)),
            false => mesh.own == UrsaRelease::V0_7,
        };
        if !is_due("") && !mesh.zones.keys().any(|zone| is_due(zone)) {
            return Ok(Self::default());
        }
        let role = if mesh.is_global {
            ControlPlaneRole::Global
        } else {
            ControlPlaneRole::Zone
        };
        let ports = closing_ports(&catalog(client, role)?).into_iter();
        let checks: Vec<NamedCheckResult> = match client.find("/_health")? {
            Some(report) => typed(&report["checks"])?,
            None => Vec::new(),
        };
        Ok(Self {
            closing_ports: ports.filter(|port| is_due(&port.zone)).collect(),
            others: checks.iter().filter_map(of_finding).collect(),
        })
    }

    /// Formats the blockers. The text is empty if there are none.
    pub(super) fn report(&self) -> String {
        let mut out = String::new();
        for ClosingPort {
            mesh,
            port,
            reason,
            command,
            ..
        } in &self.closing_ports
        {
            out += &hanging("  - ", &format!("In mesh {mesh}, {port} will refuse connections. {reason}:"));
            out += &format!("      {}\n", line(command));
        }
        out.extend(self.others.iter().map(|text| hanging("  - ", text)));
        if out.is_empty() {
            out
        } else {
            format!("\nCorrect this before the upgrade:\n{out}")
        }
    }

    /// Fails if there is a blocker.
    pub(super) fn require_none(&self) -> Result<()> {
        match self.closing_ports.len() + self.others.len() {
            0 => Ok(()),
            count => Err(Error::new(
                FailureExitCode::No,
                format!("the upgrade would stop calls: correct what is listed above ({count}), and run the command again"),
            )),
        }
    }
}
