//! Decides which labels of a Dataplane its proxy's token vouches for, and reports the proxies that rely on other labels.
//!
//! A proxy on a machine writes its own labels, so they prove nothing. The zone writes those of a Pod's Dataplane.

use ursa_diagnosis::{CheckFinding, CheckStatus, listed};
use ursa_model::{
    Labels,
    labels::{DISPLAY_NAME, K8S_SERVICE_ACCOUNT, LISTENER_ZONE_EGRESS, LISTENER_ZONE_INGRESS, WORKLOAD},
    relay::TUNNELS,
};
use ursa_pki::token::DataplaneClaims;
use ursa_zone_world::{
    identity::unbound_labels,
    phase::{BY_PROXY, LIFECYCLE},
    proxy::ProxyId,
    world::{MeshSnapshot, ZoneSnapshot},
};

use super::{
    auth::{self, ProxyAuthError},
    registrar::RegisteredDataplane,
};

fn is_written_by_proxy(labels: &Labels) -> bool {
    labels.get(LIFECYCLE).is_some_and(|by| by == BY_PROXY)
}

/// Returns the keys and values of the labels that a token allows. Returns `None` if all labels count: for the token of a Pod with the
/// Dataplane that the zone made for it, and for an ingress of the installation.
pub(super) fn bound_labels(claims: &DataplaneClaims, labels: &Labels, in_pods: bool) -> Option<Vec<(String, String)>> {
    if in_pods && !claims.name.is_empty() && (!is_written_by_proxy(labels) || auth::may_be_egress(claims)) {
        return None;
    }
    let mut bound = vec![(WORKLOAD, claims.workload.as_str()), (DISPLAY_NAME, claims.name.as_str())];
    bound.extend(in_pods.then_some((K8S_SERVICE_ACCOUNT, claims.workload.as_str())));
    bound.retain(|(_, value)| !value.is_empty());
    for (key, values) in &claims.tags {
        bound.extend(values.iter().map(|value| (key.as_str(), value.as_str())));
    }
    Some(bound.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

/// Refuses a Dataplane that the sidecar of a Pod has written. Its certificate would name no workload, and so pass for every workload of its
/// ServiceAccount. The token of a Pod names it as `POD.NAMESPACE`.
pub(super) fn check_author(claims: &DataplaneClaims, labels: &Labels, in_pods: bool) -> Result<(), ProxyAuthError> {
    let is_sidecar = in_pods && claims.name.contains('.') && !auth::may_be_egress(claims);
    (!is_sidecar || !is_written_by_proxy(labels))
        .then_some(())
        .ok_or(ProxyAuthError::OwnDataplane)
}

/// Checks the token of a proxy that sends no Dataplane, and would inherit the role of the stored one.
pub(super) fn check_stored_role(claims: &DataplaneClaims, stored: &RegisteredDataplane, in_pods: bool) -> Result<(), ProxyAuthError> {
    if stored.labels.contains_key(LISTENER_ZONE_EGRESS) && !auth::may_be_egress(claims) {
        Err(ProxyAuthError::NoZoneProxy(LISTENER_ZONE_EGRESS))
    } else if stored.labels.contains_key(TUNNELS) && !auth::may_carry_tunnels(claims, in_pods) {
        Err(ProxyAuthError::NoZoneProxy(LISTENER_ZONE_INGRESS))
    } else {
        Ok(())
    }
}

/// Returns the connected proxies of a mesh whose tokens lack tags, each with the flags that add them.
fn lacking(world: &ZoneSnapshot, mesh: &MeshSnapshot) -> Vec<String> {
    let mut found = Vec::new();
    for dataplane in mesh.dataplanes.values() {
        let (name, labels) = (dataplane.resource.name(), &dataplane.resource.labels);
        let stream = world.stream(&ProxyId::new(&mesh.mesh, name));
        let Some(bound) = stream.and_then(|stream| stream.new.bound_labels.as_deref()) else {
            continue;
        };
        let chosen = mesh.identities_of(dataplane).first().copied();
        let mut tags = chosen.map_or_else(Vec::new, |chosen| unbound_labels(&chosen.spec, labels, Some(bound)));
        for (label, tag) in [(LISTENER_ZONE_EGRESS, LISTENER_ZONE_EGRESS), (TUNNELS, LISTENER_ZONE_INGRESS)] {
            if labels.contains_key(label) && !bound.iter().any(|(key, _)| key == tag) {
                tags.push(format!("{tag}=enabled"));
            }
        }
        if !tags.is_empty() {
            let flags = format!("--tag {}", tags.join(" --tag ")).replace(&format!("--tag {WORKLOAD}="), "--workload ");
            found.push(format!("{name} ({flags})"));
        }
    }
    found
}

/// Returns a finding for each mesh in which the token of a connected proxy names too little.
pub fn findings(world: &ZoneSnapshot) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    for mesh in world.meshes.values() {
        let (name, proxies) = (&mesh.mesh, listed(lacking(world, mesh)));
        if !proxies.is_empty() {
            let message = format!("Proxies of mesh {name} get no new certificate and cannot reconnect: their tokens name too few labels");
            let advice = format!("Give these proxies new tokens from `ursactl token dataplane`, and restart them: {proxies}");
            found.push(CheckFinding::new(CheckStatus::Failed, message, advice).about(ursa_diagnosis::FindingSubject::mesh(name)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn token_of_a_pod_vouches_only_for_the_dataplane_that_the_zone_made() {
        let path = "/{{ .Namespace }}/{{ .ServiceAccount }}/{{ label \"app\" }}";
        let identity = from_value(json!({"spiffeID": {"path": path}, "provider": {"type": "Bundled"}})).unwrap();
        let unbound = |name: &str, lifecycle: &str| {
            let labels = from_value(
                json!({ursa_model::labels::K8S_NAMESPACE: "shop", K8S_SERVICE_ACCOUNT: "web", "app": "a", LIFECYCLE: lifecycle}),
            )
            .unwrap();
            let claims = DataplaneClaims {
                name: name.into(),
                workload: "web".into(),
                ..DataplaneClaims::default()
            };
            let unbound = || unbound_labels(&identity, &labels, bound_labels(&claims, &labels, true).as_deref()).join(" ");
            check_author(&claims, &labels, true).map_or_else(|refusal| refusal.to_string(), |()| unbound())
        };
        assert_eq!(unbound("web-1.shop", ""), "");
        assert_eq!(unbound("web-1.shop", BY_PROXY), ProxyAuthError::OwnDataplane.to_string());
        assert_eq!(unbound("", ""), "app=a k8s.kuma.io/namespace=shop");
    }
}
