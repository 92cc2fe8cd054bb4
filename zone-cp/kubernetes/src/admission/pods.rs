//! The webhook for Pods. It reads from the cluster what [`crate::inject`] needs to know.

use std::time::Duration;

use k8s_openapi::api::core::v1::{LimitRange, Namespace, Pod, ResourceQuota};
use kube::{Api, Client, ResourceExt, api::ListParams};
use tracing::warn;
use ursa_runtime::{error::Chain, lease::within};

use super::Refusal;
use crate::{
    Config,
    inject::{self, Injection, MESH, Sidecar, resources},
    patches::ContainerPatches,
};

/// Maximum wait for a namespace's quotas. It leaves most of the webhook's timeout for the answer.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Injector {
    client: Client,
    sidecar: Sidecar,
    patches: ContainerPatches,
}

impl Injector {
    pub(super) fn new(client: &Client, config: &Config, sidecar: Sidecar) -> Self {
        Self {
            client: client.clone(),
            sidecar,
            patches: ContainerPatches::new(client, &config.namespace, &config.container_patches),
        }
    }

    /// Returns the changes for a new Pod, or `None` if it stays as it is.
    pub(super) async fn admit(&self, pod: &Pod, namespace: &str) -> Result<Option<Injection>, Refusal> {
        if inject::opts_out(pod) {
            return Ok(None);
        }
        let mesh = self.mesh(pod, namespace).await?;
        let patches = self.patches.of_pod(pod).await.map_err(|error| match error.is_retryable() {
            true => Refusal::unavailable(error),
            false => Refusal::invalid(error),
        })?;
        let mut sidecar = self.sidecar.clone();
        let needs_limit = sidecar.alone_lacks_cpu_limit(pod) && self.requires_cpu_limit(namespace).await;
        let warning = needs_limit.then(|| sidecar.limit_cpu());
        let mut injection = inject::patch(pod, &mesh, &sidecar, &patches).map_err(Refusal::invalid)?;
        if let Some(injection) = &mut injection {
            injection.warnings.extend(warning);
        }
        Ok(injection)
    }

    /// Returns the mesh that the Pod's label names, or else its namespace's label.
    async fn mesh(&self, pod: &Pod, namespace: &str) -> Result<String, Refusal> {
        if let Some(mesh) = pod.labels().get(MESH) {
            return Ok(mesh.clone());
        }
        let found = Api::<Namespace>::all(self.client.clone()).get_opt(namespace).await;
        let found = found
            .map_err(|error| Refusal::unavailable(format!("cannot read which mesh the namespace is in; try again: {}", Chain(&error))))?;
        let of_namespace = found.unwrap_or_default().metadata;
        let mesh = inject::chosen_mesh(&[&pod.metadata, &of_namespace]).map_err(Refusal::invalid)?;
        Ok(mesh.to_owned())
    }

    /// Whether the API server would refuse a container without a CPU limit in this namespace. If that is unknown, the sidecar gets no limit.
    /// A quota then refuses the Pod, and names the missing limit.
    async fn requires_cpu_limit(&self, namespace: &str) -> bool {
        let quotas = Api::<ResourceQuota>::namespaced(self.client.clone(), namespace);
        let ranges = Api::<LimitRange>::namespaced(self.client.clone(), namespace);
        // Read from the API server's cache, because this runs for many new Pods.
        let cached = ListParams::default().match_any();
        let read = async {
            let has_quota = quotas.list(&cached).await?.iter().any(resources::requires_cpu_limit);
            Ok::<_, kube::Error>(has_quota && !ranges.list(&cached).await?.iter().any(resources::provides_cpu_limit))
        };
        match within(QUOTA_TIMEOUT, Box::pin(read)).await {
            Ok(Ok(is_required)) => return is_required,
            // An older chart does not grant these lists.
            Ok(Err(kube::Error::Api(status))) if status.code == 403 => {}
            Ok(Err(error)) => warn!(namespace, error = %Chain(&error), "cannot read the quotas: the sidecar gets no CPU limit"),
            Err(_) => warn!(
                namespace,
                "the API server did not list the quotas in time: the sidecar gets no CPU limit"
            ),
        }
        false
    }
}
