//! Converts TrafficRoute, MeshGatewayRoute, TrafficLog, TrafficTrace and ProxyTemplate. Each is first rewritten as its successor in Kuma 2.
//! Source: Kuma 2.14, `api/mesh/v1alpha1`.
use serde_json::{Value, json};
use ursa_model::{Kind, Labels};

use crate::{
    conversion::Conversion,
    fields::{Result, finish, list, take, take_bool, take_labels, take_list, take_number, take_selectors, take_text, text},
    gateway,
    mesh::SERVICE,
    model::KumaResource,
    policy,
};

pub(crate) mod inbound;
pub(crate) mod resilience;

/// Returns Kuma's reference to the proxies with these tags.
fn reference(tags: &Labels) -> Value {
    let mut tags = tags.clone();
    match (tags.remove(SERVICE), tags.is_empty()) {
        (None, true) => json!({"kind": "Mesh"}),
        (None, false) => json!({"kind": "MeshSubset", "tags": tags}),
        (Some(name), true) => json!({"kind": "MeshService", "name": name}),
        (Some(name), false) => json!({"kind": "MeshServiceSubset", "name": name, "tags": tags}),
    }
}

/// Writes the successor for each source.
fn for_sources(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind, sources: &[Labels], mut spec: Value) -> Result {
    if conversion.all(&old.kind).len() > 1 || !conversion.all(kind.name()).is_empty() {
        conversion.changed(
            old,
            format!("It is merged with each other {kind} that applies to a call. Kuma chose one policy."),
        );
    }
    for source in sources {
        spec["targetRef"] = reference(source);
        policy::convert(conversion, old, kind, spec.clone())?;
    }
    Ok(())
}

/// Takes the backends of a rule, from its `destination` or from the list in `field`. A service `*` means `called`.
fn take_backends(rule: &mut Value, field: &str, called: &Labels) -> Result<Vec<Value>> {
    let mut all = take_list(rule, field);
    all.extend(
        Some(take(rule, "destination"))
            .filter(|one| !one.is_null())
            .map(|one| json!({"destination": one})),
    );
    let is_single = all.len() == 1;
    // An export omits a weight of 0.
    let omitted = all.iter().any(|one| !one["weight"].is_null()).then_some(0);
    let backend = |mut one: Value| {
        let mut tags = called.clone();
        tags.extend(take_labels(&mut one, "destination").into_iter().filter(|(_, value)| value != "*"));
        let mut backend = reference(&tags);
        backend["weight"] = json!(take_number(&mut one, "weight").or(omitted).filter(|_| !is_single));
        finish(&one, field).map(|()| backend)
    };
    all.into_iter().map(backend).collect()
}

pub(crate) fn traffic_route(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let (sources, destinations) = (take_selectors(&mut rest, "sources")?, take_selectors(&mut rest, "destinations")?);
    if let Some(conf) = rest.get_mut("conf").filter(|conf| conf.is_array()) {
        *conf = json!({"split": conf.take()});
        conversion.changed(old, "`conf` is a list, which Kuma 2 refuses. It is read as `conf.split`.");
    }
    let (balancer, conf) = (balancer(take(&mut rest, "conf.loadBalancer"))?, take(&mut rest, "conf"));
    finish(&rest, "")?;
    let (mut http, mut tcp, mut balanced) = (Vec::new(), Vec::new(), Vec::new());
    for called in &destinations {
        let (mut conf, target) = (conf.clone(), reference(called));
        let backends = take_backends(&mut conf, "split", called)?;
        let mut rules = take_list(&mut conf, "http")
            .into_iter()
            .map(|rule| http_rule(rule, called))
            .collect::<Result<Vec<_>>>()?;
        finish(&conf, "conf")?;
        balanced.extend(
            balancer
                .as_ref()
                .map(|balancer| json!({"targetRef": target, "default": {"loadBalancer": balancer}})),
        );
        let Some(tag) = called.get(SERVICE) else {
            if !rules.is_empty() || !called.is_empty() || backends.iter().any(|backend| backend["kind"] != "Mesh") {
                return Err("It changes the calls to all services: write a MeshHTTPRoute or a MeshTCPRoute for each service.".into());
            }
            conversion.same(old, "Ursa needs no route to send a call to its service.");
            continue;
        };
        if !rules.is_empty() {
            conversion.changed(
                old,
                "The most specific match wins, not the first. A prefix matches only whole segments of a path.",
            );
        }
        let known = conversion.mesh.services.get(tag).and_then(|service| service.ports.first());
        let is_http = known.map(|port| ["http", "http2", "grpc"].contains(&port.protocol.as_str()));
        if is_http.is_none() {
            conversion.changed(
                old,
                format!("The input lacks {tag}, so HTTP is assumed. For TCP, add the service to the input."),
            );
        }
        if is_http == Some(false) {
            tcp.push(json!({"targetRef": target, "rules": [{"default": {"backendRefs": backends}}]}));
            continue;
        }
        let all = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
        if !backends.is_empty() && rules.iter().all(|rule| rule["matches"] != all) {
            rules.push(json!({"matches": all, "default": {"backendRefs": backends}}));
        }
        http.push(json!({"targetRef": target, "rules": rules}));
    }
    for (kind, to) in [
        (Kind::MeshHTTPRoute, http),
        (Kind::MeshTCPRoute, tcp),
        (Kind::MeshLoadBalancingStrategy, balanced),
    ] {
        if !to.is_empty() {
            for_sources(conversion, old, kind, &sources, json!({"to": to}))?;
        }
    }
    Ok(())
}

