//! The steps that `ursactl allow` and `deny` share: asking the control plane for the policies of a caller and a service, and writing them.
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::writes::ChangesetResult;
use ursa_ctl_client::client::{ApiResponse, BlockingClient, typed};
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::{listed, why::pair::CallerServicePermissions};
use ursa_model::Kind;

use crate::access::MeshArgs;
use crate::clusters::kubectl::{Cluster, Object};
use crate::clusters::workload::{KINDS, Workload};
use crate::kinds::part;
use crate::namespace::NamespaceArg;
use crate::output::WriteOutputArgs;
use crate::resource::{meta, yaml};
use crate::terminal::{line, print_data, print_step, warn};
use crate::wait::{Scope, Until, Wait};

/// The flags of `allow` and `deny`.
#[derive(Args, Clone, Debug)]
pub struct AllowDenyFlags {
    /// Include the zones in which the caller does not run now. Name a Pod that runs nowhere as SERVICEACCOUNT.NAMESPACE
    #[arg(long)]
    pub not_running: bool,
    /// Only print the policy
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub(super) output: WriteOutputArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    pub(super) namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl AllowDenyFlags {
    /// Returns the [`policies`] of a caller. One that has no Pod now, such as a CronJob, is looked up in the known clusters.
    pub(super) fn policies(
        &self,
        client: &mut BlockingClient,
        mesh: &str,
        context: &SavedContext,
        names: &[&str],
        query: &str,
    ) -> Result<CallerServicePermissions> {
        let (caller, service) = names.split_first().unwrap_or((&"", &[]));
        let error = match policies(
            client,
            mesh,
            names,
            format!("{query}&notRunning={}", self.not_running).trim_start_matches('&'),
        ) {
            Err(error) if error.exit() == FailureExitCode::Failed && !caller.starts_with("spiffe:") => error,
            found => return found,
        };
        let (named_zone, full) = caller.split_once('/').unwrap_or(("", caller));
        let Some((name, namespace)) = full.rsplit_once('.') else {
            return Err(error);
        };
        let mut accounts: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (zone, cluster) in context
            .clusters
            .iter()
            .filter(|(zone, _)| ["", zone.as_str()].contains(&named_zone))
        {
            let all =
                Cluster::named(cluster).and_then(|cluster| cluster.all_of::<Workload>(namespace, &format!("{KINDS},cronjobs.batch"), ""));
            let all = all.inspect_err(|error| warn(&format!("cannot look for {full} in {zone}: {error}")));
            if let Some(workload) = all.into_iter().flatten().find(|one| one.name() == name) {
                accounts.entry(workload.service_account().to_owned()).or_default().push(zone);
            }
        }
        let account = match Vec::from_iter(accounts.keys())[..] {
            [] => return Err(error),
            [account] => account,
            _ => {
                return Err(Error::failed(format!(
                    "{full} has another ServiceAccount in each zone: write ZONE/{full}"
                )));
            }
        };
        let query = format!("{query}&notRunning=true&account={}", part(account));
        // A denial covers all zones. A permission covers only those that have the workload.
        let callers = match query.contains("deny=false") {
            true => Vec::from_iter(accounts.values().flatten().map(|zone| format!("{zone}/{full}"))),
            false => vec![(*caller).to_owned()],
        };
        let mut all = CallerServicePermissions::default();
        for caller in callers {
            let own = policies(client, mesh, &[&[caller.as_str()], service].concat(), query.trim_start_matches('&'))?;
            all.items.extend(own.items);
            all.same_identity.extend(own.same_identity);
            all.denied_by.extend(own.denied_by);
            all.denial.extend(own.denial);
            all.widens |= own.widens;
            all.is_shut_out |= own.is_shut_out;
            all.full_names = own.full_names;
            all.warnings.extend(own.warnings);
        }
        Ok(all)
    }
}

/// Asks the control plane for the policies of a caller. `names` has the caller, and the service unless all are meant.
pub(crate) fn policies(client: &mut BlockingClient, mesh: &str, names: &[&str], query: &str) -> Result<CallerServicePermissions> {
    let of_mesh = format!("/meshes/{}", part(mesh));
    let names = Vec::from_iter(names.iter().map(|name| part(name))).join("/");
    let answer = client
        .find(&format!("{of_mesh}/_permission/{names}?{query}"))
        .map_err(|error| Error::new(error.exit(), error.to_string().trim_start_matches("bad request: ")));
    let Some(answer) = answer? else {
        return Err(match client.find(&of_mesh)? {
            Some(_) => Error::failed("this control plane is Kuma: apply a MeshTrafficPermission"),
            None => Error::new(FailureExitCode::NotFound, format!("there is no mesh {mesh}")),
        });
    };
    typed(&answer)
}

/// Returns the sentence about the other workloads that have the caller's identity, if there are any.
pub(crate) fn shared_identity(found: &CallerServicePermissions, caller: &str) -> Option<String> {
    let others = listed(&found.same_identity);
    (!others.is_empty()).then(|| {
        format!("this applies to all workloads with the identity of {caller}, so also to {others}. Give a Pod its own ServiceAccount, or its own label ursa.io/application")
    })
}

/// Prints the policies of a dry run: as YAML, unless the user has chosen a format.
pub(crate) fn print_policies(policies: &[Value], output: &WriteOutputArgs) -> Result<()> {
    if output.is_data() {
        return output.print(policies);
    }
    policies
        .iter()
        .try_for_each(|policy| print_data(&format!("---\n{}", yaml(policy)?)))
}

/// One change of the permissions of a mesh.
pub(crate) struct PairChange<'a> {
    pub mesh: &'a str,
    pub put: &'a [Value],
    /// The names of the MeshTrafficPermissions of a denial, which is lifted.
    pub lifted: &'a BTreeSet<String>,
}

impl PairChange<'_> {
    /// Returns the body of the changeset.
    pub(crate) fn body(&self) -> Value {
        json!({"put": self.put, "delete": self.deleted()})
    }

    /// Returns the type, mesh and name of each policy that the change deletes.
    pub(crate) fn deleted(&self) -> Vec<Value> {
        let reference = |name: &String| json!({"type": Kind::MeshTrafficPermission.name(), "mesh": self.mesh, "name": name});
        self.lifted.iter().map(reference).collect()
    }

    /// Writes the change in one revision. Prints a line for each policy; `effect` ends the lines of those that are written.
    pub(crate) fn write(&self, client: &mut BlockingClient, effect: &str) -> Result<ApiResponse> {
        let kind = Kind::MeshTrafficPermission.name();
        let written = client.call(Method::POST, "/changesets", Some(&self.body()))?;
        super::apply::warnings(&written.body);
        let lifted = self
            .lifted
            .iter()
            .map(|name| format!("{kind} {name} is deleted, which lifts its denial"));
        let put = self.put.iter().map(meta).map(|one| format!("{} {} {effect}", one.kind, one.name));
        lifted.chain(put).try_for_each(|done| print_step(&(line(&done) + "\n")))?;
        Ok(written)
    }

    /// Waits until the change is in effect. `until` applies unless `--wait` says otherwise.
    pub(crate) fn wait(&self, client: &mut BlockingClient, written: &ApiResponse, flags: &AllowDenyFlags, until: Until) -> Result<()> {
        let wait = Wait {
            wait: flags.wait.wait.or(Some(until)),
            ..flags.wait
        };
        let is_new = !typed::<ChangesetResult>(&written.body)?.changes.is_empty();
        let scope = Scope::resources(self.put.iter().map(meta).map(|one| [one.kind, one.mesh, one.name]));
        wait.after_writes_in(client, usize::from(is_new), written, &scope)
    }
}
