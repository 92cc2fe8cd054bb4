//! Logging: one line per event on standard error. Level and format come from the configuration; `RUST_LOG` has precedence. A panic is logged like any
//! other error, with its location, before anything else happens.
use std::io::IsTerminal;

use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

const DEFAULT_LEVEL: &str = "info,openraft=warn,openraft::core::heartbeat=error,openraft::core::raft_core=error,openraft::replication=error,\
    openraft::engine::handler::replication_handler=error,openraft::raft::api::protocol=error";

/// How a program logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A level, or directives such as `info,ursa_sync=debug`. `RUST_LOG` overrides it. The default is `info`, with two kinds of openraft messages turned off.
    ///
    /// The first disabled message is logged for every Raft request that an unreachable node does not answer, hundreds of times per second.
    /// Ursa's store logs such an outage once instead. The second disabled message reports a late leadership transfer, which the caller also
    /// gets as an error.
    pub level: String,
    /// Format of the log lines. Default `text`.
    pub format: LogFormat,
}

/// Shape of a log line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            level: DEFAULT_LEVEL.to_owned(),
            format: LogFormat::Text,
        }
    }
}

impl Config {
    /// Validates the settings.
    ///
    /// # Errors
    /// `level` is neither a level nor a list of directives.
    pub fn check(&self) -> Result<(), String> {
        match self.level.parse::<EnvFilter>() {
            Ok(_) => Ok(()),
            Err(_) => Err(format!(
                "telemetry.level: {:?} is neither a level (error, warn, info, debug, trace) nor a list such as info,ursa_sync=debug",
                self.level
            )),
        }
    }
}

/// Starts logging for the process. A second call changes nothing.
pub fn init(config: &Config) {
    let (filter, problem) = filter(config);
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let installed = match config.format {
        LogFormat::Text => registry.with(layer.with_ansi(std::io::stderr().is_terminal())).try_init(),
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    if installed.is_ok() {
        log_panics();
    }
    if let Some(problem) = problem {
        tracing::warn!(problem, "log filter not understood, using info");
    }
}

fn filter(config: &Config) -> (EnvFilter, Option<String>) {
    let chosen = match EnvFilter::try_from_default_env() {
        Ok(filter) => return (filter, None),
        // `RUST_LOG` is invalid or unset, so the config decides. An invalid value is reported.
        Err(error) if std::env::var_os(EnvFilter::DEFAULT_ENV).is_some_and(|value| !value.is_empty()) => {
            Some(format!("{}: {error}", EnvFilter::DEFAULT_ENV))
        }
        Err(_) => None,
    };
    match config.level.parse() {
        Ok(filter) => (filter, chosen),
        Err(error) => (EnvFilter::new("info"), Some(format!("{}: {error}", config.level))),
    }
}

fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let message = crate::tasks::panic_message(panic.payload());
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        tracing::error!(panic = message, place, thread, "panic");
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_level_is_found_before_start() {
        assert_eq!(Config::default().check(), Ok(()));
        let wrong = Config {
            level: "ursa=loudly".into(),
            format: LogFormat::Json,
        };
        assert!(wrong.check().unwrap_err().starts_with("telemetry.level"));
        assert!(filter(&wrong).1.is_some() || std::env::var_os("RUST_LOG").is_some());
    }

    #[test]
    fn starting_twice_is_harmless() {
        init(&Config::default());
        init(&Config {
            level: "debug".into(),
            format: LogFormat::Json,
        });
    }
}
