//! Decides which endpoints without a sidecar get calls from the mesh. This module does no I/O.
//!
//! Invariant: an endpoint is called in plain text only at a port whose TLS mode would allow that if the endpoint had a sidecar. So either no
//! MeshIdentity selects its labels, or a MeshTLS with the mode `Permissive` does.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::{ResourceExt, api::ObjectMeta};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        dataplane::{Dataplane, DataplaneInbound},
        mesh_identity::MeshIdentity,
        mesh_service::{PlainEndpoint, UnmeshedEndpoints},
    },
    service_labels::TOPOLOGY,
};
use ursa_policy::{
    DestinationIndex, ParsedResource, PolicyIndex,
    access::{AcceptedCallers, ProxyCertificate},
    identity, match_proxy,
};
use ursa_state::StoreView;

use super::{
    Inbounds, Namespace,
    differences::Difference,
    is_endpoint, is_headless,
    listed::{Listed, PortMap},
    ports, target,
};
use crate::{generated::labels_of_pod, inject::mesh_of, pod_state::address};

/// Maximum number of endpoints without a sidecar that one Service calls. They are in the MeshService's status, which etcd must take.
pub(super) const MAX_CALLED: usize = 2000;

/// The resources that decide whether mutual TLS is strict, by mesh. They are read on first use.
#[derive(Default)]
pub(crate) struct Strictness(RefCell<BTreeMap<String, Rules>>);

struct Rules {
    /// `None` if one of them cannot be read. It then counts as selecting every Pod.
    identities: Option<Vec<Arc<ParsedResource<MeshIdentity>>>>,
    policies: PolicyIndex,
}

impl Rules {
    fn read(view: &StoreView, mesh: &str) -> Self {
        let identities = view
            .list_in(Kind::MeshIdentity, mesh)
            .map(|stored| ParsedResource::parse(stored.clone()).ok().map(Arc::new));
        let mut policies = PolicyIndex::default();
        policies.set(
            Kind::MeshTLS,
            policies.next_of(Kind::MeshTLS, view.list_in(Kind::MeshTLS, mesh), &mut Vec::new()),
        );
        Self {
            identities: identities.collect(),
            policies,
        }
    }

    /// Returns the ports at which a proxy accepts plain text.
    fn open_ports(&self, proxy: &ParsedResource<Dataplane>) -> BTreeSet<u32> {
        let has_identity = self
            .identities
            .as_ref()
            .is_none_or(|all| !identity::selecting(all, proxy).is_empty());
        let matched = match_proxy(&self.policies, &DestinationIndex::default(), proxy, proxy.resource.mesh());
        let certificate = if has_identity {
            ProxyCertificate::Present
        } else {
            ProxyCertificate::NotUsed
        };
        let inbounds = proxy.spec.networking.inbound.iter();
        let open = inbounds.filter(|inbound| AcceptedCallers::at(&matched, &inbound.section(), certificate).include_plain_text());
        open.map(|inbound| inbound.port).collect()
    }
}

impl Namespace<'_> {
    /// Returns the ports at which a Pod accepts plain text, or would with a sidecar.
    fn open_ports(&self, pod: &Pod, mesh: &str, inbounds: impl Iterator<Item = DataplaneInbound>) -> BTreeSet<u32> {
        let name = format!("{}.{}", pod.name_any(), pod.namespace().unwrap_or_default());
        let Ok(key) = ResourceKey::new(Kind::Dataplane, mesh, &name) else {
            return BTreeSet::new();
        };
        let labels = labels_of_pod(pod, mesh, self.nodes, self.place);
        let mut proxy = ParsedResource {
            resource: Arc::new(Resource::unstored(key, labels, serde_json::Value::Null)),
            spec: Dataplane::default(),
        };
        proxy.spec.networking.inbound.extend(inbounds);
        let mut known = self.strictness.0.borrow_mut();
        known
            .entry(mesh.to_owned())
            .or_insert_with(|| Rules::read(self.view, mesh))
            .open_ports(&proxy)
    }

    /// Whether a Pod of the mesh refuses plain text at one of its inbounds, or at the ports that have no inbound.
    pub(super) fn is_strict(&self, pod: &Pod, inbounds: &Inbounds) -> bool {
        let all = inbounds
            .values()
            .cloned()
            .chain(inbounds.is_empty().then(DataplaneInbound::default));
        self.open_ports(pod, mesh_of(pod), all).len() < inbounds.len().max(1)
    }

    /// Returns the ready endpoints of a Service that have no sidecar, and adds what the user must know about them to `differences`.
    pub(super) fn without_sidecar(
        &self,
        service: &Service,
        mesh: &str,
        listed: &Listed,
        differences: &mut Vec<Difference>,
    ) -> UnmeshedEndpoints {
        // A listed address may be any machine. Only policies for the whole namespace or mesh select it.
        let machine = Pod {
            metadata: ObjectMeta {
                name: service.metadata.name.clone(),
                namespace: service.metadata.namespace.clone(),
                ..ObjectMeta::default()
            },
            ..Pod::default()
        };
        let of_slices = listed.endpoints.iter().map(|(ip, ports)| {
            let targets = ports.iter().map(|(port, number)| (*port, *number, String::new()));
            (*ip, &machine, Vec::from_iter(targets))
        });
        let of_pods = self.others.iter().filter(|pod| is_endpoint(service, pod)).filter_map(|pod| {
            let targets =
                ports(service).filter_map(|port| target(pod, port).map(|(number, name)| (port.port.unsigned_abs(), number, name)));
            Some((address(pod)?.parse::<IpAddr>().ok()?, *pod, Vec::from_iter(targets)))
        });
        let mut found = UnmeshedEndpoints::default();
        let mut endpoints = of_slices.chain(of_pods).peekable();
        let has_endpoints = endpoints.peek().is_some();
        for (ip, pod, targets) in endpoints {
            let inbounds = targets.iter().map(|(_, number, name)| DataplaneInbound {
                port: (*number).into(),
                name: name.clone(),
                ..DataplaneInbound::default()
            });
            let open = self.open_ports(pod, mesh, inbounds);
            let called = targets.iter().filter(|(_, number, _)| open.contains(&(*number).into()));
            let ports: PortMap = called.map(|(port, number, _)| (*port, *number)).collect();
            found.refused += u32::from(ports.len() < targets.len());
            let node = pod.spec.as_ref().and_then(|spec| self.nodes.get(spec.node_name.as_ref()?));
            let mut labels = node.cloned().unwrap_or_default();
            labels.retain(|key, _| TOPOLOGY.contains(&key.as_str()));
            found
                .called
                .extend((!ports.is_empty()).then_some(PlainEndpoint { ip, ports, labels }));
        }
        let all = [
            (is_headless(service) && has_endpoints, Difference::PlainAtAddress),
            (!is_headless(service) && found.refused > 0, Difference::Refused),
            (!is_headless(service) && !found.called.is_empty(), Difference::Plain),
            (found.called.len() > MAX_CALLED, Difference::TooMany),
        ];
        differences.extend(all.into_iter().filter_map(|(applies, difference)| applies.then_some(difference)));
        found.called.truncate(MAX_CALLED);
        found
    }
}
