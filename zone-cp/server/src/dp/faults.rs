//! `POST /faults`: a sidecar on a machine reports the inbounds whose application takes no connections, and the ports at which callers keep
//! failing the TLS handshake. This is an Ursa extension. Each report replaces the previous one, in the Dataplane's [`proxy_faults`] labels.
//!
//! ```text
//! POST /faults {"mesh": "default", "name": "db-1", "dataplaneToken": "ey..", "instance": "6f..",
//!               "inbounds": {"sql": "not-listening"}, "refusing": ["sql"], "handshakes": [5432],
//!               "addressLost": false, "collectorFailing": false, "capturesAll": false}               204
//! ```
//! Errors: 401 for a wrong token, 404 in Kubernetes (where the kubelet decides about readiness), and 503 if the sidecar should retry.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use serde::Deserialize;
use time::OffsetDateTime;
use tracing::info;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey,
    kind::dataplane::Dataplane,
    labels::MAX_LABELS,
    proxy_faults::{
        self, ADDRESS_LOST, CAPTURES_ALL, COLLECTOR_FAILING, DISCONNECTED, InboundPortFault, LATENCY_UNMEASURED, STORED_CONFIG_STALE,
    },
};
use ursa_zone_world::{phase, proxy::ProxyId};

use super::{long_poll, registrar::DataplaneRegistrar};
use crate::connections::ProxyRegistry;

/// Maximum size of the request body, in bytes.
const MAX_BODY: usize = 64 * 1024;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Report {
    mesh: String,
    name: String,
    dataplane_token: Option<String>,
    /// Instance ID of the sidecar process.
    instance: String,
    /// The faults of the application, by the section name of the inbound.
    inbounds: BTreeMap<String, InboundPortFault>,
    /// The section names of the inbounds that the sidecar has told its Envoy to close.
    refusing: BTreeSet<String>,
    handshakes: BTreeSet<u32>,
    /// Whether the machine lacks the Dataplane's address.
    address_lost: bool,
    /// Whether exports to a collector keep failing.
    collector_failing: bool,
    /// Whether Envoy has stopped merging its histograms.
    latency_unmeasured: bool,
    /// Whether the disk keeps a stored configuration that is out of date.
    stored_config_stale: bool,
    /// Whether the machine redirects all outbound connections.
    captures_all: bool,
}

/// Builds the router for `POST /faults`.
pub fn router(registrar: DataplaneRegistrar, connections: ProxyRegistry) -> Router {
    Router::new()
        .route("/faults", post(take))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state((registrar, connections))
}

async fn take(State((registrar, connections)): State<(DataplaneRegistrar, ProxyRegistry)>, body: Bytes) -> Response {
    if registrar.in_pods {
        return (StatusCode::NOT_FOUND, "in Kubernetes, the readiness of the Pod applies").into_response();
    }
    let mut report: Report = match long_poll::read(&body) {
        Ok(report) => report,
        Err(answer) => return answer,
    };
    let (proxy, view) = (ProxyId::new(&report.mesh, &report.name), registrar.view());
    let key = ResourceKey::new(Kind::Dataplane, &report.mesh, &report.name).ok();
    let stored = key.and_then(|key| view.get(&key));
    let (token, now) = (report.dataplane_token.as_deref(), OffsetDateTime::now_utc());
    let allowed = match stored {
        Some(stored) => registrar.tokens.may_speak_for(&proxy, stored, token, now),
        None => registrar.tokens.is_of_mesh(&proxy, token, now),
    };
    if let Err(denied) = allowed {
        return long_poll::refuse(&connections, "the report of faults", &proxy, &denied);
    }
    let connected = connections.now();
    let is_other = |run: Option<&str>| run != Some(report.instance.as_str());
    let is_replaced = connected.get(&proxy).is_some_and(|c| is_other(c.new.peer.instance.as_deref()));
    let Some(stored) = stored.filter(|_| !is_replaced) else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this sidecar is not connected here now").into_response();
    };
    // An Envoy that got its bootstrap from an older zone has nothing to refuse with.
    if !connected.get(&proxy).is_some_and(|c| c.new.refuses_calls) {
        report.refusing.clear();
    }
    if let Some(op) = phase::relabel(stored, labels(stored, &report)) {
        if !matches!(registrar.store_atomic(vec![op]).await, Ok(Ok(_))) {
            return (StatusCode::SERVICE_UNAVAILABLE, "the report was not stored").into_response();
        }
        info!(%proxy, inbounds = ?report.inbounds, handshakes = ?report.handshakes, report.address_lost, report.collector_failing,
            "the faults that the sidecar reports have changed");
    }
    StatusCode::NO_CONTENT.into_response()
}

/// Returns the labels of a Dataplane with the faults of `report` in place of those of the previous report.
fn labels(stored: &Resource, report: &Report) -> Labels {
    let mut labels = stored.labels.clone();
    labels.retain(|key, _| !proxy_faults::is_label(key) || key == DISCONNECTED.0);
    let inbounds = stored.spec::<Dataplane>().map(|spec| spec.networking.inbound).unwrap_or_default();
    let faults = inbounds
        .iter()
        .filter_map(|i| Some(report.inbounds.get(&i.section())?.label(i.port)));
    let failing = inbounds.iter().filter(|i| report.handshakes.contains(&i.port));
    let all = faults.chain(failing.map(|i| proxy_faults::handshakes_label(i.port)));
    let refusing = inbounds.iter().filter(|i| report.refusing.contains(&i.section()));
    let all = all.chain(refusing.map(|i| proxy_faults::refusing_label(i.port)));
    let of_proxy = [
        report.address_lost.then_some(ADDRESS_LOST),
        report.collector_failing.then_some(COLLECTOR_FAILING),
        report.latency_unmeasured.then_some(LATENCY_UNMEASURED),
        report.stored_config_stale.then_some(STORED_CONFIG_STALE),
        report.captures_all.then_some(CAPTURES_ALL),
    ];
    let all = all.chain(
        of_proxy
            .into_iter()
            .flatten()
            .map(|(key, value)| (key.to_owned(), value.to_owned())),
    );
    // Leave room for the phase label and `DISCONNECTED`.
    let room = MAX_LABELS.saturating_sub(labels.len() + 2);
    labels.extend(all.take(room));
    labels
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_replaces_the_previous_one_and_names_only_inbounds() {
        let spec = json!({"networking": {"address": "192.0.2.1", "inbound": [{"port": 80, "name": "web"}, {"port": 81}]}});
        let kept = [("team", "a"), DISCONNECTED].map(|(key, value)| (key.to_owned(), value.to_owned()));
        let before = kept.iter().cloned().chain([InboundPortFault::NotListening.label(80)]).collect();
        let stored = Resource::unstored(ResourceKey::new(Kind::Dataplane, "default", "web-1").unwrap(), before, spec);
        let report = json!({"inbounds": {"81": "not-accepting", "absent": "loopback-only"}, "handshakes": [80, 9]});
        let new = [InboundPortFault::NotAccepting.label(81), proxy_faults::handshakes_label(80)];
        assert_eq!(
            labels(&stored, &serde_json::from_value(report).unwrap()),
            kept.iter().cloned().chain(new).collect()
        );
        let report = serde_json::from_value(json!({"addressLost": true, "collectorFailing": true})).unwrap();
        assert_eq!(labels(&stored, &report).len(), kept.len() + 2);
        assert_eq!(labels(&stored, &Report::default()), kept.into());
    }
}
