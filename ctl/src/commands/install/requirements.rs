//! Finds what this machine or a cluster lacks for an installation, without changing anything. Not here: what only a real Pod shows.
use std::collections::BTreeSet;

use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use k8s_openapi::api::core::v1::{Namespace, Node};
use serde::Deserialize;
use serde_json::json;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;

use crate::clusters::helm::major_minor;
use crate::clusters::kubectl::{Cluster, Object, decode, run};
use crate::clusters::waiting::require;
use crate::terminal::warn;

/// The first Linux with ranges in several fields of an nftables set, which `free_user_ports` in `dataplane/redirect/src/ursa.nft` has.
/// Source: Linux commit f3a2181e16f1, "netfilter: nf_tables: Support for sets with multiple ranged fields".
const OLDEST_KERNEL: (u32, u32) = (5, 6);

/// The output of `kubectl version`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Versions {
    server_version: ServerVersion,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServerVersion {
    git_version: String,
}

/// Joins the errors of all checks, so that the user can correct them at once.
pub(in crate::commands) fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err).map(|error| error.to_string()));
    let mut known = BTreeSet::new();
    let lines = Vec::from_iter(errors.iter().flat_map(|error| error.lines()).filter(|line| known.insert(*line)));
    require(lines.is_empty(), lines.join("\n"))
}

/// Checks that Helm has `--labels` and `--dry-run=server`.
pub(in crate::commands) fn of_helm() -> Result<()> {
    let version = run("helm", &["version", "--short"], "")?;
    require(
        major_minor(&version) >= (3, 13),
        format!("Helm is {}: install 3.13 or newer", version.trim()),
    )
}

/// Checks that a cluster responds and that the user administers it. Returns an ID that tells it from other clusters.
pub(in crate::commands) fn of_cluster(cluster: &Cluster) -> Result<String> {
    let context = &cluster.context;
    // In kubectl 1.32, `get --raw` drops the path of a server's URL, which Rancher has. Source: kubernetes/kubectl, issue 1676.
    let versions: Versions = decode(&cluster.kubectl("", &["version", "--output=json"], "")?)?;
    let version = &versions.server_version.git_version;
    require(
        major_minor(version) >= (1, 30),
        format!("{context} runs Kubernetes {version}: upgrade it to 1.30 or newer"),
    )?;
    let right = json!({"verb": "create", "group": "rbac.authorization.k8s.io", "resource": "clusterrolebindings"});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": {"resourceAttributes": right}});
    let answer: SelfSubjectAccessReview = decode(&cluster.kubectl(
        "",
        &["create", "--validate=false", "--output=json", "--filename=-"],
        &review.to_string(),
    )?)?;
    require(
        answer.status.is_some_and(|status| status.allowed),
        format!("you may not create ClusterRoleBindings in {context}: ask for the role cluster-admin"),
    )?;
    let id = cluster
        .find::<Namespace>("", "kube-system")?
        .and_then(|namespace| namespace.metadata.uid);
    id.ok_or_else(|| Error::failed(format!("{context} has no namespace kube-system")))
}

/// Warns of nodes whose kernel is too old for sidecars. It does not refuse them: distributions add features to old kernels, and Pods of the
/// mesh may never run there.
pub(super) fn warn_of_old_kernels(cluster: &Cluster) {
    let (context, (major, minor)) = (&cluster.context, OLDEST_KERNEL);
    match cluster
        .all::<Node>("", "kubernetes.io/os=linux")
        .map(|nodes| listed(nodes.iter().filter_map(with_old_kernel)))
    {
        Ok(old) if old.is_empty() => {}
        Ok(old) => warn(&format!(
            "Pods of the mesh need Linux {major}.{minor} or newer, and may not start on these nodes of {context}: {old}"
        )),
        Err(error) => warn(&format!("cannot check that the nodes have Linux {major}.{minor} or newer: {error}")),
    }
}

/// Returns a node's name with its kernel, if that is too old.
fn with_old_kernel(node: &Node) -> Option<String> {
    let kernel = &node.status.as_ref()?.node_info.as_ref()?.kernel_version;
    (!kernel.is_empty() && major_minor(kernel) < OLDEST_KERNEL).then(|| format!("{} ({kernel})", node.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_errors_keep_their_order_and_repeat_no_line() {
        let errors = ["gave up\nRun it again", "also this\nRun it again"].map(|text| Err(Error::failed(text)));
        assert_eq!(all(errors).unwrap_err().to_string(), "gave up\nRun it again\nalso this");
    }

    #[test]
    fn kernels_are_compared_by_their_numbers() {
        let is_old = |kernel: &str| {
            let node = json!({"apiVersion": "v1", "kind": "Node", "status": {"nodeInfo": {"kernelVersion": kernel}}});
            with_old_kernel(&serde_json::from_value(node).unwrap()).is_some()
        };
        assert!(["5.4.0-1103-azure", "4.19.112+"].into_iter().all(is_old));
        assert!(!["5.6.0", "5.10.223-212.873.amzn2.x86_64", "6.1.0", ""].into_iter().any(is_old));
    }
}
