//! What a rule of an HTTPRoute is in a MeshHTTPRoute: most fields have the same names in both.

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::kind::mesh_http_route::UNRESOLVED;
use ursa_model::labels;

use super::{
    KUMA, Referrer, Why,
    services::{Named, Services},
};

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Rule {
    pub(crate) matches: Vec<Value>,
    filters: Vec<Value>,
    backend_refs: Vec<Value>,
    pub(crate) timeouts: Option<Value>,
    pub(crate) retry: Option<Value>,
    pub(crate) session_persistence: Option<Value>,
}

/// A rule in the words of a MeshHTTPRoute, and the first reference in it that leads nowhere.
pub(crate) struct Read {
    pub(crate) rule: Value,
    pub(crate) missing: Option<Why>,
}

impl Rule {
    /// `backend` says where a reference leads. One that leads nowhere stays, as the Gateway API wants it: its share of the requests fails.
    pub(crate) fn read(&self, mut backend: impl FnMut(&Named) -> Result<Value, Why>) -> Result<Read, Why> {
        let mut missing = None;
        let mut refer = |reference: &Value| {
            let named = Named::deserialize(reference).unwrap_or_default();
            backend(&named).unwrap_or_else(|why| {
                let to = nowhere(why.0, &named.name);
                missing.get_or_insert(why);
                to
            })
        };
        let mut filters = Vec::new();
        for filter in &self.filters {
            filters.push(filter_of(filter, &mut refer)?);
        }
        let mut backends = Vec::new();
        for reference in &self.backend_refs {
            if reference["filters"].as_array().is_some_and(|filters| !filters.is_empty()) {
                return Err(unsupported("filters of a backendRef are not supported: put them into the rule"));
            }
            let mut to = refer(reference);
            to["weight"] = reference.get("weight").cloned().unwrap_or_else(|| json!(1));
            backends.push(to);
        }
        let mut matches: Vec<Value> = self.matches.iter().map(match_of).collect();
        if matches.is_empty() {
            matches.push(match_of(&json!({})));
        }
        let mut conf = json!({});
        if !filters.is_empty() {
            conf["filters"] = filters.into();
        }
        if !backends.is_empty() {
            conf["backendRefs"] = backends.into();
        }
        Ok(Read {
            rule: json!({"matches": matches, "default": conf}),
            missing,
        })
    }
}

/// Finds the backends of a route in the mesh.
pub(crate) struct Reader<'a> {
    pub(crate) route: Referrer<'a>,
    pub(crate) services: &'a Services<'a>,
}

impl Reader<'_> {
    /// A Service or MeshService as a backend of a MeshHTTPRoute.
    pub(crate) fn backend(&self, named: &Named) -> Result<Value, Why> {
        let namespace = named.namespace.as_deref().unwrap_or(self.route.namespace);
        let called = format!("{} {namespace}/{}", named.kind.as_deref().unwrap_or("Service"), named.name);
        let is_known = named.group.as_deref().unwrap_or_default().is_empty() && named.is_service() || named.is(KUMA, "MeshService");
        if !is_known {
            return Err(Why("InvalidKind", format!("{called} is neither a Service nor a MeshService")));
        }
        self.route.may_refer(named, "Service")?;
        let not_found = |why: String| Why("BackendNotFound", format!("{called} {why}"));
        let service = self.services.find(namespace, named);
        let service =
            service.ok_or_else(|| not_found("is not in the mesh: it does not exist, or no Pod behind it has a sidecar".into()))?;
        let mut to = json!({"kind": "MeshService", "labels": service.labels()});
        if let Some(port) = named.port {
            let section = service.sections(Some(port), None).pop();
            to["sectionName"] = section.ok_or_else(|| not_found(format!("has no port {port}")))?.into();
        }
        Ok(to)
    }
}

/// A backend that is no service, for a reason.
pub(crate) fn nowhere(reason: &str, name: &str) -> Value {
    let name = if labels::is_label_value(name) { name } else { "unknown" };
    json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: name, UNRESOLVED: reason}})
}

fn unsupported(why: &str) -> Why {
    Why("UnsupportedValue", why.to_owned())
}

