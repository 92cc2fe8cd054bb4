//! `ursactl allow`: writes the MeshTrafficPermission for one caller and one service. The control plane resolves their names.
use clap::Args;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;

use super::pair::{self, AllowDenyFlags, PairChange};
use crate::kinds::part;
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
    /// For `outside`: allow only GET requests for this path, such as /metrics
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    path: Option<String>,
    #[command(flatten)]
    pub flags: AllowDenyFlags,
}

impl AllowArgs {
    pub fn run(&self) -> Result<()> {
        let [caller, service] = [&self.caller, &self.service].map(|name| self.flags.namespace.qualify(name));
        self.flags.output.reserve_stdout();
        Self {
            caller,
            service,
            ..self.clone()
        }
        .write()
    }

    fn write(&self) -> Result<()> {
        let Self {
            caller,
            service,
            path,
            flags,
        } = self;
        let context = flags.place.access.resolve()?;
        let (mut client, mesh) = flags.place.open_with(&context)?;
        let query = path
            .as_ref()
            .map_or("deny=false".to_owned(), |path| format!("deny=false&path={}", part(path)));
        let found = flags.policies(&mut client, &mesh, &context, &[caller, service], &query)?;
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
        let calls = path.as_ref().map_or("calls".to_owned(), |path| format!("GET requests for {path}"));
        let written = change.write(&mut client, &format!("allows the {calls} of {caller} to {service}"))?;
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
