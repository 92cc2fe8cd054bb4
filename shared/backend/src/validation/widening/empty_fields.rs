//! The table of the fields that limit a right or a scope, and mean "all" if they are empty. A template without a value leaves such a field
//! behind, and so does a list whose last item is commented out. To mean "all", a user leaves the field out.
//!
//! The canonical form drops most empty fields, so this reads the spec as it was written.

use serde_json::{Value, from_value};
use ursa_model::{
    Kind,
    kind::access_role::{AccessRoleRule, AccessVerb},
};

use self::Outcome::{Harmless, Refused, Warned};
use super::ScopeWidenings;

/// Maximum number of empty fields that are reported for one row of the table.
const MAX_REPORTED: usize = 20;

/// The effect of an empty field on a new write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Harmless,
    Warned,
    Refused,
}

/// A field that sets a limit. In its paths, `*` stands for each item of a list or a map.
struct LimitingField {
    /// The path of the object that `outcome` reads.
    object: &'static str,
    /// The path of the field in that object.
    field: &'static str,
    is_empty: fn(&Value) -> bool,
    /// What the empty field means.
    means: &'static str,
    /// Judges the empty field by the kind, and by the canonical form of `object`.
    outcome: fn(Kind, &Value) -> Outcome,
}

const fn row(object: &'static str, field: &'static str, means: &'static str, outcome: fn(Kind, &Value) -> Outcome) -> LimitingField {
    LimitingField {
        object,
        field,
        is_empty,
        means,
        outcome,
    }
}

impl LimitingField {
    const fn only_if(mut self, is_empty: fn(&Value) -> bool) -> Self {
        self.is_empty = is_empty;
        self
    }
}

const LACKS_LABEL: &str = "also every proxy that lacks the label";
const CONDITION: &str = "rules/*/when/*/targetRef";

const OF_ROLES: &[LimitingField] = &[
    row("rules/*", "types", "all kinds but the protected ones", |_, rule| {
        refused_for(rule, AccessRoleRule::writes)
    }),
    row("rules/*", "names", "all names", |_, rule| {
        refused_for(rule, |rule| rule.access.iter().any(|access| access.is_about_resources()))
    }),
    row("rules/*", "mesh", "every mesh, like '*'", |_, rule| {
        refused_for(rule, AccessRoleRule::can_name_mesh)
    }),
    row("rules/*", "when", "no condition", |_, rule| {
        refused_for(rule, |rule| {
            rule.writes() || rule.access.contains(&AccessVerb::GenerateDataplaneToken)
        })
    }),
    row("rules/*/when/*", "targetRef", "all proxies", |_, _| Refused),
    row("rules/*/when/*", "to", "all destinations", |_, _| Refused),
    row(CONDITION, "labels", "all proxies", refused_unless_mesh),
    row(CONDITION, "labels/*", "any value", refused_unless_mesh).only_if(Value::is_null),
    row(CONDITION, "labels/*", LACKS_LABEL, |_, _| Warned).only_if(|value| value == ""),
    row(CONDITION, "sectionName", "all ports", refused_unless_mesh),
    row("rules/*/when/*/to/targetRef", "labels/*", "any value", refused_unless_mesh).only_if(Value::is_null),
    row("rules/*/when/*/to/targetRef", "sectionName", "all ports", refused_unless_mesh),
];

const OF_POLICIES: &[LimitingField] = &[
    row("", "targetRef", "the whole mesh", by_effect),
    row("", "targetRef/labels", "all proxies", by_effect_unless_mesh),
    row("", "targetRef/labels/*", "any value", by_effect).only_if(Value::is_null),
    row("", "targetRef/labels/*", LACKS_LABEL, |_, _| Warned).only_if(|value| value == ""),
    row("", "targetRef/sectionName", "all ports", by_effect_unless_mesh),
    row("", "targetRef/proxyTypes", "sidecars and gateways", by_effect),
    row("to/*/targetRef", "labels/*", "any value", |_, _| Warned).only_if(Value::is_null),
    row("to/*/targetRef", "sectionName", "all ports", |_, target| {
        when(target["kind"] != "Mesh", Warned)
    }),
    row("to/*", "hostnames", "all hosts of the gateway", |_, item| {
        when(item["targetRef"]["kind"] == "MeshGateway", Warned)
    }),
    row("rules/*", "matches", "all callers", |kind, _| when(kind != Kind::MeshJWT, Warned)),
];

