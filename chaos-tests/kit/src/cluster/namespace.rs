//! The meshes and namespaces of one test. Their names end in random letters, so a test can run again while the old ones terminate.
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

use super::command::TestCommand;
use super::connection::{KubeTestCluster, ZONE, dry_run, setting};
use super::objects::{condition, wait_for, wait_for_list};
use super::polling::{CommandFailure, wait};

const MESH_LABEL: &str = "kuma.io/mesh";

fn unique(name: &str) -> String {
    format!("{name}-{:05x}", rand::random_range(0..1 << 20))
}

fn shell_image() -> String {
    setting("SHELL_IMAGE", "busybox:1")
}

impl KubeTestCluster {
    /// Creates a mesh at the global control plane, and waits until the zone has it. It stays until Ursa is removed.
    pub async fn mesh(&self, name: &str) -> KubeTestMesh<'_> {
        let mesh = self.planned_mesh(name);
        mesh.create().await;
        mesh
    }

    /// Chooses the name of a mesh, which [`KubeTestMesh::create`] creates later.
    pub fn planned_mesh(&self, name: &str) -> KubeTestMesh<'_> {
        KubeTestMesh {
            cluster: self,
            name: unique(name),
        }
    }

    /// Creates a namespace whose Pods get no sidecars. Keep `name` short: it becomes part of a DNS label.
    pub async fn namespace(&self, name: &str) -> TestNamespace<'_> {
        TestNamespace::create(self, name, None).await
    }

    /// Returns the namespace of the zone control plane. Dropping this value does nothing.
    pub fn system(&self) -> TestNamespace<'_> {
        TestNamespace {
            cluster: self,
            name: self.zone_namespace.clone(),
            mesh: None,
            removal: None,
        }
    }
}

/// A mesh of one test. Its identities and policies do not affect other tests, and its sidecars do not get their services.
pub struct KubeTestMesh<'a> {
    cluster: &'a KubeTestCluster,
    pub name: String,
}

impl<'a> KubeTestMesh<'a> {
    /// Creates the mesh at the global control plane, and waits until the zone has it.
    pub async fn create(&self) {
        let (path, mesh) = (self.path(""), json!({"type": "Mesh", "name": self.name}));
        self.cluster.global().await.put(&path, &mesh).await;
        self.cluster.zone().await.wait_for(&path, "the mesh exists", |_| true).await;
    }

    /// Returns the REST path of the mesh, followed by `rest`, such as `/dataplanes`.
    pub fn path(&self, rest: &str) -> String {
        format!("/meshes/{}{rest}", self.name)
    }

    /// Creates a namespace whose Pods get sidecars of this mesh. Keep `name` short: it becomes part of a DNS label.
    pub async fn namespace(&self, name: &str) -> TestNamespace<'a> {
        TestNamespace::create(self.cluster, name, Some(&self.name)).await
    }

    /// Returns the zone control plane's namespace, for the policies of the whole mesh. Begin their names with `$MESH`, because the meshes
    /// of all tests share that namespace.
    pub fn system(&self) -> TestNamespace<'a> {
        let mut system = self.cluster.system();
        system.mesh = Some(self.name.clone());
        system
    }

    /// Gives the mesh's proxies certificates. They then accept only mutual TLS, and only callers with a permission.
    pub async fn enable_identities(&self) {
        let identity = "
apiVersion: kuma.io/v1alpha1
kind: MeshIdentity
metadata: { name: $MESH, labels: { kuma.io/mesh: $MESH } }
spec:
  selector: { dataplane: { matchLabels: {} } }
  provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } }";
        self.system().apply(identity).run().await;
    }

    /// Permits all calls between the mesh's proxies.
    pub async fn allow_all(&self) {
        let permission = "
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: $MESH, labels: { kuma.io/mesh: $MESH } }
spec: { rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: 'spiffe://$TRUST_DOMAIN' } }] } }] }";
        self.system().apply(permission).run().await;
    }
}

