//! Converts Kuma's built-in gateway. In Kubernetes it becomes a Gateway with HTTPRoutes, and on machines Ursa's own MeshGateway.
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels,
    kind::caller::{SpiffeIdMatch, SpiffeIdMatchType},
    labels::{self, DISPLAY_NAME, K8S_NAMESPACE, WORKLOAD, ZONE},
};

use crate::{
    conversion::Conversion,
    fields::{
        self, Result, dns_label, finish, has_all, labels_of, list, list_mut, pairs, port, set, take, take_bool, take_labels, take_list,
        take_number, take_selectors, take_text, text,
    },
    mesh::{GATEWAY_NAME, PolicyTarget, SERVICE},
    model::{ConvertedResource, DocumentId, KumaResource},
    secrets,
};

const GROUP: &str = "gateway.networking.k8s.io";
/// The Gateway API's limit for the labels, and for the annotations, in `infrastructure`.
const MAX_METADATA: usize = 8;

/// The SPIFFE IDs of Ursa's Gateways, by the IDs of the gateways that they replace.
pub(crate) type NewIds = BTreeMap<String, BTreeSet<String>>;

/// The proxies of one workload that a MeshGateway selects.
#[derive(Clone, Debug)]
pub(crate) struct Gateway {
    /// The name of the Gateway, or of Ursa's MeshGateway.
    name: String,
    /// The namespace of the Gateway. It is `None` on machines.
    namespace: Option<String>,
    /// The labels of the proxies in Ursa.
    pub labels: Labels,
    tags: Labels,
    /// The names of the selected listeners. A single `None` means all.
    sections: Vec<Option<String>>,
}

impl Gateway {
    pub(crate) fn targets(&self) -> Vec<PolicyTarget> {
        self.sections
            .iter()
            .map(|section| PolicyTarget {
                labels: self.labels.clone(),
                section: section.clone(),
            })
            .collect()
    }
}

/// Returns the listeners of a MeshGateway with their new names.
fn listeners(old: &KumaResource) -> Vec<(String, &Value)> {
    let mut all: Vec<(String, &Value)> = Vec::new();
    for listener in list(&old.spec["conf"]["listeners"]) {
        let mut name = dns_label(&format!(
            "{}-{}",
            text(&listener["protocol"]),
            port(&listener["port"]).unwrap_or_default()
        ));
        if all.iter().any(|(other, _)| *other == name) {
            name = format!("{name}-{}", all.len() + 1);
        }
        all.push((name, listener));
    }
    all
}

/// Returns the gateways of a MeshGateway that have a listener with these tags.
pub(crate) fn selected(conversion: &Conversion<'_>, old: &KumaResource, wanted: &Labels) -> Result<Vec<Gateway>> {
    let mut all = BTreeMap::new();
    for selector in take_selectors(&mut old.spec.clone(), "selectors")? {
        let mut without_zone = selector.clone();
        let zone = without_zone.remove_entry(ZONE);
        let proxies = conversion
            .mesh
            .with_tags(&without_zone)
            .into_iter()
            .filter(|proxy| proxy.is_builtin_gateway);
        let mut found: Vec<(Labels, Labels)> = proxies
            .map(|proxy| (proxy.workload_labels(), proxy.gateway.clone().unwrap_or_default()))
            .collect();
        if found.is_empty() {
            let tag = selector.get(SERVICE).filter(|_| !old.is_object);
            let tag = tag.ok_or_else(|| {
                format!(
                    "The MeshGateway {} selects no gateway of the input: add its MeshGatewayInstance or its Dataplane.",
                    old.name
                )
            })?;
            found.push((pairs(&[(WORKLOAD, &conversion.mesh.name_of(tag))]), selector.clone()));
        }
        for (mut labels, mut tags) in found {
            if !labels.contains_key(GATEWAY_NAME) {
                labels.extend(without_zone.clone().into_iter().filter(|(key, _)| key != SERVICE));
            }
            labels.extend(zone.clone());
            tags.extend(zone.clone().into_iter().chain(labels_of(&old.spec["tags"])));
            all.insert(labels, tags);
        }
    }
    let listeners = listeners(old);
    let gateways = all.into_iter().enumerate().map(|(index, (labels, tags))| {
        let is_wanted = |listener: &Value| has_all(&tags.clone().into_iter().chain(labels_of(&listener["tags"])).collect(), wanted);
        let sections: Vec<_> = listeners
            .iter()
            .filter(|(_, listener)| is_wanted(listener))
            .map(|(name, _)| Some(name.clone()))
            .collect();
        let own = if index == 0 {
            old.name.clone()
        } else {
            format!("{}-{}", old.name, index + 1)
        };
        Gateway {
            name: labels.get(GATEWAY_NAME).cloned().unwrap_or(own),
            namespace: labels.get(K8S_NAMESPACE).cloned(),
            sections: if sections.len() == listeners.len() { vec![None] } else { sections },
            labels,
            tags,
        }
    });
    Ok(gateways.filter(|gateway| !gateway.sections.is_empty()).collect())
}

