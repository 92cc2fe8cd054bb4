//! AccessRole and AccessRoleBinding: the permissions of users who are not administrators. Anything that no role allows is denied.
//!
//! The schema follows Kong Mesh (<https://developer.konghq.com/mesh/rbac/>), without its selectors for Kuma 2 policies. Ursa adds `READ`, `TAP` and the
//! `VIEW_` accesses. It also requires rules to name secrets and roles explicitly, because a user who may change them can become an administrator.
//! Each control plane has its own roles; they are not synced.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Kind, KindScope, ResourceSpec,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
};
use crate::{
    labels::{LISTENER_ZONE_EGRESS, LISTENER_ZONE_INGRESS, WORKLOAD},
    resource::ResourceKey,
    validate::FieldViolations,
};

/// Maximum number of rules, and of items in each of their lists.
const MAX_ITEMS: usize = 256;
/// The value of a rule's `mesh` that matches every mesh.
const EVERY_MESH: &str = "*";
/// The item of a rule's `types` that matches every kind except the admin-only ones.
pub const EVERY_TYPE: &str = "*";
/// The tags that let a token's proxy be the ingress and the egress of its zone. Only a rule that names them gives them.
pub const ZONE_PROXY_TAGS: [&str; 2] = [LISTENER_ZONE_INGRESS, LISTENER_ZONE_EGRESS];

/// A set of permissions for the REST API. An AccessRoleBinding gives it to users and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRole {
    /// The permissions. Anything that no rule allows is denied.
    #[serde(default)]
    pub rules: Vec<AccessRoleRule>,
}

/// Allows each listed `access` to the resources that match all other fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRoleRule {
    /// Resource kinds. `*` or absent means all kinds except the admin-only ones, such as secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The resource names that the rule applies to. Absent means all names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Restricts the rule to the resources in this mesh. `*` means any mesh.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// The actions that the rule allows.
    pub access: Vec<AccessVerb>,
    /// Conditions, of which at least one must be met. Absent means no condition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<AccessCondition>,
}

/// An operation that a role can allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AccessVerb {
    Create,
    Update,
    Delete,
    /// Read resources of kinds that are not readable by everyone.
    Read,
    GenerateDataplaneToken,
    GenerateUserToken,
    GenerateZoneToken,
    /// Kong Mesh's older name for `GenerateZoneToken`.
    GenerateZoneCpToken,
    /// Full access to a running proxy: its configuration, statistics, clusters and log level.
    ViewConfigDump,
    /// The statistics of a running proxy.
    ViewStats,
    /// The clusters of a running proxy.
    ViewClusters,
    /// The configuration of the control plane.
    ViewControlPlaneMetadata,
    /// The single calls to a service, with their paths.
    Tap,
}

impl AccessVerb {
    const WRITES: [Self; 3] = [Self::Create, Self::Update, Self::Delete];

    /// Whether the access is to resources, which a rule can limit by their kinds, names and mesh.
    pub fn is_about_resources(self) -> bool {
        use AccessVerb::{GenerateDataplaneToken, GenerateUserToken, GenerateZoneToken, ViewControlPlaneMetadata};
        !matches!(
            self.canonical(),
            GenerateDataplaneToken | GenerateUserToken | GenerateZoneToken | ViewControlPlaneMetadata
        )
    }

    /// Maps an alias to the current name.
    fn canonical(self) -> Self {
        match self {
            Self::GenerateZoneCpToken => Self::GenerateZoneToken,
            other => other,
        }
    }
}

