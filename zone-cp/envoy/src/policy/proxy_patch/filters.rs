//! Applies modifications inside a listener or route configuration: to network filters, HTTP filters and virtual hosts.

use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager::ServerHeaderTransformation;
use ursa_model::{
    envoy::{self, DynamicMessage, Field, ReflectMessage},
    kind::mesh_proxy_patch::{EnvoyPatch, FilterMatch, PatchOperation, VirtualHostMatch},
};

use super::{merge, text};

const HTTP_MANAGER: &str = "envoy.filters.network.http_connection_manager";

/// Returns a list field of a message, which is empty if it is not set.
fn list<'a>(message: &'a mut DynamicMessage, field: &str) -> &'a mut [Field] {
    let list = message.get_field_by_name_mut(field).and_then(Field::as_list_mut);
    list.map_or(&mut [], Vec::as_mut_slice)
}

fn name_of(message: &Field) -> String {
    message.as_message().map(|message| text(message, "name")).unwrap_or_default()
}

/// Applies a modification to the network filters of all chains.
pub(super) fn of_listener(listener: &mut DynamicMessage, change: &EnvoyPatch<FilterMatch>) -> Result<(), String> {
    for chain in list(listener, "filter_chains").iter_mut().filter_map(Field::as_message_mut) {
        filters(chain, "filters", envoy::NETWORK_FILTER, change)?;
    }
    Ok(())
}

/// Applies a modification to the HTTP filters of all HTTP chains.
pub(super) fn of_http(listener: &mut DynamicMessage, change: &EnvoyPatch<FilterMatch>) -> Result<(), String> {
    for chain in list(listener, "filter_chains").iter_mut().filter_map(Field::as_message_mut) {
        let managers = list(chain, "filters").iter_mut().filter(|filter| name_of(filter) == HTTP_MANAGER);
        for manager in managers.filter_map(Field::as_message_mut) {
            in_config(manager, |manager| filters(manager, "http_filters", envoy::HTTP_FILTER, change))?;
        }
    }
    Ok(())
}

/// Makes each HTTP chain that has a `server_name` send it in place of the application's `server` header. Returns whether a chain changed.
pub(super) fn use_server_name(listener: &mut DynamicMessage) -> bool {
    const MODE: &str = "server_header_transformation";
    let passes = Field::EnumNumber(ServerHeaderTransformation::PassThrough.into());
    let is_unused =
        |manager: DynamicMessage| !text(&manager, "server_name").is_empty() && manager.get_field_by_name(MODE).as_deref() == Some(&passes);
    let overwrite = |manager: &mut DynamicMessage| {
        manager.clear_field_by_name(MODE);
        Ok(())
    };
    let mut is_changed = false;
    for chain in list(listener, "filter_chains").iter_mut().filter_map(Field::as_message_mut) {
        for filter in list(chain, "filters").iter_mut().filter_map(Field::as_message_mut) {
            is_changed |= unpack(filter).is_ok_and(is_unused) && in_config(filter, overwrite).is_ok();
        }
    }
    is_changed
}

/// Unpacks a filter's `typed_config`.
fn unpack(filter: &DynamicMessage) -> Result<DynamicMessage, String> {
    let config = filter.get_field_by_name("typed_config");
    envoy::unpack(
        config
            .as_deref()
            .and_then(Field::as_message)
            .ok_or("the filter has no typed_config")?,
    )
}

/// Changes a filter's `typed_config`.
fn in_config(filter: &mut DynamicMessage, change: impl FnOnce(&mut DynamicMessage) -> Result<(), String>) -> Result<(), String> {
    let mut config = unpack(filter)?;
    change(&mut config)?;
    filter.set_field_by_name("typed_config", Field::Message(envoy::pack(&config)?));
    Ok(())
}

/// Applies a modification to a list of filters. If a filter must be inserted before or after a filter that is not in the list, it is not
/// inserted.
fn filters(parent: &mut DynamicMessage, field: &str, kind: &str, change: &EnvoyPatch<FilterMatch>) -> Result<(), String> {
    let name = change.matching.as_ref().and_then(|matching| matching.name.as_deref());
    let is_meant = |filter: &Field| name.is_none_or(|name| name_of(filter) == name);
    let added = match &change.value {
        Some(value) => Some(envoy::from_yaml(kind, value, false)?),
        None => None,
    };
    let Some(list) = parent.get_field_by_name_mut(field).and_then(Field::as_list_mut) else {
        return Ok(());
    };
    let place = match change.operation {
        PatchOperation::AddFirst => Some(0),
        PatchOperation::AddLast => Some(list.len()),
        PatchOperation::AddBefore => list.iter().position(is_meant),
        PatchOperation::AddAfter => list.iter().position(is_meant).map(|at| at + 1),
        PatchOperation::Remove => {
            list.retain(|filter| !is_meant(filter));
            return Ok(());
        }
        PatchOperation::Patch => {
            for filter in list.iter_mut().filter(|filter| is_meant(filter)).filter_map(Field::as_message_mut) {
                patch(filter, added.as_ref(), change)?;
            }
            return Ok(());
        }
        PatchOperation::Add => None,
    };
    if let (Some(place), Some(added)) = (place, added) {
        list.insert(place, Field::Message(added));
    }
    Ok(())
}

/// Patches a filter. As in Kuma, the patch applies only to the filter's configuration.
fn patch(filter: &mut DynamicMessage, part: Option<&DynamicMessage>, change: &EnvoyPatch<FilterMatch>) -> Result<(), String> {
    let Some(part) = part else {
        return in_config(filter, |config| merge::patch(config, None, change.json_patches.as_deref()));
    };
    if !part.has_field_by_name("typed_config") {
        return Ok(());
    }
    let part = unpack(part)?;
    in_config(filter, |config| {
        let (is, wanted) = (config.descriptor(), part.descriptor());
        if is != wanted {
            return Err(format!(
                "the filter's typed_config is a {}, not a {}",
                is.full_name(),
                wanted.full_name()
            ));
        }
        merge::merge(config, &part);
        Ok(())
    })
}

/// Applies a modification to the virtual hosts of a route configuration.
pub(super) fn virtual_hosts(routes: &mut DynamicMessage, change: &EnvoyPatch<VirtualHostMatch>) -> Result<(), String> {
    let name = change.matching.as_ref().and_then(|matching| matching.name.as_deref());
    let is_meant = |host: &Field| name.is_none_or(|name| name_of(host) == name);
    let Some(hosts) = routes.get_field_by_name_mut("virtual_hosts").and_then(Field::as_list_mut) else {
        return Ok(());
    };
    match (change.operation, &change.value) {
        (PatchOperation::Add, Some(value)) => hosts.push(Field::Message(envoy::from_yaml(envoy::VIRTUAL_HOST, value, false)?)),
        (PatchOperation::Remove, _) => hosts.retain(|host| !is_meant(host)),
        (PatchOperation::Patch, value) => {
            for host in hosts.iter_mut().filter(|host| is_meant(host)).filter_map(Field::as_message_mut) {
                merge::patch(host, value.as_deref(), change.json_patches.as_deref())?;
            }
        }
        _ => {}
    }
    Ok(())
}