/// Returns the gateways that a target of kind MeshGateway selects. There is at least one.
pub(crate) fn named(conversion: &Conversion<'_>, name: &str, tags: &Labels) -> Result<Vec<Gateway>> {
    let all = match conversion.find("MeshGateway", name) {
        Some(old) => selected(conversion, old, tags)?,
        // Kuma names the MeshGateway of a Gateway `NAME.NAMESPACE`.
        None => match name.rsplit_once('.').filter(|_| tags.is_empty()) {
            Some((name, namespace)) => {
                let labels = pairs(&[(GATEWAY_NAME, name), (K8S_NAMESPACE, namespace)]);
                vec![Gateway {
                    name: name.into(),
                    namespace: Some(namespace.into()),
                    labels,
                    tags: Labels::new(),
                    sections: vec![None],
                }]
            }
            None => return Err(format!("The input lacks the MeshGateway {name}: add it.")),
        },
    };
    if all.is_empty() {
        Err(format!(
            "No listener of the MeshGateway {name} has the tags {}: correct them.",
            json!(tags)
        ))
    } else {
        Ok(all)
    }
}

pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    take_selectors(&mut rest, "selectors")?;
    take_labels(&mut rest, "tags");
    take_list(&mut rest, "conf.listeners");
    for field in ["tags", "conf"] {
        finish(&take(&mut rest, field), field)?;
    }
    fields::leaves(&rest, "").iter().for_each(|(path, _)| conversion.ignored(old, path));
    for gateway in selected(conversion, old, &Labels::new())? {
        let mut all = Vec::new();
        for (name, written) in listeners(old) {
            match listener(conversion, old, &gateway, &name, written.clone()) {
                Ok(listener) => all.push(listener),
                Err(reason) => conversion.by_hand(old, format!("The listener {name} is left out. {reason}")),
            }
        }
        if all.is_empty() {
            return Err("The gateway has no listener that Ursa can serve.".into());
        }
        conversion.changed(
            old,
            "The gateway drops headers with `_` in their names, and puts only the client's address into `x-forwarded-for`.",
        );
        let Some(namespace) = &gateway.namespace else {
            let spec = json!({"targetRef": {"kind": "Dataplane", "labels": gateway.labels}, "listeners": all});
            conversion.out.resources.push(ConvertedResource {
                name: gateway.name,
                ..ConvertedResource::replacing(old, Kind::MeshGateway, spec)
            });
            continue;
        };
        let mut object = object(
            "Gateway",
            &gateway.name,
            namespace,
            json!({"gatewayClassName": "ursa", "listeners": all}),
        );
        object["metadata"]["labels"] = json!(old.own_labels());
        object["metadata"]["labels"][labels::MESH] = json!(old.mesh);
        let instance = conversion
            .all("MeshGatewayInstance")
            .iter()
            .copied()
            .find(|one| one.name == gateway.name && one.namespace == gateway.namespace);
        match instance {
            Some(instance) => add_instance(conversion, instance, &mut object),
            None => {
                object["metadata"]["annotations"] = json!({"ursa.io/service-type": "ClusterIP"});
                conversion.changed(
                    old,
                    "The input lacks its MeshGatewayInstance, so its Service is a ClusterIP: see the annotation `ursa.io/service-type`.",
                );
            }
        }
        let cluster = gateway
            .labels
            .get(ZONE)
            .or(old.zone.as_ref())
            .map(|zone| format!(" Apply it only in zone {zone}."))
            .unwrap_or_default();
        conversion.changed(old, format!("The Gateway gets a new address, at the Service {namespace}/{}-ursa, and a new SPIFFE ID. It needs the CRDs of the Gateway API, and `gateway.namespaces` of the zone's chart.{cluster}", gateway.name));
        conversion.out.objects.push((old.id, object));
    }
    Ok(())
}

