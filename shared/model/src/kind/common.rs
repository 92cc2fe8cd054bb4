//! Types that several kinds share: target references, backend references, caller matches and data sources. Source: Kuma, `api/common/v1alpha1`; validation:
//! `pkg/core/resources/apis/mesh/validators.go`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Kind;
use crate::{
    labels::{self, Labels},
    validate::{FieldViolations, one_of},
};

/// An extension point for programs built on Kuma. Its effect in Ursa depends on the resource kind that contains it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KumaExtension {
    /// The name of the extension.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The extension's own configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Value>,
}

/// Kinds a target reference may name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TargetKind {
    #[default]
    Mesh,
    Dataplane,
    MeshService,
    MeshExternalService,
    MeshMultiZoneService,
    MeshHTTPRoute,
    MeshGateway,
    /// One of a MeshGateway's `backends`.
    GatewayBackend,
}

impl TargetKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mesh => "Mesh",
            Self::Dataplane => "Dataplane",
            Self::MeshService => "MeshService",
            Self::MeshExternalService => "MeshExternalService",
            Self::MeshMultiZoneService => "MeshMultiZoneService",
            Self::MeshHTTPRoute => "MeshHTTPRoute",
            Self::MeshGateway => "MeshGateway",
            Self::GatewayBackend => "GatewayBackend",
        }
    }

    /// The resource kind that this target kind names. `None` if Ursa has no such kind.
    pub fn kind(self) -> Option<Kind> {
        self.as_str().parse().ok()
    }
}

/// Formats a label selector for messages. If it selects only by display name, the result is like `MeshService backend`. Otherwise the
/// result has the kind and all labels.
pub fn selected(kind: &str, wanted: &Labels) -> String {
    match wanted.get(labels::DISPLAY_NAME) {
        Some(name) if wanted.len() == 1 => format!("{kind} {name}"),
        _ => {
            let all: Vec<String> = wanted.iter().map(|(label, value)| format!("{label}: {value}")).collect();
            format!("{kind} ({})", all.join(", "))
        }
    }
}

/// Maximum number of items of `to`, `from` or `rules` in a policy.
pub const MAX_ITEMS: usize = 1024;

/// The target kinds by which a policy names the destinations of outbound calls.
pub const DESTINATIONS: [TargetKind; 4] = [
    TargetKind::Mesh,
    TargetKind::MeshService,
    TargetKind::MeshExternalService,
    TargetKind::MeshMultiZoneService,
];

/// The kinds of [`DESTINATIONS`] plus MeshHTTPRoute, for policies that can target a single route.
pub const DESTINATIONS_AND_ROUTES: [TargetKind; 5] = [
    TargetKind::Mesh,
    TargetKind::MeshService,
    TargetKind::MeshExternalService,
    TargetKind::MeshMultiZoneService,
    TargetKind::MeshHTTPRoute,
];

/// The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetRef {
    /// The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to`
    /// selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.
    pub kind: TargetKind,
    /// Selects the resources that have all these labels. The label `kuma.io/display-name` selects by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The name of one port or listener. Absent means all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2 writes this field, for a gateway policy of its default mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxy_types: Vec<ProxyType>,
}

/// Whether a proxy is the sidecar of a workload or a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyType {
    Sidecar,
    Gateway,
}

/// An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with
/// `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetItem<C> {
    /// The destinations that the settings apply to. `kind: Mesh` means all traffic.
    pub target_ref: TargetRef,
    /// The settings for this traffic. A more specific policy overrides them field by field.
    #[serde(default)]
    pub default: C,
}

/// Validates a target reference. Its kind must be one of `allowed`, and it may have a `sectionName` only if `section` is true.
pub fn validate_target_ref(at: &str, target: &TargetRef, allowed: &[TargetKind], section: bool, out: &mut FieldViolations) {
    let kind = format!("{at}.kind");
    let allowed_here = || one_of(allowed.iter().map(|kind| kind.as_str()));
    // The parser has already rejected the target's kind, but it did not know which kinds are allowed here. Replace the parser's message
    // with one that lists the allowed kinds.
    if let Some(unread) = out.unread_at(&kind) {
        unread.reason = allowed_here();
        return;
    }
    if !allowed.contains(&target.kind) {
        out.add(kind, allowed_here());
        return;
    }
    let has_section = target.section_name.as_deref().is_some_and(|s| !s.is_empty());
    match target.kind {
        TargetKind::Mesh => {
            if target.labels.as_ref().is_some_and(|l| !l.is_empty()) {
                out.add(format!("{at}.labels"), "must not be set with kind Mesh");
            }
            if has_section {
                out.add(format!("{at}.sectionName"), "must not be set with kind Mesh");
            }
        }
        TargetKind::Dataplane => {
            if has_section && !section {
                out.add(format!("{at}.sectionName"), "must not be set here");
            }
        }
        TargetKind::GatewayBackend => {
            if !has_section {
                out.add(format!("{at}.sectionName"), "must be the name of one of the MeshGateway's backends");
            }
        }
        TargetKind::MeshService
        | TargetKind::MeshMultiZoneService
        | TargetKind::MeshExternalService
        | TargetKind::MeshHTTPRoute
        | TargetKind::MeshGateway => {
            if target.labels.as_ref().is_none_or(Labels::is_empty) {
                out.add(format!("{at}.labels"), format!("must be set with kind {}", target.kind.as_str()));
            }
            if has_section && matches!(target.kind, TargetKind::MeshExternalService | TargetKind::MeshHTTPRoute) {
                out.add(
                    format!("{at}.sectionName"),
                    format!("must not be set with kind {}", target.kind.as_str()),
                );
            }
        }
    }
    if let Some(labels) = &target.labels {
        let mut found = FieldViolations::default();
        crate::labels::validate(labels, &mut found);
        out.0.extend(found.0.into_iter().map(|mut v| {
            v.field = format!("{at}.{}", v.field);
            v
        }));
    }
}

