//! Translates the cluster's Gateways and routes into zone resources, workloads, and the data needed to write their statuses. This module
//! does no I/O.

use std::{collections::BTreeMap, sync::Arc};

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_gateway::{GatewayBackend, GatewayHttpOptions, MeshGateway},
    },
    labels,
};
use ursa_state::{PutOp, StoreView, WriteOp};

use super::{
    ALL_NAMESPACES, CONTROLLER, OWNER,
    backends::Slices,
    inventory::{Inventory, Type},
    last_accepted,
    listeners::{self, Listener},
    routes::{self, Route},
    settings::Settings,
    workload,
};
use crate::{
    gateway_api::{
        self, List,
        gateway::{ClassSpec, GatewaySpec, ListenerSpec},
    },
    generated::{self, is_ours},
    inject::Sidecar,
    objects::Installation,
    routes::{ConditionFailure, Grants, Services, owner, put, rules::target},
};

/// Maximum number of backends in a MeshGateway. Requests to further backends get status 500, and the proxy's events name those backends.
const MAX_BACKENDS: usize = 4096;

/// Settings that all Gateways share.
pub(super) struct Zone {
    pub(super) place: Installation,
    pub(super) sidecar: Sidecar,
    /// The namespaces in which Gateways are allowed.
    pub(super) namespaces: Vec<String>,
}

impl Zone {
    /// Whether the chart allows Gateways in a namespace, and lets the control plane read its Secrets.
    pub(super) fn runs_gateways_in(&self, namespace: &str) -> bool {
        self.namespaces
            .iter()
            .any(|allowed| allowed == namespace || allowed == ALL_NAMESPACES)
    }
}

/// The objects against which references are resolved.
pub(super) struct Context<'a> {
    pub(super) inventory: &'a Inventory,
    pub(super) view: &'a StoreView,
    pub(super) zone: &'a Zone,
    pub(super) services: Services<'a>,
    pub(super) slices: Slices<'a>,
    pub(super) grants: Grants,
}

/// A Gateway of this controller.
pub(super) struct Gateway<'a> {
    pub(super) object: &'a DynamicObject,
    /// The value of [`OWNER`].
    pub(super) owner: String,
    /// The Gateway's settings, or why it is not accepted.
    pub(super) settings: Result<Settings, ConditionFailure>,
    /// The Gateway's mesh. The backends of the Gateway's routes must be in this mesh.
    pub(super) mesh: String,
    /// The Gateway's `spec.listeners`, from which the field `listeners` was built.
    listener_specs: List<ListenerSpec>,
    pub(super) listeners: Vec<Listener>,
    pub(super) routes: Vec<PutOp>,
    pub(super) backends: BTreeMap<String, GatewayBackend>,
    /// The objects that run the Gateway. Empty if it is not accepted.
    pub(super) workload: Vec<(Type, Value)>,
    /// Why the workload could not be written.
    pub(super) failure: Option<String>,
}

pub(super) struct Translated<'a> {
    pub(super) ops: Vec<WriteOp>,
    pub(super) gateways: Vec<Gateway<'a>>,
    pub(super) routes: Vec<Route<'a>>,
    /// The workloads that this controller created for Gateways whose class now belongs to another controller, and the
    /// disruption budgets that users have replaced.
    pub(super) abandoned: Vec<(Type, &'a DynamicObject)>,
}

