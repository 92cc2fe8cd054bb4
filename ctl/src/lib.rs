//! The command line tool of Ursa. It manages global and zone control planes through their REST API, and installs Ursa on machines
//! ([`ursa_installer`]).
//!
//! A command reads its flags ([`access`]), queries the control plane ([`ursa_ctl_client`]) and prints the result ([`table`],
//! [`terminal`]). Commands use only the API's public routes, so they work with any control plane that the user can reach.
#![warn(unreachable_pub)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests may wait and measure"))]
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

mod access;
mod arguments;
mod clusters;
mod commands;
mod completion;
mod difference;
mod documents;
mod durations;
mod format;
mod health;
mod help;
mod hints;
mod jsonpath;
mod kinds;
mod lifted_denials;
mod namespace;
mod output;
mod plan;
mod report;
mod resource;
mod revisions;
mod sets;
mod table;
mod terminal;
mod text;
mod unchecked;
mod validation;
mod views;
mod wait;

use access::{ConnectionArgs, MeshArgs};
use commands::{
    add, alarms, allow, apply, auth, ca, check, cluster, context, delete, deny, describe, edit, events, explain, get, gui, history,
    inspect, install, lock, pair::AllowDenyFlags, rollout, suggest, support_bundle, tap, token, top, traffic, uninstall, upgrade, why,
    zones,
};
use output::OutputArgs;
use terminal::{Colour, Paint, print, safe};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_runtime::version;