/// A condition on the content of a policy, or on a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AccessCondition {
    /// The policy must select these proxies, or a subset of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The policy must configure only traffic to these destinations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<AccessDestination>,
    /// The dataplane token must have these tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dp_token: Option<TokenCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AccessDestination {
    /// The destinations that the policy may name in `to`.
    pub target_ref: TargetRef,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCondition {
    /// The tags that the token must have.
    #[serde(default)]
    pub tags: Vec<TokenTag>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTag {
    /// The tag's name. `kuma.io/workload` stands for the token's workload.
    pub name: String,
    /// The tag's value.
    pub value: String,
}

/// Gives AccessRoles to users and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRoleBinding {
    /// The users and groups that get the roles.
    #[serde(default)]
    pub subjects: Vec<BindingSubject>,
    /// Names of AccessRoles.
    #[serde(default)]
    pub roles: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingSubject {
    /// Whether `name` is a user or a group.
    #[serde(rename = "type")]
    pub kind: SubjectKind,
    /// The name of the user or group, as in the user's token.
    pub name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubjectKind {
    #[default]
    User,
    Group,
}

/// An operation that a user requests.
#[derive(Clone, Debug)]
pub enum RequestedAction<'a> {
    /// An operation on a resource. If `specs` is empty, only the kind, mesh and name are checked, and not the content.
    Resource {
        access: AccessVerb,
        kind: Kind,
        /// The resource's mesh. Empty means all meshes, or that the kind has no mesh.
        mesh: &'a str,
        /// The resource's name. Empty means all names.
        name: &'a str,
        /// The resource's spec before and after the operation.
        specs: &'a [&'a Value],
    },
    /// Generating a dataplane token with these tags.
    DataplaneToken {
        mesh: &'a str,
        tags: &'a [(String, Vec<String>)],
        /// The names of the tags that give the proxy an identity or a role. A condition must name them. Other tags only narrow the token.
        granting: &'a [&'a str],
    },
    /// An operation that concerns no resource.
    Other(AccessVerb),
}

impl<'a> RequestedAction<'a> {
    /// Builds the action of ending or silencing the alarms of a service. A rule with a condition on policies does not allow it.
    pub fn on_alarms(mesh: &'a str, name: &'a str) -> Self {
        Self::Resource {
            access: AccessVerb::Update,
            kind: Kind::MeshService,
            mesh,
            name,
            specs: &[&Value::Null],
        }
    }

    pub fn on(access: AccessVerb, key: &'a ResourceKey, specs: &'a [&'a Value]) -> Self {
        Self::Resource {
            access,
            kind: key.kind(),
            mesh: key.mesh(),
            name: key.name(),
            specs,
        }
    }
}

impl AccessRoleBinding {
    pub fn is_about(&self, user: &str, groups: &[String]) -> bool {
        self.subjects.iter().any(|subject| match subject.kind {
            SubjectKind::User => subject.name == user,
            SubjectKind::Group => groups.contains(&subject.name),
        })
    }
}

impl AccessRole {
    pub fn allows(&self, action: &RequestedAction<'_>) -> bool {
        self.rules.iter().any(|rule| rule.allows(action))
    }

    /// Whether the role may issue a dataplane token with this granting tag, together with whatever other tags its rule requires.
    pub fn grants_tag(&self, mesh: &str, name: &str, value: &str) -> bool {
        self.rules.iter().filter(|rule| rule.issues_tokens(mesh)).any(|rule| {
            let mut named = rule.token_conditions().flat_map(|condition| &condition.tags);
            named.any(|tag| tag.name == name && tag.value == value) || (rule.when.is_empty() && !ZONE_PROXY_TAGS.contains(&name))
        })
    }
}

impl AccessRoleRule {
    /// Whether the rule lets its users create, update or delete resources.
    pub fn writes(&self) -> bool {
        self.access.iter().any(|access| AccessVerb::WRITES.contains(access))
    }

    /// Whether a `mesh` would be valid in this rule, and would limit it.
    pub fn can_name_mesh(&self) -> bool {
        let is_global = |name: &String| name.parse::<Kind>().is_ok_and(|kind| kind.descriptor().scope == KindScope::Global);
        let is_in_mesh = |access: &AccessVerb| access.is_about_resources() || *access == AccessVerb::GenerateDataplaneToken;
        self.access.iter().any(is_in_mesh) && !self.types.iter().any(is_global)
    }

    fn issues_tokens(&self, mesh: &str) -> bool {
        self.access.contains(&AccessVerb::GenerateDataplaneToken) && [mesh, EVERY_MESH, ""].contains(&self.mesh.as_str())
    }

    fn token_conditions(&self) -> impl Iterator<Item = &TokenCondition> {
        self.when.iter().filter_map(|condition| condition.dp_token.as_ref())
    }

