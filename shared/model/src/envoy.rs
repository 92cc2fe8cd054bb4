//! Parses user-written Envoy messages from YAML or JSON into [`DynamicMessage`]s, by message name.
//! Source: protobuf's JSON mapping; the descriptors are those of the crate `envoy-types`.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, MessageDescriptor, SerializeOptions};
use serde_json::Value;

pub use prost_reflect::{DynamicMessage, ReflectMessage, Value as Field};

pub const CLUSTER: &str = "envoy.config.cluster.v3.Cluster";
pub const LISTENER: &str = "envoy.config.listener.v3.Listener";
pub const NETWORK_FILTER: &str = "envoy.config.listener.v3.Filter";
pub const ROUTES: &str = "envoy.config.route.v3.RouteConfiguration";
pub const VIRTUAL_HOST: &str = "envoy.config.route.v3.VirtualHost";
pub const HTTP_FILTER: &str = "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter";
const ANY: &str = "google.protobuf.Any";

/// Maximum nesting depth of a YAML document.
const MAX_DEPTH: usize = 64;

/// Envoy's descriptors. Decoded on first use, because they are large.
static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(ursa_proto::ENVOY_DESCRIPTOR_SET).expect("envoy-types comes with a valid descriptor set"));

/// Returns the descriptors of Envoy's configuration messages. Those of its bootstrap and admin interface are not among them.
pub fn descriptors() -> &'static DescriptorPool {
    &POOL
}

fn descriptor(name: &str) -> Result<MessageDescriptor, String> {
    POOL.get_message_by_name(name)
        .ok_or_else(|| format!("there is no message {name:?} in Envoy"))
}

/// Parses the Envoy message `name` from YAML. With `strict`, unknown fields are errors.
///
/// # Errors
/// The text is not valid YAML, or does not match the message.
pub fn from_yaml(name: &str, text: &str, strict: bool) -> Result<DynamicMessage, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_depth: MAX_DEPTH, flow_nesting_limit: MAX_DEPTH, max_aliases: 100 },
        with_snippet: false,
    };
    let value: Option<Value> = serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
    from_json(name, &value.unwrap_or_default(), strict)
}

/// Parses the Envoy message `name` from JSON. With `strict`, unknown fields are errors.
///
/// # Errors
/// The message name is unknown, or the JSON does not match the message.
pub fn from_json(name: &str, json: &Value, strict: bool) -> Result<DynamicMessage, String> {
    let options = DeserializeOptions::new().deny_unknown_fields(strict);
    DynamicMessage::deserialize_with_options(descriptor(name)?, json, &options).map_err(|error| error.to_string())
}

/// Converts a message to JSON.
///
/// # Errors
/// The message contains a message of an unknown type.
pub fn to_json(message: &DynamicMessage) -> Result<Value, String> {
    let options = SerializeOptions::new();
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .map_err(|error| error.to_string())
}

/// Like [`to_json`], but for display. Envoy allows an `Any` without a type, which JSON cannot express. Such an `Any` is shown as `google.protobuf.Empty`.
///
/// # Errors
/// The message contains a type that is not known.
pub fn to_display_json(mut message: DynamicMessage) -> Result<Value, String> {
    to_json(&message).or_else(|_| {
        fill_missing_any_types(&mut message);
        to_json(&message)
    })
}

/// Gives each `Any` without a type the type `google.protobuf.Empty`.
fn fill_missing_any_types(message: &mut DynamicMessage) {
    fn within(field: &mut Field) {
        match field {
            Field::Message(message) => fill_missing_any_types(message),
            Field::List(items) => items.iter_mut().for_each(within),
            Field::Map(entries) => entries.values_mut().for_each(within),
            _ => {}
        }
    }
    if message.descriptor().full_name() != ANY {
        message.fields_mut().for_each(|(_, field)| within(field));
    } else if !message.has_field_by_name("type_url") {
        message.set_field_by_name("type_url", Field::String("type.googleapis.com/google.protobuf.Empty".to_owned()));
    } else if let Ok(mut inner) = unpack(message) {
        fill_missing_any_types(&mut inner);
        message.set_field_by_name("value", Field::Bytes(inner.encode_to_vec().into()));
    }
}

/// Decodes the Envoy message `name` from protobuf bytes.
///
/// # Errors
/// The bytes are not a message of this type.
pub fn decode(name: &str, bytes: &[u8]) -> Result<DynamicMessage, String> {
    DynamicMessage::decode(descriptor(name)?, bytes).map_err(|error| error.to_string())
}