/// Manage Ursa's control planes.
#[derive(Parser)]
#[command(name = "ursactl", version = version::TEXT, arg_required_else_help = true, disable_help_subcommand = true)]
#[command(after_help = "\
Begin with `ursactl install KUBECTL-CONTEXT`, or with `ursactl login HOST:PORT --ca-file FILE --token-file FILE`.
Name a service as [ZONE/]NAME[.NAMESPACE][:PORT]. `ursactl COMMAND -h` shows flags and examples.")]
pub struct Cli {
    #[command(flatten)]
    early: Early,
    /// A namespace before the command; [`arguments::parse`] passes it on.
    #[arg(short = 'n', long = "namespace", id = "early_namespace", hide = true)]
    _namespace: Option<String>,
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// Connection flags given before the command. They are hidden here, and each command's help shows them.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Early {
    #[arg(long = "context", id = "early_context", hide = true)]
    context: Option<String>,
    #[arg(short = 'm', long = "mesh", id = "early_mesh", hide = true)]
    mesh: Option<String>,
    #[arg(long = "address", id = "early_address", hide = true)]
    address: Option<String>,
    #[arg(long = "ca-file", id = "early_ca_file", alias = "ca-cert-file", hide = true)]
    ca_file: Option<PathBuf>,
    #[arg(long = "token-file", id = "early_token_file", hide = true)]
    token_file: Option<PathBuf>,
    #[arg(long = "config", id = "early_config", alias = "config-file", hide = true)]
    config: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum CtlCommand {
    /// List services, proxies, policies or other resources
    Get(get::GetArgs),
    /// Show a resource in detail: its health, its policies, or a proxy's Envoy
    Describe(describe::DescribeArgs),
    /// Create or update resources from files
    Apply(apply::ApplyArgs),
    /// Show what `apply` would change, or what has changed since a revision
    Diff(apply::DiffArgs),
    /// Change a resource in an editor
    Edit(edit::EditArgs),
    /// Delete resources
    Delete(delete::DeleteArgs),
    /// Make one mesh of Kubernetes clusters, and log in to it
    Install(install::InstallArgs),
    /// Take the sidecars out of all Pods, and remove Ursa from clusters
    Uninstall(uninstall::UninstallArgs),
    /// Give the Pods of namespaces their sidecars; all callers pass until `lock`
    Add(add::AddNamespacesArgs),
    /// Let only the callers that were seen or allowed call a namespace
    Lock(lock::LockNamespaceArgs),
    /// Let a caller call a service, and wait until that is in effect
    Allow(allow::AllowArgs),
    /// Forbid a caller to call one service or all, whatever else allows it
    Deny(deny::DenyArgs),
    /// Show and control rollouts: changes that go to the zones in waves
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Show who calls whom, what fails, and which change caused it
    Traffic(top::TrafficViewArgs),
    /// Like `traffic --watch`
    Top(top::TrafficViewArgs),
    /// Show the single requests and connections to a service, as they happen
    Tap(tap::TapArgs),
    /// List and acknowledge alarms: bad calls, failed checks and rollbacks
    Alarms(alarms::AlarmsArgs),
    /// Suggest permissions, timeouts and other policies from the last week's calls
    Suggest(suggest::SuggestArgs),
    /// Show or follow events
    Events(events::EventsArgs),
    /// Serve the control plane's GUI to a browser on this machine
    Gui(gui::GuiArgs),
    /// Like `zone list`
    Zones(zones::ZonesArgs),
    /// List, enroll or drain zones, or handle their pending deletions
    #[command(subcommand)]
    Zone(zones::ZoneCommand),
    /// Like `get proxies`; with --forget, it drops lost proxies
    #[command(alias = "proxy-status")]
    Proxies(get::ProxiesArgs),
    /// Check whether a call works; if not, show where it fails and how to fix it
    Why(why::WhyArgs),
    /// Run a program of yours in the running demo, with a sidecar; needs no root
    Run(commands::run::RunWorkloadArgs),
    /// Check the control plane, its zones and its proxies, and suggest fixes
    #[command(alias = "analyze")]
    Check(check::CheckArgs),
    /// Write one file with checks, events and settings, without secrets
    SupportBundle(support_bundle::SupportBundleArgs),
    /// Like `describe --type policies`
    #[command(mut_arg("view", |view| view.default_value("policies")))]
    Inspect(inspect::InspectArgs),
    /// Show who changed what
    History(history::HistoryArgs),
    /// Roll resources back to an earlier revision
    Rollback(history::RollbackArgs),
    /// Issue, list or revoke the tokens of users, zones and proxies
    #[command(subcommand, alias = "generate")]
    Token(token::TokenCommand),
    /// Show your identity and permissions
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Show and rotate the certificate authorities of a mesh
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Show and manage the nodes of a control plane
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Check an upgrade, and upgrade the clusters and the proxies
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Like the subcommands of `migrate`
    #[command(subcommand)]
    Move(commands::moving::MoveCommand),
    /// Install and manage Ursa on this machine: a control plane or sidecars
    #[command(subcommand)]
    Vm(ursa_installer::VmCommand),
    /// Add a control plane as a context, and switch to it
    Login(context::LoginArgs),
    /// List the saved control planes, or switch between them
    #[command(subcommand, alias = "config")]
    Context(context::ContextCommand),
    /// Show the types of resources that the control plane has
    #[command(alias = "api-resources")]
    Types(get::ApiResourcesArgs),
    /// Come from Kuma 2: convert its files, and move its proxies one at a time
    Migrate(commands::migrate::MigrateArgs),
    /// Describe a type of resource and its fields; needs no control plane
    Explain(explain::ExplainArgs),
    /// Print a shell completion script for commands, types and names
    Completion(completion::CompletionArgs),
    /// Show the help of a command
    Help {
        /// The command, such as `token user`
        #[arg(value_name = "COMMAND")]
        words: Vec<String>,
    },
    /// Print completions for the last word of a command line; the scripts of `completion` call it
    #[command(name = "_complete", hide = true)]
    Complete(completion::CompleteArgs),
    /// Show the versions of this program and of the control plane
    Version(VersionArgs),
}

#[derive(Args, Clone, Debug)]
pub struct VersionArgs {
    /// Show only the version of ursactl
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    access: ConnectionArgs,
}

impl CtlCommand {
    /// Applies the flags that the user gave before the subcommand. If the same flag also follows the subcommand, that later value wins.
    fn with(mut self, early: Early) -> Self {
        let only_shows = matches!(
            self,
            Self::Get(_)
                | Self::Describe(_)
                | Self::Zones(_)
                | Self::Zone(zones::ZoneCommand::List(_))
                | Self::Why(_)
                | Self::History(_)
                | Self::SupportBundle(_)
        ) || matches!(&self, Self::Alarms(alarms) if alarms.only_shows())
            || matches!(&self, Self::Proxies(proxies) if !proxies.forget);
        let place: Option<&mut MeshArgs> = match &mut self {
            Self::Get(get::GetArgs { place, .. })
            | Self::Describe(describe::DescribeArgs {
                inspect: inspect::InspectArgs { place, .. },
            })
            | Self::Apply(apply::ApplyArgs { place, .. })
            | Self::Diff(apply::DiffArgs { place, .. })
            | Self::Edit(edit::EditArgs { place, .. })
            | Self::Delete(delete::DeleteArgs { place, .. })
            | Self::Add(add::AddNamespacesArgs { place, .. })
            | Self::Lock(lock::LockNamespaceArgs { place, .. })
            | Self::Allow(allow::AllowArgs {
                flags: AllowDenyFlags { place, .. },
                ..
            })
            | Self::Deny(deny::DenyArgs {
                flags: AllowDenyFlags { place, .. },
                ..
            })
            | Self::Events(events::EventsArgs { place, .. })
            | Self::Traffic(top::TrafficViewArgs {
                traffic: traffic::TrafficArgs { place, .. },
                ..
            })
            | Self::Tap(tap::TapArgs { place, .. })
            | Self::Top(top::TrafficViewArgs {
                traffic: traffic::TrafficArgs { place, .. },
                ..
            })
            | Self::Suggest(suggest::SuggestArgs { place, .. })
            | Self::Proxies(get::ProxiesArgs { place, .. })
            | Self::Inspect(inspect::InspectArgs { place, .. })
            | Self::Why(why::WhyArgs { place, .. })
            | Self::SupportBundle(support_bundle::SupportBundleArgs { place, .. })
            | Self::History(history::HistoryArgs { place, .. })
            | Self::Rollback(history::RollbackArgs { place, .. })
            | Self::Auth(auth::AuthCommand::CanI(auth::CanIArgs { place, .. })) => Some(place),
            Self::Token(token) => token.place(),
            Self::Rollout(rollout) => Some(rollout.place()),
            Self::Upgrade(upgrade::UpgradeCommand::Proxies(proxies)) => Some(&mut proxies.place),
            Self::Ca(ca) => Some(ca.place()),
            Self::Move(step) | Self::Migrate(commands::migrate::MigrateArgs { step: Some(step), .. }) => Some(step.place()),
            _ => None,
        };
        if let Some(place) = place {
            access::fill(&mut place.mesh, early.mesh.clone(), "URSACTL_MESH");
            place.access.take_early(early);
            place.access.only_shows = only_shows;
            return self;
        }
        let access = match &mut self {
            Self::Check(check::CheckArgs { access, .. })
            | Self::Upgrade(upgrade::UpgradeCommand::Check(upgrade::UpgradeCheckArgs { access, .. }))
            | Self::Login(context::LoginArgs { access, .. })
            | Self::Complete(completion::CompleteArgs { access, .. }) => access,
            Self::Zones(zones::ZonesArgs { access, .. })
            | Self::Gui(gui::GuiArgs { access, .. })
            | Self::Types(get::ApiResourcesArgs { access, .. })
            | Self::Version(VersionArgs { access, .. }) => access,
            Self::Alarms(alarms) => alarms.access(early.mesh.clone()),
            Self::Token(token) => token.access(),
            Self::Zone(zone) => zone.access(),
            Self::Cluster(cluster) => cluster.access(),
            Self::Auth(auth) => auth.access(),
            Self::Context(context) => {
                access::fill(context.config(), early.config, "URSACTL_CONFIG");
                return self;
            }
            Self::Install(install::InstallArgs { config, .. })
            | Self::Uninstall(uninstall::UninstallArgs { config, .. })
            | Self::Upgrade(upgrade::UpgradeCommand::Clusters(upgrade::UpgradeClustersArgs { config, .. })) => {
                access::fill(config, early.config, "URSACTL_CONFIG");
                return self;
            }
            _ => return self,
        };
        access.take_early(early);
        access.only_shows = only_shows;
        self
    }
}

/// Parses the command line. Exits if it is invalid or only asks for help.
pub fn parse() -> Cli {
    arguments::parse(std::env::args_os().collect()).unwrap_or_else(|mut error| {
        // clap shows a flag that the environment has set as if it were required.
        if let Some(usage) = error.get(clap::error::ContextKind::Usage).map(ToString::to_string) {
            let usage = usage.replace(" --config <FILE>", "");
            error.insert(clap::error::ContextKind::Usage, clap::error::ContextValue::StyledStr(usage.into()));
        }
        let _ = error.print();
        if let Some(hint) = hints::of(&error) {
            terminal::note(&format!("\nHere: {hint}."));
        }
        std::process::exit(error.exit_code())
    })
}

/// Runs the command, prints any error and returns the exit code.
pub fn run(cli: Cli) -> ExitCode {
    let Early {
        context, mesh, address, ..
    } = &cli.early;
    let names_a_place = context.is_some() || mesh.is_some() || address.is_some();
    let done = match cli.command.with(cli.early) {
        CtlCommand::Install(_) | CtlCommand::Uninstall(_) | CtlCommand::Upgrade(upgrade::UpgradeCommand::Clusters(_)) if names_a_place => {
            Err(Error::usage("name the clusters after the command, and no flags before it"))
        }
        CtlCommand::Run(_) if names_a_place => Err(Error::usage("`run` works only in the demo's mesh: leave out the flags before it")),
        CtlCommand::Vm(command) => return ursa_installer::run(command, check::problems),
        command => dispatch(&command),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !matches!(
                error.exit(),
                FailureExitCode::Closed | FailureExitCode::Differs | FailureExitCode::No
            ) {
                let error = safe(&error.to_string());
                terminal::raw_note(&format!("{}: {error}", Paint::stderr().paint(Colour::Red, "error")));
            }
            error.exit().into()
        }
    }
}