/// Fills in what the Gateway API's schema does, too.
fn or(value: &mut Value, field: &str, default: &str) {
    if value[field].is_null() {
        value[field] = default.into();
    }
}

/// Names of headers are lower case in a MeshHTTPRoute.
fn lower_name(value: &mut Value) {
    if let Some(name) = value["name"].as_str().map(str::to_ascii_lowercase) {
        value["name"] = name.into();
    }
}

fn parts<'a>(value: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// A match has the same fields in both.
fn match_of(given: &Value) -> Value {
    let mut out = given.clone();
    if out["path"].is_null() {
        out["path"] = json!({});
    }
    let path = &mut out["path"];
    or(path, "type", "PathPrefix");
    or(path, "value", "/");
    // `/abc/` stands for the same as `/abc`.
    if path["type"] == "PathPrefix"
        && let Some(short) = path["value"]
            .as_str()
            .and_then(|value| value.strip_suffix('/'))
            .filter(|value| !value.is_empty())
    {
        path["value"] = short.to_owned().into();
    }
    for header in parts(&mut out, "headers") {
        or(header, "type", "Exact");
        lower_name(header);
    }
    for parameter in parts(&mut out, "queryParams") {
        or(parameter, "type", "Exact");
    }
    out
}

/// A filter has nearly the same fields in both.
fn filter_of(given: &Value, refer: &mut impl FnMut(&Value) -> Value) -> Result<Value, Why> {
    let kind = given["type"].as_str().unwrap_or_default();
    let field = match kind {
        "RequestHeaderModifier" => "requestHeaderModifier",
        "ResponseHeaderModifier" => "responseHeaderModifier",
        "RequestRedirect" => "requestRedirect",
        "URLRewrite" => "urlRewrite",
        "RequestMirror" => "requestMirror",
        "CORS" => "cors",
        other => return Err(unsupported(&format!("a filter of type {other} is not supported"))),
    };
    let mut of_kind = given[field].clone();
    match kind {
        "RequestRedirect" => {
            // Without a port it is the scheme's, and not that of the request.
            let port = match of_kind["scheme"].as_str() {
                Some("http") => Some(80),
                Some("https") => Some(443),
                _ => None,
            };
            if let Some(port) = port.filter(|_| of_kind["port"].is_null()) {
                of_kind["port"] = port.into();
            }
        }
        "RequestMirror" => {
            let mut mirror = json!({"backendRef": refer(&of_kind["backendRef"])});
            let fraction = &of_kind["fraction"];
            let share = match (of_kind["percent"].as_u64(), fraction["numerator"].as_f64()) {
                (Some(percent), _) => Some(json!(percent)),
                (None, Some(part)) => Some(json!(
                    (part * 100.0 / fraction["denominator"].as_f64().unwrap_or(100.0)).to_string()
                )),
                _ => None,
            };
            if let Some(share) = share {
                mirror["percentage"] = share;
            }
            of_kind = mirror;
        }
        _ => {
            for list in ["set", "add"] {
                parts(&mut of_kind, list).for_each(lower_name);
            }
            for name in parts(&mut of_kind, "remove") {
                if let Some(lower) = name.as_str().map(str::to_ascii_lowercase) {
                    *name = lower.into();
                }
            }
        }
    }
    Ok(json!({"type": kind, field: of_kind}))
}

/// What a MeshHTTPRoute cannot say.
pub(crate) fn without_effect(rules: &[Rule]) -> String {
    let said = [
        ("timeouts", rules.iter().any(|rule| rule.timeouts.is_some()), "a MeshTimeout"),
        ("retry", rules.iter().any(|rule| rule.retry.is_some()), "a MeshRetry"),
        (
            "sessionPersistence",
            rules.iter().any(|rule| rule.session_persistence.is_some()),
            "a MeshLoadBalancingStrategy",
        ),
    ];
    let said = said.into_iter().filter(|(_, is_said, _)| *is_said);
    let texts: Vec<String> = said
        .map(|(field, _, instead)| format!("{field} has no effect here, write {instead}"))
        .collect();
    texts.join("; ")
}
