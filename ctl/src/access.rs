//! Chooses the control plane and the credentials of a command, from flags, environment variables and contexts.
//!
//! A token is only sent to the control plane that it belongs to. So `--address` without `--context` uses nothing from the current context.
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::Args;
use ursa_ctl_client::addresses;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, Result};
use ursa_runtime::{text, tls};

use crate::Early;
use crate::terminal::warn;

/// Maximum size of a token file.
const MAX_TOKEN: u64 = 64 * 1024;
const MESH: &str = "default";

// The environment variables of `ursactl` do not begin with `URSA_`. A control plane reads all `URSA_` variables as its own settings, and
// rejects unknown ones.

/// The heading in `--help` for the flags that all commands share.
const HEADING: &str = "Control plane";

/// Flags that choose the control plane and the credentials.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = HEADING)]
pub struct ConnectionArgs {
    /// Use this context instead of the current one
    #[arg(long, value_name = "NAME", env = "URSACTL_CONTEXT", hide_env_values = true)]
    pub context: Option<String>,
    /// Address of the REST API, instead of a context; separate several nodes with commas
    #[arg(long, value_name = "HOST:PORT", env = "URSACTL_ADDRESS", hide_env_values = true)]
    pub address: Option<String>,
    /// PEM file with the control plane's CA [default: the CAs that this machine trusts]
    #[arg(long, value_name = "FILE", env = "URSACTL_CA_FILE", hide_env_values = true, alias = "ca-cert-file")]
    pub ca_file: Option<PathBuf>,
    /// File with a user token, or `-` for standard input; or put the token itself in URSACTL_TOKEN
    #[arg(long, value_name = "FILE", env = "URSACTL_TOKEN_FILE", hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// File that stores the contexts [default: ~/.config/ursa/config.yaml]
    #[arg(long, value_name = "FILE", env = "URSACTL_CONFIG", hide_env_values = true, alias = "config-file")]
    pub config: Option<PathBuf>,
    /// Whether the command only shows the state, and so may read a stale copy if the control plane has no leader.
    #[arg(skip)]
    pub only_shows: bool,
}

/// The flags of [`ConnectionArgs`] plus `--mesh`, for commands that work on one mesh.
#[derive(Args, Clone, Debug, Default)]
pub struct MeshArgs {
    /// The mesh [default: the context's mesh, or `default`]
    #[arg(short, long, value_name = "NAME", env = "URSACTL_MESH", hide_env_values = true, help_heading = None)]
    pub mesh: Option<String>,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

/// Merges a flag that the user can give before or after the subcommand. `early` is the value from before it. `own` is the value from after
/// it, or from the environment variable `variable`. The order of precedence is: after the subcommand, before it, environment. The result is
/// stored in `own`.
pub(crate) fn fill<T: AsRef<OsStr>>(own: &mut Option<T>, early: Option<T>, variable: &str) {
    let of_environment = std::env::var_os(variable);
    let is_flag = own.as_ref().is_some_and(|own| Some(own.as_ref()) != of_environment.as_deref());
    if !is_flag && early.is_some() {
        *own = early;
    }
}

impl ConnectionArgs {
    /// Applies the flags that the user gave before the subcommand.
    pub(crate) fn take_early(&mut self, early: Early) {
        fill(&mut self.context, early.context, "URSACTL_CONTEXT");
        fill(&mut self.address, early.address, "URSACTL_ADDRESS");
        fill(&mut self.ca_file, early.ca_file, "URSACTL_CA_FILE");
        fill(&mut self.token_file, early.token_file, "URSACTL_TOKEN_FILE");
        fill(&mut self.config, early.config, "URSACTL_CONFIG");
    }

    pub fn open(&self) -> Result<BlockingClient> {
        self.client(&self.resolve()?)
    }

    fn client(&self, context: &SavedContext) -> Result<BlockingClient> {
        let client = BlockingClient::new(context)?;
        Ok(if self.only_shows { client.with_stale_reads(warn) } else { client })
    }