    fn allows(&self, action: &RequestedAction<'_>) -> bool {
        let gives = |access: AccessVerb| self.access.iter().any(|given| given.canonical() == access.canonical());
        let has = |list: &[String], wanted: &str| list.iter().any(|item| item == wanted);
        match *action {
            RequestedAction::Resource {
                access,
                kind,
                mesh,
                name,
                specs,
            } => {
                let has_every_type = self.types.is_empty() || has(&self.types, EVERY_TYPE);
                let typed = has(&self.types, kind.name()) || (has_every_type && !kind.descriptor().admin_only);
                let here = match (kind.descriptor().scope, self.mesh.as_str()) {
                    (_, "") | (KindScope::Mesh, EVERY_MESH) => true,
                    (KindScope::Mesh, wanted) => wanted == mesh,
                    (KindScope::Global, _) => false,
                };
                let named = self.names.is_empty() || has(&self.names, name);
                let fits = |spec: &&Value| self.when.is_empty() || kind.descriptor().policy.is_some() && fits(&self.when, spec);
                gives(access) && typed && here && named && specs.iter().all(fits)
            }
            RequestedAction::DataplaneToken { mesh, tags, granting } => {
                let names_all = |wanted: &TokenCondition| granting.iter().all(|name| wanted.tags.iter().any(|tag| tag.name == *name));
                let is_free = self.when.is_empty() && !granting.iter().any(|name| ZONE_PROXY_TAGS.contains(name));
                self.issues_tokens(mesh) && (is_free || self.token_conditions().any(|wanted| wanted.fits(tags) && names_all(wanted)))
            }
            RequestedAction::Other(access) => gives(access) && self.mesh.is_empty() && self.when.is_empty(),
        }
    }
}

impl TokenCondition {
    /// Whether the token has the required tags. A token is valid for each value of a tag, so all values must match.
    fn fits(&self, tags: &[(String, Vec<String>)]) -> bool {
        let has = |wanted: &TokenTag| {
            let of_name: Vec<_> = tags.iter().filter(|(name, _)| *name == wanted.name).collect();
            !of_name.is_empty()
                && of_name
                    .iter()
                    .all(|(_, values)| values.iter().all(|value| *value == wanted.value) && !values.is_empty())
        };
        !self.tags.is_empty() && self.tags.iter().all(has)
    }
}

/// The tags of a dataplane token, with its workload as one of them.
pub fn token_tags(workload: &str, tags: impl IntoIterator<Item = (String, Vec<String>)>) -> Vec<(String, Vec<String>)> {
    let workload = (!workload.is_empty()).then(|| (WORKLOAD.to_owned(), vec![workload.to_owned()]));
    tags.into_iter().chain(workload).collect()
}

/// Whether every part of a policy (each `to` item, and the rest of the spec) meets one of the conditions in `when`. A condition that has
/// `to` can be met only by `to` items that target the condition's destinations.
fn fits(when: &[AccessCondition], policy: &Value) -> bool {
    let target = |at: &Value| {
        at.get("targetRef")
            .and_then(|target| TargetRef::deserialize(target).ok())
            .unwrap_or_default()
    };
    let selected = target(policy);
    let destinations: Vec<TargetRef> = policy["to"].as_array().into_iter().flatten().map(target).collect();
    let says = |part: &str| {
        policy
            .get(part)
            .is_some_and(|part| !part.is_null() && part.as_array().is_none_or(|items| !items.is_empty()))
    };
    let other = destinations.is_empty() || ["from", "rules", "default"].into_iter().any(says);
    let fits = |destination: Option<&TargetRef>| {
        when.iter().filter(|condition| condition.dp_token.is_none()).any(|condition| {
            let of_target = condition.target_ref.as_ref().is_none_or(|wanted| is_within(&selected, wanted));
            let of_destination = |wanted: &AccessDestination| destination.is_some_and(|there| is_within(there, &wanted.target_ref));
            of_target && condition.to.as_ref().is_none_or(of_destination)
        })
    };
    destinations.iter().all(|destination| fits(Some(destination))) && (!other || fits(None))
}

/// Whether `target` selects a subset of what `wanted` selects.
fn is_within(target: &TargetRef, wanted: &TargetRef) -> bool {
    let labels = target.labels.clone().unwrap_or_default();
    let has_labels = |wanted: &crate::Labels| wanted.iter().all(|(label, value)| labels.get(label) == Some(value));
    target.kind == wanted.kind
        && wanted.labels.as_ref().is_none_or(has_labels)
        && (wanted.section_name.is_none() || wanted.section_name == target.section_name)
}

impl ResourceSpec for AccessRole {
    fn validate(&self, out: &mut FieldViolations) {
        if self.rules.is_empty() {
            out.add("rules", "cannot be empty");
        }
        validate_len("rules", &self.rules, MAX_ITEMS, out);
        for (n, rule) in self.rules.iter().enumerate() {
            rule.validate(&format!("rules[{n}]"), out);
        }
    }
}

impl AccessRoleRule {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.access.is_empty() {
            out.add(format!("{at}.access"), "cannot be empty");
        }
        validate_len(&format!("{at}.types"), &self.types, MAX_ITEMS, out);
        validate_len(&format!("{at}.names"), &self.names, MAX_ITEMS, out);
        validate_len(&format!("{at}.when"), &self.when, MAX_ITEMS, out);
        let in_mesh = !self.mesh.is_empty();
        for (n, name) in self.types.iter().enumerate().filter(|(_, name)| *name != EVERY_TYPE) {
            let kind = name.parse::<Kind>().ok().filter(|kind| !kind.descriptor().internal);
            match kind.map(|kind| kind.descriptor().scope) {
                None => out.add(
                    format!("{at}.types[{n}]"),
                    format!("there is no type {name:?}; GET /_resources lists all"),
                ),
                Some(KindScope::Global) if in_mesh => out.add(format!("{at}.mesh"), format!("must not be set: a {name} lives in no mesh")),
                Some(_) => {}
            }
        }
        for (n, condition) in self.when.iter().enumerate() {
            condition.validate(&format!("{at}.when[{n}]"), out);
        }
        let without_when = |access: &&AccessVerb| !AccessVerb::WRITES.contains(access) && **access != AccessVerb::GenerateDataplaneToken;
        if let Some(access) = self.access.iter().find(without_when).filter(|_| !self.when.is_empty()) {
            out.add(
                format!("{at}.when"),
                format!("says nothing about {}: put that into a rule of its own", name_of(*access)),
            );
        }
    }
}

