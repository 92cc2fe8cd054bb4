//! MeshAccessLog: where a proxy logs each request or connection, and in which format. Source: Kuma, `pkg/plugins/policies/meshaccesslog/api/v1alpha1`,
//! `pkg/core/validators/common_validators.go`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules, warn_of_rules},
    common::{DESTINATIONS_AND_ROUTES, TargetItem, TargetKind, TargetRef, validate_items, validate_len, validate_target_ref},
    telemetry::{OtelBackendRef, host_and_port},
};
use crate::{log_format, validate::FieldViolations};

/// Maximum number of backends, fields or attributes in one list.
const MAX_LIST: usize = 256;

/// Logs each request when it ends. For protocols other than HTTP, it logs each connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshAccessLog {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The logs of outbound traffic, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<AccessLogConf>>,
    /// The logging rules for inbound traffic. Each rule logs independently: traffic that matches several rules is logged several times.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<AccessLogConf>>,
}

/// The log backends. An empty list disables logging.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessLogConf {
    /// Where the proxy writes its log. An empty list disables logging.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<LogBackend>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogBackendType {
    Tcp,
    File,
    OpenTelemetry,
}

/// A destination for access logs. Only the field that corresponds to `type` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogBackend {
    /// The type of destination.
    #[serde(rename = "type")]
    pub kind: LogBackendType,
    /// In Kuma, sends the log to a TCP server. Ursa does not support it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpLogBackend>,
    /// Writes the log to a file, such as `/dev/stdout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<FileLogBackend>,
    /// Sends the log to an OpenTelemetry collector, over gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<OtelLogBackend>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpLogBackend {
    /// Host and port.
    pub address: String,
    /// The format of an entry. Default: a line in Kuma's format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<LogLineFormat>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLogBackend {
    /// A path on the proxy's machine.
    pub path: String,
    /// The format of an entry. Default: a line in Kuma's format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<LogLineFormat>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OtelLogBackend {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<OtelBackendRef>,
    /// The attributes of each log record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attributes: Option<Vec<LogField>>,
    /// The body of the log record: a string, or an OpenTelemetry `AnyValue` in JSON form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFormatType {
    Plain,
    Json,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogLineFormat {
    /// Whether an entry is a line of text or a JSON object.
    #[serde(rename = "type")]
    pub kind: LogFormatType,
    /// The template of a line, with command operators such as `%START_TIME%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain: Option<String>,
    /// The fields of the JSON object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json: Option<Vec<LogField>>,
    /// Omits empty values, instead of writing `-` for them.
    #[serde(default)]
    pub omit_empty_values: bool,
}

/// A field of a JSON log line, or an OpenTelemetry attribute. The value may contain command operators such as `%START_TIME%`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogField {
    /// The name of the field or attribute.
    pub key: String,
    /// The value, which may contain command operators such as `%RESPONSE_CODE%`.
    pub value: String,
}

/// Checks an attribute's name. It must consist of lowercase words, separated by a single `.` or `_`.
fn check_attribute(name: &str) -> Result<(), &'static str> {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if name.is_empty() {
        return Err("must be defined");
    }
    if name.contains('%') {
        return Err("must be a static OpenTelemetry attribute name: only values may hold commands");
    }
    if name.starts_with("otel.") {
        return Err("must not use the reserved prefix otel.");
    }
    let words = name.split(['.', '_']).all(|word| !word.is_empty() && word.chars().all(is_word));
    if !words || !name.starts_with(|c: char| c.is_ascii_lowercase()) {
        return Err("must be lowercase words of letters and digits, with single '.' or '_' between them, and start with a letter");
    }
    Ok(())
}

impl LogLineFormat {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        match self.kind {
            LogFormatType::Plain => match self.plain.as_deref() {
                None => out.add(format!("{at}.plain"), "must be defined"),
                Some("") => out.add(format!("{at}.plain"), "must not be empty"),
                Some(_) => {}
            },
            LogFormatType::Json => match self.json.as_deref() {
                None => out.add(format!("{at}.json"), "must be defined"),
                Some([]) => out.add(format!("{at}.json"), "must not be empty"),
                Some(fields) => {
                    validate_len(&format!("{at}.json"), fields, MAX_LIST, out);
                    for (i, field) in fields.iter().enumerate() {
                        for (name, text) in [("key", &field.key), ("value", &field.value)] {
                            if text.is_empty() {
                                out.add(format!("{at}.json[{i}].{name}"), format!("{name} cannot be empty"));
                            }
                        }
                    }
                }
            },
        }
    }

    fn validate_commands(&self, at: &str, out: &mut FieldViolations) {
        log_format::validate(&format!("{at}.plain"), self.plain.as_deref().unwrap_or_default(), out);
        validate_fields(&format!("{at}.json"), self.json.as_deref(), out);
    }
}

