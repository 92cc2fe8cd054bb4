//! `ursactl token revoke` and `ursactl token rotate-key`
use std::path::PathBuf;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::tokens::{KeyRotation, Revocation, RotationStep, TokenChange, TokenKind};
use ursa_ctl_client::client::{Client, typed};
use ursa_ctl_client::contexts::Contexts;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::check::tokens::describe;

use super::{Kind, explain_absence};
use crate::access::{Access, InMesh, read_token};
use crate::terminal::{confirm, note, print, warn};

#[derive(Args, Clone, Debug)]
pub struct Revoke {
    /// The token's id, as `ursactl token list` shows it
    #[arg(required_unless_present = "file")]
    id: Option<String>,
    /// File with the token to revoke, or `-` for standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["id", "kind"])]
    file: Option<PathBuf>,
    /// The token's kind, if the list does not show the token
    #[arg(long, value_enum, ignore_case = true)]
    kind: Option<Kind>,
    /// Revoke even your own token, or an id that is no UUID
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub place: InMesh,
}

#[derive(Args, Clone, Debug)]
pub struct RotateKey {
    /// The kind of token; each mesh has its own key for `dataplane`
    #[arg(value_enum, ignore_case = true)]
    kind: Kind,
    /// Remove the old keys, after their tokens were replaced
    #[arg(long)]
    finish: bool,
    /// Add a key, and end all old tokens now
    #[arg(long, conflicts_with = "finish")]
    revoke_old: bool,
    /// With --finish: even if zones or proxies still use old tokens
    #[arg(long, requires = "finish", conflicts_with = "revoke_old")]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub place: InMesh,
}

/// Sends a change of tokens, and prints its result. The zones store a change within milliseconds, so the request waits for them.
fn change(client: &mut Client, action: &str, body: &Value, kind: Option<TokenKind>) -> Result<TokenChange> {
    let waits = kind != Some(TokenKind::User) && client.find("/zones/_applied").is_ok_and(|applied| applied.is_some());
    let path = format!("/tokens/{action}{}", if waits { "?wait=5s" } else { "" });
    let change: TokenChange = typed(&client.call(Method::POST, &path, Some(body)).map_err(explain_absence)?.body)?;
    note(&change.done);
    change.warnings.iter().for_each(|warning| warn(warning));
    Ok(change)
}

fn mesh_of(kind: Option<TokenKind>, mesh: String) -> String {
    if kind == Some(TokenKind::Dataplane) { mesh } else { String::new() }
}

impl Revoke {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let given = self.id.as_deref().unwrap_or_default().trim();
        let token = match &self.file {
            Some(file) => Some(
                describe(&read_token(file)?)
                    .ok_or_else(|| Error::usage(format!("{} has no token of a user, zone or proxy", file.display())))?,
            ),
            None => describe(given),
        };
        let kind = self.kind.map(TokenKind::from);
        let (id, kind, mesh) = match token {
            Some(token) => (token.id, Some(token.kind), token.mesh),
            None => (given.to_owned(), kind, mesh_of(kind, mesh)),
        };
        let force = self.force;
        change(&mut client, "revoke", &json!(Revocation { id, kind, mesh, force }), kind).map(drop)
    }
}

/// Replaces the token `old` in the saved contexts. Returns whether one had it.
fn save_token(access: &Access, old: &str, new: &str) -> Result<bool> {
    let mut contexts = Contexts::read(access.config.as_deref())?;
    contexts.replace_token(old, new)
}

impl RotateKey {
    pub fn run(&self) -> Result<()> {
        let (own, kind) = (self.place.access.resolve()?, TokenKind::from(self.kind));
        let (mut client, mesh) = self.place.open_with(&own)?;
        let step = match (self.finish, self.revoke_old) {
            (true, _) => RotationStep::Finish,
            (_, true) => RotationStep::RevokeOld,
            _ => RotationStep::Begin,
        };
        let question = match kind {
            TokenKind::User => "End the old tokens of all users? You get a new one.".to_owned(),
            TokenKind::Zone => "Disconnect every zone until it has a new token?".to_owned(),
            TokenKind::Dataplane => format!("Disconnect every proxy of mesh {mesh} until it has a new token?"),
        };
        let locks_out = self.revoke_old || self.finish && kind == TokenKind::User;
        if locks_out && !self.yes && !confirm(&question, "--yes")? {
            return Ok(());
        }
        let (mesh, force) = (mesh_of(Some(kind), mesh), self.force);
        let finish = format!(
            "ursactl token rotate-key {kind}{} --finish",
            if mesh.is_empty() {
                String::new()
            } else {
                format!(" --mesh {mesh}")
            }
        );
        let changed = change(
            &mut client,
            "rotate-key",
            &json!(KeyRotation { kind, mesh, step, force }),
            Some(kind),
        )?;
        if step == RotationStep::Begin {
            note(&format!(
                "Replace them: `ursactl token list {kind}` shows the key of each. Then run `{finish}`."
            ));
        }
        let Some(token) = changed.token else { return Ok(()) };
        if save_token(&self.place.access, &own.token, &token).unwrap_or_default() {
            note("Your context has a new token.");
            return Ok(());
        }
        note("Your token has ended. This is your new one:");
        print(&format!("{token}\n"))
    }
}
