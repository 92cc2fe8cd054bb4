//! Converts the Dataplane of a machine: its tags become labels, and its outbounds refer to services.
use std::collections::BTreeSet;

use serde_json::{Value, json};
use ursa_model::{
    Kind, kuma_tags,
    labels::{self, ZONE},
};

use crate::{
    conversion::Conversion,
    fields::{Result, common, list_mut, set, take, take_labels, take_list, take_text, text},
    inventory,
    mesh::{KumaDataplane, NOT_LABELS, PROTOCOL, SERVICE},
    model::{ConvertedResource, KumaResource},
};

/// The fields that Ursa lacks, each with its successor.
const REMOVED: [(&str, &str); 3] = [
    ("metrics", "write a MeshMetric"),
    ("probes", "let the probes call the application at an excluded port"),
    (
        "networking.advertisedAddress",
        "make it the `address`, and give each inbound its local address",
    ),
];

/// Converts a Dataplane. `proxy` is `None` for a template.
pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource, proxy: Option<&KumaDataplane>) -> Result {
    if old.namespace.is_some() {
        return Ok(());
    }
    if ["0.0.0.0", "::"].contains(&text(&old.spec["networking"]["address"])) {
        return Err("Kuma refuses this `networking.address` too: write the address at which other proxies reach it, or the variable `{{ address }}`.".into());
    }
    let mesh = conversion.mesh;
    let proxy = proxy.cloned().unwrap_or_else(|| {
        let mut proxy = inventory::of_dataplane(old);
        inventory::name_inbounds_of(&mut proxy, mesh, &BTreeSet::new());
        conversion.changed(
            old,
            "Its tags or ports are variables, so it gets no `.mesh` name, and its service must be a DNS label. An export has the values.",
        );
        KumaDataplane {
            labels: inventory::labels_in_ursa(&proxy, mesh),
            ..proxy
        }
    });
    let mut spec = old.spec.clone();
    for (written, inbound) in list_mut(&mut spec, "/networking/inbound").iter_mut().zip(&proxy.inbounds) {
        if !take_labels(written, "tags").is_empty() && !inbound.tags.contains_key(SERVICE) {
            return Err(format!("An inbound lacks the tag `{SERVICE}`: add it."));
        }
        if let Some(protocol) = inbound.tags.get(PROTOCOL) {
            set(written, "protocol", json!(protocol.to_lowercase()));
        }
        if inbound.section.parse::<u16>().is_err() {
            set(written, "name", json!(inbound.section));
        }
        // An export has the health of one moment.
        if old.created.is_some()
            && written["state"] != "Ignored"
            && [take(written, "health")["ready"] == false, take(written, "state") == "NotReady"].contains(&true)
        {
            conversion.changed(old, "An inbound was not ready in Kuma, and is now ready.");
        }
    }
    for outbound in list_mut(&mut spec, "/networking/outbound") {
        conversion.services.check_name(text(&outbound["backendRef"]["name"]))?;
        let mut tags = take_labels(outbound, "tags");
        tags.extend(take_text(outbound, "service").map(|service| (SERVICE.to_owned(), service)));
        if outbound["backendRef"].is_null() {
            set(
                outbound,
                "backendRef",
                conversion.services.backend(&tags, "tcp", old.id, &mut conversion.out)?,
            );
        } else if outbound["backendRef"]["kind"] == "MeshService"
            && mesh.is_multi_zone
            && let Some(name) = take_text(outbound, "backendRef.name")
        {
            set(outbound, "backendRef.labels", json!({labels::DISPLAY_NAME: name, ZONE: proxy.zone}));
        }
    }
    if proxy.is_builtin_gateway {
        set(&mut spec, "networking.gateway.type", json!("DELEGATED"));
    }
    if let Some(proxying) = spec.pointer_mut("/networking/transparentProxying") {
        reachable(conversion, old, proxying)?;
    }
    if old.created.is_some() {
        take(&mut spec, "networking.admin");
    }
    // This only chose the variant of xDS.
    take(&mut spec, "envoy");
    for (field, advice) in REMOVED {
        if !take(&mut spec, field).is_null() {
            conversion.by_hand(old, format!("`{field}` is left out: {advice}."));
        }
    }
    let (services, shared) = (proxy.services(), common(proxy.tags()));
    if let Some(first) = services.first().filter(|_| services.len() > 1) {
        conversion.changed(
            old,
            format!(
                "It has several services. Ursa's sidecars allow its calls only as {}.",
                mesh.id(first)
            ),
        );
    }
    for tag in services.iter().filter(|tag| mesh.name_of(tag) != **tag) {
        conversion.changed(
            old,
            format!("{tag} is no DNS label, so its service has the name {}.", mesh.name_of(tag)),
        );
    }
    for (key, _) in shared
        .iter()
        .filter(|(key, value)| !NOT_LABELS.contains(&key.as_str()) && proxy.labels.get(*key) != Some(*value))
    {
        conversion.changed(
            old,
            format!("The tag `{key}` cannot become a label, so only the proxy's certificate has it."),
        );
    }
    let mut labels = proxy.labels.clone();
    labels.retain(|key, _| !labels::table::is_computed(key));
    if !services.is_empty() {
        labels.insert(
            kuma_tags::LABEL.into(),
            kuma_tags::encode(proxy.tags().flatten().map(|(key, value)| (key.as_str(), value.as_str()))),
        );
    }
    conversion.out.resources.push(ConvertedResource {
        zone: proxy.zone.clone(),
        labels,
        ..ConvertedResource::beside(old, Kind::Dataplane, &old.name, spec)
    });
    Ok(())
}

fn reachable(conversion: &mut Conversion<'_>, old: &KumaResource, proxying: &mut Value) -> Result {
    if !take(proxying, "redirectPortInboundV6").is_null() {
        conversion.changed(old, "IPv6 uses `redirectPortInbound` too.");
    }
    let services = take_list(proxying, "reachableServices");
    if services.is_empty() {
        return Ok(());
    }
    let mut backends = take_list(proxying, "reachableBackends.refs");
    for tag in services.iter().map(text) {
        backends.extend(conversion.services.destinations(tag, false, old.id, &mut conversion.out)?);
    }
    for backend in &mut backends {
        take(backend, "sectionName");
    }
    set(proxying, "reachableBackends.refs", backends.into());
    Ok(())
}