const OF_PERMISSIONS: &[LimitingField] = &[
    row("rules/*/default/allow/*", "*", "any", |_, _| Refused),
    row("rules/*/default/allow/*", "grpc/method", "all methods", |_, _| Refused),
    row("rules/*/default/allowWithShadowDeny/*", "*", "any", |_, _| Refused),
    row("rules/*/default/allowWithShadowDeny/*", "grpc/method", "all methods", |_, _| {
        Refused
    }),
    row("rules/*/default/deny/*", "*", "any", |_, _| Warned),
    row("rules/*/default", "externalAuth", "no external authorization", |_, _| Refused),
];

const REQUIREMENT: &str = "rules/*/default/requirements/*";

const OF_JWT: &[LimitingField] = &[
    row("rules/*/default", "providers", "no provider of its own", |_, _| Refused).only_if(Value::is_null),
    row("rules/*/default/providers/*", "claims", "any claims", |_, _| Refused),
    row("rules/*/default/providers/*", "claims/*", "any value", |_, _| Refused),
    row(REQUIREMENT, "providers", "all providers", |_, requirement| {
        when(requirement["token"] != "Ignored", Refused)
    }),
    row(REQUIREMENT, "matches", "all requests", refused_if_exempt),
    row(REQUIREMENT, "matches/*", "all requests", refused_if_exempt),
    row(REQUIREMENT, "matches/*/*", "any", refused_if_exempt),
    row(REQUIREMENT, "matches/*/headers/*", "any value of the header", refused_if_exempt)
        .only_if(|header| header["type"] == "Prefix" && header.get("value").is_some_and(is_empty)),
];

const OF_PASSTHROUGH: &[LimitingField] = &[row("default/appendMatch/*", "port", "every port", |_, _| Refused)];

const OF_EXTERNAL_SERVICES: &[LimitingField] = &[
    row("", "tls", "plain text", |_, _| Warned),
    row("tls", "enabled", "plain text", |_, _| Refused),
    row("tls", "verification/caCert", "the CAs of the system", |_, _| Refused),
];

const OF_PATCHES: &[LimitingField] = &[row("default/appendModifications/*/*", "match", "everything", |_, change| {
    when(change["operation"] == "Remove" || change["operation"] == "Patch", Warned)
})];

/// Finds the empty fields that widen a right or a scope. `written` is a valid spec as the user wrote it, and `at` is its path in the
/// document.
pub fn empty_fields(kind: Kind, written: &Value, at: &str) -> ScopeWidenings {
    let own = match kind {
        Kind::AccessRole => OF_ROLES,
        Kind::MeshTrafficPermission => OF_PERMISSIONS,
        Kind::MeshJWT => OF_JWT,
        Kind::MeshPassthrough => OF_PASSTHROUGH,
        Kind::MeshExternalService => OF_EXTERNAL_SERVICES,
        Kind::MeshProxyPatch => OF_PATCHES,
        _ => &[],
    };
    let shared = if kind.descriptor().policy.is_some() { OF_POLICIES } else { &[] };
    // Few documents have an empty field, so the others are not parsed again.
    let canonical = std::cell::LazyCell::new(|| (kind.descriptor().canonical)(written.clone()).unwrap_or_default());
    let document = SpecPart {
        value: written,
        path: at.to_owned(),
        pointer: String::new(),
    };
    let mut found = ScopeWidenings::default();
    for row in shared.iter().chain(own) {
        let mut room = MAX_REPORTED;
        for object in document.select(row.object) {
            let mut fields = object.select(row.field);
            fields.retain(|field| (row.is_empty)(field.value));
            if fields.is_empty() {
                continue;
            }
            let outcome = (row.outcome)(kind, canonical.pointer(&object.pointer).unwrap_or(object.value));
            for field in fields.into_iter().filter(|_| outcome != Harmless).take(room) {
                let reason = format!("is empty, which means {}: write a value, or leave the field out", row.means);
                found.add(outcome == Refused, field.path, reason);
                room -= 1;
            }
        }
    }
    found
}

