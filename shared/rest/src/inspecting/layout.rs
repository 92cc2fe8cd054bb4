//! `dataplanes/{name}/_layout`: the inbounds of a proxy, its possible destinations, and its identity. Source: Kuma,
//! `pkg/api-server/dataplane_layout_endpoint.go`; the names: `pkg/core/naming/contextual.go`.

use ursa_api::inspect::{LayoutPort, ProxyLayout};
use ursa_diagnosis::inspect::{self, InspectedMesh};
use ursa_model::kind::dataplane::ListenerType;
use ursa_policy::reachable;

use super::selection::{PROXY, dataplane};
use crate::base::{HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", lenient: true]
        /// Inbounds and outbounds of a proxy
        GET format!("{PROXY}/_layout") => get, Reader;
    }
}

async fn get(call: RequestContext) -> HandlerResult<ProxyLayout> {
    let dataplane = dataplane(&call)?;
    let mesh = call.mesh()?;
    let picture = InspectedMesh::of(&call.catalog, mesh);
    let own = dataplane.kri();
    let kri = |section: &str| own.clone().with_section(section).to_string();
    let net = &dataplane.spec.networking;
    let inbounds = net.inbound.iter().map(|inbound| LayoutPort {
        kri: kri(&inbound.section()),
        port: inbound.port,
        protocol: Some(inbound.protocol().to_owned()),
        kind: None,
        proxy_resource_name: format!("self_inbound_dp_{}", inbound.section()),
    });
    let listeners = net.listeners.iter().filter_map(|listener| {
        let kind = match listener.kind {
            ListenerType::ZoneIngress => "ZoneIngress",
            ListenerType::ZoneEgress => "ZoneEgress",
            ListenerType::Unspecified => return None,
        };
        Some(LayoutPort {
            kri: kri(&listener.section()),
            port: listener.port,
            protocol: None,
            kind: Some(kind.to_owned()),
            proxy_resource_name: format!("self_{}_dp_{}", kind.to_lowercase(), listener.section()),
        })
    });
    let reachable = reachable(&dataplane, &picture.destinations);
    let mut outbounds = Vec::from_iter(reachable.into_iter().map(|(kri, backend)| LayoutPort {
        kri: kri.to_string(),
        port: backend.port.port,
        protocol: Some(backend.port.app_protocol.clone()),
        kind: None,
        proxy_resource_name: kri.to_string(),
    }));
    outbounds.sort_by(|a, b| a.kri.cmp(&b.kri));
    ok(&ProxyLayout {
        kri: own.to_string(),
        labels: dataplane.resource.labels.clone(),
        inbounds: inbounds.collect(),
        listeners: listeners.collect(),
        outbounds,
        spiffe_id: inspect::spiffe_id(&call.catalog, mesh, &dataplane, call.api().site.zone()).map(|id| id.as_str().to_owned()),
    })
}
