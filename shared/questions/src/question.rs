//! Diagnostic queries (`DiagnosticQuery`s) about a running proxy, which only its Envoy or its zone control plane can answer. Also defines the
//! trait that answers them.
//!
//! A zone control plane asks the proxy, or computes the answer itself. A global control plane forwards the question to the zone. Only
//! [`PendingDeletionAction::Confirm`] and [`DiagnosticQuery::Upgrade`] change anything that callers notice.
//! Source of the paths: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin>.

use std::{collections::BTreeMap, fmt, future::Future, pin::Pin, str::FromStr, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use ursa_model::{Kind, Labels, Resource, ResourceKey, on_demand::LoadedServices};
use ursa_state::GlobalRevision;
use ursa_traffic::{
    TrafficQuery, TrafficWindow,
    picture::{MissingZone, MissingZoneCause},
    tap,
};

use crate::upgrade::{ProxyUpgradeCommand, ZoneUpgrade};

/// Maximum size of an answer, in bytes. The configuration of an Envoy with 1,000 clusters and their endpoints takes about a third of this.
pub const MAX_REPLY_BYTES: usize = 32 * 1024 * 1024;
/// How long a zone's control plane waits for a proxy. An Envoy answers in milliseconds, for a large configuration in a second.
pub const PROXY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a global control plane waits for a zone. It is longer than the zone's own timeout, so that the zone's error can arrive. Kuma's
/// zones need at most 10 s.
pub const ZONE_TIMEOUT: Duration = Duration::from_secs(11);
/// Maximum number of concurrent proxy queries on one control plane. Further queries are rejected, because each response may take up to
/// [`MAX_REPLY_BYTES`] bytes of memory.
pub const MAX_QUESTIONS: usize = 8;
/// Maximum length of a logger name. Envoy's longest name is half as long.
const MAX_LOGGER: usize = 64;

/// A query about a running proxy, or about all proxies of a zone. Control planes send each other its serialized form.
///
/// The answers of the variants up to `Config` reach the user as bytes. Each later variant has a type of its own, and a [`DiagnosticReply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "about", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum DiagnosticQuery {
    /// All of the configuration that Envoy has, as JSON, without secrets.
    ConfigDump {
        include_endpoints: bool,
    },
    /// Counters, gauges and histograms. `used_only` leaves out those that were never updated.
    Stats {
        json: bool,
        used_only: bool,
    },
    /// Upstream clusters, their endpoints, and the state of each endpoint.
    Clusters {
        json: bool,
    },
    /// The certificates that Envoy has loaded, as JSON, without their keys.
    Certificates,
    /// The names and addresses of Envoy's listeners.
    Listeners {
        json: bool,
    },
    /// Envoy's version, state, command line and node, as JSON.
    ServerInfo,
    /// All loggers and their levels.
    LogLevels,
    /// Changes the level of one logger, or of all, until Envoy restarts. The answer is that of [`DiagnosticQuery::LogLevels`].
    SetLogLevel {
        logger: Option<EnvoyLogger>,
        level: LogLevel,
    },
    /// The configuration that the control plane generates, as JSON. `shadow` also applies policies with the label `kuma.io/effect: shadow`. `diff`
    /// adds the difference from the current configuration.
    Config {
        shadow: bool,
        diff: bool,
    },
    Destinations(LoadedServicesQuery),
    /// The zone's traffic statistics. This variant and the later ones query a whole zone, not one proxy.
    Traffic(TrafficQuery),
    /// The single calls to a service since the last such question.
    Tap(Box<tap::TapRequest>),
    Plan(ChangePlanQuery),
    Authorities(ZoneCaQuery),
    InEffect(PropagationQuery),
    Checks(HealthFindingsQuery),
    Tokens(TokenUsageQuery),
    Upgrade(UpgradeQuery),
    Held(PendingDeletionsQuery),
}

/// The answer to one type of question, which travels as JSON. The answer names its question, because other crates define some answers.
pub trait DiagnosticReply: Serialize + DeserializeOwned {
    type To;
    /// The variant of [`DiagnosticQuery`] that carries the question.
    const QUESTION: fn(Self::To) -> DiagnosticQuery;

    /// Encodes the answer. The parameter lets the compiler check that the answer fits the question.
    fn reply_to(&self, _question: &Self::To) -> Result<Bytes, DiagnosticQueryError> {
        serde_json::to_vec(self).map(Bytes::from).map_err(DiagnosticQueryError::unanswered)
    }

