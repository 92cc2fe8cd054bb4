//! Warns of the rules of an AccessRole that give more than they say, because they reach the credentials of the control plane.

use ursa_backend::keys::RECOVERY_KIT_PREFIX;
use ursa_model::{
    Kind, Resource,
    kind::access_role::{AccessRole, AccessRoleRule, AccessVerb},
};

use crate::base::MAX_VIOLATIONS;

pub(super) fn about(role: &Resource) -> Vec<String> {
    let rules = role.spec::<AccessRole>().unwrap_or_default().rules;
    let warnings = rules
        .iter()
        .enumerate()
        .filter_map(|(n, rule)| Some(format!("rules[{n}] lets its users {}", excess(rule)?)));
    warnings.take(MAX_VIOLATIONS).collect()
}

/// Says what the users of a rule can get, and how to prevent that.
fn excess(rule: &AccessRoleRule) -> Option<&'static str> {
    let has_type = |kind: Kind| rule.types.iter().any(|name| name == kind.name());
    let writes = rule.access.contains(&AccessVerb::Create) || rule.access.contains(&AccessVerb::Update);
    let is_credential = |name: &String| name == "admin-user-token" || name.contains("signing-key") || name.starts_with(RECOVERY_KIT_PREFIX);
    let has_credentials =
        (writes || rule.access.contains(&AccessVerb::Read)) && (rule.names.is_empty() || rule.names.iter().any(is_credential));
    if has_credentials && has_type(Kind::GlobalSecret) {
        Some(
            "become administrators or zones: GlobalSecrets hold the administrator's token and the keys that sign tokens. List only other GlobalSecrets in `names`",
        )
    } else if writes && (has_type(Kind::AccessRole) || has_type(Kind::AccessRoleBinding)) {
        Some("give roles to themselves, and so become administrators. Leave roles and bindings to administrators")
    } else if has_credentials && has_type(Kind::Secret) {
        Some("become any proxy of the mesh: Secrets hold the keys that sign the tokens of proxies. List only other Secrets in `names`")
    } else if writes && has_type(Kind::Enrolment) {
        Some(
            "get the token of any zone or workload, by writing its Enrolment. Give GENERATE_ZONE_TOKEN or GENERATE_DATAPLANE_TOKEN instead",
        )
    } else {
        None
    }
}
