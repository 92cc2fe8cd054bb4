//! `ursactl auth`: shows the user's identity and permissions. The subcommands follow kubectl's.
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ursa_api::index::{CurrentUserAccess, WhoAmI};
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use crate::access::{ConnectionArgs, MeshArgs};
use crate::kinds::{Kinds, part};
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, note, print, width};

#[derive(Subcommand, Clone, Debug)]
pub enum AuthCommand {
    /// Show your user name, groups and permissions
    Whoami(WhoamiArgs),
    /// Check whether you may do something, such as `can-i create meshtimeout`. Exit code 0: yes, 1: no
    CanI(CanIArgs),
}

#[derive(Args, Clone, Debug)]
pub struct WhoamiArgs {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    access: ConnectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct CanIArgs {
    /// The action: get, create, update, delete, or another right that an AccessRole can grant, such as generate-zone-token
    #[arg(value_name = "VERB")]
    verb: String,
    /// The type of the resource
    #[arg(value_name = "TYPE")]
    kind: Option<String>,
    /// The name of the resource
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Print nothing
    #[arg(short, long, conflicts_with_all = ["output", "json"])]
    quiet: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl AuthCommand {
    /// The connection flags of the chosen subcommand.
    pub fn access(&mut self) -> &mut ConnectionArgs {
        match self {
            Self::Whoami(whoami) => &mut whoami.access,
            Self::CanI(can_i) => &mut can_i.place.access,
        }
    }

    pub fn run(&self) -> Result<()> {
        match self {
            Self::Whoami(whoami) => whoami.run(),
            Self::CanI(can_i) => can_i.run(),
        }
    }
}

/// A rule of an AccessRole. Unlike the model's type, it reads rights and conditions that only a later version knows.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Rule {
    access: Vec<String>,
    types: Vec<String>,
    mesh: String,
    names: Vec<String>,
    when: Vec<Value>,
}

/// Parses the response of `/who-am-i/access`, with its rules apart.
fn read_access(mut answer: Value) -> Result<(CurrentUserAccess, Vec<Rule>)> {
    let rules = answer.get_mut("rules").map(|rules| typed(&rules.take())).transpose()?;
    Ok((typed(&answer)?, rules.unwrap_or_default()))
}

impl WhoamiArgs {
    fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let user: WhoAmI = client.read_as("/who-am-i")?;
        if self.output.is_data() {
            let access = client.find("/who-am-i/access")?;
            return self
                .output
                .print(&json!({"name": user.name, "groups": user.groups, "access": access}));
        }
        print(&format!("{}\ngroups: {}\n", line(&user.name), line(&user.groups.join(", "))))?;
        let Some(access) = client.find("/who-am-i/access")? else {
            return Ok(());
        };
        let (access, rules) = read_access(access)?;
        if access.admin {
            note("You are an administrator, and may do everything.");
            return Ok(());
        }
        let mut table = Table::new(["ACCESS", "TYPES", "MESH", "NAMES", "WHEN"]);
        for rule in rules {
            let [types, names] = [rule.types, rule.names].map(|list| if list.is_empty() { "all".to_owned() } else { list.join(", ") });
            let when = Vec::from_iter(rule.when.iter().map(Value::to_string)).join(" or ");
            table.row([rule.access.join(", ").to_lowercase(), types, rule.mesh, names, when].map(Cell::from));
        }
        if table.is_empty() {
            note("You have no role: you can read most things, but change nothing.");
            return Ok(());
        }
        print(&table.without_empty().render(width(), Paint::stdout()))
    }
}

impl CanIArgs {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let access = match self.verb.to_ascii_lowercase().as_str() {
            "get" | "list" | "watch" | "read" => "read".to_owned(),
            "patch" | "edit" => "update".to_owned(),
            other => other.to_owned(),
        };
        let mut path = format!("/who-am-i/access?access={}", part(&access));
        let mut mesh = Some(mesh);
        if let Some(word) = &self.kind {
            let kinds = Kinds::read(&mut client)?;
            let kind = kinds.find(word)?;
            mesh = mesh.filter(|_| kind.is_in_mesh());
            path += &format!("&type={}", part(&kind.name));
        }
        for (field, value) in [("mesh", &mesh), ("name", &self.name)] {
            if let Some(value) = value {
                path += &format!("&{field}={}", part(value));
            }
        }
        let allowed = read_access(client.get(&path)?)?.0.allowed == Some(true);
        if self.output.is_data() {
            self.output.print(&json!({"allowed": allowed}))?;
        } else if !self.quiet {
            print(if allowed { "yes\n" } else { "no\n" })?;
        }
        match allowed {
            true => Ok(()),
            false => Err(Error::new(FailureExitCode::No, "")),
        }
    }
}
