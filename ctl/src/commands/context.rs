//! `ursactl login` and `context`: manage the saved control planes, and choose the current one.
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ursa_api::index::{ApiIndex, WhoAmI};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use crate::access::ConnectionArgs;
use crate::clusters::{kubectl, login};
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, note, print, secret, width};

#[derive(Args, Clone, Debug)]
pub struct LoginArgs {
    /// Address of the REST API; list several nodes with commas, so that ursactl can fail over. Or the context of kubectl whose cluster has
    /// the global control plane
    #[arg(value_name = "HOST:PORT", conflicts_with = "address")]
    server: Option<String>,
    /// With a context of kubectl: log in to the cluster's zone control plane, as CONTEXT-zone
    #[arg(long, requires = "server", conflicts_with_all = ["ca_file", "token_file", "auth_conf"])]
    zone: bool,
    /// Name of the context [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Default mesh for this context
    #[arg(short, long, value_name = "NAME")]
    mesh: Option<String>,
    /// For kumactl compatibility: `token=TOKEN`. Prefer --token-file, because other users of this machine can read the command line
    #[arg(long, value_name = "token=TOKEN", hide = true)]
    auth_conf: Option<String>,
    /// For kumactl compatibility; only `tokens` is accepted
    #[arg(long, hide = true, value_parser = ["tokens"])]
    auth_type: Option<String>,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
pub enum ContextCommand {
    /// List the contexts; a star marks the current one
    #[command(alias = "get-contexts")]
    List(ShowContextsArgs),
    /// Switch to another context
    #[command(alias = "switch", alias = "use-context")]
    Use(NamedContextArgs),
    /// Add a context, as `login` does
    Add(Box<LoginArgs>),
    /// Remove a context
    #[command(alias = "delete", alias = "delete-context")]
    Remove(NamedContextArgs),
    /// Print the name of the current context
    #[command(alias = "current-context")]
    Current(ShowContextsArgs),
    /// The context commands under their kumactl names
    #[command(subcommand, hide = true)]
    ControlPlanes(ControlPlanesCommand),
}

/// The context commands under their kumactl names.
#[derive(Subcommand, Clone, Debug)]
pub enum ControlPlanesCommand {
    /// List the contexts; a star marks the current one
    List(ShowContextsArgs),
    /// Switch to another context
    Switch(NamedContextArgs),
    /// Add a context, as `login` does
    Add(Box<LoginArgs>),
    /// Remove a context
    Remove(NamedContextArgs),
}

#[derive(Args, Clone, Debug)]
struct ConfigFileArgs {
    /// File that stores the contexts [default: ~/.config/ursa/config.yaml]
    #[arg(long, value_name = "FILE", env = "URSACTL_CONFIG", hide_env_values = true, alias = "config-file")]
    config: Option<std::path::PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub struct ShowContextsArgs {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: ConfigFileArgs,
}

#[derive(Args, Clone, Debug)]
pub struct NamedContextArgs {
    /// Name of the context
    #[arg(value_name = "NAME", required_unless_present = "name")]
    context: Option<String>,
    #[arg(long, value_name = "NAME", hide = true)]
    name: Option<String>,
    #[command(flatten)]
    place: ConfigFileArgs,
}

impl NamedContextArgs {
    fn name(&self) -> &str {
        self.context.as_ref().or(self.name.as_ref()).map_or("", String::as_str)
    }
}

impl LoginArgs {
    pub fn run(&self) -> Result<()> {
        if self.name.as_ref().is_some_and(|name| name.trim().is_empty()) {
            return Err(Error::usage("--name is empty"));
        }
        let server = self.server.clone().or_else(|| self.access.address.clone());
        let server = server.ok_or_else(|| Error::usage("name the control plane: `ursactl login HOST:PORT`, or a context of kubectl"))?;
        if self.zone {
            return self.to_cluster(&server);
        }
        // A CA belongs to an address. Without kubectl, the word is a host name.
        let clusters = match self.server.is_some() && self.access.ca_file.is_none() {
            true => kubectl::contexts().unwrap_or_default(),
            false => Vec::new(),
        };
        let has_token = self.access.token_file.is_some() || self.auth_conf.is_some() || std::env::var_os("URSACTL_TOKEN").is_some();
        if clusters.contains(&server) && !has_token {
            return self.to_cluster(&server).or_else(|error| match server.contains('.') {
                true => self.to_address(server.clone()).map_err(|_| error),
                false => Err(error),
            });
        }
        let near = ursa_model::read::nearest(&server, &Vec::from_iter(clusters.iter().map(String::as_str))).map(str::to_owned);
        self.to_address(server).map_err(|error| match near {
            Some(near) => Error::new(
                error.exit(),
                format!("{error}; did you mean kubectl's context {near:?}, which takes no token?"),
            ),
            None => error,
        })
    }

    fn to_cluster(&self, cluster: &str) -> Result<()> {
        let find = if self.zone { login::context_of_zone } else { login::context_of };
        let mut context = find(&kubectl::Cluster::named(cluster)?)?;
        context.mesh = self.mesh.clone().unwrap_or_default();
        context.name = self.name.clone().unwrap_or(context.name);
        let who = check(&context)?;
        let name = login::save(context, self.access.config.as_deref())?;
        note(&format!("{name} is the current context, {who}. It connects through kubectl."));
        Ok(())
    }