/// A value in a written spec.
#[derive(Clone)]
struct SpecPart<'a> {
    value: &'a Value,
    /// The path for messages.
    path: String,
    /// The JSON pointer to the same value in the canonical spec.
    pointer: String,
}

impl SpecPart<'_> {
    /// Returns the values at a path below this one.
    fn select(&self, path: &str) -> Vec<Self> {
        let descend = |parts: Vec<Self>, step: &str| parts.iter().flat_map(|part| part.children(step)).collect();
        path.split_terminator('/').fold(vec![self.clone()], descend)
    }

    fn children(&self, step: &str) -> Vec<Self> {
        let child = |value, path: String, key: &str| Self {
            value,
            path: path.trim_start_matches('.').to_owned(),
            pointer: format!("{}/{key}", self.pointer),
        };
        match self.value {
            Value::Array(items) if step == "*" => {
                let item = |(n, item): (usize, _)| child(item, format!("{}[{n}]", self.path), &n.to_string());
                items.iter().enumerate().map(item).collect()
            }
            Value::Object(fields) => {
                // The JSON form of protobuf allows `target_ref` for `targetRef`.
                let is_meant = |key: &str| step == "*" || key == step || key.replace('_', "").eq_ignore_ascii_case(step);
                let meant = fields.iter().filter(|(key, _)| is_meant(key));
                meant
                    .map(|(key, value)| child(value, format!("{}.{key}", self.path), if step == "*" { key } else { step }))
                    .collect()
            }
            _ => Vec::new(),
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

fn when(condition: bool, outcome: Outcome) -> Outcome {
    if condition { outcome } else { Harmless }
}

/// Refuses an empty field of a role's rule if the field `limits` that rule.
fn refused_for(rule: &Value, limits: fn(&AccessRoleRule) -> bool) -> Outcome {
    when(
        from_value::<AccessRoleRule>(rule.clone()).ok().is_none_or(|rule| limits(&rule)),
        Refused,
    )
}

fn refused_unless_mesh(_: Kind, target: &Value) -> Outcome {
    when(target["kind"] != "Mesh", Refused)
}

fn refused_if_exempt(_: Kind, requirement: &Value) -> Outcome {
    when(is_exempt(requirement), Refused)
}

/// Whether a requirement of a MeshJWT lets requests without a token pass.
fn is_exempt(requirement: &Value) -> bool {
    requirement["token"] == "Optional" || requirement["token"] == "Ignored"
}

/// Refuses a wider target for a policy that lets callers in or calls out. Any other policy gets a warning.
fn by_effect(kind: Kind, spec: &Value) -> Outcome {
    let has = |conf: &Value, field: &str| !is_empty(&conf[field]);
    let opens = |conf: &Value| match kind {
        Kind::MeshTrafficPermission => has(conf, "allow") || has(conf, "allowWithShadowDeny"),
        Kind::MeshTLS => conf["mode"] == "Permissive",
        Kind::MeshJWT => {
            conf["providers"].as_array().is_some_and(Vec::is_empty) || conf["requirements"].as_array().into_iter().flatten().any(is_exempt)
        }
        Kind::MeshPassthrough => conf["passthroughMode"] == "All" || has(conf, "appendMatch"),
        _ => false,
    };
    let mut parts = spec["rules"].as_array().into_iter().flatten().chain([spec]);
    if parts.any(|part| opens(&part["default"])) {
        Refused
    } else {
        Warned
    }
}

fn by_effect_unless_mesh(kind: Kind, spec: &Value) -> Outcome {
    when(spec["targetRef"]["kind"] != "Mesh", by_effect(kind, spec))
}
