//! `ursactl token`: issues, lists and revokes the tokens of users, zones and proxies. A new token is all that is written to standard output.
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser};
use hyper::Method;
use serde_json::{Map, Value, json};
use ursa_api::{applied::ZoneSyncStateList, tokens::TokenKind};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_model::labels::ZONE;

use crate::access::{ConnectionArgs, MeshArgs};
use crate::output::OutputArgs;
use crate::terminal::warn;
use crate::wait::duration;

mod list;
mod revoke;

pub(super) use revoke::{revoke_zone, zone_tokens};

#[derive(Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Issue a token for a user of the API
    #[command(alias = "user-token")]
    User(UserTokenArgs),
    /// Issue a token for a zone control plane
    #[command(alias = "zone-token")]
    Zone(ZoneTokenArgs),
    /// Issue a token for a proxy
    #[command(alias = "dataplane-token")]
    Dataplane(DataplaneTokenArgs),
    /// Show the issued tokens, and those that zones and proxies use
    List(list::TokenListArgs),
    /// Revoke a token and its certificates, and disconnect the zone or the proxies that use it
    Revoke(revoke::TokenRevokeArgs),
    /// Replace the key that signs one kind of token
    RotateKey(revoke::RotateKeyArgs),
}

#[derive(Args, Clone, Debug)]
pub struct UserTokenArgs {
    /// The user's name
    #[arg(long)]
    name: String,
    /// A group of the user, such as mesh-system:admin; may be repeated
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    group: Vec<String>,
    /// How long the token is valid, such as 24h or 30d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ZoneTokenArgs {
    /// The zone's name
    #[arg(long, visible_alias = "name", value_name = "NAME")]
    zone: String,
    /// What the token may be used for: cp, ingress, egress; may be repeated
    #[arg(long, value_name = "WHAT", value_delimiter = ',', default_value = "cp")]
    scope: Vec<String>,
    /// How long the token is valid, such as 24h or 365d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DataplaneTokenArgs {
    /// Only for the proxy of this name
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Only for proxies of this workload
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    workload: Option<String>,
    /// Only for proxies in this zone; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    zone: Vec<String>,
    /// Only for proxies with this tag; may be repeated
    #[arg(long, value_name = "TAG=VALUE")]
    tag: Vec<String>,
    /// How long the token is valid, such as 24h or 30d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl TokenCommand {
    pub fn run(&self) -> Result<()> {
        match self {
            Self::User(UserTokenArgs {
                name,
                group,
                valid_for,
                output,
                access,
            }) => output.print_token(&issue(
                &mut access.open()?,
                "user",
                &json!({"name": name, "groups": group}),
                *valid_for,
            )?),
            Self::Zone(ZoneTokenArgs {
                zone,
                scope,
                valid_for,
                output,
                access,
            }) => output.print_token(&issue(
                &mut access.open()?,
                "zone",
                &json!({"zone": zone, "scope": scope}),
                *valid_for,
            )?),
            Self::Dataplane(dataplane) => {
                let (mut client, mesh) = dataplane.place.open()?;
                let zones = dataplane.zone.iter().map(|zone| format!("{ZONE}={zone}"));
                let tags = tags(&Vec::from_iter(zones.chain(dataplane.tag.clone())))?;
                let body = json!({"mesh": mesh, "name": dataplane.name, "workload": dataplane.workload, "tags": tags});
                let token = issue(&mut client, "dataplane", &body, dataplane.valid_for)?;
                dataplane.output.print_token(&token)?;
                let Ok(ZoneSyncStateList { zones: known, .. }) = client.read_as("/zones/_applied") else {
                    return Ok(());
                };
                for zone in dataplane.zone.iter().filter(|zone| known.iter().all(|one| one.name != **zone)) {
                    warn(&format!("no zone {zone} has connected yet: see `ursactl zone list`"));
                }
                if tags.get(ZONE).is_none() {
                    warn("the token works in every zone, so the proxy's zone could use it in the others. To prevent that, add --zone");
                }
                Ok(())
            }
            Self::List(list) => list.run(),
            Self::Revoke(revoke) => revoke.run(),
            Self::RotateKey(rotate) => rotate.run(),
        }
    }

    /// The flags of the chosen subcommand, if it takes a mesh.
    pub fn place(&mut self) -> Option<&mut MeshArgs> {
        match self {
            Self::Dataplane(DataplaneTokenArgs { place, .. })
            | Self::Revoke(revoke::TokenRevokeArgs { place, .. })
            | Self::RotateKey(revoke::RotateKeyArgs { place, .. }) => Some(place),
            Self::User(_) | Self::Zone(_) | Self::List(_) => None,
        }
    }

    /// The connection flags of the chosen subcommand.
    pub fn access(&mut self) -> &mut ConnectionArgs {
        match self {
            Self::User(user) => &mut user.access,
            Self::Zone(zone) => &mut zone.access,
            Self::List(list) => &mut list.access,
            Self::Dataplane(DataplaneTokenArgs { place, .. })
            | Self::Revoke(revoke::TokenRevokeArgs { place, .. })
            | Self::RotateKey(revoke::RotateKeyArgs { place, .. }) => &mut place.access,
        }
    }
}

/// The kind of a token, as a flag's value.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum Kind {
    User,
    Zone,
    Dataplane,
}

impl From<Kind> for TokenKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::User => Self::User,
            Kind::Zone => Self::Zone,
            Kind::Dataplane => Self::Dataplane,
        }
    }
}

/// Explains the answer of a control plane that lacks the routes for listing and revoking.
fn explain_absence(error: Error) -> Error {
    match error.exit() {
        FailureExitCode::NotFound => {
            Error::failed("the control plane is Kuma: edit its revocation list or signing keys, which are secrets")
        }
        _ => error,
    }
}

/// Parses the tag flags. A tag may have several values.
fn tags(flags: &[String]) -> Result<Value> {
    let mut tags: Map<String, Value> = Map::new();
    for flag in flags.iter().flat_map(|flag| flag.split(',')) {
        let (name, value) = flag
            .split_once('=')
            .ok_or_else(|| Error::usage(format!("--tag {flag:?} is not TAG=VALUE")))?;
        if let Some(values) = tags.entry(name).or_insert_with(|| json!([])).as_array_mut() {
            values.push(value.into());
        }
    }
    Ok(Value::Object(tags))
}

pub(super) fn issue(client: &mut BlockingClient, kind: &str, body: &Value, valid_for: Duration) -> Result<String> {
    let mut body = body.clone();
    body["validFor"] = json!(format!("{}s", valid_for.as_secs()));
    let answer = client.call(Method::POST, &format!("/tokens/{kind}"), Some(&body))?;
    match answer.text.trim() {
        "" => Err(Error::failed("the control plane answers without a token")),
        token => Ok(token.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_may_have_several_values() {
        let flags = ["a=1".to_owned(), "a=2,b=3".to_owned()];
        assert_eq!(tags(&flags).unwrap(), json!({"a": ["1", "2"], "b": ["3"]}));
        assert!(tags(&["a".to_owned()]).is_err());
    }
}
