//! Converts all resources of one mesh, each by its kind, and validates the results as a control plane would.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_backend::validation::{ResourceToValidate, earlier};
use ursa_model::{Kind, KindScope, labels, name::check_resource_name};

use crate::{
    access,
    cluster::Cluster,
    conversion::Conversion,
    dataplane, external,
    fields::{Result, list, remove_nulls, set, take, take_labels, text},
    gateway, legacy,
    mesh::{KumaDataplane, KumaMeshInput, KumaMtlsMode},
    mesh_settings,
    model::{ConversionOutput, ConversionStatus, ConvertedResource, DocumentId, GENERAL, KumaResource},
    order, policy, secrets,
    services::{self, Services},
    write::SYSTEM_NAMESPACE,
};

/// The kinds that are not converted, each with its successor.
const SUCCESSORS: [(&str, &str); 5] = [
    ("MeshGatewayConfig", "the annotations and the `infrastructure` of each Gateway"),
    ("MeshGlobalRateLimit", "Ursa's own MeshGlobalRateLimit, which needs no service"),
    (
        "MeshOPA",
        "a MeshTrafficPermission with external authorization, then remove this document",
    ),
    (
        "OPAPolicy",
        "a MeshTrafficPermission with external authorization, then remove this document",
    ),
    ("VirtualOutbound", "a HostnameGenerator, and a MeshService for each subset or port"),
];

pub(crate) fn convert(mesh: &KumaMeshInput, cluster: &Cluster) -> ConversionOutput {
    let mut conversion = Conversion::new(mesh, Services::new(mesh, &cluster.mesh_names));
    let proxies: BTreeMap<_, _> = mesh.proxies.iter().map(|proxy| (proxy.from, proxy)).collect();
    // Routes and outbounds come first, because the other policies also apply to the subsets that they call.
    let mut resources: Vec<&KumaResource> = mesh.resources.iter().collect();
    resources.sort_by_key(|old| (!old.kind.ends_with("Route"), old.kind != "Dataplane"));
    for old in resources {
        report_lost_zone(mesh, old, &mut conversion.out);
        let before = (
            conversion.policies.len(),
            conversion.out.resources.len(),
            conversion.out.objects.len(),
            conversion.out.notes.len(),
        );
        if let Err(reason) = convert_one(&mut conversion, old, proxies.get(&old.id).copied()) {
            conversion.policies.truncate(before.0);
            conversion.out.resources.truncate(before.1);
            conversion.out.objects.truncate(before.2);
            let notes = conversion.out.notes.split_off(before.3);
            conversion
                .out
                .notes
                .extend(notes.into_iter().filter(|(_, verdict, _)| *verdict >= ConversionStatus::ByHand));
            conversion.out.note(old.id, ConversionStatus::of_lost(&old.kind), reason);
            if old.kind == "MeshGateway" {
                conversion.by_hand(old, "Until it is converted, its converted routes and policies have no effect.");
            }
            report_lost_filter(old.id, &old.spec, &mut conversion.out);
        }
    }
    let ids = gateway::new_ids(&conversion, &cluster.gateway_ports);
    let Conversion {
        services,
        policies,
        mut out,
        ..
    } = conversion;
    order::finish(mesh, policies, &mut out);
    services.finish(&mut out);
    services::add_generators(&mut out.resources);
    out.resources.iter_mut().for_each(|new| gateway::add_ids(&mut new.spec, &ids));
    access::convert(mesh, &ids, &mut out);
    let objects: BTreeSet<_> = mesh.resources.iter().filter(|old| old.stays_object).map(|old| old.id).collect();
    for mut new in std::mem::take(&mut out.resources) {
        // The REST API has no namespaces. The target of a permission already has that of the permission.
        match new.namespace.take_if(|_| !objects.contains(&new.from)) {
            Some(namespace) if new.kind == Kind::MeshService => new.labels.extend([(labels::K8S_NAMESPACE.to_owned(), namespace)]),
            Some(namespace) => new.name = format!("{}.{namespace}", new.name),
            None => {}
        }
        remove_nulls(&mut new.spec);
        match validate(&new) {
            Ok(warnings) => {
                out.notes.extend(
                    warnings
                        .into_iter()
                        .map(|warning| (new.from, ConversionStatus::Changed, format!("Ursa warns: {warning}."))),
                );
                out.resources.push(new);
            }
            Err(found) => {
                out.note(
                    new.from,
                    ConversionStatus::of_lost(new.kind.name()),
                    format!("Ursa refuses the {} {}: {found}.", new.kind, new.name),
                );
                report_lost_filter(new.from, &new.spec, &mut out);
            }
        }
    }
    if mesh.mtls == KumaMtlsMode::Unknown && out.resources.iter().any(|new| new.kind.descriptor().scope == KindScope::Mesh) {
        out.note(
            GENERAL,
            ConversionStatus::Changed,
            format!(
                "The input lacks the Mesh {}. Convert it too: permissions need its identity, and its labels give Pods their tags and close their ports without a Service.",
                mesh.name
            ),
        );
    }
    out
}

