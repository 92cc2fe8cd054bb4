//! The webhook for Pods. It reads from the cluster what [`crate::inject`] needs to know.

use std::time::Duration;

use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{LimitRange, Namespace, Pod, ResourceQuota, Service},
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, ObjectMeta},
};
use tracing::warn;
use ursa_runtime::{error::ErrorChain, lease::within};

use super::Refusal;
use crate::{
    Config,
    generated::{CRON_JOB, scheduling_cron_job},
    inject::{self, Injection, Sidecar, platform, resources},
    patches::ContainerPatches,
};

/// Maximum wait for a namespace's quotas. It leaves most of the webhook's timeout for the answer.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Injector {
    client: Client,
    sidecar: Sidecar,
    patches: ContainerPatches,
    is_beside_kuma: bool,
}

impl Injector {
    pub(super) fn new(client: &Client, config: &Config, sidecar: Sidecar) -> Self {
        Self {
            client: client.clone(),
            sidecar,
            patches: ContainerPatches::new(client, config.group(), &config.namespace, &config.container_patches),
            is_beside_kuma: config.beside_kuma,
        }
    }

    /// Returns the changes for a new Pod, or `None` if it stays as it is.
    pub(super) async fn admit(&self, pod: &Pod, namespace: &str) -> Result<Option<Injection>, Refusal> {
        if inject::opts_out(pod) || inject::is_of_kuma(pod) {
            return Ok(None);
        }
        let of_namespace = self.namespace(namespace).await?;
        let mesh = inject::chosen_mesh(&[&pod.metadata, &of_namespace]).map_err(Refusal::invalid)?;
        if self.is_beside_kuma {
            Box::pin(super::meshes::require_identity_of_kuma(&self.client, mesh)).await?;
        }
        let patches = self.patches.of_pod(pod).await.map_err(|error| match error.is_retryable() {
            true => Refusal::unavailable(error),
            false => Refusal::invalid(error),
        })?;
        let mut sidecar = self.sidecar.clone();
        sidecar.user = platform::user_in(&of_namespace).map_err(Refusal::invalid)?;
        if pod.spec.as_ref().is_some_and(platform::lacks_cluster_dns) {
            sidecar.control_plane_ip = Box::pin(self.control_plane_ip()).await?;
        }
        let needs_limit = sidecar.alone_lacks_cpu_limit(pod) && self.requires_cpu_limit(namespace).await;
        let warning = needs_limit.then(|| sidecar.limit_cpu());
        let mut pod = pod.clone();
        let cron_job = Box::pin(self.cron_job(&pod, namespace)).await?;
        pod.labels_mut().extend(cron_job.map(|name| (CRON_JOB.to_owned(), name)));
        let mut injection = inject::patch(&pod, mesh, &sidecar, &patches).map_err(Refusal::invalid)?;
        if let Some(injection) = &mut injection {
            injection.warnings.extend(warning);
            injection.warnings.extend(platform::privilege_warning(&of_namespace, &sidecar));
        }
        Ok(injection)
    }

    async fn namespace(&self, name: &str) -> Result<ObjectMeta, Refusal> {
        let found = Api::<Namespace>::all(self.client.clone()).get_opt(name).await;
        let found = found.map_err(|error| Refusal::unavailable(format!("cannot read the namespace; try again: {}", ErrorChain(&error))))?;
        Ok(found.unwrap_or_default().metadata)
    }

    /// Returns the CronJob from which a Pod's Job was started by hand, as by `kubectl create job --from`. The Pod gets its permissions.
    async fn cron_job(&self, pod: &Pod, namespace: &str) -> Result<Option<String>, Refusal> {
        let mut owners = pod.owner_references().iter();
        let Some(owner) = owners.find(|owner| owner.kind == "Job" && scheduling_cron_job(&owner.name).is_none()) else {
            return Ok(None);
        };
        let job = match Api::<Job>::namespaced(self.client.clone(), namespace)
            .get_metadata_opt(&owner.name)
            .await
        {
            Ok(job) => job,
            Err(kube::Error::Api(status)) if status.code == 403 => {
                warn!(
                    namespace,
                    job = owner.name,
                    "may not read the Job: its Pod does not get the permissions of a CronJob"
                );
                None
            }
            Err(error) => {
                return Err(Refusal::unavailable(format!(
                    "cannot read the Job; try again: {}",
                    ErrorChain(&error)
                )));
            }
        };
        let mut owners = job.iter().flat_map(ResourceExt::owner_references);
        Ok(owners.find(|owner| owner.kind == "CronJob").map(|owner| owner.name.clone()))
    }

    /// Returns the cluster IP of the Service that sidecars call.
    async fn control_plane_ip(&self) -> Result<Option<String>, Refusal> {
        let host = self.sidecar.control_plane_host();
        let (name, namespace) = host.strip_suffix(".svc").and_then(|host| host.split_once('.')).unwrap_or_default();
        let found = Api::<Service>::namespaced(self.client.clone(), namespace).get(name).await;
        let found =
            found.map_err(|error| Refusal::unavailable(format!("cannot read the Service {host}; try again: {}", ErrorChain(&error))))?;
        Ok(found.spec.and_then(|spec| spec.cluster_ip))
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
            Ok(Err(error)) => warn!(namespace, error = %ErrorChain(&error), "cannot read the quotas: the sidecar gets no CPU limit"),
            Err(_) => warn!(
                namespace,
                "the API server did not list the quotas in time: the sidecar gets no CPU limit"
            ),
        }
        false
    }
}