pub(super) fn all<'a>(inventory: &'a Inventory, view: &StoreView, zone: &Zone) -> Translated<'a> {
    let context = Context {
        inventory,
        view,
        zone,
        services: Services::of(view, &zone.place),
        slices: Slices::of(inventory),
        grants: inventory.all(Type::Grant).collect(),
    };
    let is_made = |stored: &&Arc<Resource>| is_ours(stored, &zone.place) && stored.label(OWNER).is_some();
    let served: BTreeMap<&str, &Arc<Resource>> = view
        .list(Kind::MeshGateway)
        .filter(is_made)
        .filter_map(|stored| Some((stored.label(OWNER)?, stored)))
        .collect();
    let served = |object: &DynamicObject| served.get(owner_of(object).as_str()).copied();
    let (mut gateways, mut abandoned, mut unaccepted) = (Vec::new(), Vec::new(), Vec::new());
    for object in inventory.all(Type::Gateway) {
        let spec: GatewaySpec = gateway_api::spec(object);
        match inventory.get(Type::Class, "", &spec.gateway_class_name) {
            Some(class) if is_our_class(class) => {
                let settings = Settings::of(object, &spec, inventory, view, zone);
                gateways.push(Gateway::new(object, settings, spec.listeners, served(object), &context));
            }
            Some(class) if !gateway_api::spec::<ClassSpec>(class).controller_name.is_empty() => abandoned.extend(
                [Type::Deployment, Type::Service, Type::Budget]
                    .into_iter()
                    .filter_map(|kind| Some((kind, made_of(object, inventory, kind)?))),
            ),
            // Treat a Gateway whose GatewayClass does not exist or cannot be read as not accepted. This happens, for example, while the
            // Helm chart is being reinstalled.
            _ => unaccepted.push(object),
        }
    }
    let routes = attach_routes(&mut gateways, inventory, &context);
    let mut wanted = Vec::new();
    for gateway in &mut gateways {
        match gateway.resources(&zone.place) {
            Ok(resources) => wanted.extend(resources),
            Err(why) => gateway.settings = Err(why),
        }
        match &gateway.settings {
            Ok(settings) => gateway.workload = workload::objects(gateway, settings, &zone.sidecar),
            Err(_) => {
                unaccepted.push(gateway.object);
                continue;
            }
        }
        match workload::budget(&gateway.workload, inventory) {
            Some(budget) => gateway.workload.push((Type::Budget, budget)),
            None => abandoned.extend(gateway.made(inventory, Type::Budget).map(|own| (Type::Budget, own))),
        }
    }
    // Translate each unaccepted Gateway again, from its last accepted settings and the present routes, grants and Secrets.
    // If its record is unreadable, nobody knows which routes it allowed. It then serves nothing, and the record stays.
    let (mut frozen, mut kept) = (Vec::new(), Vec::new());
    for object in unaccepted {
        kept.extend(last_accepted::unreadable(&owner_of(object), view));
        if let Some(stored) = served(object)
            && let Ok(listeners) = last_accepted::listeners(object, stored, view)
        {
            let settings = Settings::last_accepted(stored);
            frozen.push(Gateway::new(object, Ok(settings), listeners, Some(stored), &context));
        }
    }
    attach_routes(&mut frozen, inventory, &context);
    // If a Gateway is invalid even with its last accepted settings, it gets no resources and serves nothing.
    wanted.extend(
        frozen
            .iter_mut()
            .flat_map(|gateway| gateway.resources(&zone.place).unwrap_or_default()),
    );
    let kinds = [
        Kind::MeshGateway,
        Kind::MeshHTTPRoute,
        Kind::MeshTCPRoute,
        Kind::Secret,
        Kind::Config,
    ];
    let ours = kinds.into_iter().flat_map(|kind| view.list(kind)).filter(is_made);
    Translated {
        ops: generated::changes(view, ours.filter(|stored| !kept.contains(&stored.key)), wanted.iter()),
        gateways,
        routes,
        abandoned,
    }
}

/// Whether a GatewayClass names this controller.
pub(super) fn is_our_class(class: &DynamicObject) -> bool {
    gateway_api::spec::<ClassSpec>(class).controller_name == CONTROLLER
}

