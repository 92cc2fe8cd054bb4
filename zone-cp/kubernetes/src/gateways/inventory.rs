//! The objects of the cluster that Gateways depend on, kept up to date by watches.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::policy::v1::PodDisruptionBudgetSpec;
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject},
    core::GroupVersionKind,
};
use serde_json::json;
use tokio::sync::mpsc;
use ursa_model::kind::secret::Secret;
use ursa_pki::server::ServerCertificate;
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::tasks::TaskExitPolicy;

use super::{ALL_NAMESPACES, OWNER};
use crate::{
    gateway_api::{self, GATEWAY_API},
    watch::{Access, Availability, Update, Watch},
};

/// Label selectors for the EndpointSlices of Services that are headless or have no selector. The slices of other Services are not needed, and change
/// with every Pod.
const SLICES: [&str; 2] = [
    "service.kubernetes.io/headless",
    "!service.kubernetes.io/headless,endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Type {
    Class,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    Grant,
    Namespace,
    Service,
    EndpointSlice,
    /// A TLS Secret. The inventory stores it as `{"data": ..}`, which is the spec of a mesh Secret, or as `{"problem": ..}` if it is invalid.
    Secret,
    Deployment,
    Budget,
    /// A ServiceAccount. This controller writes them, but does not watch them.
    ServiceAccount,
}

impl Type {
    pub(super) const ROUTES: [Self; 3] = [Self::HttpRoute, Self::GrpcRoute, Self::TlsRoute];

    fn names(self) -> [&'static str; 4] {
        match self {
            Self::Class => [GATEWAY_API, "v1", "GatewayClass", "gatewayclasses"],
            Self::Gateway => [GATEWAY_API, "v1", "Gateway", "gateways"],
            Self::HttpRoute => [GATEWAY_API, "v1", "HTTPRoute", "httproutes"],
            Self::GrpcRoute => [GATEWAY_API, "v1", "GRPCRoute", "grpcroutes"],
            Self::TlsRoute => [GATEWAY_API, "v1", "TLSRoute", "tlsroutes"],
            Self::Grant => [GATEWAY_API, "v1beta1", "ReferenceGrant", "referencegrants"],
            Self::Namespace => ["", "v1", "Namespace", "namespaces"],
            Self::Service => ["", "v1", "Service", "services"],
            Self::EndpointSlice => ["discovery.k8s.io", "v1", "EndpointSlice", "endpointslices"],
            Self::Secret => ["", "v1", "Secret", "secrets"],
            Self::Deployment => ["apps", "v1", "Deployment", "deployments"],
            Self::Budget => ["policy", "v1", "PodDisruptionBudget", "poddisruptionbudgets"],
            Self::ServiceAccount => ["", "v1", "ServiceAccount", "serviceaccounts"],
        }
    }

    pub(super) fn kind(self) -> &'static str {
        let [_, _, kind, _] = self.names();
        kind
    }

    pub(super) fn resource(self) -> ApiResource {
        let [group, version, kind, plural] = self.names();
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
    }
}

/// An event from one of the inventory's Kubernetes watches, with the index of that watch.
pub(super) type InventoryUpdate = (usize, Update<DynamicObject>);

type Objects = BTreeMap<(String, String), DynamicObject>;

/// The objects of the cluster that Gateways are made from.
#[derive(Default)]
pub(super) struct Inventory {
    /// The type and the objects of each watch. The objects are `None` until the first list arrives.
    watches: Vec<(Type, Option<Objects>)>,
    /// The namespace of each watch that is limited to one, by the index of the watch.
    namespaces: BTreeMap<usize, String>,
    /// The object types that the API server does not provide.
    missing: BTreeSet<Type>,
}

impl Inventory {
    /// Starts the watches. Secrets, Deployments and disruption budgets are read only in `namespaces`.
    pub(super) fn follow(
        client: &Client,
        access: &Access,
        namespaces: &[String],
        to: &mpsc::Sender<InventoryUpdate>,
        host: &ControlPlaneProcess,
    ) -> Self {
        let everywhere = [Type::Class, Type::Gateway, Type::Grant, Type::Namespace, Type::Service]
            .into_iter()
            .chain(Type::ROUTES);
        let mut watches: Vec<(Type, Option<&String>, Option<&str>)> = everywhere.map(|kind| (kind, None, None)).collect();
        watches.extend(SLICES.map(|labels| (Type::EndpointSlice, None, Some(labels))));
        let namespaces: Vec<Option<&String>> = match namespaces.iter().any(|namespace| namespace == ALL_NAMESPACES) {
            true => vec![None],
            false => namespaces.iter().map(Some).collect(),
        };
        for namespace in namespaces {
            watches.extend([
                (Type::Budget, namespace, None),
                (Type::Secret, namespace, None),
                (Type::Deployment, namespace, Some(OWNER)),
            ]);
        }
        for (number, (kind, namespace, labels)) in watches.iter().copied().enumerate() {
            let watch = Watch::<DynamicObject> {
                what: kind.kind().to_owned(),
                api: match namespace {
                    Some(namespace) => Api::namespaced_with(client.clone(), namespace, &kind.resource()),
                    None => Api::all_with(client.clone(), &kind.resource()),
                },
                labels: labels.map(str::to_owned),
                name: None,
                access: access.clone(),
            };
            let to = to.clone();
            host.tasks.spawn("gateways-watch", TaskExitPolicy::Ignore, move |cancel| {
                watch.run(to, move |told| (number, told), cancel)
            });
        }
        Self {
            namespaces: (0..)
                .zip(&watches)
                .filter_map(|(number, (_, namespace, _))| Some((number, namespace.cloned()?)))
                .collect(),
            watches: watches.into_iter().map(|(kind, ..)| (kind, None)).collect(),
            missing: BTreeSet::new(),
        }
    }