    /// Returns the chosen context, with the overrides from the flags.
    pub fn resolve(&self) -> Result<SavedContext> {
        let mut context = match (&self.context, &self.address) {
            (None, Some(_)) => SavedContext::default(),
            (Some(name), _) => ContextStore::read(self.config.as_deref())?.named(name)?.clone(),
            (None, None) => {
                let contexts = ContextStore::read(self.config.as_deref())?;
                let mut all = contexts.all();
                // If no context is selected but exactly one exists, use that one.
                let only = all.next().filter(|_| all.next().is_none());
                contexts.current().or(only).cloned().ok_or_else(|| {
                    Error::usage(
                        "no control plane is selected: `ursactl login HOST:PORT --ca-file FILE --token-file FILE` adds one, `ursactl context use NAME` chooses one",
                    )
                })?
            }
        };
        if let Some(address) = &self.address {
            context.addresses = vec![address.clone()];
            context.forward = None;
        }
        if let Some(file) = &self.ca_file {
            context.ca =
                tls::read_pem(file).map_err(|error| Error::usage(format!("--ca-file: {}", ursa_runtime::error::ErrorChain(&error))))?;
        }
        if let Some(token) = self.token()? {
            context.token = token;
        }
        context.addresses = addresses(&context.addresses)?;
        Ok(context)
    }

    fn token(&self) -> Result<Option<String>> {
        let (from, text) = match (&self.token_file, std::env::var_os("URSACTL_TOKEN")) {
            (Some(file), _) => (format!("token file {}", file.display()), read_token(file)?),
            (None, Some(token)) if !token.is_empty() => ("URSACTL_TOKEN".to_owned(), token.to_string_lossy().into_owned()),
            _ => return Ok(None),
        };
        text::jwt(&text).map(Some).map_err(|why| Error::usage(format!("{from}: {why}")))
    }
}

impl MeshArgs {
    /// Returns a client and the default mesh for resources that name none.
    pub fn open(&self) -> Result<(BlockingClient, String)> {
        self.open_with(&self.access.resolve()?)
    }

    /// Like [`MeshArgs::open`], with the context that [`ConnectionArgs::resolve`] has returned.
    pub(crate) fn open_with(&self, context: &SavedContext) -> Result<(BlockingClient, String)> {
        let mesh = self.mesh.clone().or(Some(context.mesh.clone()).filter(|mesh| !mesh.is_empty()));
        let mesh = mesh.unwrap_or_else(|| MESH.to_owned());
        if mesh.trim().is_empty() || mesh.contains('/') {
            return Err(Error::usage(format!("--mesh: {mesh:?} is not a valid mesh name")));
        }
        Ok((self.access.client(context)?, mesh))
    }
}

pub(crate) fn read_token(file: &Path) -> Result<String> {
    if file == Path::new("-") {
        let token = text::read_from(std::io::stdin(), MAX_TOKEN);
        return token.map_err(|error| Error::usage(format!("cannot read the token from standard input: {error}")));
    }
    text::read(file, MAX_TOKEN).map_err(|error| Error::usage(format!("cannot read the token file {}: {error}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_credentials_are_not_sent_to_another_address() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.yaml");
        std::fs::write(
            &file,
            "current: a\ncontexts: [{name: a, addresses: ['a:1'], token: secret, mesh: m}]\n",
        )
        .unwrap();
        let access = ConnectionArgs {
            config: Some(file),
            ..ConnectionArgs::default()
        };
        assert_eq!(access.resolve().unwrap().token, "secret");
        let elsewhere = ConnectionArgs {
            address: Some("b:1".to_owned()),
            ..access
        };
        let context = elsewhere.resolve().unwrap();
        assert_eq!(
            (context.token.as_str(), context.mesh.as_str(), context.addresses),
            ("", "", vec!["b:1".to_owned()])
        );
    }
}