/// Validates the items of a policy's `to` or `from`. Each must target one of `kinds`; `conf` validates its configuration.
pub fn validate_items<C>(
    field: &str,
    items: &[TargetItem<C>],
    kinds: &[TargetKind],
    out: &mut FieldViolations,
    conf: impl Fn(&TargetItem<C>, &str, &mut FieldViolations),
) {
    validate_len(field, items, MAX_ITEMS, out);
    for (i, item) in items.iter().enumerate() {
        validate_target_ref(&format!("{field}[{i}].targetRef"), &item.target_ref, kinds, false, out);
        conf(item, &format!("{field}[{i}].default"), out);
    }
}

/// Checks that a port is in 1..=65535.
pub fn validate_port(at: &str, port: u32, out: &mut FieldViolations) {
    if port == 0 || port > 65_535 {
        out.add(at, "port must be in the range [1, 65535]");
    }
}

/// Limits the length of a list that a user writes, so that one resource cannot make every proxy's configuration huge.
pub fn validate_len<T>(at: &str, list: &[T], max: usize, out: &mut FieldViolations) {
    if list.len() > max {
        out.add(at, format!("must have at most {max} items"));
    }
}

/// A secret value and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecureDataSource {
    /// Where the value comes from. Set the corresponding field too.
    #[serde(rename = "type")]
    pub kind: DataSourceKind,
    /// Reads the value from a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<FileSource>,
    /// Reads the value from a Secret of the same mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Reads the value from an environment variable of the zone control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env_var: Option<EnvSource>,
    /// Holds the value itself. Everybody who may read the resource sees it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub insecure_inline: Option<InlineSource>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataSourceKind {
    File,
    Secret,
    EnvVar,
    InsecureInline,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSource {
    /// The file's path on the machine of each zone control plane.
    pub path: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRef {
    /// Must be `Secret`.
    pub kind: String,
    /// The name of the Secret.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvSource {
    /// The name of the environment variable.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineSource {
    /// The value, as plain text.
    pub value: String,
}

impl SecureDataSource {
    /// The name of the Secret, if the source is one.
    pub fn secret_name(&self) -> Option<&str> {
        let reference = self.secret_ref.as_ref().filter(|_| self.kind == DataSourceKind::Secret);
        reference.map(|reference| reference.name.as_str())
    }

    /// Requires a Secret as the source. Use it for keys: an inline value would be visible to everyone who reads the resource.
    pub fn validate_secret(&self, at: &str, out: &mut FieldViolations) {
        match self.kind {
            DataSourceKind::Secret => self.validate(at, out),
            _ => out.add(
                format!("{at}.type"),
                "must be Secret: store the value in a Secret, and name it in secretRef",
            ),
        }
    }

    pub fn validate(&self, at: &str, out: &mut FieldViolations) {
        match self.kind {
            DataSourceKind::File => match &self.file {
                Some(f) if f.path.starts_with('/') && !f.path.split('/').any(|p| p == "..") => {}
                _ => out.add(format!("{at}.file.path"), "must be an absolute path without '..'"),
            },
            DataSourceKind::Secret => match &self.secret_ref {
                Some(r) if r.kind == "Secret" && !r.name.is_empty() => {}
                _ => out.add(format!("{at}.secretRef"), "must name a Secret"),
            },
            DataSourceKind::EnvVar => match &self.env_var {
                Some(e) if !e.name.is_empty() => {}
                _ => out.add(format!("{at}.envVar.name"), "must be set"),
            },
            DataSourceKind::InsecureInline => match &self.insecure_inline {
                Some(i) if !i.value.is_empty() => {}
                _ => out.add(format!("{at}.insecureInline.value"), "must be set"),
            },
        }
    }
}
