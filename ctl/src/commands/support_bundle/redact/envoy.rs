//! Redacts Envoy's configuration, guided by the descriptors of its messages, and Envoy's statistics.
//!
//! Numbers, booleans, durations and the choices of enums stay. Bytes never stay, and a string stays only if its field is listed here.
//! Source: protobuf's JSON mapping, <https://protobuf.dev/programming-guides/json/>.
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;
use ursa_model::envoy::descriptors;

use super::filter::{Filter, is_name};

/// The prefix of the types in which Envoy wraps the parts of a configuration dump.
pub(super) const ADMIN: &str = "type.googleapis.com/envoy.admin.";

/// The fields that hold a name or an address: `field` in any message, or `Message.field`.
#[rustfmt::skip]
pub(super) const NAMES: &[&str] = &[
    "name", "stat_prefix", "alt_stat_name", "cluster", "cluster_name", "collector_cluster", "route_config_name", "provider_name",
    "requirement_name", "server_listener_name", "EdsClusterConfig.service_name", "ClusterConfig.clusters",
    "SocketAddress.address", "CidrRange.address_prefix", "Pipe.path", "DataSource.filename", "Endpoint.hostname", "HttpUri.uri",
    "Locality.region", "Locality.zone", "Locality.sub_zone", "VirtualHost.domains", "sni", "server_names", "host_rewrite_literal",
    "HeaderValue.key", "header_name", "request_headers_to_remove", "response_headers_to_remove", "JwtProvider.issuer",
    "alpn_protocols", "application_protocols", "transport_protocol", "cipher_suites", "upgrade_type", "runtime_key",
];
/// The fields that hold keywords. They are filtered like messages.
pub(super) const KEYWORDS: &[&str] = &["RetryPolicy.retry_on", "ResponseFlagFilter.flags"];

/// Redacts a message that names its type in `@type`. A type without a descriptor keeps only its structure.
pub(super) fn any(filter: &mut Filter, value: &mut Value) {
    let Some(Value::String(mut url)) = value.as_object_mut().and_then(|fields| fields.remove("@type")) else {
        return filter.opaque(value);
    };
    match url.rsplit('/').next().and_then(|name| descriptors().get_message_by_name(name)) {
        Some(descriptor) => {
            message(filter, value, &descriptor);
            filter.name(&mut url);
        }
        None => {
            filter.opaque(value);
            filter.message(&mut url);
        }
    }
    if let Value::Object(fields) = value {
        fields.insert("@type".to_owned(), url.into());
    }
}

fn message(filter: &mut Filter, value: &mut Value, descriptor: &MessageDescriptor) {
    let find = |name: &str| {
        descriptor
            .get_field_by_name(name)
            .or_else(|| descriptor.get_field_by_json_name(name))
    };
    match (descriptor.full_name().strip_prefix("google.protobuf."), value) {
        (Some("Any"), value) => any(filter, value),
        (Some("Duration" | "Timestamp" | "Int64Value" | "UInt64Value"), Value::String(text)) if is_number_or_time(text) => {}
        (Some("Int32Value" | "UInt32Value" | "FloatValue" | "DoubleValue"), Value::Number(_)) => {}
        (None, Value::Object(fields)) => {
            for (name, value) in fields.iter_mut() {
                match find(name) {
                    Some(descriptor) => field(filter, value, &descriptor),
                    None => filter.opaque(value),
                }
            }
            filter.keys(fields, |name| find(name).is_some());
        }
        (_, value) => filter.opaque(value),
    }
}

fn field(filter: &mut Filter, value: &mut Value, descriptor: &FieldDescriptor) {
    let owner = descriptor.parent_message().name();
    let is_in = |list: &[&str]| {
        let is_this = |entry: &&str| *entry == descriptor.name() || entry.split_once('.') == Some((owner, descriptor.name()));
        list.iter().any(is_this)
    };
    match (descriptor.kind(), value) {
        (_, Value::Array(items)) if descriptor.is_list() => items.iter_mut().for_each(|item| field(filter, item, descriptor)),
        (Kind::Message(entry), Value::Object(entries)) if descriptor.is_map() => {
            let descriptor = entry.map_entry_value_field();
            entries.values_mut().for_each(|value| field(filter, value, &descriptor));
            filter.keys(entries, |_| false);
        }
        (Kind::Message(inner), value) => message(filter, value, &inner),
        (Kind::String, Value::String(text)) if is_in(NAMES) => filter.name(text),
        (Kind::String, Value::String(text)) if is_in(KEYWORDS) => filter.message(text),
        // Permissions match SPIFFE IDs and host names, but the same message also matches the values of headers.
        (Kind::String, Value::String(text)) if owner == "StringMatcher" => filter.known(text),
        (Kind::String | Kind::Bytes, Value::String(text)) => filter.remove(text),
        (Kind::String | Kind::Bytes, value) => filter.opaque(value),
        (Kind::Enum(choices), Value::String(text)) if choices.get_value_by_name(text).is_some() => {}
        (_, Value::String(text)) if is_number_or_time(text) => {}
        (_, Value::Number(_)) => {}
        (_, value) => filter.opaque(value),
    }
}

/// Whether a text has only the characters of a 64-bit number, a duration or a timestamp.
fn is_number_or_time(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit() || b"-.:sTZ".contains(&byte))
}

/// Redacts a line of `/stats` (`NAME: VALUE`) or of `/clusters` (`CLUSTER::HOST::NAME::VALUE`). Names, numbers and histograms stay.
pub(super) fn statistic(filter: &mut Filter, line: &mut Value) {
    let Value::String(line) = line else {
        return filter.opaque(line);
    };
    let (name, value) = line.split_once(": ").unwrap_or((line.as_str(), ""));
    let value = if name.ends_with(".version_text") {
        value.trim_matches('"')
    } else {
        value
    };
    let is_numeric = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || b"P(),.e+- ".contains(&byte));
    if !is_name(name) || !value.split("nan").all(is_numeric) {
        filter.message(line);
    }
}
