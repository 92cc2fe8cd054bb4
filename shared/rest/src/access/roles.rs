//! The AccessRoles of a user who is not an administrator. They are read from the same store view that serves the request.

use ursa_model::{
    Kind,
    kind::access_role::{AccessRole, AccessRoleBinding, RequestedAction},
};
use ursa_state::ResourceCatalog;

use super::auth::ApiUser;

/// The roles of one user.
#[derive(Debug, Default)]
pub(crate) struct Roles(pub(crate) Vec<AccessRole>);

impl Roles {
    pub(crate) fn of(catalog: &ResourceCatalog, user: &ApiUser) -> Self {
        let bindings = catalog.list(Kind::AccessRoleBinding);
        let bound = bindings
            .iter()
            .filter_map(|binding| binding.spec::<AccessRoleBinding>().ok())
            .filter(|binding| binding.is_about(&user.name, &user.groups));
        let mut names: Vec<String> = bound.flat_map(|binding| binding.roles).collect();
        names.sort();
        names.dedup();
        let roles = catalog.list(Kind::AccessRole);
        let own = roles
            .iter()
            .filter(|role| names.binary_search_by(|name| name.as_str().cmp(role.name())).is_ok());
        Self(own.filter_map(|role| role.spec().ok()).collect())
    }

    pub(crate) fn allow(&self, action: &RequestedAction<'_>) -> bool {
        self.0.iter().any(|role| role.allows(action))
    }
}
