//! `ursactl token revoke` and `ursactl token rotate-key`
use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::tokens::{
    KeyRotation, KeyRotationStep, RevocationRequest, SigningKeySharing, TokenChange, TokenInfo, TokenKind, TokenList, TokenState,
};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::contexts::ContextStore;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::check::tokens::describe;
use ursa_pki::token::{VerifyingKey, is_signed_by};
use ursa_runtime::text;

use super::{Kind, explain_absence};
use crate::access::{ConnectionArgs, MeshArgs, read_token};
use crate::output::OutputArgs;
use crate::terminal::{confirm, note, print, warn};

#[derive(Args, Clone, Debug)]
pub struct TokenRevokeArgs {
    /// The token's id, as `ursactl token list` shows it
    #[arg(required_unless_present_any = ["file", "zone"])]
    id: Option<String>,
    /// File with the token to revoke, or `-` for standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["id", "kind"])]
    file: Option<PathBuf>,
    /// Revoke all listed tokens of this zone's control plane
    #[arg(long, value_name = "NAME", conflicts_with_all = ["id", "file", "kind", "with_issued", "force"])]
    zone: Option<String>,
    /// The token's kind, if the list does not show the token
    #[arg(long, value_enum, ignore_case = true)]
    kind: Option<Kind>,
    /// For a user's token that has leaked: also revoke the tokens that were issued with it
    #[arg(long)]
    with_issued: bool,
    /// Revoke even your own token, a token of another key, or an id that is no UUID
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RotateKeyArgs {
    /// The kind of token; each mesh has its own key for `dataplane`
    #[arg(value_enum, ignore_case = true)]
    kind: Kind,
    /// Remove the old keys, after their tokens were replaced
    #[arg(long, group = "forcible")]
    finish: bool,
    /// For dataplane: let each zone sign with its own key, which no other zone accepts
    #[arg(long, group = "forcible")]
    per_zone: bool,
    /// For dataplane: give the private keys to all zones, as Kuma needs. Each zone can then get the identities of all others
    #[arg(long, conflicts_with_all = ["finish", "per_zone", "force"])]
    share_with_zones: bool,
    /// Add a key, and end all old tokens now
    #[arg(long, conflicts_with = "finish")]
    revoke_old: bool,
    /// The old keys have leaked: add a key, and renew no token until --finish
    #[arg(long, conflicts_with_all = ["finish", "revoke_old"])]
    leaked: bool,
    /// With --finish: even if zones or proxies still use old tokens. With --per-zone: even if zones run Kuma
    #[arg(long, requires = "forcible", conflicts_with = "revoke_old")]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// Sends a change of tokens, and prints what was done. The zones store a change within milliseconds, so the request waits for them.
fn change(client: &mut BlockingClient, action: &str, body: &Value, kind: Option<TokenKind>) -> Result<TokenChange> {
    let waits = kind != Some(TokenKind::User) && client.find("/zones/_applied").is_ok_and(|applied| applied.is_some());
    let path = format!("/tokens/{action}{}", if waits { "?wait=5s" } else { "" });
    let change: TokenChange = typed(&client.call(Method::POST, &path, Some(body)).map_err(explain_absence)?.body)?;
    note(&change.done);
    Ok(change)
}

fn mesh_of(kind: Option<TokenKind>, mesh: String) -> String {
    if kind == Some(TokenKind::Dataplane) { mesh } else { String::new() }
}

/// Returns whether the control plane has signed the token of a user or zone, or `None` if that is not known. The token is not sent,
/// because this control plane must not get the token of another.
fn is_issuer(client: &mut BlockingClient, token: &str, facts: &TokenInfo) -> Result<Option<bool>> {
    // Zones sign the tokens of proxies too, and a revocation applies to all keys.
    if facts.kind == TokenKind::Dataplane {
        return Ok(None);
    }
    let list: TokenList = client.read_as("/tokens").map_err(explain_absence)?;
    let has_signed = |pem: &String| VerifyingKey::parse(pem.as_bytes()).is_ok_and(|key| is_signed_by(token, &key));
    let is_own = list.items.iter().any(|listed| listed.id == facts.id) || list.public_keys.iter().any(has_signed);
    Ok((!list.public_keys.is_empty()).then_some(is_own))
}

/// Returns the ids of the listed tokens of a zone's control plane that are in this state.
pub(crate) fn zone_tokens(client: &mut BlockingClient, zone: &str, state: TokenState) -> Result<BTreeSet<String>> {
    let list: TokenList = client.read_as("/tokens").map_err(explain_absence)?;
    let is_meant = |token: &TokenInfo| token.kind == TokenKind::Zone && token.holder == zone && token.state == state;
    Ok(list.items.into_iter().filter(is_meant).map(|token| token.id).collect())
}

/// Revokes the valid tokens of a zone's control plane. Returns their ids.
pub(crate) fn revoke_zone(client: &mut BlockingClient, zone: &str) -> Result<BTreeSet<String>> {
    let ids = zone_tokens(client, zone, TokenState::Valid)?;
    for id in &ids {
        let changed = change(client, "revoke", &json!({"id": id}), Some(TokenKind::Zone))?;
        changed.warnings.iter().for_each(|warning| warn(warning));
    }
    Ok(ids)
}

impl TokenRevokeArgs {
    /// Returns the token and its facts, if the user has given a token and not only an id.
    fn token(&self) -> Result<Option<(String, TokenInfo)>> {
        let described = |token: String| describe(&token).map(|facts| (token, facts));
        let Some(file) = &self.file else {
            return Ok(self.id.as_deref().and_then(|id| text::jwt(id).ok()).and_then(described));
        };
        let token = text::jwt(&read_token(file)?).map_err(|why| Error::usage(format!("{}: {why}", file.display())))?;
        let wrong = || Error::usage(format!("{} has no token of a user, zone or proxy", file.display()));
        described(token).map(Some).ok_or_else(wrong)
    }

    pub fn run(&self) -> Result<()> {
        let (mut client, _) = self.place.open()?;
        if let Some(zone) = &self.zone {
            let ids = revoke_zone(&mut client, zone)?;
            if ids.is_empty() {
                return Err(Error::failed(format!(
                    "nothing was revoked: `ursactl token list zone` shows no valid token of {zone:?}"
                )));
            }
            return self.output.print_result(&json!({"ids": ids}));
        }
        let (mut is_own, force) = (None, self.force);
        let (id, kind, mesh) = match self.token()? {
            Some((token, facts)) => {
                is_own = is_issuer(&mut client, &token, &facts)?;
                if is_own == Some(false) && !force {
                    return Err(Error::failed(format!(
                        "nothing was revoked: no key of this control plane has signed the token of {}. Run the command against the \
                         control plane that has issued it; each zone has its own users",
                        facts.title()
                    )));
                }
                (facts.id, Some(facts.kind), facts.mesh)
            }
            None => {
                let (id, kind) = (self.id.as_deref().unwrap_or_default().trim(), self.kind.map(TokenKind::from));
                // The context's mesh would be a guess, and a wrong mesh revokes nothing.
                (id.to_owned(), kind, mesh_of(kind, self.place.mesh.clone().unwrap_or_default()))
            }
        };
        let revocation = RevocationRequest {
            id,
            kind,
            mesh,
            force,
            with_issued: self.with_issued,
        };
        let changed = change(&mut client, "revoke", &json!(revocation), kind.filter(|_| !self.with_issued))?;
        let needless = changed.issuer_warning.filter(|_| is_own == Some(true));
        let warnings = changed.warnings.iter().enumerate().filter(|(index, _)| Some(*index) != needless);
        warnings.for_each(|(_, warning)| warn(warning));
        self.output.print_result(&json!({"ids": [revocation.id]}))
    }
}

/// Replaces the token `old` in the saved contexts. Returns whether one had it.
fn save_token(access: &ConnectionArgs, old: &str, new: &str) -> Result<bool> {
    let mut contexts = ContextStore::read(access.config.as_deref())?;
    contexts.replace_token(old, new)
}

impl RotateKeyArgs {
    pub fn run(&self) -> Result<()> {
        let (own, kind) = (self.place.access.resolve()?, TokenKind::from(self.kind));
        let (mut client, mesh) = self.place.open_with(&own)?;
        let step = match (self.finish, self.revoke_old) {
            (true, _) => KeyRotationStep::Finish,
            (_, true) => KeyRotationStep::RevokeOld,
            _ => KeyRotationStep::Begin,
        };
        let sharing = match (self.per_zone, self.share_with_zones) {
            (true, _) => Some(SigningKeySharing::PerZone),
            (_, true) => Some(SigningKeySharing::ShareWithZones),
            _ => None,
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
        let mut rotation = json!(KeyRotation {
            kind,
            mesh,
            step,
            leaked: self.leaked,
            sharing,
            force
        });
        let changed = change(&mut client, "rotate-key", &rotation, Some(kind))?;
        changed.warnings.iter().for_each(|warning| warn(warning));
        note(match step {
            KeyRotationStep::Begin if self.leaked => "No token is renewed until you finish the rotation, so issue new ones.",
            KeyRotationStep::Begin if kind != TokenKind::User => {
                "Whoever has an old key can renew a token under the new one. After a leak, repeat the command with --leaked."
            }
            _ => "Make a new backup, because the last one lacks this change.",
        });
        if step == KeyRotationStep::Begin {
            note(&format!(
                "Replace them: `ursactl token list {kind}` shows the key of each. Then run `{finish}`."
            ));
        }
        match changed.token {
            None => {}
            Some(token) if save_token(&self.place.access, &own.token, &token).unwrap_or_default() => note("Your context has a new token."),
            Some(token) => {
                note("Your token has ended. This is your new one:");
                if !self.output.is_data() {
                    return print(&format!("{token}\n"));
                }
                rotation["token"] = token.into();
                // The token exists nowhere else, so a closed output is an error.
                return self.output.print(&rotation);
            }
        }
        self.output.print_result(&rotation)
    }
}
