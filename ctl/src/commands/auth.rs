//! `ursactl auth`: shows the user's identity and permissions. The subcommands follow kubectl's.
use clap::{Args, Subcommand};
use serde_json::Value;
use ursa_ctl_client::error::{Error, Exit, Result};

use crate::access::{Access, InMesh};
use crate::kinds::{Kinds, part};
use crate::resource::{items, text};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, note, print, width};

#[derive(Subcommand, Clone, Debug)]
pub enum Auth {
    /// Show your user name, groups and permissions
    Whoami(Whoami),
    /// Check whether you may do something, such as `can-i create meshtimeout`. Exit code 0: yes, 1: no
    CanI(CanI),
}

#[derive(Args, Clone, Debug)]
pub struct Whoami {
    #[command(flatten)]
    access: Access,
}

#[derive(Args, Clone, Debug)]
pub struct CanI {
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
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    pub place: InMesh,
}

impl Auth {
    /// The connection flags of the chosen subcommand.
    pub fn access(&mut self) -> &mut Access {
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

impl Whoami {
    fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let user = client.get("/who-am-i")?;
        let groups: Vec<&str> = items(&user, "/groups").iter().filter_map(Value::as_str).collect();
        print(&format!("{}\ngroups: {}\n", line(text(&user, "/name")), line(&groups.join(", "))))?;
        let Some(access) = client.find("/who-am-i/access")? else {
            return Ok(());
        };
        if access["admin"] == true {
            note("You are an administrator, and may do everything.");
            return Ok(());
        }
        let mut table = Table::new(["ACCESS", "TYPES", "MESH", "NAMES", "WHEN"]);
        for rule in items(&access, "/rules") {
            let list = |field: &str, empty: &str| match items(rule, field) {
                [] => empty.to_owned(),
                some => some.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", "),
            };
            let when = items(rule, "/when").iter().map(Value::to_string).collect::<Vec<_>>().join(" or ");
            table.row([
                Cell::from(list("/access", "").to_lowercase()),
                Cell::from(list("/types", "all")),
                Cell::from(text(rule, "/mesh")),
                Cell::from(list("/names", "all")),
                Cell::from(when),
            ]);
        }
        if table.is_empty() {
            note("You have no role: you can read most things, but change nothing.");
            return Ok(());
        }
        print(&table.without_empty().render(width(), Paint::stdout()))
    }
}

impl CanI {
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
        let allowed = client.get(&path)?["allowed"] == true;
        if !self.quiet {
            print(if allowed { "yes\n" } else { "no\n" })?;
        }
        match allowed {
            true => Ok(()),
            false => Err(Error::new(Exit::No, "")),
        }
    }
}
