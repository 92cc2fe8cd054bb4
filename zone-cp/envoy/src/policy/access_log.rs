//! MeshAccessLog: a line for each request or connection, in a file of the proxy's machine or at an OpenTelemetry collector ([`otel`]).
//!
//! Many proxies share the same outbound listeners, so the log format reads per-proxy values from Envoy's node metadata ([`PROXY`]). An
//! access log is part of a listener, so changing the log closes that listener's connections. If Envoy cannot open a log file, it rejects
//! the listener. The control plane then sends the listener again without logs (`ProxyConfigEncoder::without_logs`). Source: Kuma,
//! `pkg/plugins/policies/meshaccesslog/plugin`; Envoy, "Common Expression Language", `extensions/access_loggers/file/v3`.

use std::collections::{BTreeMap, BTreeSet};

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::{DataSource, SubstitutionFormatString, data_source, substitution_format_string},
            extensions::access_loggers::file::v3::{FileAccessLog, file_access_log::AccessLogFormat},
        },
        google::protobuf::{Any, Struct, Value, value},
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::{
    Kind, Kri, header_format,
    kind::{
        caller::{CallerMatch, SpiffeIdMatchType},
        mesh_access_log::{AccessLogConf, LogBackend, LogBackendType, LogFormatType, LogLineFormat},
    },
    log_format::{self, LogFormatPart, LogPlaceholder},
};
use ursa_policy::{InboundRules, OutboundResourceRules};
use ursa_zone_world::proxy::PROXY;
use ursa_zone_xds::message;

use super::{Effect, Inbound};
use crate::{
    encode::CALLER_ID,
    names,
    plan::{
        ClusterPlan, FilterExtension,
        listener::{AccessLog, ConnectionHandler, FilterChain},
    },
};

mod otel;

/// Default formats for a connection and for a request.
const CONNECTION: &str = "[%START_TIME%] %RESPONSE_FLAGS% %KUMA_MESH% %KUMA_SOURCE_ADDRESS_WITHOUT_PORT%(%KUMA_SOURCE_SERVICE%)->\
    %UPSTREAM_HOST%(%KUMA_DESTINATION_SERVICE%) took %DURATION%ms, sent %BYTES_SENT% bytes, received: %BYTES_RECEIVED% bytes";
const REQUEST: &str = "[%START_TIME%] %KUMA_MESH% \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" %RESPONSE_CODE% \
    %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \
    \"%REQ(USER-AGENT)%\" \"%REQ(X-B3-TRACEID?X-DATADOG-TRACEID)%\" \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \"%KUMA_SOURCE_SERVICE%\" \
    \"%KUMA_DESTINATION_SERVICE%\" \"%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%\" \"%UPSTREAM_HOST%\"";
/// The CEL attribute for a connection's SNI.
const SNI: &str = "connection.requested_server_name";

pub(super) struct AccessLogs;

impl Effect for AccessLogs {
    fn kind(&self) -> Kind {
        Kind::MeshAccessLog
    }

    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        let direction = if inbound.sni.is_some() { "UNSPECIFIED" } else { "INBOUND" };
        let handler = &mut inbound.chain.handler;
        let traffic = Traffic::of_others(direction, destination(handler));
        for rule in rules.iter() {
            traffic.log(rule.conf(), rule.matching.as_ref().map(of_caller), handler);
        }
    }

    /// Adds the access logs to a zone ingress' filter chain. An ingress cannot see the caller's identity, so rules that match on the caller
    /// log nothing.
    fn ingress(&self, rules: &InboundRules, sni: &str, chain: &mut FilterChain, _cluster: &mut ClusterPlan) {
        let traffic = Traffic::of_others("UNSPECIFIED", destination(&chain.handler));
        let is_about =
            |matching: &CallerMatch| matching.spiffe_id.is_none() && matching.sni.as_ref().is_some_and(|asked| asked.value == sni);
        for rule in rules.iter().filter(|rule| rule.matching.as_ref().is_none_or(is_about)) {
            traffic.log(rule.conf(), None, &mut chain.handler);
        }
    }

    /// Adds the access logs of an outbound. Requests that take a MeshHTTPRoute with its own log settings use those settings. All other
    /// requests use the destination's settings.
    fn outbound_with_routes(
        &self,
        rules: &OutboundResourceRules,
        destination: &Kri,
        routes: &BTreeSet<&Kri>,
        handler: &mut ConnectionHandler,
    ) {
        let traffic = Traffic::own(destination.name.clone());
        let named = routes.iter().filter_map(|route| Some((over(route), rules.exactly(route)?)));
        let named: Vec<_> = named.collect();
        let others = named.iter().map(|(over, _)| over.as_str()).collect::<Vec<_>>().join(" || ");
        let others = (!others.is_empty()).then(|| format!("!(has(xds.route_name) && ({others}))"));
        traffic.log(rules.get(destination).and_then(|rule| rule.conf()), others, handler);
        for (over, rule) in named {
            traffic.log(rule.conf(), Some(over), handler);
        }
    }

    fn passthrough(&self, rules: &OutboundResourceRules, handler: &mut ConnectionHandler) {
        let of_mesh = rules.get(&Kri::default()).and_then(|rule| rule.conf());
        Traffic::own("external".into()).log(of_mesh, None, handler);
    }
}

