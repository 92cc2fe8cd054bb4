//! Saves a context in the root user's `ursactl` configuration, so that root can use the control plane on this machine.
use std::path::PathBuf;

use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::Error;

use crate::HealthCheckFn;
use crate::plane::Plane;
use crate::record::Record;
use crate::stop::{InstallError, Result};

/// Name of the context for a global control plane. A zone's context has the zone's name.
const GLOBAL: &str = "global";

/// Returns the path of root's context file. `HOME` is ignored: under sudo it may be another user's home, which must not get a
/// root-owned file.
pub(crate) fn file() -> Result<PathBuf> {
    let users = std::fs::read_to_string("/etc/passwd").map_err(|error| InstallError::because("cannot read /etc/passwd", &error))?;
    let home = home(&users).unwrap_or("/root");
    Ok(PathBuf::from(home).join(".config/ursa/config.yaml"))
}

fn home(users: &str) -> Option<&str> {
    let mut users = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    users.find(|fields| fields.get(2) == Some(&"0"))?.get(5).copied()
}

/// Returns the name of root's context for a control plane.
pub(crate) fn name(record: &Record, plane: Plane) -> &str {
    match plane {
        Plane::Zone => &record.zone,
        Plane::Global => GLOBAL,
    }
}

/// Adds or updates root's `ursactl` context for each control plane on this machine. If root has selected another context, that selection is
/// kept.
pub(crate) fn login(record: &Record) -> Result<()> {
    record.planes().try_for_each(|plane| add_context(record, plane))
}

fn add_context(record: &Record, plane: Plane) -> Result<()> {
    let failed = |why: Error| InstallError::failed(format!("ursactl is not logged in here: {why}"));
    let context = SavedContext {
        name: name(record, plane).to_owned(),
        addresses: match plane {
            // For a zone, localhost is enough: if this node is on standby, it forwards requests to the active node.
            Plane::Zone => vec![format!("localhost:{}", record.ports(plane).api)],
            // List all nodes, because `ursactl zone enroll` copies the context's addresses into enrolment tokens, and zones must find every
            // node.
            Plane::Global => record.hosts().iter().map(|host| format!("{host}:5682")).collect(),
        },
        ca: std::fs::read_to_string(plane.ca())
            .map_err(|error| InstallError::because(format_args!("cannot read {}", plane.ca()), &error))?,
        token: plane.administrator()?,
        ..SavedContext::default()
    };
    let mut contexts = ContextStore::read(Some(&file()?)).map_err(failed)?;
    let known = contexts.all().find(|known| known.name == context.name).cloned();
    let context = SavedContext {
        mesh: known.as_ref().map(|known| known.mesh.clone()).unwrap_or_default(),
        ..context
    };
    if known.as_ref() == Some(&context) {
        return Ok(());
    }
    let in_use = contexts.current().map(|current| current.name.clone());
    contexts.put(context).map_err(failed)?;
    in_use.map_or(Ok(()), |name| contexts.use_context(&name)).map_err(failed)
}

/// Prints the problems that `ursactl check` finds. They do not make the installation fail.
pub(crate) fn tell_problems(record: &Record, check: HealthCheckFn) {
    let Some(plane) = record.plane() else { return };
    let contexts = file().ok().and_then(|file| ContextStore::read(Some(&file)).ok());
    let context = contexts.and_then(|contexts| contexts.all().find(|known| known.name == name(record, plane)).cloned());
    match context.map(check) {
        Some(Ok(found)) => println!("\nursactl check: {}", found.trim_start()),
        Some(Err(_)) | None => println!("\nTo check the installation:  sudo ursactl check"),
    }
}

/// Removes the context, and the file if there is nothing else in it.
pub(crate) fn logout(record: &Record, plane: Plane) -> Result<()> {
    let file = file()?;
    if !file.exists() {
        return Ok(());
    }
    let failed = |why: Error| InstallError::failed(format!("cannot remove the context of ursactl: {why}"));
    let mut contexts = ContextStore::read(Some(&file)).map_err(failed)?;
    let name = name(record, plane);
    if contexts.all().any(|known| known.name == name) {
        contexts.remove(name).map_err(failed)?;
    }
    if contexts.all().next().is_none() {
        let _ = std::fs::remove_file(&file);
        // Remove the folders if they are empty.
        let _ = file.ancestors().skip(1).take(2).try_for_each(std::fs::remove_dir);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_home_is_found_by_uid() {
        assert_eq!(
            home("daemon:x:1:1::/:/bin/sh\nadmin:x:0:0:root:/home/admin:/bin/sh\n"),
            Some("/home/admin")
        );
        assert_eq!(home("daemon:x:1:1::/:/bin/sh\n"), None);
    }
}