/// A namespace of one test. Dropping it deletes it. If the test has failed, it first prints its Pods, events and logs.
///
/// Dropping a namespace of a [`KubeTestMesh`] also makes the [assertions at the end](crate::at_rest), and asserts that none of its Envoys has
/// refused a configuration.
pub struct TestNamespace<'a> {
    cluster: &'a KubeTestCluster,
    pub name: String,
    mesh: Option<String>,
    /// A field of its own, so that it is also dropped when the assertions at the end panic.
    removal: Option<Removal>,
}

impl<'a> TestNamespace<'a> {
    async fn create(cluster: &'a KubeTestCluster, name: &str, mesh: Option<&str>) -> Self {
        let name = unique(&format!("{}-{name}", cluster.global_namespace));
        // The removal of Ursa finds the namespaces of interrupted tests by this label.
        let mut labels = json!({"ursa.io/check": cluster.global_namespace});
        if let Some(mesh) = mesh {
            (labels["kuma.io/sidecar-injection"], labels[MESH_LABEL]) = ("enabled".into(), mesh.into());
        }
        let object = typed(json!({"metadata": {"name": name, "labels": labels}}));
        let namespaces = Api::<k8s_openapi::api::core::v1::Namespace>::all(cluster.client.clone());
        namespaces
            .create(&Default::default(), &object)
            .await
            .expect("the namespace is created");
        let namespace = Self {
            cluster,
            mesh: mesh.map(str::to_owned),
            removal: Some(Removal(name.clone())),
            name,
        };
        // A Pod needs the default ServiceAccount, and the webhook must have seen the namespace's labels.
        let pod: Pod = typed(json!({"metadata": {"name": "probe"}, "spec": {"containers": [{"name": "app", "image": shell_image()}]}}));
        let check = async || match namespace.api::<Pod>().create(&dry_run(), &pod).await? {
            pod if pod.labels().get(MESH_LABEL).map(String::as_str) == mesh => Ok(()),
            pod => Err(CommandFailure(format!("a Pod would get the labels {:?}", pod.labels()))),
        };
        wait("the new namespace admits Pods").until(check).await;
        namespace
    }