    /// Decodes the answer to [`DiagnosticReply::QUESTION`].
    fn from_reply(answer: Result<Bytes, DiagnosticQueryError>) -> Result<Self, DiagnosticQueryError> {
        serde_json::from_slice(&answer?).map_err(|_| DiagnosticQueryError::unanswered("its control plane is of another version"))
    }
}

impl DiagnosticReply for LoadedServices {
    type To = LoadedServicesQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Destinations;
}

impl DiagnosticReply for TrafficWindow {
    type To = TrafficQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Traffic;
}

impl DiagnosticReply for tap::ZoneTappedCalls {
    type To = Box<tap::TapRequest>;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Tap;
}

impl DiagnosticReply for ZoneUpgrade {
    type To = UpgradeQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Upgrade;
}

/// Asks which services a proxy has loaded on demand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedServicesQuery {}

/// Asks which effect these resource changes would have on a zone's proxies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePlanQuery {
    pub changes: Vec<PlannedResource>,
}

/// Asks for a zone's CAs in a mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneCaQuery {
    pub mesh: String,
}

/// Asks which connected proxies do not run a change yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PropagationQuery {
    /// A revision of the global control plane that the zone has stored, or a revision of the zone's own store. The history id tells
    /// which. `None` asks about all changes so far.
    pub change: Option<GlobalRevision>,
    /// Milliseconds for which the zone first waits for the proxies, at most [`crate::in_effect::MAX_WAIT`].
    pub wait_ms: u64,
}

/// Asks for the results of a zone's own health checks, in one mesh or in all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthFindingsQuery {
    pub mesh: Option<String>,
}

/// Asks which tokens a zone and its connected proxies use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUsageQuery {}

/// Gives an order to machines and workloads, and asks for their state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeQuery {
    pub mesh: String,
    pub order: ProxyUpgradeCommand,
    /// The units of each zone. If there are none, all zones list the units whose proxies are not up to date.
    pub units: BTreeMap<String, Vec<String>>,
}

/// Asks which resources a zone holds although the global control plane lacks them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDeletionsQuery {
    /// The zones to ask. If the list is empty, all zones are asked.
    pub zones: Vec<String>,
    pub action: PendingDeletionAction,
}

/// An action on the resources that a zone holds although the global control plane lacks them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PendingDeletionAction {
    List,
    /// List the resources with their labels and specs.
    Export,
    /// Delete the resources of one kind, or of all kinds.
    Confirm(Option<Kind>),
    /// Keep the resources after their grace period.
    Keep,
}

/// The content that a resource would have after a planned change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedResource {
    pub key: ResourceKey,
    #[serde(default)]
    pub labels: Labels,
    /// The new spec, or `None` if the change deletes the resource.
    pub spec: Option<Value>,
}

/// A request to Envoy's admin interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvoyRequest {
    pub method: String,
    /// The path, including the query string.
    pub path: String,
}

impl DiagnosticQuery {
    /// Whether the question is about a whole zone, and [`DiagnosticQueryHandler::survey`] answers it.
    pub fn is_survey(&self) -> bool {
        matches!(
            self,
            Self::Plan(_)
                | Self::Tap(_)
                | Self::Authorities(_)
                | Self::InEffect(_)
                | Self::Checks(_)
                | Self::Tokens(_)
                | Self::Held(_)
                | Self::Upgrade(_)
        )
    }

    /// The request that asks Envoy this question. `None` if the control plane answers it itself.
    pub fn to_envoy(&self) -> Option<EnvoyRequest> {
        let (method, path) = match self {
            Self::ConfigDump { include_endpoints: true } => ("GET", "/config_dump?include_eds".to_owned()),
            Self::ConfigDump { include_endpoints: false } => ("GET", "/config_dump".to_owned()),
            Self::Stats { json, used_only } => {
                let query: Vec<&str> = [(*json, "format=json"), (*used_only, "usedonly")]
                    .into_iter()
                    .filter_map(|(is_set, parameter)| is_set.then_some(parameter))
                    .collect();
                (
                    "GET",
                    if query.is_empty() {
                        "/stats".to_owned()
                    } else {
                        format!("/stats?{}", query.join("&"))
                    },
                )
            }
            Self::Clusters { json: true } => ("GET", "/clusters?format=json".to_owned()),
            Self::Clusters { json: false } => ("GET", "/clusters".to_owned()),
            Self::Certificates => ("GET", "/certs".to_owned()),
            Self::Listeners { json: true } => ("GET", "/listeners?format=json".to_owned()),
            Self::Listeners { json: false } => ("GET", "/listeners".to_owned()),
            Self::ServerInfo => ("GET", "/server_info".to_owned()),
            Self::LogLevels => ("POST", "/logging".to_owned()),
            Self::SetLogLevel { logger: None, level } => ("POST", format!("/logging?level={level}")),
            Self::SetLogLevel {
                logger: Some(logger),
                level,
            } => ("POST", format!("/logging?{logger}={level}")),
            _ => return None,
        };
        Some(EnvoyRequest {
            method: method.to_owned(),
            path,
        })
    }

