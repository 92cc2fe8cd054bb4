//! What follows from the cluster's Gateways and routes: resources of the zone, workloads, and what statuses are made of. Pure.

use std::collections::{BTreeMap, BTreeSet};

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::{Kind, ResourceKey, kind::mesh_gateway::GatewayBackend, labels};
use ursa_state::{Op, Put, View};

use super::{
    CONTROLLER, OWNER,
    backends::Slices,
    inventory::{Inventory, Type},
    listeners::{self, Listener},
    routes::{self, Route},
    settings::Settings,
    workload,
};
use crate::{
    inject::Sidecar,
    made::{self, is_ours},
    objects::Place,
    routes::{Services, Why, owner, put},
};

/// What is the same for all Gateways.
pub(super) struct Zone {
    pub(super) place: Place,
    pub(super) sidecar: Sidecar,
    /// Where Gateways may be.
    pub(super) namespaces: Vec<String>,
}

/// What references are resolved in.
pub(super) struct Context<'a> {
    pub(super) inventory: &'a Inventory,
    pub(super) view: &'a View,
    pub(super) zone: &'a Zone,
    pub(super) services: Services<'a>,
    pub(super) slices: Slices<'a>,
    pub(super) grants: Vec<&'a DynamicObject>,
}

/// A Gateway of this controller.
pub(super) struct Gateway<'a> {
    pub(super) object: &'a DynamicObject,
    /// The value of [`OWNER`].
    pub(super) owner: String,
    /// `Err`: it is not accepted.
    pub(super) settings: Result<Settings, Why>,
    pub(super) listeners: Vec<Listener>,
    pub(super) routes: Vec<Put>,
    pub(super) backends: BTreeMap<String, GatewayBackend>,
    /// The objects that run it. None if it is not accepted.
    pub(super) workload: Vec<(Type, Value)>,
    /// Why these could not be written.
    pub(super) failure: Option<String>,
}

pub(super) struct Translated<'a> {
    pub(super) ops: Vec<Op>,
    pub(super) gateways: Vec<Gateway<'a>>,
    pub(super) routes: Vec<Route<'a>>,
    /// Workloads of Gateways that now have the class of another controller.
    pub(super) abandoned: Vec<(Type, &'a DynamicObject)>,
}

pub(super) fn all<'a>(inventory: &'a Inventory, view: &View, zone: &Zone) -> Translated<'a> {
    let context = Context {
        inventory,
        view,
        zone,
        services: Services::of(view, &zone.place),
        slices: Slices::of(inventory),
        grants: inventory.all(Type::Grant).collect(),
    };
    let (mut gateways, mut abandoned, mut unchanged) = (Vec::new(), Vec::new(), BTreeSet::new());
    for object in inventory.all(Type::Gateway) {
        let class = object.data["spec"]["gatewayClassName"].as_str().unwrap_or_default();
        match inventory.get(Type::Class, "", class) {
            Some(class) if class.data["spec"]["controllerName"] == CONTROLLER => gateways.push(Gateway::new(object, &context)),
            Some(_) => abandoned.extend(
                [Type::Deployment, Type::Service]
                    .into_iter()
                    .filter_map(|kind| Some((kind, made_of(object, inventory, kind)?))),
            ),
            // The class is missing while the chart is installed anew.
            None => drop(unchanged.insert(owner_of(object))),
        }
    }
    gateways.sort_by(|a, b| a.name().cmp(&b.name()));
    let routes = Type::ROUTES
        .into_iter()
        .flat_map(|kind| inventory.all(kind).map(move |object| (kind, object)));
    let routes = routes
        .map(|(kind, object)| routes::attach(kind, object, &mut gateways, &context))
        .collect();
    let mut wanted = Vec::new();
    for gateway in &mut gateways {
        match gateway.resources(&zone.place) {
            Ok(resources) => wanted.extend(resources),
            Err(why) => gateway.settings = Err(why),
        }
        match &gateway.settings {
            Ok(settings) => gateway.workload = workload::objects(gateway, settings, &zone.sidecar),
            Err(_) => drop(unchanged.insert(gateway.owner.clone())),
        }
    }
    let stored = [Kind::MeshGateway, Kind::MeshHTTPRoute, Kind::MeshTCPRoute, Kind::Secret]
        .into_iter()
        .flat_map(|kind| view.list(kind));
    let ours = stored.filter(|stored| is_ours(stored, &zone.place) && stored.label(OWNER).is_some_and(|owner| !unchanged.contains(owner)));
    Translated {
        ops: made::changes(view, ours, wanted.iter()),
        gateways,
        routes,
        abandoned,
    }
}