fn dispatch(command: &CtlCommand) -> Result<()> {
    match command {
        CtlCommand::Get(get) => get.run(),
        CtlCommand::Describe(describe) => describe.run(),
        CtlCommand::Apply(apply) => apply.run(),
        CtlCommand::Diff(diff) => diff.run(),
        CtlCommand::Edit(edit) => edit.run(),
        CtlCommand::Delete(delete) => delete.run(),
        CtlCommand::Install(install) => install.run(),
        CtlCommand::Uninstall(uninstall) => uninstall.run(),
        CtlCommand::Add(add) => add.run(),
        CtlCommand::Lock(lock) => lock.run(),
        CtlCommand::Allow(allow) => allow.run(),
        CtlCommand::Deny(deny) => deny.run(),
        CtlCommand::Rollout(rollout) => rollout.run(),
        CtlCommand::Ca(ca) => ca.run(),
        CtlCommand::Move(step) => step.run(),
        CtlCommand::Events(events) => events.run(),
        CtlCommand::Traffic(traffic) => traffic.run(),
        CtlCommand::Tap(tap) => tap.run(),
        CtlCommand::Top(top) => top.watch(),
        CtlCommand::Alarms(alarms) => alarms.run(),
        CtlCommand::Suggest(suggest) => suggest.run(),
        CtlCommand::Gui(gui) => gui.run(),
        CtlCommand::Zones(zones) => zones.run(),
        CtlCommand::Zone(zone) => zone.run(),
        CtlCommand::Proxies(proxies) => proxies.run(),
        CtlCommand::Inspect(inspect) => inspect.run(),
        CtlCommand::Why(why) => why.run(),
        CtlCommand::Run(run) => run.run(),
        CtlCommand::Check(check) => check.run(),
        CtlCommand::SupportBundle(bundle) => bundle.run(),
        CtlCommand::History(history) => history.run(),
        CtlCommand::Rollback(rollback) => rollback.run(),
        CtlCommand::Token(token) => token.run(),
        CtlCommand::Cluster(cluster) => cluster.run(),
        CtlCommand::Upgrade(upgrade::UpgradeCommand::Check(check)) => check.run(),
        CtlCommand::Upgrade(upgrade::UpgradeCommand::Clusters(clusters)) => clusters.run(),
        CtlCommand::Upgrade(upgrade::UpgradeCommand::Proxies(proxies)) => proxies.run(),
        CtlCommand::Auth(auth) => auth.run(),
        CtlCommand::Login(login) => login.run(),
        CtlCommand::Context(context) => context.run(),
        CtlCommand::Types(types) => types.run(),
        CtlCommand::Migrate(migrate) => migrate.run(),
        CtlCommand::Explain(explain) => explain.run(),
        CtlCommand::Completion(completion) => completion.run(),
        CtlCommand::Complete(complete) => complete.run(),
        CtlCommand::Help { words } => help::show(words),
        CtlCommand::Version(version) => version.run(),
        // `ursactl vm` prints its own messages and has its own exit codes.
        CtlCommand::Vm(_) => Ok(()),
    }
}

impl VersionArgs {
    fn run(&self) -> Result<()> {
        // Without a control plane, print only this program's version.
        let client = (!self.client).then(|| self.access.open().ok()).flatten();
        if self.output.is_data() {
            let index = client.map(|mut client| client.get("/")).transpose()?;
            return self
                .output
                .print(&serde_json::json!({"ursactl": version::TEXT, "controlPlane": index}));
        }
        print(&format!("ursactl {}\n", version::TEXT))?;
        let Some(mut client) = client else { return Ok(()) };
        let index: ursa_api::index::ApiIndex = client.read_as("/")?;
        let (reported, address) = (safe(&index.version), client.address());
        print(&match reported.rsplit_once(".ursa.") {
            Some((_, own)) => format!("control plane {own} at {address} ({reported} for Kuma's tools)\n"),
            None => format!("control plane {reported} at {address}\n"),
        })
    }
}
