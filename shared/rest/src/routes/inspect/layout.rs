//! `dataplanes/{name}/_layout`: the inbounds of a proxy, its possible destinations, and its identity. Source: Kuma,
//! `pkg/api-server/dataplane_layout_endpoint.go`; the names: `pkg/core/naming/contextual.go`.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::{Value, json};
use ursa_model::kind::dataplane::ListenerType;
use ursa_policy::reachable;

use super::{Answer, dataplane};
use crate::call::{Call, json as answer};
use ursa_diagnosis::inspect::{self, MeshPicture};

pub(super) async fn get(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let mesh = call.mesh()?;
    let picture = MeshPicture::of(&call.catalog, mesh);
    let own = dataplane.kri();
    let kri = |section: &str| own.clone().with_section(section).to_string();
    let net = &dataplane.spec.networking;
    let inbounds: Vec<Value> = net
        .inbound
        .iter()
        .map(|inbound| {
            let section = inbound.section();
            json!({
                "kri": kri(&section), "port": inbound.port, "protocol": inbound.protocol(),
                "proxyResourceName": format!("self_inbound_dp_{section}"),
            })
        })
        .collect();
    let listeners: Vec<Value> = net
        .listeners
        .iter()
        .filter_map(|listener| {
            let section = listener.section();
            let name = match listener.kind {
                ListenerType::ZoneIngress => format!("self_zoneingress_dp_{section}"),
                ListenerType::ZoneEgress => format!("self_zoneegress_dp_{section}"),
                ListenerType::Unspecified => return None,
            };
            Some(json!({"kri": kri(&section), "type": listener.kind, "port": listener.port, "proxyResourceName": name}))
        })
        .collect();
    let outbounds: BTreeMap<String, Value> = reachable(&dataplane, &picture.destinations)
        .into_iter()
        .map(|(kri, backend)| {
            let kri = kri.to_string();
            let port = backend.port;
            let shown = json!({"kri": kri, "port": port.port, "protocol": port.app_protocol, "proxyResourceName": kri});
            (kri, shown)
        })
        .collect();
    let mut body = json!({
        "kri": own.to_string(), "labels": dataplane.resource.labels, "inbounds": inbounds, "listeners": listeners,
        "outbounds": outbounds.into_values().collect::<Vec<_>>(),
    });
    if let Some(id) = inspect::spiffe_id(&call.catalog, mesh, &dataplane, call.api().site.zone()) {
        body["spiffeId"] = json!(id.as_str());
    }
    Ok(answer(StatusCode::OK, &body))
}
