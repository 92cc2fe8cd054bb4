//! Decides whether a changed resource can affect the calls to a service. The service's charts mark only such changes.

use std::sync::Arc;

use serde_json::Value;
use ursa_model::{
    Kind, Kri, Resource,
    kind::{
        dataplane::Dataplane,
        mesh_service::{MeshService, is_behind},
    },
};
use ursa_policy::ParsedResource;
use ursa_state::ResourceCatalog;

use crate::inspect;

const SERVICES: [Kind; 3] = [Kind::MeshService, Kind::MeshMultiZoneService, Kind::MeshExternalService];
/// The kinds that are about other calls, or that only observe calls.
const ELSEWHERE: [Kind; 4] = [Kind::MeshPassthrough, Kind::MeshAccessLog, Kind::MeshMetric, Kind::MeshTrace];

/// A service, with the proxies behind it that this control plane knows.
pub struct ServiceWithProxies {
    resource: Arc<Resource>,
    proxies: Vec<Arc<ParsedResource<Dataplane>>>,
}

impl ServiceWithProxies {
    /// Finds the service with this KRI.
    pub fn find(catalog: &ResourceCatalog, kri: &Kri) -> Option<Self> {
        let all = catalog.list_in(kri.kind().filter(|kind| SERVICES.contains(kind))?, &kri.mesh);
        let resource = all.into_iter().find(|one| Kri::of(one).as_ref() == Some(kri))?;
        let service = resource.spec::<MeshService>().ok().filter(|_| resource.kind() == Kind::MeshService);
        let mut proxies = inspect::dataplanes(catalog, &kri.mesh);
        proxies.retain(|proxy| {
            service
                .as_ref()
                .is_some_and(|service| is_behind(&resource, &service.selector, &proxy.resource))
        });
        Some(Self { resource, proxies })
    }

    /// Whether this version of a resource can affect the calls to the service. In doubt it can.
    pub fn is_touched_by(&self, changed: &Resource) -> bool {
        let spec = changed.spec.value();
        match (changed.kind().descriptor().policy, spec["to"].as_array()) {
            _ if ![self.resource.mesh(), ""].contains(&changed.mesh()) => false,
            _ if ELSEWHERE.contains(&changed.kind()) => false,
            (None, _) if [Kind::Dataplane, Kind::Workload].contains(&changed.kind()) => {
                self.proxies.iter().any(|proxy| proxy.resource.workload() == changed.workload())
            }
            (None, _) => !SERVICES.contains(&changed.kind()) || changed.display_name() == self.resource.display_name(),
            (Some(_), Some(to)) if to.iter().any(|item| self.is_destination(item)) => true,
            (Some(_), Some(_)) if spec.get("rules").or(spec.get("from")).is_none() => false,
            // A policy without rules is about the whole proxy, so it also acts at callers.
            (Some(policy), _) => {
                !policy.rules || self.proxies.is_empty() || self.proxies.iter().any(|proxy| !inspect::selected(changed, proxy).is_empty())
            }
        }
    }

    /// Whether an item of a policy's `to`, or a backend of its routes, can mean the service.
    fn is_destination(&self, item: &Value) -> bool {
        let rules = item["rules"].as_array().into_iter().flatten();
        let backends = rules.filter_map(|rule| rule["default"]["backendRefs"].as_array()).flatten();
        backends.chain([&item["targetRef"]]).any(|reference| {
            let mut labels = reference["labels"].as_object().into_iter().flatten();
            if reference["kind"] != self.resource.kind().name() {
                return reference["kind"] != Kind::MeshExternalService.name();
            }
            let names = [self.resource.name(), self.resource.display_name()];
            let has_name = reference["name"].as_str().is_none_or(|name| names.contains(&name));
            has_name && labels.all(|(name, value)| self.resource.label(name) == value.as_str())
        })
    }
}
