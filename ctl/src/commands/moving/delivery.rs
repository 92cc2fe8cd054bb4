//! Confirms that Kuma's proxies no longer call a withdrawn machine. Kuma's insights do not say which change a proxy has, so this reads
//! each Envoy's endpoints through Kuma's API. Other zones need no confirmation: they call through the ingresses, which are asked too.
//! Source: Kuma 2.14, `pkg/api-server/inspect_envoy_admin_endpoints.go`.
use std::net::SocketAddr;
use std::time::Duration;

use hyper::Method;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};

use super::planes::{self, Proxy};
use crate::clusters::waiting::{require, until};
use crate::kinds::part;
use crate::resource::meta;

/// The result of asking Kuma's proxies.
pub(super) enum Delivery {
    Confirmed,
    /// A proxy cannot be asked, for example because a firewall closes its admin port.
    Unknown(Error),
}

/// Returns the endpoints at which Kuma's proxies call this one.
pub(super) fn endpoints(proxy: &Proxy) -> Vec<SocketAddr> {
    let networking = proxy.networking();
    let all = networking.inbound.iter().filter_map(|inbound| {
        let addresses = [&networking.advertised_address, &inbound.address, &networking.address];
        let address = addresses.into_iter().flatten().next()?;
        Some(SocketAddr::new(address.parse().ok()?, u16::try_from(inbound.port?).ok()?))
    });
    all.collect()
}

/// Waits until no connected proxy or ingress of Kuma's zone has one of the `withdrawn` endpoints.
pub(super) fn wait(kuma: &mut BlockingClient, mesh: &str, withdrawn: &[SocketAddr], timeout: Duration) -> Result<Delivery> {
    let mut waiting = Vec::new();
    for kind in [planes::path(mesh, "dataplanes"), "/zoneingresses".to_owned()] {
        let all = Proxy::all(kuma.list(&format!("{kind}/_overview"), usize::MAX)?)?;
        let connected = all.iter().filter(|one| one.is_connected());
        waiting.extend(connected.map(|one| format!("{kind}/{}", part(meta(&one.resource).name))));
    }
    until("Kuma's proxies", timeout, || {
        while let Some(proxy) = waiting.last() {
            let answer = kuma.call(Method::GET, &format!("{proxy}/clusters"), None);
            match answer.and_then(|answer| has_any(&answer.text, withdrawn)) {
                Ok(calls) => require(
                    !calls,
                    format!("{proxy} still calls the machine; does Kuma have another Dataplane for it?"),
                )?,
                Err(error) => return Ok(Delivery::Unknown(error.about(proxy))),
            }
            waiting.pop();
        }
        Ok(Delivery::Confirmed)
    })
}

/// Whether the text of Envoy's `/clusters` has one of these endpoints. With an active health check, Envoy keeps a removed endpoint until
/// that check fails, so waiting for such an endpoint would never end.
fn has_any(clusters: &str, endpoints: &[SocketAddr]) -> Result<bool> {
    require(clusters.contains("::"), "the response lists no clusters")?;
    let wanted = Vec::from_iter(endpoints.iter().map(|endpoint| format!("::{endpoint}::health_flags::")));
    let mut kept = clusters.lines().filter(|line| !line.contains("pending_dynamic_removal"));
    Ok(kept.any(|line| wanted.iter().any(|endpoint| line.contains(endpoint))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removal_is_confirmed_only_by_clusters_without_the_machine() {
        let networking = json!({"address": "10.0.0.1", "inbound": [{"port": 80}, {"port": 81, "address": "fd00:0::1"}]});
        let own = endpoints(&Proxy::new(json!({"dataplane": {"networking": networking}})).unwrap());
        for (clusters, expected) in [
            ("web::10.0.0.1:80::health_flags::healthy", Some(true)),
            ("web::[fd00::1]:81::health_flags::/failed_outlier_check", Some(true)),
            ("web::10.0.0.1:80::health_flags::/pending_dynamic_removal", Some(false)),
            ("web::110.0.0.1:80::health_flags::healthy", Some(false)),
            ("", None),
        ] {
            assert_eq!(has_any(clusters, &own).ok(), expected, "{clusters}");
        }
    }
}
