//! Applies a patch to a message: either YAML that is merged as in Kuma, or JSON patches.
//! Source: protobuf, `proto.Merge`; Kuma, `pkg/util/proto/google_proto.go`.

use ursa_model::json_patches;
use ursa_model::{
    envoy::{self, DynamicMessage, Field, ReflectMessage},
    kind::mesh_proxy_patch::JsonPatch,
};

/// Patches a message, with a partial message or with JSON patches.
pub(super) fn patch(message: &mut DynamicMessage, value: Option<&str>, patches: Option<&[JsonPatch]>) -> Result<(), String> {
    let name = message.descriptor().full_name().to_owned();
    if let Some(value) = value {
        merge(message, &envoy::from_yaml(&name, value, false)?);
        return Ok(());
    }
    let mut json = envoy::to_json(message)?;
    for patch in patches.unwrap_or_default() {
        json_patches::apply(&mut json, patch)?;
    }
    *message = envoy::from_json(&name, &json, false)?;
    Ok(())
}

/// Merges one message into another. Lists are appended and nested messages are merged. Everything else is replaced, including messages that stand
/// for one value, such as a duration.
pub(super) fn merge(into: &mut DynamicMessage, part: &DynamicMessage) {
    for (field, value) in part.fields() {
        let is_value = |message: &DynamicMessage| message.descriptor().full_name().starts_with("google.protobuf.");
        match value {
            Field::List(more) => {
                if let Some(list) = into.get_field_mut(&field).as_list_mut() {
                    list.extend(more.iter().cloned());
                }
            }
            Field::Map(more) => {
                if let Some(map) = into.get_field_mut(&field).as_map_mut() {
                    map.extend(more.iter().map(|(key, value)| (key.clone(), value.clone())));
                }
            }
            Field::Message(more) if into.has_field(&field) && !is_value(more) => {
                if let Some(message) = into.get_field_mut(&field).as_message_mut() {
                    merge(message, more);
                }
            }
            other => into.set_field(&field, other.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_merge_as_protobuf_does_and_values_are_replaced() {
        let read = |yaml: &str| envoy::from_yaml(envoy::CLUSTER, yaml, true).unwrap();
        let mut cluster =
            read("{name: a, connect_timeout: 5s, health_checks: [{timeout: 1s}], track_cluster_stats: {timeout_budgets: true}}");
        merge(
            &mut cluster,
            &read("{connect_timeout: 0.5s, health_checks: [{timeout: 2s}], track_cluster_stats: {request_response_sizes: true}}"),
        );
        let want = "{name: a, connect_timeout: 0.5s, health_checks: [{timeout: 1s}, {timeout: 2s}], \
            track_cluster_stats: {timeout_budgets: true, request_response_sizes: true}}";
        assert_eq!(cluster, read(want));
    }
}