/// Decodes the message inside an `Any`.
///
/// # Errors
/// The type is unknown, or the bytes do not match it.
pub fn unpack(any: &DynamicMessage) -> Result<DynamicMessage, String> {
    let (url, value) = (any.get_field_by_name("type_url"), any.get_field_by_name("value"));
    let url = url.as_deref().and_then(Field::as_str).unwrap_or_default();
    let name = url.rsplit_once('/').map_or(url, |(_, name)| name);
    decode(name, value.as_deref().and_then(Field::as_bytes).map_or(&[][..], AsRef::as_ref))
}

/// Wraps a message in an `Any`.
///
/// # Errors
/// Never.
pub fn pack(message: &DynamicMessage) -> Result<DynamicMessage, String> {
    let mut any = DynamicMessage::new(descriptor(ANY)?);
    let url = format!("type.googleapis.com/{}", message.descriptor().full_name());
    any.set_field_by_name("type_url", Field::String(url));
    any.set_field_by_name("value", Field::Bytes(message.encode_to_vec().into()));
    Ok(any)
}

/// Removes the copies of a configuration from one of Envoy's error messages, and keeps the cause. A configuration may contain credentials.
///
/// Protobuf begins each copy with `goo.gle/debug`, and escapes the line ends within its strings. Source: Envoy's
/// `source/common/protobuf/utility.cc` and `yaml_utility.cc`.
pub fn without_dumps(message: &str) -> String {
    const OMITTED: &str = "(configuration omitted)";
    let (mut kept, mut rest) = (String::new(), message);
    while let Some((before, dump)) = rest.split_once("goo.gle/debug") {
        kept.extend([before, OMITTED]);
        let end = dump.find("\n: Proto constraint validation failed");
        rest = end.and_then(|end| dump.get(end + 1..)).unwrap_or_default();
    }
    kept += rest;
    let json = kept
        .find("Unable to parse JSON as proto")
        .and_then(|at| Some(at + kept.get(at..)?.find('{')?));
    if let Some(start) = json {
        kept.replace_range(start.., OMITTED);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envoy_error_keeps_its_cause_and_drops_the_config_dump() {
        let dump = "goo.gle/debugstr  \nheader {\n  value: \"Basic a\\n: Proto constraint validation failed b\"\n}\n";
        let cause = ": Proto constraint validation failed (StatPrefix: too short)\n";
        for (message, kept) in [
            (format!("a: {dump}{cause}b: {dump}{cause}"), format!("a: (…){cause}b: (…){cause}")),
            (
                format!("Unable to unpack as a.B: {dump}"),
                "Unable to unpack as a.B: (…)".to_owned(),
            ),
            (
                "Unable to parse JSON as proto (why): {\"a\":1}".to_owned(),
                "Unable to parse JSON as proto (why): (…)".to_owned(),
            ),
            ("cannot bind '0.0.0.0:80'".to_owned(), "cannot bind '0.0.0.0:80'".to_owned()),
        ] {
            assert_eq!(without_dumps(&message), kept.replace('…', "configuration omitted"));
        }
    }

    /// This case occurs in practice: the routes of a gateway that authenticates users have an empty filter configuration like this one.
    #[test]
    fn filter_with_an_empty_config_is_rendered_as_json() {
        let switch = decode("envoy.config.route.v3.FilterConfig", &[0x0a, 0]).unwrap();
        let mut filter = DynamicMessage::new(descriptor(HTTP_FILTER).unwrap());
        filter.set_field_by_name("typed_config", Field::Message(pack(&switch).unwrap()));
        to_json(&filter).unwrap_err();
        assert_eq!(
            to_display_json(filter).unwrap()["typedConfig"]["config"]["@type"],
            "type.googleapis.com/google.protobuf.Empty"
        );
    }

    #[test]
    fn envoy_messages_parse_with_nested_any_fields() {
        let yaml =
            "name: a\ntyped_config:\n  '@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer\n  maxRequestBytes: 5\n";
        let filter = from_yaml(HTTP_FILTER, yaml, true).unwrap();
        let config = filter.get_field_by_name("typed_config").unwrap();
        let buffer = unpack(config.as_message().unwrap()).unwrap();
        assert_eq!(to_json(&buffer).unwrap()["maxRequestBytes"], 5);
        assert_eq!(pack(&buffer).unwrap(), *config.as_message().unwrap());
        for bad in ["nmae: a", "name: [", "typed_config: {'@type': type.googleapis.com/no.Such}", "a"] {
            from_yaml(HTTP_FILTER, bad, true).unwrap_err();
        }
        from_yaml(HTTP_FILTER, "nmae: a", false).unwrap();
    }
}
