//! `ursactl token list`
use clap::Args;
use serde_json::json;
use time::{Duration, OffsetDateTime};
use ursa_api::tokens::{TokenInfo, TokenList, TokenState};
use ursa_ctl_client::error::Result;
use ursa_diagnosis::check::tokens::is_expiring;

use super::{Kind, explain_absence};
use crate::access::ConnectionArgs;
use crate::durations::short;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, note, print, warn};

#[derive(Args, Clone, Debug)]
pub struct TokenListArgs {
    /// Only tokens of this kind
    #[arg(value_enum, ignore_case = true)]
    kind: Option<Kind>,
    /// Also the tokens that are no longer accepted and that nobody uses
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

fn row(token: &TokenInfo, now: i64) -> [Cell; 10] {
    let state = match token.state {
        TokenState::Valid if is_expiring(token, now) => Cell::from("expiring").colour(Colour::Yellow),
        TokenState::Valid => Cell::from("valid").colour(Colour::Green),
        TokenState::Expired => Cell::from("expired").colour(Colour::Red),
        TokenState::Revoked => Cell::from("revoked").colour(Colour::Red),
        TokenState::KeyRemoved => Cell::from("key removed").colour(Colour::Red),
    };
    let left = Duration::seconds(token.expires_at.saturating_sub(now));
    let holder = match (token.mesh.as_str(), token.holder.as_str()) {
        ("", holder) if token.groups.is_empty() => holder.to_owned(),
        ("", holder) => format!("{holder} ({})", token.groups.join(", ")),
        (mesh, "") => format!("{mesh}/*"),
        (mesh, holder) => format!("{mesh}/{holder}"),
    };
    [
        Cell::from(&token.id),
        token.kind.to_string().into(),
        holder.into(),
        state,
        if token.issued_at > 0 {
            short(Duration::seconds(now.saturating_sub(token.issued_at)))
        } else {
            String::new()
        }
        .into(),
        if left.is_positive() {
            format!("in {}", short(left))
        } else {
            format!("{} ago", short(left.abs()))
        }
        .into(),
        Cell::from(&token.key_id),
        Cell::from(&token.issued_by),
        token.used_by.to_string().into(),
        token.zones.join(",").into(),
    ]
}

impl TokenListArgs {
    pub fn run(&self) -> Result<()> {
        let mut list: TokenList = self.access.open()?.read_as("/tokens").map_err(explain_absence)?;
        list.items.retain(|token| self.kind.is_none_or(|kind| token.kind == kind.into()));
        list.items
            .retain(|token| self.all || token.state == TokenState::Valid || token.used_by.count > 0);
        list.public_keys.clear();
        if self.output.is_data() {
            return self.output.print(&json!(list));
        }
        let mut table = Table::new([
            "ID",
            "KIND",
            "FOR",
            "STATE",
            "AGE",
            "EXPIRES",
            "KEY",
            "ISSUED BY",
            "USED BY",
            "ZONES",
        ]);
        let now = OffsetDateTime::now_utc().unix_timestamp();
        list.items.iter().for_each(|token| table.row(row(token, now)));
        match table.is_empty() {
            true => note("No such token is known."),
            // A cut id could not be revoked, so the table ignores the terminal's width.
            false => print(&table.without_empty().render(None, Paint::stdout()))?,
        }
        for missing in &list.missing {
            warn(&format!(
                "the tokens in use in zone {} are not known: {}",
                missing.zone, missing.reason
            ));
        }
        Ok(())
    }
}