fn object(kind: &str, name: &str, namespace: &str, spec: Value) -> Value {
    let version = if kind == "ReferenceGrant" { "v1beta1" } else { "v1" };
    let mut object =
        json!({"apiVersion": format!("{GROUP}/{version}"), "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec});
    fields::remove_nulls(&mut object);
    object
}

fn listener(conversion: &mut Conversion<'_>, old: &KumaResource, gateway: &Gateway, name: &str, mut rest: Value) -> Result<Value> {
    if take_bool(&mut rest, "crossMesh") == Some(true) {
        return Err("Ursa has no calls between meshes: write an HTTPS listener, and protect it with a MeshJWT.".into());
    }
    let protocol = take_text(&mut rest, "protocol").filter(|protocol| ["HTTP", "HTTPS", "TLS"].contains(&protocol.as_str()));
    let protocol = protocol.ok_or("Ursa's gateway serves only HTTP, HTTPS and TLS: use your own gateway with a sidecar.")?;
    let number = port(&take(&mut rest, "port")).ok_or("It has no valid port.")?;
    let mut listener = json!({"name": name, "port": number, "protocol": protocol, "hostname": take_text(&mut rest, "hostname").filter(|host| host != "*")});
    take_labels(&mut rest, "tags");
    if take_number(&mut rest, "resources.connectionLimit").is_some() {
        conversion.changed(old, "`connectionLimit` is left out: the gateway's memory limits its connections.");
    }
    let passes = take_text(&mut rest, "tls.mode").as_deref() == Some("PASSTHROUGH");
    let sources = take_list(&mut rest, "tls.certificates");
    finish(&rest, "")?;
    let mut certificates = Vec::new();
    for (index, source) in sources.into_iter().enumerate().filter(|_| !passes) {
        let purpose = format!("{name}-{index}");
        let Some(namespace) = &gateway.namespace else {
            certificates.push(secrets::source(conversion, old, source, &purpose)?);
            continue;
        };
        let secret = source["secret"]
            .as_str()
            .map_or_else(|| format!("{}-{purpose}", gateway.name), str::to_owned);
        match secrets::content(conversion, &source) {
            Some(pem) => {
                let blocks = pem
                    .split("-----BEGIN")
                    .skip(1)
                    .map(|block| format!("-----BEGIN{}\n", block.trim_end()));
                let (key, chain): (Vec<String>, Vec<String>) = blocks.partition(|block| block.contains("PRIVATE KEY"));
                let (metadata, data) = (
                    json!({"name": secret, "namespace": namespace}),
                    json!({"tls.crt": chain.concat(), "tls.key": key.concat()}),
                );
                conversion.out.objects.push((
                    old.id,
                    json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata, "stringData": data}),
                ));
            }
            None => conversion.changed(
                old,
                format!("The input lacks a certificate: run `kubectl -n {namespace} create secret tls {secret} --cert FILE --key FILE`."),
            ),
        }
        certificates.push(json!({"name": secret}));
    }
    listener["tls"] = match (gateway.namespace.is_some(), certificates.is_empty()) {
        (_, true) if protocol != "HTTP" && !passes => return Err("It has no certificate.".into()),
        (true, true) if passes => json!({"mode": "Passthrough"}),
        (_, true) => Value::Null,
        (true, false) => json!({"mode": "Terminate", "certificateRefs": certificates}),
        (false, false) => json!({"certificates": certificates}),
    };
    Ok(listener)
}