    /// Whether the answer is JSON; otherwise it is plain text.
    pub fn wants_json(&self) -> bool {
        match self {
            Self::Stats { json, .. } | Self::Clusters { json } | Self::Listeners { json } => *json,
            Self::LogLevels | Self::SetLogLevel { .. } => false,
            _ => true,
        }
    }
}

/// A level of Envoy's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Trace,
    Debug,
    Info,
    Warning,
    Error,
    Critical,
    Off,
}

impl LogLevel {
    const ALL: [(Self, &'static str); 7] = [
        (Self::Trace, "trace"),
        (Self::Debug, "debug"),
        (Self::Info, "info"),
        (Self::Warning, "warning"),
        (Self::Error, "error"),
        (Self::Critical, "critical"),
        (Self::Off, "off"),
    ];
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::ALL.iter().find(|(level, _)| level == self).map(|(_, name)| *name);
        f.write_str(name.unwrap_or_default())
    }
}

/// The error for an invalid log level or logger name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLogSetting {
    #[error("must be trace, debug, info, warning, error, critical or off")]
    Level,
    #[error("must be the name of one of Envoy's loggers, such as http or upstream")]
    Logger,
}

impl FromStr for LogLevel {
    type Err = InvalidLogSetting;

    fn from_str(text: &str) -> Result<Self, InvalidLogSetting> {
        let found = Self::ALL.iter().find(|(_, name)| *name == text);
        found.map(|(level, _)| *level).ok_or(InvalidLogSetting::Level)
    }
}

/// The name of one of Envoy's loggers. It is validated, because it becomes part of a URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EnvoyLogger(String);

impl TryFrom<String> for EnvoyLogger {
    type Error = InvalidLogSetting;

    fn try_from(name: String) -> Result<Self, InvalidLogSetting> {
        let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
        // These are other query parameters of `/logging`, not loggers.
        let is_parameter = matches!(name.as_str(), "level" | "paths" | "group");
        match (1..=MAX_LOGGER).contains(&name.len()) && name.bytes().all(is_word) && !is_parameter {
            true => Ok(Self(name)),
            false => Err(InvalidLogSetting::Logger),
        }
    }
}

impl From<EnvoyLogger> for String {
    fn from(logger: EnvoyLogger) -> Self {
        logger.0
    }
}

impl fmt::Display for EnvoyLogger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why a question got no answer. Users see these messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiagnosticQueryError {
    /// The proxy is not connected, or the proxy or its zone does not respond or rejects the query.
    #[error("{0}")]
    Unanswered(String),
    #[error("zone {0} is offline: it is connected to no node of the global control plane")]
    ZoneOffline(String),
    #[error("{MAX_QUESTIONS} questions about proxies are being answered already, try again later")]
    Busy,
}

impl DiagnosticQueryError {
    pub fn unanswered(why: impl fmt::Display) -> Self {
        Self::Unanswered(why.to_string())
    }

    /// Returns the entry for a list of the zones that gave no answer.
    pub fn of_zone(&self, zone: String) -> MissingZone {
        let cause = match self {
            Self::Unanswered(_) => MissingZoneCause::Other,
            Self::ZoneOffline(_) => MissingZoneCause::Offline,
            Self::Busy => MissingZoneCause::Busy,
        };
        let reason = self.to_string();
        MissingZone { zone, reason, cause }
    }
}

/// A pending answer. It has its own timeout. Dropping it cancels the question.
pub type DiagnosticReplyFuture = Pin<Box<dyn Future<Output = Result<Bytes, DiagnosticQueryError>> + Send>>;

/// A future that returns the traffic of each zone, or the reason why it is missing.
pub type ZoneTrafficFuture = Pin<Box<dyn Future<Output = Vec<Result<TrafficWindow, MissingZone>>> + Send>>;

