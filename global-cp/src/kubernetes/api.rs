//! This program's access to Kubernetes: Secrets, the size of the StatefulSet, and the address of a load balancer. The chart's Role allows only that.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::StatefulSet,
        core::v1::{Secret, Service},
    },
};
use kube::{Api, Client, Config, Error, api::PostParams, core::ObjectMeta};

use super::identity::PodIdentity;

/// Timeout for a response from the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Argo CD can take an object with the label `app.kubernetes.io/instance` for one of its Application, and would prune it, keys and all.
/// Source: <https://argo-cd.readthedocs.io/en/release-2.9/user-guide/sync-options/>.
const NOT_PRUNED: [(&str, &str); 2] = [
    ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

/// The values of a Secret, as text.
pub(super) type Texts = BTreeMap<String, String>;

/// A Kubernetes client for the installation's namespace.
pub(super) struct Kubernetes {
    installation: String,
    secrets: Api<Secret>,
    sets: Api<StatefulSet>,
    services: Api<Service>,
}

impl Kubernetes {
    /// Connects with the Pod's service account.
    ///
    /// # Errors
    /// Fails if the program does not run in a Pod, or the Pod has no service account token.
    pub(super) fn connect(place: &PodIdentity) -> Result<Self> {
        let mut config = Config::incluster().context("this command runs in a Pod that has a token of a ServiceAccount")?;
        config.read_timeout = Some(REQUEST_TIMEOUT);
        // Measure the timeout from the request, not from the connection's last use.
        config.reset_reader_on_write = true;
        let client = Client::try_from(config).context("the client of the Kubernetes API")?;
        Ok(Self {
            installation: place.name.clone(),
            secrets: Api::namespaced(client.clone(), &place.namespace),
            sets: Api::namespaced(client.clone(), &place.namespace),
            services: Api::namespaced(client, &place.namespace),
        })
    }

    /// Reads a Secret. Returns `None` if it does not exist.
    pub(super) async fn secret(&self, name: &str) -> Result<Option<Secret>> {
        self.secrets
            .get_opt(name)
            .await
            .with_context(|| format!("cannot read Secret {name}"))
    }

    /// Creates a Secret if `before` is `None`, and otherwise updates the Secret `before`. Returns `false` if another client wrote the
    /// Secret in the meantime.
    pub(super) async fn store(&self, name: &str, before: Option<Secret>, texts: Texts) -> Result<bool> {
        let data = texts.into_iter().map(|(key, text)| (key, ByteString(text.into_bytes())));
        let is_new = before.is_none();
        let mut secret = before.unwrap_or_else(|| Secret {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                labels: Some(self.labels()),
                annotations: Some(NOT_PRUNED.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
                ..ObjectMeta::default()
            },
            ..Secret::default()
        });
        secret.data = Some(data.collect());
        let written = match is_new {
            true => self.secrets.create(&PostParams::default(), &secret).await,
            false => self.secrets.replace(name, &PostParams::default(), &secret).await,
        };
        match written {
            Ok(_) => Ok(true),
            Err(Error::Api(status)) if status.is_already_exists() || status.is_conflict() => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot write Secret {name}")),
        }
    }

    fn labels(&self) -> BTreeMap<String, String> {
        let labels = [
            ("app.kubernetes.io/name", "ursa-global"),
            ("app.kubernetes.io/instance", &self.installation),
            ("app.kubernetes.io/managed-by", "ursa"),
        ];
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// Returns the desired number of replicas of a StatefulSet, or `None` if the StatefulSet is deleted or being deleted.
    pub(super) async fn replicas(&self, set: &str) -> Result<Option<u64>> {
        let found = self
            .sets
            .get_opt(set)
            .await
            .with_context(|| format!("cannot read StatefulSet {set}"))?;
        let stays = found.filter(|set| set.metadata.deletion_timestamp.is_none());
        // Kubernetes defaults to one replica.
        let replicas = |set: StatefulSet| set.spec.and_then(|spec| spec.replicas).unwrap_or(1);
        Ok(stays.map(|set| u64::try_from(replicas(set)).unwrap_or_default()))
    }

    /// Returns the external host names and addresses of a Service, with the preferred one first. The list is empty until the
    /// cloud assigns a load balancer.
    pub(super) async fn outside(&self, service: &str) -> Result<Vec<String>> {
        let found = self.services.get_opt(service).await;
        let found = found.with_context(|| format!("cannot read Service {service}"))?;
        let given = found.and_then(|service| service.status?.load_balancer?.ingress).unwrap_or_default();
        Ok(given.into_iter().flat_map(|at| [at.hostname, at.ip]).flatten().collect())
    }
}

/// Whether Kubernetes denied a request (401 or 403). This happens during an uninstall, because Helm removes the service account and its
/// permissions while the Pods are still terminating.
pub(super) fn is_refused(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Api(status)) if matches!(status.code, 401 | 403))
}

/// Returns the value of one key in a Secret, or `None` if it is missing or is not UTF-8.
pub(super) fn text(secret: &Secret, key: &str) -> Option<String> {
    let ByteString(bytes) = secret.data.as_ref()?.get(key)?;
    String::from_utf8(bytes.clone()).ok()
}
