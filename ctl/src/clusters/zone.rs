//! Reads the zone of a cluster from its objects. So it also finds a zone that has no Helm release: Argo CD only renders the chart.
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, PodSpec};
use serde::Deserialize;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};

use super::kubectl::{Cluster, Object};
use super::login;

/// The part of the zone control plane's configuration file that the commands need.
#[derive(Deserialize)]
struct Settings {
    zone: String,
    kubernetes: KubernetesSettings,
}

#[derive(Deserialize)]
struct KubernetesSettings {
    #[serde(default)]
    beside_kuma: bool,
}

/// A zone that runs in a cluster. Source: `deploy/charts/ursa-zone/templates`.
#[derive(Clone, Debug)]
pub(crate) struct Zone {
    pub name: String,
    /// The namespace of the zone control plane.
    pub namespace: String,
    pub version: String,
    /// Whether the zone shares its cluster with Kuma.
    pub is_beside_kuma: bool,
    /// Whether other zones reach this one through a relay.
    pub is_hidden: bool,
    /// The name of the Secret with which the zone joins. It is empty for a zone without a global control plane.
    join_secret: String,
}

/// Lists the Deployments of the zone's chart.
pub(super) fn deployments(cluster: &Cluster) -> Result<Vec<Deployment>> {
    cluster.all("", "app.kubernetes.io/name=ursa-zone")
}

pub(super) fn is_control_plane(deployment: &Deployment) -> bool {
    deployment.name().ends_with("-zone-cp")
}

fn pod_spec(deployment: &Deployment) -> Option<&PodSpec> {
    deployment.spec.as_ref()?.template.spec.as_ref()
}

impl Zone {
    pub(crate) fn find(cluster: &Cluster) -> Result<Option<Self>> {
        let all = deployments(cluster)?;
        let plane = match Vec::from_iter(all.iter().filter(|one| is_control_plane(one)))[..] {
            [] => return Ok(None),
            [plane] => plane,
            _ => return Err(Error::failed(format!("{} has several zone control planes", cluster.context))),
        };
        let settings = cluster.find::<ConfigMap>(plane.namespace(), plane.name())?;
        let text = settings
            .and_then(|map| map.data?.remove("config.yaml"))
            .ok_or("it is missing".to_owned());
        let document = text.and_then(|text| ursa_runtime::document::from_yaml(&text));
        let settings = document.and_then(|document| Settings::deserialize(document).map_err(|error| error.to_string()));
        let settings = settings.map_err(|why| {
            let (context, namespace, name) = (&cluster.context, plane.namespace(), plane.name());
            Error::failed(format!(
                "{context}: cannot read config.yaml of the ConfigMap {namespace}/{name}: {why}"
            ))
        })?;
        let join = pod_spec(plane).and_then(|pod| pod.volumes.iter().flatten().find(|volume| volume.name == "join"));
        let containers = all.iter().filter_map(pod_spec).flat_map(|pod| &pod.containers);
        let mut arguments = containers.flat_map(|container| container.args.iter().flatten());
        Ok(Some(Self {
            name: settings.zone,
            namespace: plane.namespace().to_owned(),
            version: plane.label("app.kubernetes.io/version").to_owned(),
            is_beside_kuma: settings.kubernetes.beside_kuma,
            is_hidden: arguments.any(|argument| argument.starts_with("--relay=")),
            join_secret: join
                .and_then(|volume| volume.secret.as_ref()?.secret_name.clone())
                .unwrap_or_default(),
        }))
    }

    /// Fails unless the zone has joined the global control plane of `login`.
    pub(crate) fn require_member(&self, cluster: &Cluster, login: &SavedContext) -> Result<()> {
        login::require_joined(cluster, &self.namespace, &self.join_secret, login)
    }
}
