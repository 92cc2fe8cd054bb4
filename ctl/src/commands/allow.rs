//! `ursactl allow`: writes the MeshTrafficPermission for one caller and one service. The control plane resolves their names.
use clap::Args;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::listed;
use ursa_diagnosis::why::pair::CallerServicePermissions;

use super::pair::{self, AllowDenyFlags, PairChange};
use crate::clusters::kubectl::{Cluster, Object};
use crate::clusters::workload::{KINDS, Workload};
use crate::terminal::{note, warn};
use crate::wait::Until;

#[derive(Args, Clone, Debug)]
pub struct AllowArgs {
    /// A workload or a service, as [ZONE/]NAME[.NAMESPACE], or a SPIFFE ID. `outside` means all callers without a sidecar
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    caller: String,
    /// The service, as [ZONE/]NAME[.NAMESPACE][:PORT]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    service: String,
    #[command(flatten)]
    pub flags: AllowDenyFlags,
}

impl AllowArgs {
    fn policies(&self, client: &mut BlockingClient, mesh: &str, caller: &str, not_running: bool) -> Result<CallerServicePermissions> {
        pair::policies(
            client,
            mesh,
            &[caller, &self.service],
            &format!("deny=false&notRunning={not_running}"),
        )
    }

    /// Returns the permissions for a workload that has no Pod now, such as a CronJob. Returns `None` if no known cluster has it.
    fn policies_of_idle(
        &self,
        client: &mut BlockingClient,
        mesh: &str,
        context: &SavedContext,
    ) -> Result<Option<CallerServicePermissions>> {
        let (named_zone, caller) = self.caller.split_once('/').unwrap_or(("", &self.caller));
        let Some((name, namespace)) = caller.rsplit_once('.') else {
            return Ok(None);
        };
        let mut found: Option<CallerServicePermissions> = None;
        for (zone, cluster) in context
            .clusters
            .iter()
            .filter(|(zone, _)| ["", zone.as_str()].contains(&named_zone))
        {
            let all =
                Cluster::named(cluster).and_then(|cluster| cluster.all_of::<Workload>(namespace, &format!("{KINDS},cronjobs.batch"), ""));
            let all = all.inspect_err(|error| warn(&format!("cannot look for {caller} in {zone}: {error}")));
            let Some(workload) = all.into_iter().flatten().find(|one| one.name() == name) else {
                continue;
            };
            let account = workload
                .template()
                .and_then(|pod| pod.spec.as_ref()?.service_account_name.as_deref());
            let account = account.unwrap_or("default");
            let own = self.policies(client, mesh, &format!("{zone}/{account}.{namespace}"), true)?;
            let all = found.get_or_insert_default();
            all.items.extend(own.items);
            all.denied_by.extend(own.denied_by);
            all.denial.extend(own.denial);
            all.widens |= own.widens;
            all.warnings.extend(own.warnings);
            all.warnings.extend((account != name).then(|| {
                format!(
                    "this applies to all Pods of {namespace} with the ServiceAccount {account}, which {} has",
                    workload.title()
                )
            }));
        }
        Ok(found)
    }

    pub fn run(&self) -> Result<()> {
        let [caller, service] = [&self.caller, &self.service].map(|name| self.flags.namespace.qualify(name));
        self.flags.output.reserve_stdout();
        let flags = self.flags.clone();
        Self { caller, service, flags }.write()
    }

    fn write(&self) -> Result<()> {
        let Self { caller, service, flags } = self;
        let context = flags.place.access.resolve()?;
        let (mut client, mesh) = flags.place.open_with(&context)?;
        let found = match self.policies(&mut client, &mesh, caller, flags.not_running) {
            Err(error) if error.exit() == FailureExitCode::Failed && !caller.starts_with("spiffe:") => {
                self.policies_of_idle(&mut client, &mesh, &context)?.ok_or(error)?
            }
            found => found?,
        };
        found
            .warnings
            .iter()
            .cloned()
            .chain(pair::shared_identity(&found, caller))
            .for_each(|warning| warn(&warning));
        // The printed permission lifts no denial, whoever applies it.
        let denying = listed(
            found
                .denied_by
                .iter()
                .filter(|policy| flags.dry_run || !found.denial.contains(*policy)),
        );
        if !denying.is_empty() {
            warn(&format!(
                "a denial wins over this permission. To lift it, edit or delete the MeshTrafficPermission {denying}"
            ));
        }
        if flags.dry_run {
            return pair::print_policies(&found.items, &flags.output);
        }
        let change = PairChange {
            mesh: &mesh,
            put: if found.widens { &[] } else { &found.items },
            lifted: &found.denial,
        };
        let written = change.write(&mut client, &format!("allows the calls of {caller} to {service}"))?;
        flags.output.print(change.put)?;
        if found.widens {
            note(&format!(
                "{caller} has its earlier permissions again, which allow only some calls to {service}. To allow all, repeat the command."
            ));
        }
        change.wait(&mut client, &written, flags, Until::Proxies)?;
        let shut_out = format!("the permission is stored, but {caller} stays shut out of the mesh: run `ursactl deny {caller} --lift`");
        (!found.is_shut_out).then_some(()).ok_or_else(|| Error::failed(shut_out))
    }
}
