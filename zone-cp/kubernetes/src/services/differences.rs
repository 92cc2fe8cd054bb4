//! Names the ways in which calls to a Service can differ from calls without the mesh. The Service gets them as the event `ServiceDiffers`.
//! `docs/reference/kubernetes-services.md` lists them for users.

use k8s_openapi::api::core::v1::Service;

use super::{IGNORE, is_headless, is_node_local, plain::MAX_CALLED};

/// One difference, with what to do about it. No text has a count of Pods, so that a rollout gives one event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Difference {
    #[error(
        "its endpoints without a sidecar get no calls from the mesh, because mutual TLS is strict: give them a sidecar, or select them by \
         a MeshTLS with mode Permissive, or, if none has a sidecar, take the Service out of the mesh with the annotation \
         {IGNORE}: \"true\""
    )]
    Refused,
    #[error(
        "its Pods with a sidecar refuse its calls, because they bring no identity and mutual TLS is strict: remove the annotation {IGNORE}, \
         or select the Pods by a MeshTLS with mode Permissive"
    )]
    Ignored,
    #[error(
        "its endpoints without a sidecar are called in plain text, and no permission applies there: if none has a sidecar any more, take \
         the Service out of the mesh with the annotation {IGNORE}: \"true\""
    )]
    Plain,
    #[error(
        "its endpoints without a sidecar are called at their addresses in plain text, and no permission applies there: give them a sidecar"
    )]
    PlainAtAddress,
    #[error("only {MAX_CALLED} of its endpoints without a sidecar get calls from the mesh: give the others a sidecar")]
    TooMany,
    #[error(
        "calls to its node ports, load balancer or external IPs are refused, because they bring no identity and mutual TLS is strict: call \
         its name from the mesh, and for other callers use a Gateway or select its Pods by a MeshTLS with mode Permissive"
    )]
    FromOutside,
    #[error(
        "internalTrafficPolicy Local is only a preference in the mesh, so a call goes to another node if the caller's node has no ready \
         Pod: to forbid that, leave the Service's Pods without a sidecar"
    )]
    NodeLocal,
    #[error(
        "it lists no ports, so strict mutual TLS refuses calls to the ports that its Pods do not declare: list the ports that clients call"
    )]
    NoPorts,
    #[error(
        "its targetPort {name} misses some Pods, where that port is also called {other} and has another number: give the port one name"
    )]
    PortNames { name: String, other: String },
    #[error(
        "its EndpointSlices give Pods of the mesh different ports, and only the first set of ports gets calls: make one Service for each set"
    )]
    SlicePorts,
    #[error(
        "its EndpointSlices list a Pod of the mesh in another namespace, which refuses such calls if mutual TLS is strict: make a Service \
         in that namespace, and point a Service of type ExternalName at it"
    )]
    OtherNamespace,
    #[error("its externalName does not resolve, because the cluster's DNS does not know names below mesh.local: call {0} directly")]
    MeshName(String),
}

impl Difference {
    /// Returns the differences that follow from the fields of a Service in the mesh. `is_strict` says whether one of its Pods refuses plain
    /// text.
    pub(super) fn of_fields(service: &Service, is_strict: impl Fn() -> bool) -> Vec<Self> {
        let Some(spec) = &service.spec else { return Vec::new() };
        let is_exposed =
            matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer")) || spec.external_ips.iter().flatten().next().is_some();
        let lacks_ports = is_headless(service) && spec.ports.iter().flatten().next().is_none();
        let all = [
            (is_exposed && is_strict(), Self::FromOutside),
            (lacks_ports && is_strict(), Self::NoPorts),
            (is_node_local(service), Self::NodeLocal),
        ];
        all.into_iter()
            .filter_map(|(applies, difference)| applies.then_some(difference))
            .collect()
    }

    /// Returns the difference of a Service that has no MeshService.
    pub(crate) fn outside_of_mesh(service: &Service) -> Option<Self> {
        let name = service
            .spec
            .as_ref()?
            .external_name
            .as_deref()
            .unwrap_or_default()
            .trim_end_matches('.');
        name.ends_with(".mesh.local").then(|| Self::MeshName(name.to_owned()))
    }
}
