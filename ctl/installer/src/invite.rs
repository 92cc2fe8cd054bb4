//! Issues the token with which a service on another machine joins the mesh.
use clap::Args;

use crate::plane::Plane;
use crate::record::Record;
use crate::stop::{InstallError, Result};
use crate::system;

#[derive(Args, Clone, Debug)]
pub struct InviteArgs {
    /// Name of the workload, which becomes the name of the service in the mesh
    pub name: String,
    /// The mesh
    #[arg(short, long, value_name = "NAME", default_value = "default")]
    pub mesh: String,
    /// How long the token is valid: at most 720h, or at most 8760h if --machines is more than 1
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub valid_for: String,
    /// How many machines may join with the token, such as those of an autoscaling group
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub machines: u32,
}

/// `ursactl vm invite`
pub(crate) fn invite(arguments: &InviteArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    if !record.is_zone() {
        return Err(InstallError::refused(
            "this machine is not a zone: run this command on the zone's machine",
        ));
    }
    let mut zone = record.client(Plane::Zone)?;
    // Ask the control plane, because local files do not list nodes that joined later.
    record.members = zone.nodes()?;
    // That name belongs to a global control plane on this machine, and the zone's certificate lacks it.
    record.advertised.clear();
    let port = record.ports(Plane::Zone).api;
    let addresses: Vec<String> = record.hosts().iter().map(|host| format!("https://{host}:{port}")).collect();
    let made = zone.invite(
        &arguments.mesh,
        &arguments.name,
        &addresses,
        &arguments.valid_for,
        arguments.machines,
    )?;
    println!("{}", made.token);
    let (who, which) = match arguments.machines {
        1 => ("One machine".to_owned(), "that machine"),
        many => (format!("{many} machines"), "each"),
    };
    eprintln!(
        "{who} can join with this token, until {}. On {which}, in the unpacked bundle, with the token in a file:\n  sudo ./install.sh --token-file FILE --port PORT",
        made.expires
    );
    Ok(())
}
