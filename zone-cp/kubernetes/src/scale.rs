//! Scales a Deployment from zero to one replica. Source: Kubernetes, the subresource `scale` of `apps/v1` Deployments.

use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::apps::v1::Deployment;
use kube::{
    Api, Client, Error,
    api::{Patch, PatchParams},
};
use serde_json::json;
use ursa_runtime::{error::ErrorChain, lease::within};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of attempts. An attempt fails if somebody else changes the Deployment at the same time.
const TRIES: usize = 5;

/// A client for the replicas of Deployments.
#[derive(Clone)]
pub struct DeploymentScaler(pub(super) Client);

impl DeploymentScaler {
    /// Scales a Deployment to one replica if it has none, and returns whether it had none. The error says why that failed and how to fix it.
    pub fn start(&self, namespace: &str, name: &str) -> BoxFuture<'static, Result<bool, String>> {
        let (deployments, name) = (Api::namespaced(self.0.clone(), namespace), name.to_owned());
        Box::pin(async move {
            let scaled = within(REQUEST_TIMEOUT, scale(&deployments, &name)).await;
            scaled.map_err(|_| "the cluster's API does not answer")?.map_err(explain)
        })
    }
}

async fn scale(deployments: &Api<Deployment>, name: &str) -> Result<bool, Error> {
    let mut tries = 1;
    loop {
        let scale = deployments.get_scale(name).await?;
        if scale.spec.and_then(|spec| spec.replicas).unwrap_or(0) > 0 {
            return Ok(false);
        }
        // Send the `resourceVersion`, so that the patch fails instead of lowering a replica count that an autoscaler has just set.
        let one = json!({"metadata": {"resourceVersion": scale.metadata.resource_version}, "spec": {"replicas": 1}});
        match deployments.patch_scale(name, &PatchParams::default(), &Patch::Merge(one)).await {
            Err(Error::Api(status)) if status.code == 409 && tries < TRIES => tries += 1,
            other => return other.map(|_| true),
        }
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::Api(status) if status.code == 404 => "it does not exist: correct the Service's label ursa.io/scale-from-zero".to_owned(),
        Error::Api(status) if status.code == 403 => "the zone may not scale it: set the chart's scaleFromZero.enabled".to_owned(),
        other => format!("the cluster's API fails: {}", ErrorChain(&other)),
    }
}