/// A future that returns the name and the answer of each zone.
pub type ZoneRepliesFuture = Pin<Box<dyn Future<Output = Vec<(String, Result<Bytes, DiagnosticQueryError>)>> + Send>>;

/// Answers diagnostic queries about running proxies, such as config dumps and traffic statistics.
pub trait DiagnosticQueryHandler: Send + Sync + 'static {
    /// Runs a query about one proxy. `dataplane` must be the proxy's resource as stored on this control plane.
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture;

    /// Returns the traffic of this zone. A global control plane returns that of all zones.
    fn traffic(&self, _query: TrafficQuery) -> ZoneTrafficFuture {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Asks a question about all proxies of this zone. A global control plane asks all zones.
    fn survey(&self, _question: DiagnosticQuery) -> ZoneRepliesFuture {
        Box::pin(std::future::ready(Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_maps_only_to_its_intended_envoy_admin_request() {
        let path = |question: DiagnosticQuery| question.to_envoy().map(|request| format!("{} {}", request.method, request.path));
        let stats = |json, used_only| path(DiagnosticQuery::Stats { json, used_only }).unwrap();
        assert_eq!(stats(false, false), "GET /stats");
        assert_eq!(stats(true, true), "GET /stats?format=json&usedonly");
        let level = |logger: Option<&str>| {
            let logger = logger.map(|name| EnvoyLogger::try_from(name.to_owned()).unwrap());
            path(DiagnosticQuery::SetLogLevel {
                logger,
                level: LogLevel::Debug,
            })
            .unwrap()
        };
        assert_eq!(level(None), "POST /logging?level=debug");
        assert_eq!(level(Some("http2")), "POST /logging?http2=debug");
        assert_eq!(path(DiagnosticQuery::Config { shadow: true, diff: true }), None);
        for bad in ["", "level", "paths", "http&level", "http=off", "HTTP", &"a".repeat(65)] {
            EnvoyLogger::try_from(bad.to_owned()).unwrap_err();
        }
        assert_eq!("warn".parse::<LogLevel>(), Err(InvalidLogSetting::Level));
    }

    #[test]
    fn questions_round_trip_as_json() {
        for (question, json) in [
            (
                DiagnosticQuery::ConfigDump { include_endpoints: true },
                r#"{"about":"configDump","includeEndpoints":true}"#,
            ),
            (DiagnosticQuery::Certificates, r#"{"about":"certificates"}"#),
            (
                DiagnosticQuery::Traffic(TrafficQuery::default()),
                r#"{"about":"traffic","window":60}"#,
            ),
            (
                DiagnosticQuery::Config { shadow: true, diff: false },
                r#"{"about":"config","shadow":true,"diff":false}"#,
            ),
        ] {
            assert_eq!(serde_json::to_string(&question).unwrap(), json);
            assert_eq!(serde_json::from_str::<DiagnosticQuery>(json).unwrap(), question);
        }
        let smuggled = r#"{"about":"setLogLevel","logger":"x=off&level","level":"off"}"#;
        serde_json::from_str::<DiagnosticQuery>(smuggled).unwrap_err();
    }

    #[test]
    fn questions_and_missing_zones_keep_the_bytes_of_release_0_5() {
        for json in [
            r#"{"about":"destinations"}"#,
            r#"{"about":"plan","changes":[]}"#,
            r#"{"about":"authorities","mesh":"a"}"#,
            r#"{"about":"inEffect","change":null,"waitMs":5}"#,
            r#"{"about":"checks","mesh":null}"#,
            r#"{"about":"tokens"}"#,
            r#"{"about":"upgrade","mesh":"a","order":"look","units":{"east":["b"]}}"#,
            r#"{"about":"held","zones":["east"],"action":{"confirm":null}}"#,
        ] {
            let question: DiagnosticQuery = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&question).unwrap(), json);
        }
        let missing = DiagnosticQueryError::ZoneOffline("a".to_owned()).of_zone("a".to_owned());
        let json = r#"{"zone":"a","reason":"zone a is offline: it is connected to no node of the global control plane"}"#;
        assert_eq!(missing.cause, MissingZoneCause::Offline);
        assert_eq!(serde_json::to_string(&missing).unwrap(), json);
        assert_eq!(serde_json::from_str::<MissingZone>(json).unwrap().reason, missing.reason);
    }
}
