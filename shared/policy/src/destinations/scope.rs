//! The parts of a mesh by which destinations are indexed.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{Resource, labels};

/// The services of a zone, of a namespace, of a namespace in one zone, or of the whole mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceScope {
    pub zone: Option<Arc<str>>,
    pub namespace: Option<Arc<str>>,
}

impl ServiceScope {
    /// The scope that has all services.
    pub const MESH: Self = Self {
        zone: None,
        namespace: None,
    };

    /// Returns the scopes that have a service.
    pub fn all_of(service: &Resource) -> BTreeSet<Self> {
        let (zone, namespace) = (service.zone().map(Arc::from), service.label(labels::K8S_NAMESPACE).map(Arc::from));
        let scope = |zone: &Option<Arc<str>>, namespace: &Option<Arc<str>>| Self {
            zone: zone.clone(),
            namespace: namespace.clone(),
        };
        [Self::MESH, scope(&zone, &None), scope(&None, &namespace), scope(&zone, &namespace)].into()
    }

    /// Whether a service is in this scope.
    pub fn has(&self, service: &Resource) -> bool {
        let fits = |wanted: &Option<Arc<str>>, found: Option<&str>| wanted.as_deref().is_none_or(|wanted| Some(wanted) == found);
        fits(&self.zone, service.zone()) && fits(&self.namespace, service.label(labels::K8S_NAMESPACE))
    }
}
