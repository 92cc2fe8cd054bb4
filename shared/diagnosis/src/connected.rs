//! The number of connected proxies in a MeshService's status. It is counted on read, because storing it would cost a Raft log entry for every
//! connection.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use serde_json::{Value, json};
use ursa_model::{
    Kind, Resource,
    kind::mesh_service::{MeshService, is_behind},
    labels,
};
use ursa_state::ResourceCatalog;

use crate::health::insight_of;

/// The index key of a service's proxies: mesh, label and value.
type Selected = (String, String, String);

/// An index of the Dataplanes behind a set of services. Build it once per list, so that the cost is linear in the Dataplanes.
pub struct ServiceProxyIndex<'a> {
    catalog: &'a ResourceCatalog,
    /// The zone of this control plane; `None` at a global one.
    here: Option<&'a str>,
    dataplanes: HashMap<Selected, Vec<Arc<Resource>>>,
}

impl<'a> ServiceProxyIndex<'a> {
    /// Indexes the Dataplanes behind `services`. `here` is the zone of this control plane.
    pub fn of<'b>(services: impl IntoIterator<Item = &'b Resource>, catalog: &'a ResourceCatalog, here: Option<&'a str>) -> Self {
        let selected = services.into_iter().filter_map(|service| selected(service, &spec(service)?));
        let mut dataplanes: HashMap<Selected, Vec<Arc<Resource>>> = selected.map(|selected| (selected, Vec::new())).collect();
        let names: BTreeSet<(String, String)> = dataplanes.keys().map(|(mesh, label, _)| (mesh.clone(), label.clone())).collect();
        let mut mesh = (String::new(), Vec::new());
        for (of_mesh, label) in names {
            if mesh.0 != of_mesh {
                mesh = (of_mesh.clone(), catalog.list_in(Kind::Dataplane, &of_mesh));
            }
            for dataplane in &mesh.1 {
                let value = match label.as_str() {
                    labels::DISPLAY_NAME => Some(dataplane.display_name()),
                    label => dataplane.label(label),
                };
                let found = value.and_then(|value| dataplanes.get_mut(&(of_mesh.clone(), label.clone(), value.to_owned())));
                if let Some(found) = found {
                    found.push(dataplane.clone());
                }
            }
        }
        Self { catalog, here, dataplanes }
    }

    /// The number of connected proxies behind a service. `None` if it is not a MeshService, or is in another zone, whose proxies are unknown here.
    pub fn count(&self, service: &Resource) -> Option<u32> {
        if self.here.zip(service.zone()).is_some_and(|(here, zone)| here != zone) {
            return None;
        }
        let spec = spec(service)?;
        let connected = self.behind(service, &spec).filter(|dataplane| self.is_connected(dataplane));
        u32::try_from(connected.count()).ok()
    }

    /// The Dataplanes behind one of the services.
    pub fn behind<'b>(&'b self, service: &'b Resource, spec: &'b MeshService) -> impl Iterator<Item = &'b Resource> {
        let dataplanes = selected(service, spec).and_then(|selected| self.dataplanes.get(&selected));
        let dataplanes = dataplanes.into_iter().flatten().map(AsRef::as_ref);
        dataplanes.filter(|dataplane| is_behind(service, &spec.selector, dataplane))
    }

    fn is_connected(&self, dataplane: &Resource) -> bool {
        insight_of(self.catalog, dataplane).is_some_and(|insight| insight.is_online())
    }

    /// Adds the number of connected proxies to a service's status. Returns other resources unchanged.
    pub fn added<'b>(&self, shown: Cow<'b, Resource>) -> Cow<'b, Resource> {
        let Some(count) = self.count(&shown) else { return shown };
        let mut shown = shown.into_owned();
        let mut status = shown.status_value().unwrap_or_else(|| json!({"tls": {}}));
        let counts = status
            .as_object_mut()
            .map(|status| status.entry("dataplaneProxies").or_insert_with(|| json!({})));
        if let Some(Value::Object(counts)) = counts {
            counts.insert("connected".to_owned(), count.into());
        }
        shown.status = Some(status.into());
        Cow::Owned(shown)
    }
}

fn spec(service: &Resource) -> Option<MeshService> {
    (service.kind() == Kind::MeshService).then(|| service.spec().ok())?
}

/// Returns the index key for a service: its mesh, and the first label and value of its selector.
fn selected(service: &Resource, spec: &MeshService) -> Option<Selected> {
    let (label, value) = spec.selector.first_label(service)?;
    Some((service.mesh().to_owned(), label.to_owned(), value.to_owned()))
}