    /// Applies a watch event. Returns whether the inventory changed.
    pub(super) fn take(&mut self, (number, told): InventoryUpdate) -> bool {
        let Some((kind, objects)) = self.watches.get_mut(number) else {
            return false;
        };
        let (kind, objects) = (*kind, objects.get_or_insert_default());
        let name = |object: &DynamicObject| (object.namespace().unwrap_or_default(), object.name_any());
        match told {
            Update::Listed(all, availability) => {
                match availability {
                    Availability::Missing => self.missing.insert(kind),
                    Availability::Served => self.missing.remove(&kind),
                };
                *objects = all
                    .into_iter()
                    .filter_map(|object| Some((name(&object), kept(kind, object)?)))
                    .collect();
                true
            }
            Update::Applied(object) => {
                let name = name(&object);
                // The status of a budget changes with each of its Pods, and does not matter here.
                let budget = gateway_api::spec::<PodDisruptionBudgetSpec>;
                let is_same = |known: &DynamicObject| budget(known) == budget(&object) && known.labels() == object.labels();
                if kind == Type::Budget && objects.get(&name).is_some_and(is_same) {
                    return false;
                }
                let was_there = objects.remove(&name).is_some();
                let is_there = kept(kind, *object).map(|object| objects.insert(name, object)).is_some();
                was_there || is_there
            }
            Update::Deleted(object) => objects.remove(&name(&object)).is_some(),
        }
    }

    /// Whether the cluster lacks a kind in the version that Ursa reads, or the chart is too old to grant it.
    pub(super) fn lacks(&self, kind: Type) -> bool {
        self.missing.contains(&kind)
    }

    /// Whether every watch that matters has received its first list. Until then, objects that are not loaded yet would look deleted.
    ///
    /// The Secrets and Deployments of a namespace matter only if it has a Gateway or a ReferenceGrant. So a deleted namespace, whose
    /// RoleBinding is gone too, does not stop the Gateways of the others.
    pub(super) fn is_complete(&self) -> bool {
        let is_unused = |namespace: &String| {
            let mut users = self.all(Type::Gateway).chain(self.all(Type::Grant));
            users.all(|object| object.metadata.namespace.as_ref() != Some(namespace))
        };
        let mut watches = self.watches.iter().enumerate();
        watches.all(|(number, (_, objects))| objects.is_some() || self.namespaces.get(&number).is_some_and(is_unused))
    }

    fn of(&self, kind: Type) -> impl Iterator<Item = &Objects> {
        self.watches
            .iter()
            .filter(move |(of, _)| *of == kind)
            .filter_map(|(_, objects)| objects.as_ref())
    }

    pub(super) fn all(&self, kind: Type) -> impl Iterator<Item = &DynamicObject> {
        self.of(kind).flat_map(BTreeMap::values)
    }

    /// Returns one object. `namespace` is empty for a cluster-scoped kind.
    pub(super) fn get(&self, kind: Type, namespace: &str, name: &str) -> Option<&DynamicObject> {
        let key = (namespace.to_owned(), name.to_owned());
        self.of(kind).find_map(|objects| objects.get(&key))
    }

    #[cfg(test)]
    pub(super) fn lose(&mut self, kind: Type) {
        self.watches.push((kind, None));
        self.take((self.watches.len() - 1, Update::Listed(Vec::new(), Availability::Missing)));
    }

    #[cfg(test)]
    pub(super) fn with(objects: Vec<(Type, DynamicObject)>) -> Self {
        let mut inventory = Self {
            watches: objects.iter().map(|(kind, _)| (*kind, None)).collect(),
            ..Self::default()
        };
        for (number, (_, object)) in objects.into_iter().enumerate() {
            inventory.take((number, Update::Applied(Box::new(object))));
        }
        inventory
    }
}

/// Strips an object to the fields that are needed. Returns `None` for a Secret without a certificate.
fn kept(kind: Type, mut object: DynamicObject) -> Option<DynamicObject> {
    object.metadata.managed_fields = None;
    if kind == Type::Secret {
        let part = |name: &str| STANDARD.decode(object.data["data"][name].as_str()?).ok();
        let pem = [part("tls.crt")?, part("tls.key").unwrap_or_default()].join(&b'\n');
        object.data = match ServerCertificate::parse(&pem) {
            Ok(read) => json!(Secret::of((read.chain_pem + &read.key_pem).as_bytes())),
            Err(why) => json!({"problem": why}),
        };
        // Drop the annotations, because `kubectl apply` keeps a copy of the private key in one.
        object.metadata.annotations = None;
    }
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secrets_of_a_namespace_in_use_are_waited_for() {
        let gateway = DynamicObject::new("edge", &Type::Gateway.resource()).within("shop");
        for (namespace, is_complete) in [(Some("deleted"), true), (Some("shop"), false), (None, false)] {
            let mut inventory = Inventory::with(vec![(Type::Gateway, gateway.clone())]);
            inventory.watches.push((Type::Secret, None));
            inventory.namespaces.extend(namespace.map(|namespace| (1, namespace.to_owned())));
            assert_eq!(inventory.is_complete(), is_complete, "{namespace:?}");
        }
    }
}