fn add_instance(conversion: &mut Conversion<'_>, old: &KumaResource, gateway: &mut Value) {
    let mut rest = old.spec.clone();
    take_labels(&mut rest, "tags");
    if let Some(service_type) = take_text(&mut rest, "serviceType") {
        gateway["metadata"]["annotations"] = json!({"ursa.io/service-type": service_type});
    }
    for field in ["labels", "annotations"] {
        let all: Labels = ["serviceTemplate", "podTemplate"]
            .iter()
            .flat_map(|of| take_labels(&mut rest, &format!("{of}.metadata.{field}")))
            .collect();
        if all.len() > MAX_METADATA {
            conversion.by_hand(
                old,
                format!("Kubernetes refuses a Gateway with more than {MAX_METADATA} {field} in `infrastructure`: remove some."),
            );
        }
        if !all.is_empty() {
            gateway["spec"]["infrastructure"][field] = json!(all);
        }
    }
    let (replicas, name) = (take_number(&mut rest, "replicas").unwrap_or(1), &old.name);
    let namespace = old.namespace.as_deref().unwrap_or_default();
    conversion.changed(old, format!("It is part of the Gateway {name}. To keep its size, run `kubectl -n {namespace} scale deployment {name}-ursa --replicas {replicas}`."));
    for (path, _) in fields::leaves(&rest, "spec") {
        conversion.changed(
            old,
            format!("`{path}` is left out: Ursa writes the Deployment and the Service of a Gateway."),
        );
    }
}

/// Fails unless a MeshGateway selects the MeshGatewayInstance, and so converts it.
pub(crate) fn check_instance(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let selects = |one: &&KumaResource| {
        let all = selected(conversion, one, &Labels::new()).unwrap_or_default();
        all.iter()
            .any(|gateway| gateway.name == old.name && gateway.namespace == old.namespace)
    };
    let Some(owner) = conversion.all("MeshGateway").iter().copied().find(selects) else {
        return Err(format!(
            "No MeshGateway of mesh {} selects it: add that to the input, or write a Gateway of the class `ursa`.",
            old.mesh
        ));
    };
    conversion.out.shared.push((old.id, owner.id));
    add_instance(conversion, old, &mut json!({}));
    Ok(())
}

