//! `run --check`: reads the files that a configuration names, as the start of a control plane does. It writes nothing and opens no port.

use std::{fs::File, net::SocketAddr, path::Path};

use anyhow::{Context, Result};
use ursa_rest::oidc::OidcVerifier;
use ursa_runtime::{
    config::ConfigProblems,
    tls::{self, ServerTls},
};

use super::NodeSettings;
use crate::{cluster, config::AuthConfig};

/// Reads the files of the settings that both control planes have. `own` has the results for the program's other files.
///
/// # Errors
/// A file would stop the start. The error names all such files.
pub fn run(node: &NodeSettings, login: &AuthConfig, own: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let shared = [
        node.owner().check(&node.data_dir).map(drop),
        server_certificate(node),
        node.encryption.open().map(drop),
        membership(node).context("cluster"),
        login
            .oidc
            .clone()
            .map(OidcVerifier::new)
            .transpose()
            .map(drop)
            .context("login.oidc.ca_file"),
    ];
    let mut problems = ConfigProblems::new();
    for error in shared.into_iter().chain(own).filter_map(Result::err) {
        problems.check(false, || format!("{error:#}"));
    }
    problems.into_result()?;
    println!("The configuration can be used.");
    eprintln!("Not checked: whether the ports are free, the stored data opens, other servers answer, and peers accept the certificates.");
    Ok(())
}

/// Checks that two servers of one program have different addresses. Each comes with the name of its setting.
///
/// # Errors
/// The addresses are equal, and name a port.
pub fn distinct_addresses((setting, address): (&str, SocketAddr), (other_setting, other): (&str, SocketAddr)) -> Result<()> {
    anyhow::ensure!(
        address != other || address.port() == 0,
        "{setting} and {other_setting} are both {address}: give each its own port"
    );
    Ok(())
}

/// Warns if a file is unreadable that the program needs only after its start, such as a token.
pub fn warn_if_unreadable(setting: &str, file: &Path) {
    if let Err(error) = File::open(file) {
        eprintln!(
            "warning: {setting}: cannot read {}: {error}. The program starts, but needs this file later",
            file.display()
        );
    }
}

fn server_certificate(node: &NodeSettings) -> Result<()> {
    match (&node.tls.cert_file, &node.tls.key_file, &node.cluster) {
        (Some(cert), Some(key), _) => ServerTls::from_files(cert, key, node.tls.ca_file.as_deref())
            .map(drop)
            .context("tls"),
        (_, _, Some(cluster)) => ServerTls::from_files(&cluster.cert_file, &cluster.key_file, Some(&cluster.ca_file))
            .map(drop)
            .context("cluster"),
        _ => tls::check_sans(&node.tls.extra_sans).context("tls.extra_sans"),
    }
}

fn membership(node: &NodeSettings) -> Result<()> {
    let Some(settings) = &node.cluster else { return Ok(()) };
    cluster::node_tls(settings)?.check(node.id)?;
    cluster::join_token(settings, &node.data_dir).map(drop)
}
