//! Translates a policy's OpenTelemetry backend into Envoy's access log configuration.

use envoy_types::{
    pb::{
        envoy::extensions::access_loggers::open_telemetry::v3::OpenTelemetryAccessLogConfig,
        google::protobuf::Any,
        opentelemetry::proto::common::v1::{AnyValue, ArrayValue, KeyValue, KeyValueList, any_value},
    },
    util::pack_any,
};
use serde::Serialize;
use serde_json::Value;
use ursa_model::kind::mesh_access_log::{LogField, OtelLogBackend};
use ursa_zone_xds::message;

use super::{Traffic, of_node};
use crate::{encode::grpc, plan::FilterExtension, policy::collectors};

/// Default attributes that describe the proxy. A policy may override them.
const OWN: [(&str, &str); 3] = [("kuma.mesh", "mesh"), ("kuma.zone", "zone"), ("kuma.workload", "workload")];

#[derive(Debug, Serialize)]
struct Otel {
    cluster: String,
    /// The body: an `AnyValue` or a text. All texts in it are Envoy format strings.
    body: Value,
    attributes: Vec<(String, String)>,
}

/// Builds the OpenTelemetry access logger of a backend. Returns `None` if the backend names no collector.
pub(super) fn sink(backend: &OtelLogBackend, traffic: &Traffic, default: &str) -> Option<FilterExtension> {
    let said: &[LogField] = backend.attributes.as_deref().unwrap_or_default();
    let own = OWN.iter().filter(|(key, _)| !said.iter().any(|field| field.key == *key));
    let own = own.map(|(key, field)| ((*key).to_owned(), of_node(field)));
    let mut body = backend.body.clone().unwrap_or_else(|| default.into());
    each_text(&mut body, &|text| traffic.text(text));
    let conf = Otel {
        cluster: collectors::of_logs(backend.backend_ref.as_ref()?),
        body,
        attributes: said
            .iter()
            .map(|field| (field.key.clone(), traffic.text(&field.value)))
            .chain(own)
            .collect(),
    };
    Some(FilterExtension::new("envoy.access_loggers.open_telemetry", conf, Otel::encode))
}

/// Applies `change` to every string in a JSON value. Field names are not changed.
fn each_text(value: &mut Value, change: &dyn Fn(&str) -> String) {
    match value {
        Value::String(text) => *text = change(text),
        Value::Array(items) => items.iter_mut().for_each(|item| each_text(item, change)),
        Value::Object(fields) => {
            // The keys of a key-value list are names, so they stay unchanged.
            let texts = fields.iter_mut().filter(|(name, _)| *name != "key");
            texts.for_each(|(_, value)| each_text(value, change));
        }
        _ => {}
    }
}

fn text(text: &str) -> AnyValue {
    message!(AnyValue {
        value: Some(any_value::Value::StringValue(text.into())),
    })
}

/// Parses protobuf's JSON form of an `AnyValue`. A plain string is kept, and any other value becomes its JSON text.
fn any_value(value: &Value) -> AnyValue {
    let list = |value: &Value| value.get("values").and_then(Value::as_array).cloned().unwrap_or_default();
    let read = |name: &str, value: &Value| {
        // Protobuf's JSON form writes 64-bit numbers as strings.
        let number = || value.as_i64().or_else(|| value.as_str()?.parse().ok());
        Some(match name {
            "stringValue" => any_value::Value::StringValue(value.as_str()?.into()),
            "boolValue" => any_value::Value::BoolValue(value.as_bool()?),
            "intValue" => any_value::Value::IntValue(number()?),
            "doubleValue" => any_value::Value::DoubleValue(value.as_f64()?),
            "arrayValue" => any_value::Value::ArrayValue(message!(ArrayValue {
                values: list(value).iter().map(any_value).collect(),
            })),
            "kvlistValue" => any_value::Value::KvlistValue(message!(KeyValueList {
                values: list(value).iter().map(key_value).collect(),
            })),
            _ => return None,
        })
    };
    let only = value
        .as_object()
        .filter(|fields| fields.len() == 1)
        .and_then(|fields| fields.iter().next());
    match only.and_then(|(name, value)| read(name, value)) {
        Some(value) => message!(AnyValue { value: Some(value) }),
        None => text(&value.as_str().map_or_else(|| value.to_string(), str::to_owned)),
    }
}

fn key_value(value: &Value) -> KeyValue {
    message!(KeyValue {
        key: value.get("key").and_then(Value::as_str).unwrap_or_default().into(),
        value: value.get("value").map(any_value),
    })
}

impl Otel {
    fn encode(&self) -> Any {
        let attributes = self.attributes.iter().map(|(key, value)| {
            message!(KeyValue {
                key: key.clone(),
                value: Some(text(value)),
            })
        });
        pack_any(message!(OpenTelemetryAccessLogConfig {
            log_name: "MeshAccessLog".into(),
            grpc_service: Some(grpc(&self.cluster)),
            body: Some(any_value(&self.body)),
            attributes: Some(message!(KeyValueList {
                values: attributes.collect(),
            })),
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn log_body_converts_to_an_otlp_value_or_falls_back_to_text() {
        let list =
            json!({"kvlistValue": {"values": [{"key": "a", "value": {"intValue": "5"}}, {"key": "b", "value": {"boolValue": true}}]}});
        let Some(any_value::Value::KvlistValue(read)) = any_value(&list).value else {
            panic!("it is a list")
        };
        let values: Vec<_> = read
            .values
            .into_iter()
            .map(|pair| (pair.key, pair.value.unwrap().value.unwrap()))
            .collect();
        assert_eq!(
            values,
            [
                ("a".into(), any_value::Value::IntValue(5)),
                ("b".into(), any_value::Value::BoolValue(true))
            ]
        );
        assert_eq!(any_value(&json!("a")), text("a"));
        assert_eq!(any_value(&json!({"b": 1})), text(r#"{"b":1}"#));
    }

    #[test]
    fn body_substitution_changes_values_but_not_keys() {
        let mut body = json!({"kvlistValue": {"values": [{"key": "a", "value": {"stringValue": "b"}}]}});
        each_text(&mut body, &|text| format!("{text}!"));
        assert_eq!(
            body,
            json!({"kvlistValue": {"values": [{"key": "a", "value": {"stringValue": "b!"}}]}})
        );
    }
}
