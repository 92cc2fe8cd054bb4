//! A test's connection to the cluster: the lock that keeps tests apart, the control planes, and the assertions at the end.
use std::cell::Cell;
use std::fs::File;
use std::time::Duration;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Api, Client, Config};
use serde_json::json;

use super::command::TestCommand;
use super::polling::{CommandFailure, wait};
use super::rest::AdminRestClient;
use crate::at_rest::{self, TeardownAssertions};

/// The name of the zone that the cluster is.
pub const ZONE: &str = "east";
/// The revisions must stand still for this long. A loop of writes through the API server is slower than one inside a control plane.
const QUIET: Duration = Duration::from_secs(1);

/// Returns the environment variable `name`, or `default` if it is unset or empty.
pub fn setting(name: &str, default: &str) -> String {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    value.unwrap_or_else(|| default.to_owned())
}

/// The cluster of `KUBECONFIG`. A test holds one from its first line to its end. A failed test prints the zone control plane's log.
pub struct KubeTestCluster {
    pub client: Client,
    /// The namespace of the global control plane.
    pub global_namespace: String,
    /// The namespace of the zone control plane, which also holds the policies for a whole mesh.
    pub zone_namespace: String,
    /// The way out of the [assertions at the end](crate::at_rest).
    pub ending: TeardownAssertions,
    /// Whether a namespace has made those assertions, while it still had its Pods.
    has_asserted: Cell<bool>,
    lock: File,
    is_shared: bool,
}

impl KubeTestCluster {
    /// Connects for a test that runs beside others. It must change only its own meshes and namespaces.
    pub async fn shared() -> Self {
        let cluster = Self::connect(true).await;
        cluster.zone_serves().await;
        cluster
    }

    /// Connects for a test that disturbs the control plane or the cluster. No other test runs meanwhile, in any process of this machine.
    /// The test must leave a working installation.
    pub async fn exclusive() -> Self {
        let cluster = Self::connect(false).await;
        cluster.zone_serves().await;
        cluster
    }

    /// Connects like [`Self::exclusive`] to a cluster that may lack Ursa, and makes no assertions at the end.
    pub async fn bare() -> Self {
        let cluster = Self::connect(false).await;
        cluster.ending.not_at_rest("Ursa may not be installed");
        cluster
    }

    async fn connect(is_shared: bool) -> Self {
        // Without this variable, kube would take the user's default cluster.
        assert!(
            std::env::var_os("KUBECONFIG").is_some(),
            "KUBECONFIG names no cluster: run `make test-kubernetes CHECKS=zone`"
        );
        let config = config().await.expect("KUBECONFIG names a cluster");
        let server = config.cluster_url.authority().expect("the API server has an address");
        let path = std::env::temp_dir().join(format!("ursa-cluster-{server}.lock"));
        let file = File::open(&path).or_else(|_| File::create(&path));
        let lock = if is_shared { File::lock_shared } else { File::lock };
        let file = file.and_then(|file| lock(&file).map(|()| file));
        let global_namespace = setting("NAMESPACE", "ursa-check");
        Self {
            is_shared,
            lock: file.unwrap_or_else(|error| panic!("cannot lock {}: {error}", path.display())),
            client: Client::try_from(config).expect("the kubeconfig is usable"),
            zone_namespace: format!("{global_namespace}-zone"),
            global_namespace,
            ending: TeardownAssertions::default(),
            has_asserted: Cell::new(false),
        }
    }