/// Reports a policy of an unknown zone that moves to the global control plane, where it applies to all zones.
fn report_lost_zone(mesh: &KumaMeshInput, old: &KumaResource, out: &mut ConversionOutput) {
    let is_policy = old.kind.parse::<Kind>().is_ok_and(|kind| kind.descriptor().policy.is_some());
    let is_of_zone = old.label(labels::ORIGIN) == Some("zone") || (old.is_object && old.namespace.is_some());
    if !is_policy || !is_of_zone || old.zone.is_some() || old.stays_object || old.created.is_some() {
        return;
    }
    let (about, verdict) = match (mesh.is_multi_zone, ConversionStatus::of_lost(&old.kind)) {
        (true, ConversionStatus::Unsafe) => (old.id, ConversionStatus::Unsafe),
        (true, _) => (old.id, ConversionStatus::Changed),
        (false, _) => (GENERAL, ConversionStatus::Changed),
    };
    out.note(
        about,
        verdict,
        "A policy of one zone now applies in all zones: name its zone with --zone, or convert only an export.",
    );
}

/// Fails the conversion if a spec that is left out configures one of Envoy's filters that keep callers out.
fn report_lost_filter(id: DocumentId, spec: &Value, out: &mut ConversionOutput) {
    let text = spec.to_string();
    let is_configured = |filter: &&str| {
        ["http", "network"]
            .iter()
            .any(|layer| text.contains(&format!("extensions.filters.{layer}.{filter}.")))
    };
    if let Some(filter) = ["api_key_auth", "basic_auth", "ext_authz", "jwt_authn", "oauth2", "rbac"]
        .into_iter()
        .find(is_configured)
    {
        out.note(
            id,
            ConversionStatus::Unsafe,
            format!("Its filter `{filter}` keeps callers out: replace it, then remove this document."),
        );
    }
}

/// Returns the warnings about a resource, or its violations.
fn validate(new: &ConvertedResource) -> Result<Vec<String>> {
    check_resource_name(&new.name).map_err(|why| format!("name: {why}"))?;
    let parsed = new.kind.written(&new.spec).map_err(|found| found.to_string())?;
    let candidate = ResourceToValidate {
        kind: new.kind,
        mesh: &new.mesh,
        name: &new.name,
        labels: &new.labels,
        spec: &new.spec,
    };
    earlier::violations(&candidate).into_result().map_err(|found| found.to_string())?;
    Ok(parsed.warnings)
}

fn convert_one(conversion: &mut Conversion<'_>, old: &KumaResource, proxy: Option<&KumaDataplane>) -> Result {
    if let Some((_, successor)) = SUCCESSORS.iter().find(|(kind, _)| *kind == old.kind) {
        return Err(format!("Write {successor}."));
    }
    if old.labels.keys().any(|key| key.starts_with("gateways.kuma.io/")) && old.kind != "Dataplane" {
        conversion.changed(
            old,
            "Kuma made it from an object of the Gateway API. Ursa reads that object too, if its Gateway has the class `ursa`.",
        );
        return Ok(());
    }
    let mut items = [&old.spec].into_iter().chain(list(&old.spec["to"])).chain(list(&old.spec["from"]));
    if items.any(|item| item["targetRef"]["kind"] == "Mesh" && !text(&item["targetRef"]["name"]).is_empty()) {
        conversion.changed(
            old,
            "Kuma 2.14 refuses a `name` beside `kind: Mesh`. It is left out, and the policy applies in its own mesh.",
        );
    }
    match old.kind.as_str() {
        "MeshTrafficPermission" | "TrafficPermission" => {}
        "Mesh" => mesh_settings::convert(conversion, old)?,
        "Dataplane" => dataplane::convert(conversion, old, proxy)?,
        "ExternalService" => external::convert(conversion, old)?,
        "MeshGateway" => gateway::convert(conversion, old)?,
        "MeshGatewayInstance" => gateway::check_instance(conversion, old)?,
        "MeshGatewayRoute" => legacy::gateway_route(conversion, old)?,
        "TrafficRoute" => legacy::traffic_route(conversion, old)?,
        "CircuitBreaker" | "HealthCheck" | "Retry" | "Timeout" => {
            legacy::resilience::convert(conversion, old).map_err(|reason| format!("{reason} Or write a Mesh{}.", old.kind))?;
        }
        "FaultInjection" | "RateLimit" => {
            legacy::inbound::convert(conversion, old).map_err(|reason| format!("{reason} Or write a Mesh{}.", old.kind))?
        }
        "ProxyTemplate" => legacy::proxy_template(conversion, old).map_err(|reason| format!("{reason} Or write a MeshProxyPatch."))?,
        "TrafficLog" => legacy::traffic_log(conversion, old)?,
        "TrafficTrace" => legacy::traffic_trace(conversion, old)?,
        "ZoneIngress" | "ZoneEgress" => conversion.changed(old, "It is left out: a zone of Ursa runs its own ingress and egress."),
        "ContainerPatch" => {
            conversion.changed(
                old,
                "It patches Ursa's containers, which have other arguments and variables. The sidecar is an init container.",
            );
            let metadata = json!({"name": old.name, "namespace": SYSTEM_NAMESPACE, "labels": old.own_labels()});
            conversion.out.objects.push((
                old.id,
                json!({"apiVersion": "kuma.io/v1alpha1", "kind": old.kind, "metadata": metadata, "spec": old.spec}),
            ));
        }
        // Ursa generates these resources by itself.
        "Zone" if old.spec["enabled"] != false => {}
        "Config" | "Workload" | "MeshZoneAddress" => {}
        "MeshService" if old.label(labels::MANAGED_BY).is_some() => {}
        kind if kind.ends_with("Insight") => {}
        kind => {
            let kind = kind
                .parse::<Kind>()
                .map_err(|_| format!("Neither Kuma 2.14 nor Ursa has the kind `{kind}`: `ursactl explain` lists the kinds."))?;
            convert_known(conversion, old, kind)?;
        }
    }
    Ok(())
}