/// Converts the `to` items of a gateway's route, whose backends are already converted. Writes HTTPRoutes if they can say the same.
/// Otherwise it returns the items for a route of Ursa.
pub(crate) fn route(
    conversion: &mut Conversion<'_>,
    old: &KumaResource,
    kind: Kind,
    gateway: &Gateway,
    to: &[Value],
) -> Result<Option<Vec<Value>>> {
    // A proxy reads only the routes of its own MeshGateway, so a route may select all that a zone has generated.
    let own = if gateway.namespace.is_some() {
        json!({labels::MANAGED_BY: labels::K8S_CONTROLLER})
    } else {
        json!({DISPLAY_NAME: gateway.name})
    };
    let (mut items, mut to) = (Vec::new(), to.to_vec());
    for item in &mut to {
        if ![Value::Null, json!({"kind": "Mesh"}), json!({"kind": "Mesh", "name": old.mesh})].contains(&take(item, "targetRef")) {
            return Err("The items of a gateway's route must have `targetRef: {kind: Mesh}`.".into());
        }
        if list(&item["hostnames"]).contains(&json!("*")) {
            take(item, "hostnames");
        }
        fields::remove_nulls(item);
        for section in &gateway.sections {
            let mut item = item.clone();
            set(
                &mut item,
                "targetRef",
                json!({"kind": "MeshGateway", "labels": own, "sectionName": section}),
            );
            fields::remove_nulls(&mut item);
            items.push(item);
        }
    }
    kind.written(&json!({"to": items}))
        .map_err(|found| format!("Ursa refuses the result: {found}."))?;
    if conversion.all("MeshHTTPRoute").len() + conversion.all("MeshGatewayRoute").len() > 1 {
        conversion.changed(
            old,
            "If several routes of a gateway have the same match, one of them applies. Kuma merged them.",
        );
    }
    let is_named = |target: &Value| target["kind"] == "MeshHTTPRoute" && target["name"].as_str().is_none_or(|name| name == old.name);
    let mut policies = ["MeshTimeout", "MeshRetry", "MeshAccessLog", "MeshLoadBalancingStrategy"]
        .into_iter()
        .flat_map(|kind| conversion.all(kind).to_vec());
    let is_target = policies
        .any(|policy| is_named(&policy.spec["targetRef"]) || list(&policy.spec["to"]).iter().any(|item| is_named(&item["targetRef"])));
    let is_plain = kind == Kind::MeshHTTPRoute
        && !is_target
        && old.label(labels::EFFECT).is_none()
        && old.zone.is_none()
        && (old.namespace.is_none() || old.namespace == gateway.namespace);
    let Some(objects) = http_routes(old, gateway, to).filter(|_| is_plain) else {
        return Ok(Some(items));
    };
    conversion.out.objects.extend(objects.into_iter().map(|object| (old.id, object)));
    Ok(None)
}

/// Whether the lists and weights in a value are within the limits of an HTTPRoute. Source: the CRD of Gateway API 1.5.
fn fits_http_route(value: &Value) -> bool {
    match value {
        Value::Array(items) => {
            // The name of a header or parameter is its key in the list.
            let mut seen = BTreeSet::new();
            let is_unique = items.iter().filter_map(|item| item["name"].as_str()).all(|name| seen.insert(name));
            is_unique && items.len() <= 16 && items.iter().all(fits_http_route)
        }
        Value::Object(fields) => value["weight"].as_u64() <= Some(1_000_000) && fields.values().all(fits_http_route),
        _ => true,
    }
}

/// Returns HTTPRoutes and their ReferenceGrants, or `None` if the Gateway API cannot express the items.
fn http_routes(old: &KumaResource, gateway: &Gateway, items: Vec<Value>) -> Option<Vec<Value>> {
    /// The Gateway API's limit for the matches of all rules.
    const MAX_MATCHES: usize = 128;
    let namespace = gateway.namespace.as_deref()?;
    let (mut objects, mut foreign) = (Vec::new(), BTreeSet::new());
    for mut item in items {
        if !fits_http_route(&item) || list(&item["rules"]).iter().flat_map(|rule| list(&rule["matches"])).count() > MAX_MATCHES {
            return None;
        }
        for rule in list_mut(&mut item, "/rules") {
            let mut backends = Vec::new();
            for backend in take_list(rule, "default.backendRefs") {
                let mut labels = labels_of(&backend["labels"]);
                let (name, home) = (labels.remove(DISPLAY_NAME)?, labels.remove(K8S_NAMESPACE)?);
                let port = port(&backend["port"]).filter(|_| labels.is_empty() && backend["kind"] == "MeshService")?;
                let home = Some(home).filter(|home| home != namespace);
                backends.push(json!({"name": name, "namespace": home, "port": port, "weight": backend["weight"]}));
                foreign.extend(home.map(|home| (home, name)));
            }
            let (filters, matches) = (take_list(rule, "default.filters"), list(&rule["matches"]));
            let has_one_prefix = matches!(matches, [only] if only["path"]["type"] == "PathPrefix");
            let is_known = |filter: &Value| match text(&filter["type"]) {
                "URLRewrite" => has_one_prefix && filter["urlRewrite"]["hostToBackendHostname"].is_null(),
                other => other.ends_with("HeaderModifier"),
            };
            let types: BTreeSet<&str> = filters
                .iter()
                .filter(|filter| is_known(filter))
                .map(|filter| text(&filter["type"]))
                .collect();
            let mut headers = matches.iter().flat_map(|one| list(&one["headers"]));
            if types.len() < filters.len() || !headers.all(|header| ["", "Exact", "RegularExpression"].contains(&text(&header["type"]))) {
                return None;
            }
            finish(&rule["default"], "").ok()?;
            *rule = json!({"matches": matches, "filters": Some(filters).filter(|all| !all.is_empty()), "backendRefs": backends});
        }
        set(
            &mut item,
            "parentRefs",
            gateway
                .sections
                .iter()
                .map(|section| json!({"name": gateway.name, "sectionName": section}))
                .collect(),
        );
        objects.push(object("HTTPRoute", &old.name.replace('_', "-"), namespace, item));
    }
    for (home, service) in foreign {
        let spec = json!({"from": [{"group": GROUP, "kind": "HTTPRoute", "namespace": namespace}], "to": [{"group": "", "kind": "Service", "name": service}]});
        objects.push(object("ReferenceGrant", &format!("{service}-from-{namespace}"), &home, spec));
    }
    Some(objects)
}