fn name_of(access: AccessVerb) -> String {
    serde_json::to_value(access)
        .ok()
        .and_then(|name| name.as_str().map(str::to_owned))
        .unwrap_or_default()
}

impl AccessCondition {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self == &Self::default() {
            out.add(at, "cannot be empty: it has a targetRef, a to or a dpToken");
        }
        if let Some(target) = &self.target_ref {
            validate_target_ref(
                &format!("{at}.targetRef"),
                target,
                &[TargetKind::Mesh, TargetKind::Dataplane],
                true,
                out,
            );
        }
        if let Some(to) = &self.to {
            validate_target_ref(
                &format!("{at}.to.targetRef"),
                &to.target_ref,
                &super::common::DESTINATIONS_AND_ROUTES,
                true,
                out,
            );
        }
        if let Some(token) = &self.dp_token {
            if self.target_ref.is_some() || self.to.is_some() {
                out.add(
                    format!("{at}.dpToken"),
                    "cannot be combined with targetRef or to: it applies to tokens, and they apply to policies",
                );
            }
            if token.tags.is_empty() {
                out.add(format!("{at}.dpToken.tags"), "cannot be empty");
            }
        }
    }
}

impl ResourceSpec for AccessRoleBinding {
    fn validate(&self, out: &mut FieldViolations) {
        for (at, is_empty) in [("subjects", self.subjects.is_empty()), ("roles", self.roles.is_empty())] {
            if is_empty {
                out.add(at, "cannot be empty");
            }
        }
        validate_len("subjects", &self.subjects, 4 * MAX_ITEMS, out);
        validate_len("roles", &self.roles, MAX_ITEMS, out);
        for (n, _) in self.subjects.iter().enumerate().filter(|(_, subject)| subject.name.is_empty()) {
            out.add(format!("subjects[{n}].name"), "cannot be empty");
        }
    }
}
