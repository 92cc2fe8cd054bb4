//! Finds the services that a route can refer to.

use std::collections::BTreeMap;

use ursa_model::{
    Kind, Labels, Resource,
    kind::{common::TargetKind, mesh_http_route::BackendRef, mesh_multi_zone_service::MeshMultiZoneService, mesh_service::MeshService},
    labels,
};
use ursa_state::StoreView;

use super::{ConditionFailure, rules::backend};
use crate::{
    gateway_api::Reference,
    generated::is_ours,
    objects::{Installation, address},
};

/// The services that a route can name.
pub(crate) struct Services<'a> {
    /// The MeshServices, keyed by Kubernetes namespace and object name.
    by_object: BTreeMap<(String, String), Service<'a>>,
    view: &'a StoreView,
}

pub(super) struct Service<'a> {
    pub(crate) resource: &'a Resource,
    spec: MeshService,
    /// Whether the MeshService was generated from a Kubernetes Service.
    is_of_cluster: bool,
}

impl<'a> Services<'a> {
    pub(crate) fn of(view: &'a StoreView, place: &Installation) -> Self {
        // Skip headless Services. Callers reach their Pods at the Pods' own addresses, where no route for the Service would apply.
        let with_address = view
            .list(Kind::MeshService)
            .filter(|service| service.label(labels::WHOLE_HEADLESS).is_none());
        let all = with_address.filter_map(|resource| {
            let at = address(resource, place);
            let service = Service {
                resource,
                spec: resource.spec().ok()?,
                is_of_cluster: is_ours(resource, place),
            };
            Some(((at.namespace?, at.name), service))
        });
        Self {
            by_object: all.collect(),
            view,
        }
    }

    /// Resolves a reference to a MeshMultiZoneService. If `mesh` is given, only that mesh is searched. The reference needs no
    /// ReferenceGrant, because such a service belongs to the whole mesh and every sidecar can call it.
    pub(crate) fn multi_zone(&self, named: &Reference, mesh: Option<&str>) -> Result<BackendRef, ConditionFailure> {
        let kind = Kind::MeshMultiZoneService;
        let all = self
            .view
            .list(kind)
            .filter(|service| mesh.is_none_or(|mesh| service.mesh() == mesh));
        let named_so = all.filter(|service| service.display_name() == named.name);
        let mut ports = named_so
            .filter_map(|service| service.spec::<MeshMultiZoneService>().ok())
            .flat_map(|spec| spec.ports);
        let port = named.port.filter(|wanted| ports.any(|port| port.port == *wanted));
        let why = || ConditionFailure("BackendNotFound", format!("the mesh has no {kind} {} with that port", named.name));
        let labels = [(labels::DISPLAY_NAME.into(), named.name.clone())];
        Ok(BackendRef {
            port: Some(port.ok_or_else(why)?),
            ..backend(TargetKind::MeshMultiZoneService, Some(labels.into()))
        })
    }

    /// The mesh of a service.
    pub(crate) fn mesh_of(&self, namespace: &str, named: &Reference) -> Option<&str> {
        self.find(namespace, named).map(|service| service.resource.key.mesh())
    }

    pub(super) fn find(&self, namespace: &str, named: &Reference) -> Option<&Service<'a>> {
        let found = self.by_object.get(&(namespace.to_owned(), named.name.clone()));
        found.filter(|service| service.is_of_cluster || !named.is_service())
    }
}

impl Service<'_> {
    /// Returns the labels that select only this service.
    pub(crate) fn labels(&self) -> Labels {
        let own = [labels::DISPLAY_NAME, labels::ZONE, labels::K8S_NAMESPACE].into_iter();
        own.filter_map(|label| Some((label.to_owned(), self.resource.label(label)?.to_owned())))
            .collect()
    }

    /// Whether the service declares an HTTP-based protocol for the port named `section`. Routes do not affect the result.
    pub(crate) fn takes_http(&self, section: &str) -> bool {
        self.spec.ports.iter().any(|port| port.section() == section && port.is_http_like())
    }

    /// Returns the names of the service's ports, filtered by number and name if those are given.
    pub(crate) fn sections(&self, port: Option<u32>, section: Option<&str>) -> Vec<String> {
        let ports = self.spec.ports.iter().filter(|known| port.is_none_or(|port| known.port == port));
        let names = ports.map(|port| {
            if port.name.is_empty() {
                port.port.to_string()
            } else {
                port.name.clone()
            }
        });
        names.filter(|name| section.is_none_or(|section| name == section)).collect()
    }
}
