//! Finds the entries of `reachableBackends` that select no service. The application cannot call what such an entry was meant to name.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{Kind, Resource, kind::dataplane::ReachableBackendRef};
use ursa_policy::{ParsedResource, unmatched_backends};

use crate::{CheckFinding, CheckStatus, IncidentEvidence, inspect::InspectedMesh, listed};

/// Returns one warning for each entry that selects no service, with the proxies that have it.
pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let has_list = |proxy: &Arc<Resource>| {
        let spec = proxy.spec.value();
        spec.pointer("/networking/transparentProxying/reachableBackends/refs").is_some()
    };
    let (mut pictures, mut unmatched) = (BTreeMap::new(), BTreeMap::<_, Vec<String>>::new());
    let proxies = evidence.list(Kind::Dataplane).into_iter().filter(has_list);
    for proxy in proxies.filter_map(|proxy| ParsedResource::parse(proxy).ok()) {
        let mesh = proxy.resource.mesh();
        let picture = pictures
            .entry(mesh.to_owned())
            .or_insert_with(|| InspectedMesh::of(&evidence.catalog, mesh));
        for entry in unmatched_backends(&proxy, &picture.destinations) {
            let names = unmatched.entry((mesh.to_owned(), describe(entry))).or_default();
            names.push(proxy.resource.display_name().to_owned());
        }
    }
    let finding = |((mesh, entry), proxies): ((String, String), Vec<String>)| {
        CheckFinding::new(
            CheckStatus::Warning,
            format!(
                "In mesh {mesh}, the reachable backend {entry} of {} matches no service",
                listed(&proxies)
            ),
            "Compare its name and port with `ursactl get services`. `name` is the service's short name, and `namespace` is a field of its own",
        ).about(crate::FindingSubject::mesh(&mesh))
    };
    unmatched.into_iter().map(finding).collect()
}

fn describe(entry: &ReachableBackendRef) -> String {
    let mut parts = vec![entry.kind.clone(), entry.name.clone()];
    parts.extend(entry.labels.iter().map(|(key, value)| format!("{key}={value}")));
    parts.extend((!entry.namespace.is_empty()).then(|| format!("in namespace {}", entry.namespace)));
    parts.extend(entry.port.map(|port| format!("with port {port}")));
    parts.retain(|part| !part.is_empty());
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::why::tests::{Mesh, NOW};

    #[test]
    fn only_reachable_backends_that_match_nothing_are_reported() {
        let entry = |name: &str, port: u16| json!({"kind": "MeshService", "name": name, "port": port});
        let refs = [entry("backend", 8080), entry("backend", 81), entry("bakend", 8080)];
        let mesh = Mesh::new();
        mesh.frontend(json!({"transparentProxying": {"redirectPortOutbound": 15001, "reachableBackends": {"refs": refs}}}));
        let found = findings(&IncidentEvidence::new(mesh.catalog(), None, None, NOW));
        let wanted = ["backend with port 81", "bakend with port 8080"]
            .map(|entry| format!("In mesh default, the reachable backend MeshService {entry} of frontend-1 matches no service"));
        assert_eq!(Vec::from_iter(found.into_iter().map(|finding| finding.message)), wanted);
    }
}