fn validate_fields(at: &str, fields: Option<&[LogField]>, out: &mut FieldViolations) {
    for (i, field) in fields.into_iter().flatten().enumerate() {
        log_format::validate(&format!("{at}[{i}].value"), &field.value, out);
    }
}

impl LogBackend {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let mut undefined = |field: &str| out.add(format!("{at}.{field}"), "must be defined");
        match self.kind {
            LogBackendType::File => {
                let Some(file) = &self.file else { return undefined("file") };
                // Envoy rejects a listener if it cannot open the log file, so directories are not allowed.
                if !file.path.starts_with('/') || file.path.ends_with('/') || file.path.contains('\0') {
                    out.add(format!("{at}.file.path"), "file backend requires a valid path");
                }
                if let Some(format) = &file.format {
                    format.validate(&format!("{at}.file.format"), out);
                }
            }
            LogBackendType::Tcp => {
                let Some(tcp) = &self.tcp else { return undefined("tcp") };
                if host_and_port(&tcp.address).is_none() {
                    out.add(format!("{at}.tcp.address"), "tcp backend requires valid address");
                }
                if let Some(format) = &tcp.format {
                    format.validate(&format!("{at}.tcp.format"), out);
                }
            }
            LogBackendType::OpenTelemetry => {
                let Some(otel) = &self.open_telemetry else {
                    return undefined("openTelemetry");
                };
                OtelBackendRef::validate(otel.backend_ref.as_ref(), &format!("{at}.openTelemetry.backendRef"), out);
                let attributes = otel.attributes.as_deref().unwrap_or_default();
                validate_len(&format!("{at}.openTelemetry.attributes"), attributes, MAX_LIST, out);
                for (i, attribute) in attributes.iter().enumerate() {
                    if let Err(why) = check_attribute(&attribute.key) {
                        out.add(format!("{at}.openTelemetry.attributes[{i}].key"), why);
                    }
                }
            }
        }
    }

    fn validate_commands(&self, at: &str, out: &mut FieldViolations) {
        let formats = [
            ("file", self.file.as_ref().and_then(|file| file.format.as_ref())),
            ("tcp", self.tcp.as_ref().and_then(|tcp| tcp.format.as_ref())),
        ];
        for (field, format) in formats {
            if let Some(format) = format {
                format.validate_commands(&format!("{at}.{field}.format"), out);
            }
        }
        if let Some(otel) = &self.open_telemetry {
            validate_fields(&format!("{at}.openTelemetry.attributes"), otel.attributes.as_deref(), out);
            if let Some(Value::String(body)) = &otel.body {
                log_format::validate(&format!("{at}.openTelemetry.body"), body, out);
            }
        }
    }
}

impl AccessLogConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let at = format!("{at}.backends");
        let Some(backends) = &self.backends else {
            out.add(at, "must be defined");
            return;
        };
        validate_len(&at, backends, MAX_LIST, out);
        for (i, backend) in backends.iter().enumerate() {
            backend.validate(&format!("{at}[{i}]"), out);
        }
    }
}

impl ResourceSpec for MeshAccessLog {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            let kinds = [TargetKind::Mesh, TargetKind::Dataplane];
            validate_target_ref("targetRef", target, &kinds, !self.rules.is_empty(), out);
        }
        if !self.rules.is_empty() && !self.to.is_empty() {
            out.add("", "'to' must be empty when 'rules' is defined");
        }
        if self.rules.is_empty() && self.to.is_empty() {
            out.add("", "at least one of 'to' or 'rules' has to be defined");
        }
        validate_items("to", &self.to, &DESTINATIONS_AND_ROUTES, out, |to, at, out| {
            to.default.validate(at, out)
        });
        validate_rules(&self.rules, out, |rule, at, out| rule.default.validate(at, out));
    }

    /// Rejects unknown command operators (placeholders such as `%START_TIME%`) in resources that users write. Resources from another
    /// control plane are not checked, because that control plane may support more operators. Ursa logs an unknown operator as literal text.
    fn validate_written(&self, _written: &Value, out: &mut FieldViolations) {
        let to = self
            .to
            .iter()
            .map(|to| &to.default)
            .enumerate()
            .map(|(i, conf)| (format!("to[{i}]"), conf));
        let rules = self
            .rules
            .iter()
            .map(|rule| &rule.default)
            .enumerate()
            .map(|(i, conf)| (format!("rules[{i}]"), conf));
        for (at, conf) in to.chain(rules) {
            for (i, backend) in conf.backends.iter().flatten().enumerate() {
                backend.validate_commands(&format!("{at}.default.backends[{i}]"), out);
            }
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        warn_of_rules(&self.rules, out);
    }
}

#[cfg(test)]
mod tests;