    /// Returns the API of this namespace's objects of one type.
    pub fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.cluster.client.clone(), &self.name)
    }

    /// Returns the API of this namespace's objects of a CRD, such as `("kuma.io/v1alpha1", "Dataplane")`.
    pub fn custom(&self, api_version: &str, kind: &str) -> Api<DynamicObject> {
        let (group, version) = api_version.split_once('/').expect("a CRD has a group");
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        Api::namespaced_with(self.cluster.client.clone(), &self.name, &resource)
    }

    /// Returns `kubectl` for this namespace, with arguments that are split at white space.
    pub fn kubectl(&self, arguments: &str) -> TestCommand {
        TestCommand::new("kubectl -n").arg(&self.name).args(&self.expand(arguments))
    }

    /// Returns the `kubectl apply` of YAML documents in this namespace.
    pub fn apply(&self, yaml: &str) -> TestCommand {
        self.kubectl("apply -f -").stdin(self.expand(yaml))
    }

    /// Returns the command that runs a shell script in the container `app` of a Pod. `pod` may also be `deployment/NAME`.
    pub fn exec(&self, pod: &str, script: &str) -> TestCommand {
        self.kubectl(&format!("exec {pod} -c app -- sh -c")).arg(self.expand(script))
    }

    /// Replaces `$SHELL_IMAGE` and `$NAMESPACE`, and in a mesh also `$MESH` and `$TRUST_DOMAIN`. All commands of a namespace do so.
    pub fn expand(&self, text: &str) -> String {
        let text = text.replace("$SHELL_IMAGE", &shell_image()).replace("$NAMESPACE", &self.name);
        let Some(mesh) = &self.mesh else { return text };
        text.replace("$MESH", mesh)
            .replace("$TRUST_DOMAIN", &format!("{mesh}.{ZONE}.mesh.local"))
    }

    /// Waits until the Pod is ready, and returns it.
    pub async fn ready(&self, pod: &str) -> Pod {
        wait_for(&self.api(), pod, "the Pod is ready", |pod| condition(pod, "Ready") == Some(true)).await
    }

    /// Waits until all Pods of the Deployment are of its newest template and available, and all older Pods are gone. Returns the Pods.
    pub async fn rolled_out(&self, name: &str) -> Vec<Pod> {
        let replicas = |deployment: &Deployment| deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let is_complete = |deployment: &Deployment| {
            let status = deployment.status.clone().unwrap_or_default();
            let counts = [status.replicas, status.updated_replicas, status.available_replicas];
            status.observed_generation == deployment.metadata.generation && counts.map(|n| n.unwrap_or(0)) == [replicas(deployment); 3]
        };
        let deployment = wait_for(&self.api(), name, "the rollout is complete", is_complete).await;
        let count = usize::try_from(replicas(&deployment)).expect("replicas are not negative");
        let labels = deployment.spec.and_then(|spec| spec.selector.match_labels).unwrap_or_default();
        let selector = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))).join(",");
        let is_ready = |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && condition(pod, "Ready") == Some(true);
        let are_new = |pods: &[Pod]| pods.len() == count && pods.iter().all(is_ready);
        wait_for_list(&self.api(), &selector, &format!("{name} has only ready Pods"), are_new).await
    }

    /// Waits for an event that matches the field `selector`, such as `reason=X,involvedObject.name=web`, and whose message contains `text`.
    pub async fn event(&self, selector: &str, text: &str) -> String {
        let check = async || {
            let messages = events(self.cluster.client.clone(), &self.name, selector).await?;
            let found = messages.iter().find(|message| message.contains(text)).cloned();
            found.ok_or_else(|| CommandFailure(format!("{messages:?}")))
        };
        wait(&format!("an event with {selector} says {text:?}")).until(check).await
    }

    /// Returns the messages of the events that match the field `selector` now.
    pub async fn events(&self, selector: &str) -> Vec<String> {
        let messages = events(self.cluster.client.clone(), &self.name, selector).await;
        messages.expect("the events are listed")
    }
}

impl Drop for TestNamespace<'_> {
    fn drop(&mut self) {
        if self.removal.is_some() && self.mesh.is_some() {
            let name = &self.name;
            self.cluster
                .assert_at_rest(async move |client| match events(client, name, "reason=ConfigRefused").await? {
                    refusals if refusals.is_empty() => Ok(()),
                    refusals => Err(CommandFailure(format!("an Envoy has refused its configuration: {refusals:?}"))),
                });
        }
    }
}

/// Deletes the namespace of this name when it is dropped, and does not wait for its Pods to end.
struct Removal(String);

impl Drop for Removal {
    fn drop(&mut self) {
        let kubectl = |arguments: &str| TestCommand::new("kubectl --request-timeout 20s -n").arg(&self.0).args(arguments);
        if std::thread::panicking() {
            kubectl("get pods -o wide").report();
            kubectl("events").report();
            // No Pod has this label, so the selector selects all.
            kubectl("logs -l !ursa.io/none --all-containers --prefix --ignore-errors --tail 30").report();
            if !setting("KEEP", "").is_empty() {
                return;
            }
        }
        eprint!("{}", kubectl("delete --wait=false namespace").arg(&self.0).run_blocking());
    }
}

async fn events(client: Client, namespace: &str, selector: &str) -> Result<Vec<String>, CommandFailure> {
    let api = Api::<Event>::namespaced(client, namespace);
    let events = api.list(&ListParams::default().fields(selector)).await?;
    Ok(events.into_iter().map(|event| event.message.unwrap_or_default()).collect())
}

fn typed<K: serde::de::DeserializeOwned>(object: Value) -> K {
    serde_json::from_value(object).expect("the object has the fields of its type")
}