/// Converts a load balancer. Returns `None` for round robin, which is the default.
fn balancer(mut rest: Value) -> Result<Option<Value>> {
    let mut found = None;
    for (field, name) in [
        ("leastRequest", "LeastRequest"),
        ("ringHash", "RingHash"),
        ("random", "Random"),
        ("maglev", "Maglev"),
    ] {
        let mut conf = take(&mut rest, field);
        if let Some(function) = take_text(&mut conf, "hashFunction") {
            conf["hashFunction"] = json!(function.replace("XX_HASH", "XXHash").replace("MURMUR_HASH_2", "MurmurHash2"));
        }
        if !conf.is_null() {
            found = Some(json!({"type": name, field: conf}));
        }
    }
    finish(&rest, "conf.loadBalancer").map(|()| found)
}

/// Takes a matcher of a TrafficRoute. `prefix` is the new type of a prefix.
fn take_matcher(matcher: &mut Value, prefix: &str) -> Option<Value> {
    let mut types = [("prefix", prefix), ("exact", "Exact"), ("regex", "RegularExpression")].into_iter();
    types.find_map(|(field, name)| Some(json!({"type": name, "value": take_text(matcher, field)?})))
}

/// Removes the slash at the end of a path's prefix, which Ursa refuses.
fn trimmed(mut path: Value) -> Value {
    if path["type"] == "PathPrefix" && path["value"] != "/" {
        path["value"] = json!(text(&path["value"]).trim_end_matches('/'));
    }
    path
}

fn non_empty(items: Vec<Value>) -> Value {
    if items.is_empty() { Value::Null } else { items.into() }
}