/// Converts a resource whose kind Ursa has too.
fn convert_known(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind) -> Result {
    let mut new = ConvertedResource::replacing(old, kind, old.spec.clone());
    if let (Kind::MeshService | Kind::MeshMultiZoneService, Some(ports)) = (kind, new.spec.get_mut("ports")) {
        let schema = conversion.schemas.entry(kind).or_insert_with(|| kind.schema());
        for path in policy::settings::prune(ports, &schema["properties"]["ports"], "ports") {
            conversion.ignored(old, &path);
        }
    }
    if kind == Kind::HostnameGenerator
        && old.spec["selector"]["meshService"].is_null()
        && [".Namespace", ".Zone"]
            .iter()
            .any(|variable| text(&old.spec["template"]).contains(variable))
    {
        conversion.changed(
            old,
            "Its services may now have another namespace or zone, or none, which changes their names.",
        );
    }
    match kind {
        _ if kind.descriptor().policy.is_some() => return policy::convert(conversion, old, kind, new.spec),
        Kind::Secret | Kind::GlobalSecret => return secrets::convert(conversion, old, kind),
        Kind::MeshExternalService => return external::push(conversion, old, new),
        Kind::MeshService => {
            let tags = take_labels(&mut new.spec, "selector.dataplaneTags");
            if !tags.is_empty() {
                let targets = conversion.mesh.targets(&tags)?;
                let first = targets
                    .first()
                    .filter(|first| targets.iter().all(|other| other.labels == first.labels));
                let first = first.ok_or("No labels select exactly its proxies: label them, and write `dataplaneLabels`.")?;
                set(&mut new.spec, "selector.dataplaneLabels.matchLabels", json!(first.labels));
            }
            // The zone derives these fields.
            take(&mut new.spec, "identities");
            take(&mut new.spec, "state");
        }
        Kind::MeshTrust => {
            // Ursa generates a MeshTrust with the name of each identity.
            let origin = take(&mut new.spec, "origin");
            if !origin.is_null() || conversion.find("MeshIdentity", &old.name).is_some() {
                new.name = format!("{}-of-kuma", old.name);
            }
        }
        Kind::MeshIdentity if new.spec["provider"]["bundled"]["autogenerate"]["enabled"] == true => {
            conversion.changed(
                old,
                "Ursa may generate another CA. While both run, Kuma and Ursa each need the MeshTrust of the other.",
            );
        }
        Kind::HostnameGenerator if old.spec["extension"].is_object() => {
            conversion.by_hand(
                old,
                "Ursa runs no `extension`, so only sidecars resolve these names: publish them in your DNS yourself.",
            );
        }
        Kind::MeshOpenTelemetryBackend => conversion.changed(
            old,
            "Envoy sends logs and traces itself, so `env` and the sidecar's variables have no effect.",
        ),
        Kind::AccessRole | Kind::AccessRoleBinding => conversion.changed(old, "A rule without `types` does not cover secrets and roles."),
        _ => {}
    }
    conversion.out.resources.push(new);
    Ok(())
}