/// Sorts the Gateways, and attaches all routes of the cluster to them.
fn attach_routes<'a>(gateways: &mut [Gateway<'_>], inventory: &'a Inventory, context: &Context<'_>) -> Vec<Route<'a>> {
    gateways.sort_by(|a, b| a.name().cmp(&b.name()));
    let all = Type::ROUTES
        .into_iter()
        .flat_map(|kind| inventory.all(kind).map(move |object| (kind, object)));
    all.map(|(kind, object)| routes::attach(kind, object, gateways, context)).collect()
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
    /// Creates the Gateway and validates its listeners. `stored` is the Gateway's MeshGateway, which exists if the Gateway was accepted
    /// before.
    fn new(
        object: &'a DynamicObject,
        settings: Result<Settings, ConditionFailure>,
        listener_specs: List<ListenerSpec>,
        stored: Option<&Arc<Resource>>,
        context: &Context<'_>,
    ) -> Self {
        let last_mesh = stored.map_or("default", |stored| stored.key.mesh());
        Self {
            object,
            owner: owner_of(object),
            mesh: settings.as_ref().map_or(last_mesh, |settings| settings.mesh.as_str()).to_owned(),
            settings,
            listeners: listeners::of(object, &listener_specs, context),
            listener_specs,
            routes: Vec::new(),
            backends: BTreeMap::new(),
            workload: Vec::new(),
            failure: None,
        }
    }

    /// Returns the Gateway's namespace and name.
    pub(super) fn name(&self) -> (&'a str, &'a str) {
        let metadata = &self.object.metadata;
        (
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default(),
        )
    }

    pub(super) fn made<'i>(&self, inventory: &'i Inventory, kind: Type) -> Option<&'i DynamicObject> {
        made_of(self.object, inventory, kind)
    }

    /// Returns the `targetRef` that selects the Gateway's proxies. A Pod's workload label is the name of its ServiceAccount.
    pub(super) fn proxies(&self) -> TargetRef {
        let (namespace, name) = self.name();
        let account = workload::name(name);
        target(
            TargetKind::Dataplane,
            &[(labels::WORKLOAD, &account), (labels::K8S_NAMESPACE, namespace)],
        )
    }

    /// Returns the zone resources for this Gateway: its Secrets, its MeshGateway, a Config that stores its accepted listeners, and its
    /// routes.
    fn resources(&mut self, place: &Installation) -> Result<Vec<PutOp>, ConditionFailure> {
        let settings = self.settings.as_ref().map_err(Clone::clone)?;
        if self.listeners.iter().all(|listener| listener.accepted.is_err()) {
            return Err(ConditionFailure(
                "ListenersNotValid",
                "no listener is accepted: see status.listeners".into(),
            ));
        }
        let usable = || self.listeners.iter().filter(|listener| listener.usable().is_ok());
        let spec = MeshGateway {
            target_ref: self.proxies(),
            client_address: Some(settings.client_address.unwrap_or_default()),
            // Listen on all addresses, because `kubectl port-forward` connects to the Pod's loopback address.
            all_addresses: true,
            http: Some(settings.http.clone()).filter(|http| *http != GatewayHttpOptions::default()),
            listeners: usable().map(|listener| listener.model.clone()).collect(),
            backends: self.backends.values().take(MAX_BACKENDS).cloned().collect(),
        };
        let invalid = |why: String| ConditionFailure("Invalid", why);
        let spec = Kind::MeshGateway
            .written(&json!(spec))
            .map_err(|found| invalid(found.to_string()))?
            .spec;
        let resource = |kind, name: &str, spec: &Value| {
            let key = ResourceKey::new(kind, &settings.mesh, name).map_err(|why| invalid(why.to_string()))?;
            Ok(put(key, spec.clone(), &[(OWNER, &self.owner)], place))
        };
        let secrets = usable()
            .flat_map(|listener| &listener.secrets)
            .map(|(name, spec)| resource(Kind::Secret, name, spec));
        let mut all = secrets
            .chain([resource(Kind::MeshGateway, &self.owner, &spec)])
            .collect::<Result<Vec<PutOp>, ConditionFailure>>()?;
        all.extend(last_accepted::record(&self.owner, &self.listener_specs, place));
        all.append(&mut self.routes);
        Ok(all)
    }
}