/// Format command for the proxy's own workload, which is the `cluster` of Envoy's node.
const OWN_SERVICE: &str = "%CEL(xds.node.cluster)%";

/// Returns the CEL condition for requests that took a route of this policy.
fn over(route: &Kri) -> String {
    format!("xds.route_name.startsWith(\"{}\")", route.clone().with_section("rule_"))
}

/// Returns the CEL condition for connections of these callers. If a caller has no certificate, the
/// condition has no value and nothing is logged.
fn of_caller(matching: &CallerMatch) -> String {
    let id = matching.spiffe_id.as_ref().map(|id| match id.kind {
        SpiffeIdMatchType::Exact => format!("{CALLER_ID} == \"{}\"", id.value),
        SpiffeIdMatchType::Prefix => format!("{CALLER_ID}.startsWith(\"{}\")", id.value),
    });
    let sni = matching.sni.as_ref().map(|sni| format!("{SNI} == \"{}\"", sni.value));
    id.into_iter().chain(sni).collect::<Vec<_>>().join(" && ")
}

/// Whether some access log applies only to certain SNIs.
pub(crate) fn asks_for_sni(handler: &ConnectionHandler) -> bool {
    handler
        .logs()
        .iter()
        .any(|log| log.only.as_ref().is_some_and(|only| only.contains(SNI)))
}

/// Returns the destination name for log entries. For an inbound it names the Dataplane's port, and for a zone proxy's filter chain it names
/// the service.
fn destination(handler: &ConnectionHandler) -> String {
    match handler.stat_prefix().strip_prefix(&names::inbound("")) {
        // A numeric section name means that the port has no name.
        Some(section) if section.parse::<u16>().is_ok() => OWN_SERVICE.into(),
        Some(section) => format!("{}{section}", of_node("dataplane")),
        None if handler.stat_prefix() == ursa_zone_xds::ingress::TABLES => crate::encode::tables::SERVICE.into(),
        None => handler
            .stat_prefix()
            .parse::<Kri>()
            .map_or_else(|_| "unknown".into(), |kri| kri.name),
    }
}

/// Returns the format command that reads a field of the proxy's node metadata.
fn of_node(field: &str) -> String {
    format!("%CEL(xds.node.metadata['{PROXY}'].{field})%")
}

/// The values that replace Kuma's `%KUMA_...%` placeholders in a log format.
struct Traffic {
    direction: &'static str,
    source: String,
    address: String,
    address_and_port: String,
    destination: String,
}

impl Traffic {
    /// Returns the log placeholder values for the application's outgoing traffic.
    fn own(destination: String) -> Self {
        Self {
            direction: "OUTBOUND",
            source: OWN_SERVICE.into(),
            address: of_node("address"),
            address_and_port: format!("{}:0", of_node("address")),
            destination,
        }
    }