fn http_rule(mut rest: Value, called: &Labels) -> Result<Value> {
    let path = rest.pointer_mut("/match/path").and_then(|path| take_matcher(path, "PathPrefix"));
    let mut found = json!({"path": path.map_or_else(|| json!({"type": "PathPrefix", "value": "/"}), trimmed)});
    if let Some(method) = take_text(&mut rest, "match.method.exact") {
        found["method"] = json!(method);
    }
    if let Some(headers) = rest.pointer_mut("/match/headers").and_then(Value::as_object_mut) {
        let all = headers.iter_mut().filter_map(|(name, matcher)| {
            take_matcher(matcher, "Prefix").map(|one| json!({"name": name, "type": one["type"], "value": one["value"]}))
        });
        found["headers"] = all.collect();
    }
    let mut filters = Vec::new();
    let path =
        take_text(&mut rest, "modify.path.rewritePrefix").map(|prefix| json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": prefix}));
    let host = take_text(&mut rest, "modify.host.value");
    if path.is_some() || host.is_some() {
        filters.push(json!({"type": "URLRewrite", "urlRewrite": {"path": path, "hostname": host}}));
    }
    for (side, name) in [("request", "RequestHeaderModifier"), ("response", "ResponseHeaderModifier")] {
        let (mut add, mut set) = (Vec::new(), Vec::new());
        for mut header in take_list(&mut rest, &format!("modify.{side}Headers.add")) {
            if take_bool(&mut header, "append") == Some(true) {
                add.push(header)
            } else {
                set.push(header)
            }
        }
        let remove: Vec<Value> = take_list(&mut rest, &format!("modify.{side}Headers.remove"))
            .iter()
            .map(|header| header["name"].clone())
            .collect();
        if add.len() + set.len() + remove.len() > 0 {
            filters.push(json!({"type": name, format!("{side}HeaderModifier"): {"add": non_empty(add), "set": non_empty(set), "remove": non_empty(remove)}}));
        }
    }
    let backends = take_backends(&mut rest, "split", called)?;
    finish(&rest, "conf.http")?;
    Ok(json!({"matches": [found], "default": {"filters": non_empty(filters), "backendRefs": non_empty(backends)}}))
}

pub(crate) fn gateway_route(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let selectors = take_selectors(&mut rest, "selectors")?;
    let (kind, at) = if rest["conf"]["tcp"].is_object() {
        (Kind::MeshTCPRoute, "conf.tcp.rules")
    } else {
        (Kind::MeshHTTPRoute, "conf.http.rules")
    };
    let rules = take_list(&mut rest, at).into_iter().map(gateway_rule).collect::<Result<Vec<_>>>()?;
    let item = json!({"targetRef": {"kind": "Mesh"}, "hostnames": take(&mut rest, "conf.http.hostnames"), "rules": rules});
    finish(&rest, "")?;
    let mut targets = Vec::new();
    for one in conversion.all("MeshGateway") {
        let is_selected = |tags: &&Labels| gateway::selected(conversion, one, tags).is_ok_and(|all| !all.is_empty());
        targets.extend(
            selectors
                .iter()
                .filter(is_selected)
                .map(|tags| json!({"kind": "MeshGateway", "name": one.name, "tags": tags})),
        );
    }
    if targets.is_empty() {
        return Err("It selects no gateway of the input: add the MeshGateway with its instance, or write an HTTPRoute.".into());
    }
    targets
        .into_iter()
        .try_for_each(|target| policy::convert(conversion, old, kind, json!({"targetRef": target, "to": [item]})))
}

/// Renames the field `match` of a condition in a MeshGatewayRoute.
fn condition(mut rest: Value) -> Value {
    let types = [
        ("EXACT", "Exact"),
        ("PREFIX", "PathPrefix"),
        ("REGEX", "RegularExpression"),
        ("ABSENT", "Absent"),
        ("PRESENT", "Present"),
    ];
    if rest.is_object() {
        let written = take_text(&mut rest, "match").unwrap_or_else(|| "EXACT".into());
        rest["type"] = json!(
            types
                .iter()
                .find(|(old, _)| *old == written)
                .map_or(written.as_str(), |(_, new)| *new)
        );
    }
    trimmed(rest)
}

fn take_rewrite(rest: &mut Value, at: &str) -> Option<Value> {
    let full = take_text(rest, &format!("{at}.replaceFull")).map(|path| json!({"type": "ReplaceFullPath", "replaceFullPath": path}));
    full.or_else(|| {
        take_text(rest, &format!("{at}.replacePrefixMatch")).map(|path| json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": path}))
    })
}

fn gateway_rule(mut rest: Value) -> Result<Value> {
    let (mut matches, mut filters) = (Vec::new(), Vec::new());
    for mut one in take_list(&mut rest, "matches") {
        let [headers, query] =
            ["headers", "queryParameters"].map(|field| non_empty(take_list(&mut one, field).into_iter().map(condition).collect()));
        matches.push(json!({"path": condition(take(&mut one, "path")), "method": take(&mut one, "method"), "headers": headers, "queryParams": query}));
        finish(&one, "matches")?;
    }
    for mut one in take_list(&mut rest, "filters") {
        let (request, response) = (take(&mut one, "requestHeader"), take(&mut one, "responseHeader"));
        filters.push(if !request.is_null() {
            json!({"type": "RequestHeaderModifier", "requestHeaderModifier": request})
        } else if !response.is_null() {
            json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": response})
        } else if one["mirror"].is_object() {
            let backend = reference(&take_labels(&mut one, "mirror.backend.destination"));
            json!({"type": "RequestMirror", "requestMirror": {"backendRef": backend, "percentage": take_text(&mut one, "mirror.percentage")}})
        } else if one["redirect"].is_object() {
            let mut redirect = json!({"path": take_rewrite(&mut one, "redirect.path")});
            for field in ["scheme", "hostname", "port", "statusCode"] {
                redirect[field] = take(&mut one, &format!("redirect.{field}"));
            }
            json!({"type": "RequestRedirect", "requestRedirect": redirect})
        } else {
            json!({"type": "URLRewrite", "urlRewrite": {"path": take_rewrite(&mut one, "rewrite"), "hostToBackendHostname": take(&mut one, "rewrite.hostToBackendHostname")}})
        });
        finish(&one, "filters")?;
    }
    let backends = take_backends(&mut rest, "backends", &Labels::new())?;
    finish(&rest, "rules")?;
    Ok(json!({"matches": non_empty(matches), "default": {"filters": non_empty(filters), "backendRefs": non_empty(backends)}}))
}

/// Returns the backend in the Mesh's `section` that a policy names, without its name.
fn backend(conversion: &Conversion<'_>, mut rest: Value, section: &str, successor: Kind) -> Result<Value> {
    let mut all = conversion
        .all("Mesh")
        .first()
        .map(|mesh| mesh.spec[section].clone())
        .unwrap_or_default();
    let name = take_text(&mut rest, "conf.backend")
        .or_else(|| take_text(&mut all, "defaultBackend"))
        .unwrap_or_default();
    finish(&rest, "")?;
    let found = list(&all["backends"]).iter().find(|backend| backend["name"] == name).cloned();
    let mut found = found.ok_or_else(|| match (conversion.all("Mesh").is_empty(), name.is_empty()) {
        (true, _) => format!("Its backend is in the Mesh, which the input lacks: add that, or write a {successor}."),
        (_, true) => format!("It names no backend, and the Mesh has no `{section}.defaultBackend`: name one, or write a {successor}."),
        _ => format!("The converted Mesh lacks the backend {name} in `{section}`: add it, or write a {successor}."),
    })?;
    take(&mut found, "name");
    Ok(found)
}

pub(crate) fn traffic_log(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let (sources, destinations) = (take_selectors(&mut rest, "sources")?, take_selectors(&mut rest, "destinations")?);
    let mut backend = backend(conversion, rest, "logging", Kind::MeshAccessLog)?;
    if take_text(&mut backend, "type").as_deref() != Some("file") {
        return Err("Ursa sends no logs over TCP: write a MeshAccessLog with an `OpenTelemetry` or `File` backend.".into());
    }
    let format = take_text(&mut backend, "format").map(|plain| json!({"type": "Plain", "plain": plain.trim_end()}));
    let mut conf = json!({"backends": [{"type": "File", "file": {"path": take(&mut backend, "conf.path"), "format": format}}]});
    crate::fields::remove_nulls(&mut conf);
    finish(&backend, "logging.backends")?;
    let to: Vec<Value> = destinations
        .iter()
        .map(|tags| json!({"targetRef": reference(tags), "default": conf}))
        .collect();
    for_sources(conversion, old, Kind::MeshAccessLog, &sources, json!({"to": to}))
}

pub(crate) fn traffic_trace(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let selectors = take_selectors(&mut rest, "selectors")?;
    let mut rest = backend(conversion, rest, "tracing", Kind::MeshTrace)?;
    let backend = match take_text(&mut rest, "type").as_deref() {
        Some("zipkin") => {
            // Kuma sends the default format for this retired one.
            if rest["conf"]["apiVersion"] == "httpJsonV1" {
                take(&mut rest, "conf.apiVersion");
            }
            json!({"type": "Zipkin", "zipkin": take(&mut rest, "conf")})
        }
        Some("datadog") => {
            let [address, port] = ["conf.address", "conf.port"].map(|field| take_text(&mut rest, field).unwrap_or_default());
            json!({"type": "Datadog", "datadog": {"url": format!("http://{address}:{port}"), "splitService": take(&mut rest, "conf.splitService")}})
        }
        _ => return Err("Its backend is neither `zipkin` nor `datadog`: write a MeshTrace.".into()),
    };
    let sampling = take_text(&mut rest, "sampling").map(|share| json!({"overall": share}));
    finish(&rest, "tracing.backends")?;
    for_sources(
        conversion,
        old,
        Kind::MeshTrace,
        &selectors,
        json!({"default": {"backends": [backend], "sampling": sampling}}),
    )
}

pub(crate) fn proxy_template(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let selectors = take_selectors(&mut rest, "selectors")?;
    if take_list(&mut rest, "conf.imports") != ["default-proxy"] {
        return Err("Ursa always builds the whole configuration, so it must import exactly `default-proxy`.".into());
    }
    let mut all = Vec::new();
    for other in conversion.all(&old.kind) {
        all.extend(take_selectors(&mut other.spec.clone(), "selectors").unwrap_or_default());
    }
    let overlap = |a: &Labels, b: &Labels| a.iter().all(|(key, value)| b.get(key).is_none_or(|other| other == value));
    if selectors
        .iter()
        .any(|own| all.iter().filter(|other| overlap(own, other)).count() > 1)
    {
        return Err("Kuma applies one template to a proxy, and Ursa all patches: let only one selector match each proxy.".into());
    }
    let mut modifications = take_list(&mut rest, "conf.modifications");
    finish(&rest, "")?;
    let patches = modifications
        .iter_mut()
        .filter_map(Value::as_object_mut)
        .flat_map(|parts| parts.values_mut());
    for operation in patches.filter_map(|patch| patch.get_mut("operation")) {
        let (first, others) = text(operation).split_at_checked(1).unwrap_or_default();
        *operation = json!(first.to_uppercase() + others);
    }
    let default = (!modifications.is_empty()).then(|| json!({"appendModifications": modifications}));
    selectors.iter().try_for_each(|tags| {
        policy::convert(
            conversion,
            old,
            Kind::MeshProxyPatch,
            json!({"targetRef": reference(tags), "default": default}),
        )
    })
}
