//! `ursactl upgrade proxies`: lists the proxies that can get a new version, or starts the rollout that gives it to them.
use clap::Args;
use serde_json::json;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, Result};
use ursa_questions::survey::ZoneReplies;
use ursa_questions::upgrade::{UpgradeState, ZoneUpgrade, is_machine};

use crate::access::MeshArgs;
use crate::commands::rollout::Watch;
use crate::kinds::part;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, warn, width};

#[derive(Args, Clone, Debug)]
pub struct UpgradeProxiesArgs {
    /// Upgrade in waves, such as "east 10%; east; rest", and stop if calls get worse. A share counts a zone's outdated machines and
    /// workloads. A last wave always takes the rest. Without this flag, the command only lists them
    #[arg(long, value_name = "WAVES", conflicts_with_all = ["json", "output"])]
    rollout: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl UpgradeProxiesArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let path = format!("/meshes/{}/_upgrade-proxies", part(&mesh));
        match &self.rollout {
            Some(waves) => self.watch.start(&mut client, &mesh, &path, json!({"waves": waves})),
            None => list(&mut client, &mesh, &path, self.output),
        }
    }
}

fn list(client: &mut BlockingClient, mesh: &str, path: &str, output: OutputArgs) -> Result<()> {
    let unknown = || Error::failed(format!("there is no mesh {mesh}, or the control plane is Kuma"));
    let answer = client.find(path)?.ok_or_else(unknown)?;
    if output.is_data() {
        return output.print(&answer);
    }
    let survey: ZoneReplies<ZoneUpgrade> = typed(&answer)?;
    let (mut table, mut ready, mut others) = (Table::new(["ZONE", "KIND", "NAME", "STATE"]).with_text(), 0, 0);
    for zone in &survey.zones {
        for (unit, state) in &zone.units {
            let (count, text) = match state {
                UpgradeState::Done => continue,
                UpgradeState::Outdated(target) => (&mut ready, format!("ready for {target}")),
                UpgradeState::Busy(how) => (&mut others, format!("switching: {how}")),
                UpgradeState::Blocked(why) | UpgradeState::Failed(why) | UpgradeState::Unstaged(why) => {
                    (&mut others, format!("not ready: {why}"))
                }
            };
            *count += 1;
            let kind = if is_machine(unit) { "machine" } else { "workload" };
            table.row([Cell::from(&zone.zone), kind.into(), Cell::from(unit), text.into()]);
        }
    }
    if ready + others > 0 {
        print(&table.render(width(), Paint::stdout()))?;
    }
    for missing in &survey.missing {
        warn(&format!("the proxies of zone {} are not known: {}", missing.zone, missing.reason));
    }
    match ready {
        0 if survey.zones.is_empty() && survey.missing.is_empty() => note("There is no zone."),
        0 if others + survey.missing.len() > 0 => {}
        0 => note(&format!(
            "The proxies of mesh {mesh} in {} are up to date. A machine appears here after `ursactl vm stage`, and a workload after its zone's upgrade.",
            ursa_diagnosis::listed(survey.zones.iter().map(|zone| &zone.zone))
        )),
        _ => note(&format!(
            "Upgrade them with `ursactl upgrade proxies --mesh {mesh} --rollout \"ZONE 10%; ZONE; rest\"`."
        )),
    }
    Ok(())
}
