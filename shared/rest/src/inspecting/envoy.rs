//! Endpoints that query a proxy's Envoy or its zone: Kuma's `dataplanes/{name}/{xds,stats,clusters}` and `_config`, and Ursa's `certs`, `listeners`,
//! `server_info`, `logging` and `_destinations`. They require a permission. A global control plane forwards the query to the zone.
//!
//! Source: Kuma, `pkg/api-server/{inspect_envoy_admin_endpoints,resource_inspect_endpoints}.go`. Unlike in Kuma, a global control plane answers `_config` too,
//! and every endpoint rejects an invalid boolean parameter.

use axum::response::IntoResponse;
use http::{StatusCode, header};
use serde::Deserialize;
use ursa_model::{kind::access_role::AccessVerb, on_demand::LoadedServices};
use ursa_questions::question::{DiagnosticQuery, EnvoyLogger, InvalidLogSetting, LoadedServicesQuery, LogLevel};

use super::selection::{PROXY, dataplane};
use crate::base::{Error, HandlerResult, RawHandlerResult, absent, forward};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext, TypedBody};

const LOGGING: &str = "Could not change the level of the log";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", lenient: true]
        /// Query an Envoy (`xds`, `stats`, `clusters`, `certs`, `listeners`, `server_info`), or get the configuration generated for it (`_config`)
        GET format!("{PROXY}/{{question}}") => get, AnyRole("envoy proxy info"), authorizes_late: true,
            condition: "The role needs VIEW_CONFIG_DUMP. VIEW_STATS is enough for `stats`, and VIEW_CLUSTERS for `clusters`.",
            media: ["application/json", "text/plain"], query: [
                flag("include_eds", "Include endpoints"), text("format", "`json` or `text`"),
                flag("usedonly", "Only statistics that have changed at least once"),
                flag("shadow", "As if policies with the label `kuma.io/effect: shadow` were in force"),
                text("include", "`diff`: also show what the shadow policies change"),
            ];
        /// The services that a proxy has got on demand
        GET format!("{PROXY}/_destinations") => destinations, OnProxy(AccessVerb::ViewClusters);
        /// The levels of an Envoy's log
        GET format!("{PROXY}/logging") => log_levels, OnProxy(AccessVerb::ViewConfigDump), media: ["text/plain"];
        /// Change the level of an Envoy's log
        PUT format!("{PROXY}/logging") => set_log_level, OnProxy(AccessVerb::ViewConfigDump), media: ["text/plain"],
            example: r#"{"level": "debug", "logger": "http"}"#;
    }
}

async fn get(call: RequestContext) -> RawHandlerResult {
    let question = match call.param("question") {
        "xds" => DiagnosticQuery::ConfigDump {
            include_endpoints: go_flag(&call, "include_eds", false)?,
        },
        "stats" => DiagnosticQuery::Stats {
            json: is_json(&call)?,
            used_only: go_flag(&call, "usedonly", true)?,
        },
        "clusters" => DiagnosticQuery::Clusters { json: is_json(&call)? },
        "certs" => DiagnosticQuery::Certificates,
        "listeners" => DiagnosticQuery::Listeners { json: is_json(&call)? },
        "server_info" => DiagnosticQuery::ServerInfo,
        "_config" => DiagnosticQuery::Config {
            shadow: go_flag(&call, "shadow", false)?,
            diff: includes_diff(&call)?,
        },
        _ => return Err(absent::explain(call.uri.path())),
    };
    call.authorize()?;
    call.require_on_proxy(match question {
        DiagnosticQuery::Stats { .. } => AccessVerb::ViewStats,
        DiagnosticQuery::Clusters { .. } => AccessVerb::ViewClusters,
        _ => AccessVerb::ViewConfigDump,
    })?;
    ask(&call, question).await
}

async fn destinations(call: RequestContext) -> HandlerResult<LoadedServices> {
    forward(ask(&call, DiagnosticQuery::Destinations(LoadedServicesQuery {})).await?)
}

async fn log_levels(call: RequestContext) -> RawHandlerResult {
    ask(&call, DiagnosticQuery::LogLevels).await
}

/// The new level of a log. Without `logger`, it applies to all loggers.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default)]
struct LogLevelRequest {
    level: String,
    logger: String,
}

async fn set_log_level(call: RequestContext, body: TypedBody<LogLevelRequest>) -> RawHandlerResult {
    let LogLevelRequest { level, logger } = body.fields(&call).await?;
    let wrong = |field: &str, why: InvalidLogSetting| Error::invalid_field(LOGGING, field, why.to_string());
    let level: LogLevel = level.parse().map_err(|why| wrong("level", why))?;
    let logger = Some(logger).filter(|logger| !logger.is_empty()).map(EnvoyLogger::try_from);
    let logger = logger.transpose().map_err(|why| wrong("logger", why))?;
    ask(&call, DiagnosticQuery::SetLogLevel { logger, level }).await
}

async fn ask(call: &RequestContext, question: DiagnosticQuery) -> RawHandlerResult {
    let dataplane = dataplane(call)?;
    let Some(respondent) = call.api().backend.respondent() else {
        return Err(Error::not_yet("this control plane cannot ask proxies"));
    };
    let kind = if question.wants_json() { "application/json" } else { "text/plain" };
    let is_config = matches!(question, DiagnosticQuery::Config { .. });
    let answer = respondent.ask(&dataplane.resource, question).await;
    let mut bytes = answer.map_err(|why| Error::no_answer(&why))?;
    // Indent the configuration, because kumactl prints it unchanged. The responses that come from Envoy have line breaks already.
    if is_config && let Ok(config) = serde_json::from_slice::<serde_json::Value>(&bytes) {
        bytes = serde_json::to_vec_pretty(&config).map_or(bytes, Into::into);
    }
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, kind)], bytes).into_response())
}

/// Reads a boolean parameter, in any spelling that Go's `strconv.ParseBool` accepts.
fn go_flag(call: &RequestContext, name: &str, default: bool) -> Result<bool, Error> {
    match call.query.first(name) {
        "" => Ok(default),
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(Error::bad_request(format_args!("unsupported value for query parameter '{name}'"))),
    }
}

fn is_json(call: &RequestContext) -> Result<bool, Error> {
    match call.query.first("format") {
        "json" => Ok(true),
        "" | "text" => Ok(false),
        _ => Err(Error::bad_request("unsupported value for query parameter 'format'")),
    }
}

fn includes_diff(call: &RequestContext) -> Result<bool, Error> {
    let include = call.query.first("include");
    match include.split(',').all(|part| part == "diff") {
        true => Ok(true),
        false if include.is_empty() => Ok(false),
        false => Err(Error::bad_request("unsupported value for query parameter 'include'")),
    }
}
