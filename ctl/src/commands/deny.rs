//! `ursactl deny`: writes or lifts the denial of one caller, at one service or in the whole mesh. The control plane resolves the names.
use std::collections::BTreeSet;

use clap::Args;
use hyper::Method;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;

use super::pair::{self, AllowDenyFlags, PairChange};
use crate::terminal::{line, note, print_step, warn};
use crate::wait::Until;

/// The two forms of the command. clap would merge them into one line.
const USAGE: &str = "ursactl deny [OPTIONS] <CALLER> <SERVICE>\n       ursactl deny [OPTIONS] <CALLER>";
/// The help of the arguments, named as in [`USAGE`].
const ARGUMENTS: &str = "Arguments:
  <CALLER>   A workload or a service, as [ZONE/]NAME[.NAMESPACE], or a SPIFFE ID
  <SERVICE>  The service, as [ZONE/]NAME[.NAMESPACE][:PORT]. The second form denies the calls to all services";

#[derive(Args, Clone, Debug)]
#[command(override_usage = USAGE, before_help = ARGUMENTS)]
#[command(help_template = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}")]
pub struct DenyArgs {
    #[arg(hide = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    caller: String,
    #[arg(hide = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    service: Option<String>,
    /// Deny the caller even if that cuts off other workloads with the same identity
    #[arg(long)]
    force: bool,
    /// Delete the denial that the command has written without this flag. The caller gets its earlier permissions back
    #[arg(long, conflicts_with = "force")]
    lift: bool,
    #[command(flatten)]
    pub flags: AllowDenyFlags,
}

impl DenyArgs {
    pub fn run(&self) -> Result<()> {
        self.flags.output.reserve_stdout();
        let qualify = |name: &str| self.flags.namespace.qualify(name);
        let (caller, service) = (qualify(&self.caller), self.service.as_deref().map(qualify));
        Self {
            caller,
            service,
            ..self.clone()
        }
        .write_or_lift()
    }

    fn write_or_lift(&self) -> Result<()> {
        let context = self.flags.place.access.resolve()?;
        let (mut client, mesh) = self.flags.place.open_with(&context)?;
        let names = Vec::from_iter([Some(self.caller.as_str()), self.service.as_deref()].into_iter().flatten());
        match self.lift {
            true => self.lift(&mut client, &mesh, &names),
            false => self.write(&mut client, &mesh, &context, &names),
        }
    }

    fn write(&self, client: &mut BlockingClient, mesh: &str, context: &SavedContext, names: &[&str]) -> Result<()> {
        let Self { caller, flags, .. } = self;
        let found = flags.policies(client, mesh, context, names, if self.service.is_some() { "deny=true" } else { "" })?;
        found.warnings.iter().for_each(|warning| warn(warning));
        if let Some(shared) = pair::shared_identity(&found, caller) {
            if !self.force && !flags.dry_run {
                return Err(Error::failed(format!("{shared}, or pass --force. Nothing was changed")));
            }
            warn(&shared);
        }
        crate::plan::warn_of_closes(client, &serde_json::json!(found.items));
        if flags.dry_run {
            return pair::print_policies(&found.items, &flags.output);
        }
        let change = PairChange {
            mesh,
            put: &found.items,
            lifted: &BTreeSet::new(),
        };
        let service = self.service.as_deref().unwrap_or("all services");
        let written = change.write(client, &format!("denies the calls of {caller} to {service}"))?;
        flags.output.print(change.put)?;
        let mesh = flags.place.mesh.as_ref().map(|mesh| format!(" --mesh {mesh}")).unwrap_or_default();
        note(&line(&format!(
            "To lift the denial, run `ursactl deny {} --lift{mesh}`.",
            found.full_names
        )));
        change.wait(client, &written, flags, Until::All)
    }

    fn lift(&self, client: &mut BlockingClient, mesh: &str, names: &[&str]) -> Result<()> {
        let found = pair::policies(client, mesh, names, "lift=true")?;
        if !found.denied_by.is_empty() {
            warn(&format!(
                "{} stays denied by the MeshTrafficPermission {}",
                self.caller,
                listed(&found.denied_by)
            ));
        }
        let change = PairChange {
            mesh,
            put: &[],
            lifted: &found.denial,
        };
        if self.flags.dry_run {
            client.call(Method::POST, "/changesets?dryRun=true", Some(&change.body()))?;
            self.flags.output.print(&change.deleted())?;
            let mut lines = found
                .denial
                .iter()
                .map(|name| line(&format!("MeshTrafficPermission {name} would be deleted")));
            return lines.try_for_each(|line| print_step(&(line + "\n")));
        }
        let written = change.write(client, "")?;
        self.flags.output.print(&change.deleted())?;
        change.wait(client, &written, &self.flags, Until::Proxies)
    }
}