    /// Waits until the API server reaches the zone's validating webhook. Until then it admits every resource.
    pub async fn zone_serves(&self) {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("kuma.io", "v1alpha1", "MeshTimeout"));
        let invalid = DynamicObject::new("probe", &resource).data(json!({"spec": {"unknown": true}}));
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), &self.zone_namespace, &resource);
        let check = async || match api.create(&dry_run(), &invalid).await {
            Err(kube::Error::Api(status)) if status.message.contains("denied the request") => Ok(()),
            Err(error) => Err(CommandFailure::from(error)),
            Ok(_) => Err(CommandFailure("it admits an invalid policy".to_owned())),
        };
        wait("the API server asks the zone, which chaos-tests/cluster/run.sh installs")
            .until(check)
            .await;
        // A standby Pod serves the webhooks too.
        let stays = |pods: &[k8s_openapi::api::core::v1::Pod]| pods.iter().any(|pod| pod.metadata.deletion_timestamp.is_none());
        super::objects::wait_for_list(&self.system().api(), "ursa.io/active", "a Pod of the zone is active", stays).await;
    }

    /// Returns the REST API of the global control plane.
    pub async fn global(&self) -> AdminRestClient {
        let find = async || find_global(&self.client, &self.global_namespace).await;
        wait("the global's Service and token").until(find).await
    }

    /// Returns the REST API of the zone control plane. Ask again after installing the chart anew, because the Service is new then.
    pub async fn zone(&self) -> AdminRestClient {
        let find = async || find_zone(&self.client, &self.zone_namespace).await;
        wait("the zone's Service and token").until(find).await
    }

    /// Makes the assertions at the end, and then runs `more`. It makes a client, because the test's runtime is blocked meanwhile.
    pub(super) fn assert_at_rest(&self, more: impl AsyncFnOnce(Client) -> Result<(), CommandFailure> + Send) {
        self.has_asserted.set(true);
        let (global, zone) = (&self.global_namespace, &self.zone_namespace);
        let (lock, is_shared) = (&self.lock, self.is_shared);
        let check = async move || {
            let client = Client::try_from(config().await?)?;
            let (global, zone) = (find_global(&client, global).await?, find_zone(&client, zone).await?);
            let is_at_rest = async || at_rest::check_for(QUIET, &[&global, &zone], &[]).await;
            match is_at_rest().await {
                // Other tests may keep the control planes busy, so only a check without them can fail this test.
                Err(state) if is_shared => {
                    eprintln!("{state}; checking again when the other tests have ended");
                    lock.unlock()?;
                    lock.lock()?;
                    is_at_rest().await.map_err(CommandFailure)?;
                }
                result => result.map_err(CommandFailure)?,
            }
            more(client).await
        };
        self.ending
            .assert(async move || Box::pin(check()).await.map_err(|failure| failure.0));
    }
}

impl Drop for KubeTestCluster {
    fn drop(&mut self) {
        let _report = ZoneReport(&self.zone_namespace);
        if !self.has_asserted.get() {
            self.assert_at_rest(async |_| Ok(()));
        }
    }
}

/// Prints the state of the zone control plane when it is dropped in a failed test.
struct ZoneReport<'a>(&'a str);

impl Drop for ZoneReport<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let kubectl = TestCommand::new("kubectl --request-timeout 20s -n").arg(self.0);
            kubectl.clone().args("get pods -o wide").report();
            kubectl.args("logs -l app.kubernetes.io/name=ursa-zone --prefix --tail 30").report();
        }
    }
}

/// Reads `KUBECONFIG`. It ignores `HTTPS_PROXY`, because kube is built without support for proxies, and then ignores `NO_PROXY`.
async fn config() -> Result<Config, CommandFailure> {
    let mut config = Config::infer().await?;
    config.proxy_url = None;
    Ok(config)
}

pub(super) fn dry_run() -> PostParams {
    PostParams {
        dry_run: true,
        field_manager: None,
    }
}

async fn find_global(client: &Client, namespace: &str) -> Result<AdminRestClient, CommandFailure> {
    AdminRestClient::find(client, namespace, "ursa-global", "ursa-admin-token", "token").await
}

async fn find_zone(client: &Client, namespace: &str) -> Result<AdminRestClient, CommandFailure> {
    AdminRestClient::find(client, namespace, "ursa-zone-cp", "admin-user-token", "value").await
}