fn owner_of(gateway: &DynamicObject) -> String {
    owner(&gateway.namespace().unwrap_or_default(), &gateway.name_any())
}

/// The Deployment or Service that was made for a Gateway.
fn made_of<'a>(gateway: &DynamicObject, inventory: &'a Inventory, kind: Type) -> Option<&'a DynamicObject> {
    let object = inventory.get(kind, &gateway.namespace()?, &workload::name(&gateway.name_any()));
    object.filter(|object| object.labels().contains_key(OWNER) && object.metadata.deletion_timestamp.is_none())
}

impl<'a> Gateway<'a> {
    fn new(object: &'a DynamicObject, context: &Context<'_>) -> Self {
        Self {
            object,
            owner: owner_of(object),
            settings: Settings::of(object, context.inventory, context.view, context.zone),
            listeners: listeners::of(object, context),
            routes: Vec::new(),
            backends: BTreeMap::new(),
            workload: Vec::new(),
            failure: None,
        }
    }

    /// Its namespace and name.
    pub(super) fn name(&self) -> (&'a str, &'a str) {
        let metadata = &self.object.metadata;
        (
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default(),
        )
    }

    pub(super) fn mesh(&self) -> &str {
        self.settings.as_ref().map_or("default", |settings| &settings.mesh)
    }

    pub(super) fn made<'i>(&self, inventory: &'i Inventory, kind: Type) -> Option<&'i DynamicObject> {
        made_of(self.object, inventory, kind)
    }

    /// The `targetRef` for its proxies. A Pod's workload is its ServiceAccount.
    pub(super) fn proxies(&self) -> Value {
        let (namespace, name) = self.name();
        json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: workload::name(name), labels::K8S_NAMESPACE: namespace}})
    }

    /// Its Secrets, its MeshGateway and its routes.
    fn resources(&mut self, place: &Place) -> Result<Vec<Put>, Why> {
        let settings = self.settings.as_ref().map_err(Clone::clone)?;
        if self.listeners.iter().all(|listener| listener.accepted.is_err()) {
            return Err(Why("ListenersNotValid", "no listener is accepted: see status.listeners".into()));
        }
        let usable = || self.listeners.iter().filter(|listener| listener.usable().is_ok());
        let spec = json!({
            "targetRef": self.proxies(),
            "clientAddress": settings.client_address.unwrap_or_default(),
            // For `kubectl port-forward`, too.
            "allAddresses": true,
            "listeners": usable().map(|listener| &listener.model).collect::<Vec<_>>(),
            "backends": self.backends.values().collect::<Vec<_>>(),
        });
        let invalid = |why: String| Why("Invalid", why);
        let spec = Kind::MeshGateway.written(&spec).map_err(|found| invalid(found.to_string()))?.spec;
        let resource = |kind, name: &str, spec: &Value| {
            let key = ResourceKey::new(kind, &settings.mesh, name).map_err(|why| invalid(why.to_string()))?;
            Ok(put(key, spec.clone(), &[(OWNER, &self.owner)], place))
        };
        let secrets = usable()
            .flat_map(|listener| &listener.secrets)
            .map(|(name, spec)| resource(Kind::Secret, name, spec));
        let mut all = secrets
            .chain([resource(Kind::MeshGateway, &self.owner, &spec)])
            .collect::<Result<Vec<Put>, Why>>()?;
        all.append(&mut self.routes);
        Ok(all)
    }
}