    /// Returns the log placeholder values for incoming traffic. The source is taken from the caller's certificate, if the proxy can read
    /// that certificate.
    fn of_others(direction: &'static str, destination: String) -> Self {
        Self {
            direction,
            source: "%DOWNSTREAM_PEER_URI_SAN%".into(),
            address: "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%".into(),
            address_and_port: "%DOWNSTREAM_REMOTE_ADDRESS%".into(),
            destination,
        }
    }

    /// Adds the access logs for this traffic. `only` is a CEL filter.
    fn log(&self, conf: Option<AccessLogConf>, only: Option<String>, handler: &mut ConnectionHandler) {
        let backends = conf.and_then(|conf| conf.backends).unwrap_or_default();
        let default = match handler {
            ConnectionHandler::Http(_) => REQUEST,
            ConnectionHandler::Tcp(_) => CONNECTION,
        };
        let sinks = backends.iter().filter_map(|backend| self.sink(backend, default));
        handler.logs_mut().extend(sinks.map(|sink| AccessLog { only: only.clone(), sink }));
    }

    fn sink(&self, backend: &LogBackend, default: &str) -> Option<FilterExtension> {
        match backend.kind {
            LogBackendType::File => {
                let file = backend.file.as_ref()?;
                let entry = File {
                    path: file.path.clone(),
                    line: self.line(file.format.as_ref(), default),
                    omit_empty: file.format.as_ref().is_some_and(|format| format.omit_empty_values),
                };
                Some(FilterExtension::new("envoy.access_loggers.file", entry, File::encode))
            }
            LogBackendType::OpenTelemetry => otel::sink(backend.open_telemetry.as_ref()?, self, default),
            LogBackendType::Tcp => None,
        }
    }

    fn line(&self, format: Option<&LogLineFormat>, default: &str) -> Line {
        let Some(format) = format else {
            return Line::Text(self.text(default));
        };
        match format.kind {
            LogFormatType::Plain => Line::Text(self.text(format.plain.as_deref().unwrap_or(default))),
            LogFormatType::Json => {
                let fields = format.json.iter().flatten();
                Line::Fields(fields.map(|field| (field.key.clone(), self.text(&field.value))).collect())
            }
        }
    }

    /// Converts a text to Envoy's format string.
    fn text(&self, text: &str) -> String {
        let part = |part: LogFormatPart<'_>| match part {
            LogFormatPart::Text(text) => header_format::escaped(text),
            LogFormatPart::Placeholder(meaning) => match meaning {
                LogPlaceholder::SourceAddress => self.address_and_port.clone(),
                LogPlaceholder::SourceAddressWithoutPort => self.address.clone(),
                LogPlaceholder::SourceService => self.source.clone(),
                LogPlaceholder::DestinationService => self.destination.clone(),
                LogPlaceholder::Mesh => of_node("mesh"),
                LogPlaceholder::TrafficDirection => self.direction.to_owned(),
                LogPlaceholder::Zone => of_node("zone"),
                LogPlaceholder::Workload => of_node("workload"),
            },
        };
        log_format::parts(text).into_iter().map(part).collect()
    }
}

#[derive(Debug, Serialize)]
enum Line {
    Text(String),
    Fields(BTreeMap<String, String>),
}

#[derive(Debug, Serialize)]
struct File {
    path: String,
    line: Line,
    omit_empty: bool,
}

impl File {
    fn encode(&self) -> Any {
        let text = |text: &String| {
            message!(Value {
                kind: Some(value::Kind::StringValue(text.clone())),
            })
        };
        let format = match &self.line {
            Line::Text(text) => substitution_format_string::Format::TextFormatSource(message!(DataSource {
                specifier: Some(data_source::Specifier::InlineString(format!("{text}\n"))),
            })),
            Line::Fields(fields) => substitution_format_string::Format::JsonFormat(message!(Struct {
                fields: fields.iter().map(|(key, value)| (key.clone(), text(value))).collect(),
            })),
        };
        pack_any(message!(FileAccessLog {
            path: self.path.clone(),
            access_log_format: Some(AccessLogFormat::LogFormat(message!(SubstitutionFormatString {
                omit_empty_values: self.omit_empty,
                format: Some(format),
            }))),
        }))
    }
}

#[cfg(test)]
mod tests;
