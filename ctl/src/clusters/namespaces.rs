//! Reads the namespaces of a cluster, and finds the labels that Flux or Argo CD would put back.
//!
//! Both keep a field that Git does not have, if `ursactl` owns it. Both restore a field that Git has.
use k8s_openapi::api::core::v1::Namespace;
use ursa_ctl_client::error::Result;

use super::kubectl::{Cluster, List, decode};
use super::pods::INJECTION;

/// The field managers of the tools that apply Git again and again, each with the tool's name.
const TOOLS: [(&str, &str); 4] = [
    ("kustomize-controller", "Flux"),
    ("helm-controller", "Flux"),
    ("argocd-controller", "Argo CD"),
    ("argocd-application-controller", "Argo CD"),
];

/// Lists all namespaces with the owners of their fields.
pub(crate) fn all(cluster: &Cluster) -> Result<Vec<Namespace>> {
    let output = cluster.kubectl("", &["get", "namespaces", "--show-managed-fields", "--output=json"], "")?;
    decode::<List<Namespace>>(&output).map(|list| list.items)
}

/// Returns the name of the tool that has the namespace's label [`INJECTION`] from Git.
/// Source: <https://kubernetes.io/docs/reference/using-api/server-side-apply/#field-management>
pub(crate) fn label_keeper(namespace: &Namespace) -> Option<&'static str> {
    let field = format!("/f:metadata/f:labels/f:{}", INJECTION.replace('/', "~1"));
    namespace.metadata.managed_fields.iter().flatten().find_map(|entry| {
        entry.fields_v1.as_ref()?.0.pointer(&field)?;
        let tool = TOOLS.iter().find(|(manager, _)| entry.manager.as_deref() == Some(manager));
        tool.map(|(_, name)| *name)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gitops_tool_that_manages_the_label_is_identified() {
        let keeper = |manager: &str, label: &str| {
            let entry = json!({"manager": manager, "fieldsV1": {"f:metadata": {"f:labels": {format!("f:{label}"): {}}}}});
            label_keeper(&serde_json::from_value(json!({"metadata": {"managedFields": [entry]}})).unwrap())
        };
        assert_eq!(keeper("argocd-controller", INJECTION), Some("Argo CD"));
        assert_eq!(keeper("kustomize-controller", "team"), None);
        assert_eq!(keeper("ursactl", INJECTION), None);
    }
}
