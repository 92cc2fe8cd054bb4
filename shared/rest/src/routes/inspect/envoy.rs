//! Endpoints that query a proxy's Envoy or its zone: Kuma's `dataplanes/{name}/{xds,stats,clusters}` and `_config`, and Ursa's `certs`, `logging` and
//! `_destinations`. They require a permission. A global control plane forwards the query to the zone.
//!
//! Source: Kuma, `pkg/api-server/{inspect_envoy_admin_endpoints,resource_inspect_endpoints}.go`. Unlike in Kuma, a global control plane answers `_config` too,
//! and every endpoint rejects an invalid boolean parameter.

use axum::{body::Body, response::IntoResponse};
use http::{StatusCode, header};
use ursa_model::{Kind, kind::access_role::Access};
use ursa_questions::question::{InvalidLogSetting, LogLevel, Logger, Question};

use super::{Answer, dataplane};
use crate::{absent, call::Call, error::Error, routes::fields::Fields};

const ACCESS: &str = "envoy proxy info";
const LOGGING: &str = "Could not change the level of the log";

/// `GET dataplanes/{name}/{question}`.
pub(super) async fn get(call: Call) -> Answer {
    let question = match call.param("question") {
        "xds" => Question::ConfigDump {
            include_endpoints: flag(&call, "include_eds", false)?,
        },
        "stats" => Question::Stats {
            json: is_json(&call)?,
            used_only: flag(&call, "usedonly", true)?,
        },
        "clusters" => Question::Clusters { json: is_json(&call)? },
        "certs" => Question::Certificates,
        "_destinations" => Question::Destinations,
        "_config" => Question::Config {
            shadow: flag(&call, "shadow", false)?,
            diff: includes_diff(&call)?,
        },
        _ => return Err(absent::explain(call.uri.path())),
    };
    ask(&call, question).await
}

/// `GET dataplanes/{name}/logging`.
pub(super) async fn log_levels(call: Call) -> Answer {
    ask(&call, Question::LogLevels).await
}

/// `PUT dataplanes/{name}/logging`, with `{"level": "debug", "logger": "http"}`; without `logger`, it sets the level of all loggers.
pub(super) async fn set_log_level(call: Call, body: Body) -> Answer {
    call.require(&[call.on_path(Access::ViewConfigDump, Kind::Dataplane)], ACCESS)?;
    let mut fields = Fields::read(&call, body).await?;
    let (level, logger) = (fields.text("level"), fields.text("logger"));
    fields.end()?;
    let wrong = |field: &str, why: InvalidLogSetting| Error::invalid_field(LOGGING, field, why.to_string());
    let level: LogLevel = level.parse().map_err(|why| wrong("level", why))?;
    let logger = Some(logger).filter(|logger| !logger.is_empty()).map(Logger::try_from);
    let logger = logger.transpose().map_err(|why| wrong("logger", why))?;
    ask(&call, Question::SetLogLevel { logger, level }).await
}

async fn ask(call: &Call, question: Question) -> Answer {
    let own = match question {
        Question::Stats { .. } => Access::ViewStats,
        Question::Clusters { .. } | Question::Destinations => Access::ViewClusters,
        _ => Access::ViewConfigDump,
    };
    let allowed = [Access::ViewConfigDump, own].map(|access| call.on_path(access, Kind::Dataplane));
    call.require(&allowed, ACCESS)?;
    let dataplane = dataplane(call)?;
    let Some(respondent) = call.api().backend.respondent() else {
        return Err(Error::not_yet("this control plane cannot ask proxies"));
    };
    let kind = if question.wants_json() { "application/json" } else { "text/plain" };
    let is_config = matches!(question, Question::Config { .. });
    let answer = respondent.ask(&dataplane.resource, question).await;
    let mut bytes = answer.map_err(|why| Error::no_answer(&why))?;
    // Indent the configuration, because kumactl prints it unchanged. The responses that come from Envoy have line breaks already.
    if is_config && let Ok(config) = serde_json::from_slice::<serde_json::Value>(&bytes) {
        bytes = serde_json::to_vec_pretty(&config).map_or(bytes, Into::into);
    }
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, kind)], bytes).into_response())
}

/// Reads a boolean parameter, in any spelling that Go's `strconv.ParseBool` accepts.
fn flag(call: &Call, name: &str, default: bool) -> Result<bool, Error> {
    match call.query.first(name) {
        "" => Ok(default),
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(Error::bad_request(format_args!("unsupported value for query parameter '{name}'"))),
    }
}

fn is_json(call: &Call) -> Result<bool, Error> {
    match call.query.first("format") {
        "json" => Ok(true),
        "" | "text" => Ok(false),
        _ => Err(Error::bad_request("unsupported value for query parameter 'format'")),
    }
}

fn includes_diff(call: &Call) -> Result<bool, Error> {
    let include = call.query.first("include");
    match include.split(',').all(|part| part == "diff") {
        true => Ok(true),
        false if include.is_empty() => Ok(false),
        false => Err(Error::bad_request("unsupported value for query parameter 'include'")),
    }
}