    fn to_address(&self, server: String) -> Result<()> {
        let access = ConnectionArgs {
            address: Some(server),
            context: None,
            ..self.access.clone()
        };
        let mut context = access.resolve()?;
        if let Some(token) = self.auth_conf.as_ref().and_then(|conf| conf.strip_prefix("token=")) {
            context.token = ursa_runtime::text::jwt(token).map_err(|why| Error::usage(format!("--auth-conf: {why}")))?;
        }
        if context.token.is_empty()
            && let Some(typed) = secret("Token (it is not shown; empty: none):")?.filter(|typed| !typed.trim().is_empty())
        {
            context.token = ursa_runtime::text::jwt(&typed).map_err(|why| Error::usage(format!("the token: {why}")))?;
        }
        context.mesh = self.mesh.clone().unwrap_or_default();
        let host = |address: &str| address.rsplit_once(':').map_or(address.to_owned(), |(host, _)| host.to_owned());
        context.name = match &self.name {
            Some(name) => name.clone(),
            None => context.addresses.first().map(|address| host(address)).unwrap_or_default(),
        };
        let who = check(&context)?;
        let mut contexts = ContextStore::read(self.access.config.as_deref())?;
        contexts.put(context.clone())?;
        note(&format!(
            "{} is the current context, {who}. It is kept in {}.",
            context.name,
            contexts.path().display()
        ));
        Ok(())
    }
}

/// Asks the control plane who the user is, to detect a wrong address or token at once.
fn check(context: &SavedContext) -> Result<String> {
    let mut client = BlockingClient::new(context)?;
    let index: ApiIndex = typed(&client.get("/")?).unwrap_or_default();
    if index.product != "Kuma" {
        return Err(Error::usage(format!("{} is not the REST API of a control plane", client.address())));
    }
    match client.read_as::<WhoAmI>("/who-am-i") {
        Ok(_) if context.token.is_empty() => Ok("without a token: most things can be read, nothing can be changed".to_owned()),
        Ok(user) => {
            let is_admin = user.groups.iter().any(|group| group == "mesh-system:admin");
            let rights = if is_admin { ", an administrator" } else { "" };
            Ok(format!("as {}{rights}", user.name))
        }
        Err(error) if error.exit() == FailureExitCode::NotFound => Ok("as an unknown user".to_owned()),
        Err(error) => Err(error),
    }
}

impl ControlPlanesCommand {
    fn config(&mut self) -> &mut Option<std::path::PathBuf> {
        match self {
            Self::List(list) => &mut list.place.config,
            Self::Switch(named) | Self::Remove(named) => &mut named.place.config,
            Self::Add(login) => &mut login.access.config,
        }
    }
}

impl ContextCommand {
    /// Path of the contexts file, if the user gave one.
    pub fn config(&mut self) -> &mut Option<std::path::PathBuf> {
        match self {
            Self::List(show) | Self::Current(show) => &mut show.place.config,
            Self::Use(named) | Self::Remove(named) => &mut named.place.config,
            Self::Add(login) => &mut login.access.config,
            Self::ControlPlanes(command) => command.config(),
        }
    }

    pub fn run(&self) -> Result<()> {
        match self {
            Self::List(ShowContextsArgs { place, output }) => list(&ContextStore::read(place.config.as_deref())?, *output),
            Self::Use(named) => {
                ContextStore::read(named.place.config.as_deref())?.use_context(named.name())?;
                note(&format!("{} is the current context.", named.name()));
                Ok(())
            }
            Self::Add(login) => login.run(),
            Self::Remove(named) => {
                ContextStore::read(named.place.config.as_deref())?.remove(named.name())?;
                note(&format!("The context {} is removed.", named.name()));
                Ok(())
            }
            Self::Current(ShowContextsArgs { place, output }) => match ContextStore::read(place.config.as_deref())?.current() {
                Some(context) if output.is_data() => output.print(&public_fields(context)),
                Some(context) => print(&format!("{}\n", context.name)),
                None => Err(Error::new(FailureExitCode::NotFound, "there is no current context")),
            },
            Self::ControlPlanes(command) => match command.clone() {
                ControlPlanesCommand::List(list) => Self::List(list),
                ControlPlanesCommand::Switch(named) => Self::Use(named),
                ControlPlanesCommand::Add(login) => Self::Add(login),
                ControlPlanesCommand::Remove(named) => Self::Remove(named),
            }
            .run(),
        }
    }
}

/// Returns a context as data, without its token.
fn public_fields(context: &SavedContext) -> Value {
    json!({"name": context.name, "addresses": context.addresses, "mesh": context.mesh})
}

fn list(contexts: &ContextStore, output: OutputArgs) -> Result<()> {
    let current = contexts.current().map(|context| context.name.clone());
    if output.is_data() {
        return output.print(&json!({"current": current, "items": Vec::from_iter(contexts.all().map(public_fields))}));
    }
    let mut table = Table::new(["NAME", "CURRENT", "ADDRESS", "MESH", "TOKEN", "FROM"]);
    for context in contexts.all() {
        let is_current = current.as_ref() == Some(&context.name);
        table.row([
            Cell::from(&context.name),
            Cell::from(if is_current { "*" } else { "" }).colour(Colour::Green),
            Cell::from(context.addresses.join(",")),
            Cell::from(&context.mesh),
            Cell::from(if context.token.is_empty() { "" } else { "yes" }),
            Cell::from(if context.foreign { "kumactl" } else { "" }),
        ]);
    }
    if table.is_empty() {
        note("There are no contexts: `ursactl login HOST:PORT` adds one.");
        return Ok(());
    }
    print(&table.without_empty().render(width(), Paint::stdout()))
}
