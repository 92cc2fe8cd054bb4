//! `ursactl describe proxy NAME --type WHAT`: shows the state of a proxy's Envoy, or the configuration that the control plane generates for it.
//! Responses are printed unchanged, for `jq` and `grep`.
use clap::{Args, ValueEnum};
use hyper::Method;
use serde_json::{Map, Value};
use ursa_ctl_client::client::{ApiResponse, BlockingClient};
use ursa_ctl_client::error::{Error, Result};

use crate::resource::json as as_json;
use crate::terminal::print_data;

/// The views of a proxy. The first ones have the same names as in kumactl.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Type {
    /// Allowed callers, destinations, and the policies that apply
    Policies,
    #[value(hide = true)]
    Rules,
    /// Envoy's complete configuration
    ConfigDump,
    /// Envoy's statistics
    Stats,
    /// Envoy's clusters, with the health of each endpoint
    Clusters,
    /// The configuration that the control plane generates for the proxy
    Config,
    /// Envoy's certificates
    Certs,
    /// Envoy's listeners and their addresses
    Listeners,
    /// Envoy's version, state and command line
    ServerInfo,
    /// Envoy's loggers and their levels
    LogLevels,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct View {
    /// The part of a proxy to show. `policies` also shows who may call a service, and the proxies that a policy applies to
    #[arg(long = "type", value_name = "WHAT", value_enum)]
    view: Option<Type>,
    /// Set Envoy's log level until it restarts: `debug`, or `http=debug` for one logger
    #[arg(long, value_name = "LEVEL", conflicts_with = "view")]
    log_level: Option<String>,
    /// Serve Envoy's read-only admin pages on this machine, for a browser or curl
    #[arg(long, conflicts_with_all = ["view", "log_level", "json", "output"])]
    pub(super) admin: bool,
    /// With `--admin`: local port to listen on [default: a free port]
    #[arg(long, value_name = "PORT", requires = "admin")]
    port: Option<u16>,
}

#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Details {
    /// With `--type config-dump`: include the endpoints
    #[arg(long)]
    include_eds: bool,
    /// With `--type config`: also apply the policies with the label `kuma.io/effect: shadow`
    #[arg(long)]
    shadow: bool,
    /// With `--type config`: `diff` adds the difference that the shadow policies make
    #[arg(long, value_name = "WHAT", value_parser = ["diff"])]
    include: Option<String>,
}

impl View {
    /// Returns the API route of the output that `--type` selects, relative to the proxy's path. Returns `None` for policies and rules,
    /// which are not Envoy data.
    fn question(&self) -> Option<&'static str> {
        match self.view.unwrap_or(Type::Policies) {
            _ if self.log_level.is_some() => Some("logging"),
            Type::Policies | Type::Rules => None,
            Type::ConfigDump => Some("xds"),
            Type::Stats => Some("stats"),
            Type::Clusters => Some("clusters"),
            Type::Config => Some("_config"),
            Type::Certs => Some("certs"),
            Type::Listeners => Some("listeners"),
            Type::ServerInfo => Some("server_info"),
            Type::LogLevels => Some("logging"),
        }
    }

    /// Whether the user chose a view, or the command has a default one.
    pub(super) fn is_chosen(&self) -> bool {
        self.view.is_some() || self.is_of_envoy()
    }

    /// Whether `--type` selects Envoy data, which exists only for proxies.
    pub(super) fn is_of_envoy(&self) -> bool {
        self.admin || self.question().is_some()
    }

    /// Prints the Envoy data that `--type` selects. Returns `false` if no Envoy data was requested.
    pub(super) fn show(&self, details: &Details, client: &mut BlockingClient, path: &str) -> Result<bool> {
        let question = self.question();
        details.check(question)?;
        if self.admin {
            return super::admin::run(client, path, self.port.unwrap_or(0)).map(|()| true);
        }
        let Some(question) = question else { return Ok(false) };
        let path = format!("{path}/{question}{}", details.query());
        let answer = match &self.log_level {
            Some(wanted) => client.call(Method::PUT, &path, Some(&log_level(wanted)))?,
            None => client.call(Method::GET, &path, None)?,
        };
        print_data(&printed(&answer)?)?;
        Ok(true)
    }
}

impl Details {
    fn check(&self, question: Option<&str>) -> Result<()> {
        if self.include_eds && question != Some("xds") {
            return Err(Error::usage("--include-eds goes with --type config-dump".to_owned()));
        }
        if (self.shadow || self.include.is_some()) && question != Some("_config") {
            return Err(Error::usage("--shadow and --include go with --type config".to_owned()));
        }
        Ok(())
    }

    fn query(&self) -> String {
        let include = self.include.as_ref().map(|what| format!("include={what}"));
        let set = [
            self.include_eds.then(|| "include_eds=true".to_owned()),
            self.shadow.then(|| "shadow=true".to_owned()),
            include,
        ];
        let set: Vec<String> = set.into_iter().flatten().collect();
        if set.is_empty() {
            String::new()
        } else {
            format!("?{}", set.join("&"))
        }
    }
}

fn log_level(wanted: &str) -> Value {
    let (logger, level) = wanted
        .split_once('=')
        .map_or((None, wanted), |(logger, level)| (Some(logger), level));
    let mut body = Map::from_iter([("level".to_owned(), level.into())]);
    body.extend(logger.map(|logger| ("logger".to_owned(), logger.into())));
    body.into()
}

/// Returns a response as text, with indented JSON.
pub(super) fn printed(answer: &ApiResponse) -> Result<String> {
    match answer.body.is_null() {
        true => Ok(answer.text.clone()),
        false => as_json(&answer.body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_options_are_rejected() {
        let shadow = Details {
            shadow: true,
            ..Details::default()
        };
        assert!(shadow.check(Some("stats")).is_err() && shadow.check(None).is_err());
        shadow.check(Some("_config")).unwrap();
        assert_eq!(shadow.query(), "?shadow=true");
        let all = Details {
            include: Some("diff".to_owned()),
            ..shadow
        };
        assert_eq!(all.query(), "?shadow=true&include=diff");
        assert_eq!(Details::default().query(), "");
    }

    #[test]
    fn log_level_applies_to_one_logger_or_all() {
        assert_eq!(log_level("debug"), serde_json::json!({"level": "debug"}));
        assert_eq!(log_level("http=off"), serde_json::json!({"level": "off", "logger": "http"}));
    }
}
