//! Logs in to a control plane with the administrator's Secret of its cluster, and finds the clusters of the zones.
use std::path::Path;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Secret;
use ursa_ctl_client::contexts::{ContextStore, SavedContext};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_ctl_client::forward::PortForwardTarget;

use super::helm::Release;
use super::kubectl::{Cluster, Object, contexts};
use super::secrets::{self, entry};
use super::zone;

/// The port of the REST API, which the chart's Service always has.
const PORT: u16 = 5682;

/// Builds the context for the global control plane of a cluster. Fails with [`FailureExitCode::NotFound`] if none has started there.
pub(crate) fn context_of(cluster: &Cluster) -> Result<SavedContext> {
    let context = &cluster.context;
    let missing = |why: &str| Error::new(FailureExitCode::NotFound, format!("{context} {why}"));
    let sets = cluster.all::<StatefulSet>("", "app.kubernetes.io/name=ursa-global")?;
    let set = match sets.as_slice() {
        [set] => set,
        [] => {
            return Err(missing(
                "has no global control plane: name the cluster that has it, or run `ursactl install`",
            ));
        }
        _ => {
            return Err(Error::usage(format!(
                "{context} has several global control planes: use `ursactl login HOST:PORT`"
            )));
        }
    };
    let (namespace, release) = (set.namespace(), set.label("app.kubernetes.io/instance"));
    let secret = cluster.find::<Secret>(namespace, &format!("{release}-admin-token"))?;
    let secret = secret.ok_or_else(|| missing(&format!("has no Secret {release}-admin-token yet: look at the Pods in {namespace}")))?;
    Ok(SavedContext {
        name: context.clone(),
        // Every certificate of the chart has this name, also one that the user provides.
        addresses: vec![format!("{}.{namespace}.svc:{PORT}", set.name())],
        ca: entry(&secret, "ca.crt"),
        token: entry(&secret, "token").trim().to_owned(),
        forward: Some(PortForwardTarget {
            context: context.clone(),
            namespace: namespace.to_owned(),
            object: format!("service/{}", set.name()),
            port: PORT,
        }),
        ..SavedContext::default()
    })
}

fn not_found(cluster: &Cluster, why: &str) -> Error {
    Error::failed(format!("{why}: name another cluster, or use `ursactl login HOST:PORT`")).about(&cluster.context)
}

/// Builds the context for a Deployment of a zone or of Kuma. Both have a Service of the same name, and keep the token in the same Secret.
fn context_of_deployment(cluster: &Cluster, plane: &Deployment, ca_secret: &str) -> Result<SavedContext> {
    let namespace = plane.namespace();
    let read = |secret: &str, key: &str| match secrets::read(cluster, namespace, secret, key)? {
        value if value.is_empty() => Err(not_found(cluster, &format!("{namespace} has no Secret {secret} with `{key}`"))),
        value => Ok(value),
    };
    Ok(SavedContext {
        addresses: vec![format!("{}.{namespace}.svc:{PORT}", plane.name())],
        ca: read(ca_secret, "ca.crt")?,
        token: read("admin-user-token", "value")?.trim().to_owned(),
        forward: Some(PortForwardTarget {
            context: cluster.context.clone(),
            namespace: namespace.to_owned(),
            object: format!("service/{}", plane.name()),
            port: PORT,
        }),
        ..SavedContext::default()
    })
}

/// Builds the context for the zone control plane of a cluster.
pub(crate) fn context_of_zone(cluster: &Cluster) -> Result<SavedContext> {
    let all = zone::deployments(cluster)?;
    let plane = all.iter().find(|one| zone::is_control_plane(one));
    let plane = plane.ok_or_else(|| not_found(cluster, "it has no zone"))?;
    Ok(SavedContext {
        name: format!("{}-zone", cluster.context),
        ..context_of_deployment(cluster, plane, "ursa-zone-authority")?
    })
}

/// Builds the context for the control plane of Kuma in a cluster. Source: Kuma's chart, `templates/cp-deployment.yaml`.
pub(crate) fn context_of_kuma(cluster: &Cluster) -> Result<SavedContext> {
    let all = cluster.all::<Deployment>("", "app=kuma-control-plane")?;
    let [plane] = all.as_slice() else {
        return Err(not_found(
            cluster,
            &format!("{} Deployments have the label app=kuma-control-plane", all.len()),
        ));
    };
    let pod = plane.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    let secret_of = |volume: &str| {
        let volume = pod?.volumes.iter().flatten().find(|one| one.name == volume)?;
        volume.secret.as_ref()?.secret_name.as_deref()
    };
    let of_ca = ["api-server-tls-cert", "general-tls-cert-ca", "general-tls-cert"]
        .into_iter()
        .find_map(secret_of);
    context_of_deployment(
        cluster,
        plane,
        of_ca.ok_or_else(|| not_found(cluster, "no Secret has Kuma's certificate"))?,
    )
}

/// Saves a context as the current one, and returns its name. It keeps the known clusters, and replaces no context of another control plane.
pub(crate) fn save(mut context: SavedContext, file: Option<&Path>) -> Result<String> {
    let mut saved = ContextStore::read(file)?;
    while saved.named(&context.name).is_ok_and(|known| known.forward != context.forward) {
        context.name += "-kubernetes";
    }
    if let Ok(known) = saved.named(&context.name) {
        context.clusters = known.clusters.clone().into_iter().chain(context.clusters).collect();
    }
    let name = context.name.clone();
    saved.put(context).map(|()| name)
}

/// Returns the cluster that a word means: a context of kubectl, or else a zone that `ursactl install` has saved.
pub(crate) fn cluster(word: &str, login: &SavedContext) -> Result<Cluster> {
    match login.clusters.get(word) {
        Some(context) if !contexts()?.iter().any(|known| known == word) => Cluster::named(context),
        _ => Cluster::named(word),
    }
}

/// Fails unless the Helm release of a zone has joined the global control plane of `login`.
pub(crate) fn require_member(zone: &Release, login: &SavedContext) -> Result<()> {
    let secret = zone.chart_values()?.join.existing_secret;
    require_joined(&zone.cluster, &zone.namespace, &secret, login)
}

/// Fails unless a zone's join Secret is of the global control plane of `login`. Two meshes may have zones of the same name, so it compares
/// their CAs.
pub(crate) fn require_joined(cluster: &Cluster, namespace: &str, secret: &str, login: &SavedContext) -> Result<()> {
    let is_member = !secret.is_empty() && secrets::read(cluster, namespace, secret, "ca.crt")?.trim() == login.ca.trim();
    is_member.then_some(()).ok_or_else(|| {
        Error::failed(format!(
            "the zone in {} has not joined the global control plane at {}: `ursactl login CONTEXT` chooses another",
            cluster.context,
            if login.name.is_empty() { "this address" } else { &login.name }
        ))
    })
}