/// Returns the SPIFFE IDs of Ursa's Gateways. `ports` has the ports of the input's Gateways.
pub(crate) fn new_ids(conversion: &Conversion<'_>, ports: &BTreeMap<DocumentId, Vec<u16>>) -> NewIds {
    let (mesh, mut ids) = (conversion.mesh, NewIds::new());
    let mut add = |tags: &Labels, name: &str, namespace: &Option<String>, ports: &[u16]| {
        if let (Some(tag), Some(namespace)) = (tags.get(SERVICE), namespace) {
            ids.entry(mesh.id(tag))
                .or_default()
                .extend(ports.iter().map(|port| mesh.id(&format!("{name}-ursa_{namespace}_svc_{port}"))));
        }
    };
    for old in conversion.all("MeshGateway") {
        let ports: Vec<u16> = listeners(old).iter().filter_map(|(_, listener)| port(&listener["port"])).collect();
        for gateway in selected(conversion, old, &Labels::new()).unwrap_or_default() {
            add(&gateway.tags, &gateway.name, &gateway.namespace, &ports);
        }
    }
    for proxy in &mesh.proxies {
        if let (Some(tags), Some(ports)) = (&proxy.gateway, ports.get(&proxy.from)) {
            add(tags, &proxy.name, &proxy.namespace, ports);
        }
    }
    ids
}

/// Returns the new IDs that an entry does not match, although it matches the old ID of their gateway.
pub(crate) fn missed_ids<'a>(entry: &'a SpiffeIdMatch, ids: &'a NewIds) -> impl Iterator<Item = SpiffeIdMatch> + 'a {
    let all = ids.iter().filter(|(old, _)| is_match(entry, old)).flat_map(|(_, new)| new);
    all.filter(|new| !is_match(entry, new)).map(|new| SpiffeIdMatch {
        kind: SpiffeIdMatchType::Exact,
        value: new.clone(),
    })
}

pub(crate) fn is_match(entry: &SpiffeIdMatch, id: &str) -> bool {
    match entry.kind {
        SpiffeIdMatchType::Exact => id == entry.value,
        SpiffeIdMatchType::Prefix => id.starts_with(&entry.value),
    }
}

/// Adds the new IDs to the `matches` of a policy that have the old one. Both gateways run while the mesh moves.
pub(crate) fn add_ids(spec: &mut Value, ids: &NewIds) {
    for matches in list_mut(spec, "/rules")
        .iter_mut()
        .filter_map(|rule| rule.get_mut("matches")?.as_array_mut())
    {
        for mut item in matches.clone() {
            let Ok(entry) = SpiffeIdMatch::deserialize(&item["spiffeID"]) else {
                continue;
            };
            for id in missed_ids(&entry, ids) {
                item["spiffeID"] = json!(id);
                matches.push(item.clone());
            }
        }
    }
}
