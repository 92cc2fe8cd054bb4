//! Finds what this machine or a cluster lacks for an installation, without changing anything. Not here: what only a real Pod shows.
use std::collections::BTreeSet;

use serde_json::{Value, json};
use ursa_ctl_client::error::{Error, Result};

use crate::clusters::helm::{self, Release, major_minor};
use crate::clusters::kubectl::{Cluster, name, parse, run, text, unknown};
use crate::clusters::waiting::require;

/// Joins the errors of all checks, so that the user can correct them at once.
pub(super) fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err).map(|error| error.to_string()));
    let lines = BTreeSet::from_iter(errors.iter().flat_map(|error| error.lines()));
    require(lines.is_empty(), Vec::from_iter(lines).join("\n"))
}

/// Checks that Helm has `--labels` and `--dry-run=server`.
pub(super) fn of_helm() -> Result<()> {
    let version = run("helm", &["version", "--short"], "")?;
    require(
        major_minor(&version) >= (3, 13),
        format!("Helm is {}: install 3.13 or newer", version.trim()),
    )
}

/// Checks that a cluster responds and that the user administers it. Returns an ID that tells it from other clusters.
pub(super) fn of_cluster(cluster: &Cluster) -> Result<String> {
    let context = &cluster.context;
    let version = parse(&cluster.kubectl("", &["get", "--raw=/version"], "")?)?;
    let version = text(&version["gitVersion"]);
    require(
        major_minor(version) >= (1, 30),
        format!("{context} runs Kubernetes {version}: upgrade it to 1.30 or newer"),
    )?;
    let right = json!({"verb": "create", "group": "rbac.authorization.k8s.io", "resource": "clusterrolebindings"});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": {"resourceAttributes": right}});
    let answer = parse(&cluster.kubectl(
        "",
        &["create", "--validate=false", "--output=json", "--filename=-"],
        &review.to_string(),
    )?)?;
    require(
        answer["status"]["allowed"] == true,
        format!("you may not create ClusterRoleBindings in {context}: ask for the role cluster-admin"),
    )?;
    Ok(text(&cluster.get("", "namespace/kube-system")?["metadata"]["uid"]).to_owned())
}

/// Checks that a new release can get its volumes.
pub(super) fn of_release(release: &Release) -> Result<()> {
    if release.chart != helm::GLOBAL {
        return Ok(());
    }
    let (cluster, class) = (&release.cluster, release.value("/storage/class"));
    let classes = cluster.list("", "storageclasses", "")?;
    let is_meant = |one: &Value| match text(&class) {
        "" => one["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true",
        class => name(one) == class,
    };
    let is_prepared = |volume: &Value| text(&volume["spec"]["storageClassName"]) == text(&class);
    if classes.iter().any(is_meant) || cluster.list("", "persistentvolumes", "")?.iter().any(is_prepared) {
        return Ok(());
    }
    let (context, names) = (&cluster.context, Vec::from_iter(classes.iter().map(name)));
    Err(match text(&class) {
        "" if names.is_empty() => Error::failed(format!(
            "{context} has no StorageClass: add one, or name a cluster with volumes first"
        )),
        "" => Error::failed(format!(
            "{context} has no default StorageClass: add --set storage.class={}",
            names.join(" or ")
        )),
        class => unknown(&format!("{context} has no StorageClass"), class, &names),
    })
}
