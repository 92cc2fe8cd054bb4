//! Tries the clusters with real Pods, in a temporary namespace: what they can run before the installation, and a call between the zones after it.
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use hyper::Method;
use k8s_openapi::api::core::v1::{ContainerStatus, Namespace, Pod, Secret, Service};
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};
use ursa_ctl_client::forward::PortForwardTarget;
use ursa_model::labels::K8S_NAMESPACE;

use super::{requirements, volume};
use crate::clusters::helm::{self, Release, values::merge};
use crate::clusters::kubectl::{Cluster, MANAGED_BY, Object};
use crate::clusters::pods::{self, INJECTION};
use crate::clusters::waiting::{advised, require, until};
use crate::clusters::{secrets, unlocked};
use crate::terminal::{print_step, safe, warn};

/// The value of the label [`MANAGED_BY`] on the trial's namespace and Pods, and the name of its permission.
pub(crate) const MANAGER: &str = "ursactl-trial";
/// Maximum time until a controller reacts to a Service, or the API server reaches a ready webhook.
const REACTION: Duration = Duration::from_secs(60);
/// The user of the trial's application. The connections of the image's own user would bypass the sidecar.
const USER: u32 = 5679;

/// Begins to delete the namespaces of all trials, also of interrupted ones.
pub(crate) fn remove(cluster: &Cluster) -> Result<()> {
    cluster.delete("", &["namespaces", &format!("--selector={MANAGED_BY}={MANAGER}")])
}

/// A temporary namespace in the cluster of each release. Dropping it deletes them.
pub(in crate::commands) struct Trial<'a> {
    clusters: Vec<&'a Cluster>,
    zones: Vec<&'a Release>,
    namespace: String,
    timeout: Duration,
}

/// Returns the image of a zone's sidecars.
fn sidecar_image(zone: &Release) -> Result<String> {
    Ok(zone.chart_values()?.data_plane.unwrap_or_default().image.reference(&zone.version))
}

/// Builds a container without privileges, and puts `fields` over it.
fn container(name: &str, image: &str, fields: &Value) -> Value {
    let security = json!({"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}});
    let resources = json!({"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"memory": "256Mi"}});
    let mut container =
        json!({"name": name, "image": image, "imagePullPolicy": "IfNotPresent", "securityContext": security, "resources": resources});
    merge(&mut container, fields);
    container
}

/// Whether a container has ended without an error.
fn has_run(status: &&ContainerStatus) -> bool {
    let ended = status.state.as_ref().and_then(|state| state.terminated.as_ref());
    ended.is_some_and(|ended| ended.exit_code == 0)
}

/// Whether a controller of load balancers has taken a Service. A cloud's controller adds its finalizer long before the address.
fn is_served(service: &Service) -> bool {
    let addresses = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let is_taken = addresses.is_some_and(|all| !all.is_empty()) || service.metadata.finalizers.as_ref().is_some_and(|all| !all.is_empty());
    is_taken && service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

impl<'a> Trial<'a> {
    pub(in crate::commands) fn new(releases: Vec<&'a Release>, timeout: Duration) -> Result<Self> {
        let mut trial = Self {
            clusters: Vec::new(),
            zones: releases.iter().copied().filter(|one| one.chart == helm::ZONE).collect(),
            namespace: format!("ursa-trial-{:04x}", rand::random::<u16>()),
            timeout,
        };
        for Release { cluster, .. } in releases {
            if trial.clusters.contains(&cluster) {
                continue;
            }
            trial.clusters.push(cluster);
            cluster.create_namespace(&trial.namespace, MANAGER)?;
            cluster.apply(
                &trial.namespace,
                &json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "trial"}}),
            )?;
        }
        Ok(trial)
    }

    /// Builds a Pod that runs where a release's Pods do, and copies the Secrets for its images.
    fn pod(&self, release: &Release, name: &str, containers: &[Value]) -> Result<Value> {
        let (cluster, values) = (&release.cluster, release.chart_values()?);
        for name in values.image.pull_secrets.iter().map(|secret| &secret.name) {
            let missing = || {
                format!(
                    "{}: create the Secret {name} in the namespace {}",
                    cluster.context, release.namespace
                )
            };
            let secret = cluster.find::<Secret>(&release.namespace, name)?;
            secrets::copy(&secret.ok_or_else(|| Error::failed(missing()))?, cluster, &self.namespace)?;
        }
        let mut security = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
        // OpenShift chooses the user.
        let namespace = cluster.find::<Namespace>("", &self.namespace)?.unwrap_or_default();
        if namespace.annotation("openshift.io/sa.scc.uid-range").is_empty() {
            merge(&mut security, &json!({"runAsUser": USER}));
        }
        let spec = json!({
            "serviceAccountName": "trial", "restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 5, "securityContext": security,
            "nodeSelector": values.node_selector, "tolerations": values.tolerations, "imagePullSecrets": values.image.pull_secrets,
            "containers": containers,
        });
        Ok(
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name, MANAGED_BY: MANAGER}}, "spec": spec}),
        )
    }

    /// Tests that a cluster can run a release.
    pub(super) fn test(&self, release: &Release) -> Result<()> {
        requirements::all([
            self.test_images(release),
            self.test_capabilities(release),
            self.test_load_balancer(release),
        ])
    }

    /// Runs each image once. Its default command prints a help text. For a new global control plane, the Pod also needs a volume.
    pub(in crate::commands) fn test_images(&self, release: &Release) -> Result<()> {
        let (cluster, namespace, values) = (&release.cluster, &self.namespace, release.chart_values()?);
        print_step(&format!(
            "{}: testing the cluster for the chart {}\n",
            cluster.context, release.chart
        ))?;
        let has_claim = release.chart == helm::GLOBAL && !release.exists() && volume::claim(release, namespace)?;
        let mounts = has_claim.then(|| json!([{"name": "data", "mountPath": "/data"}]));
        let volumes = has_claim.then(|| json!([{"name": "data", "persistentVolumeClaim": {"claimName": volume::CLAIM}}]));
        let fields = json!({"imagePullPolicy": values.image.pull_policy, "terminationMessagePolicy": "FallbackToLogsOnError", "volumeMounts": mounts});
        let images = values.images().zip(["ursa", "ursa-proxy"]);
        let containers = Vec::from_iter(images.map(|((_, image), name)| container(name, &image.reference(&release.version), &fields)));
        let mut pod = self.pod(release, release.chart, &containers)?;
        merge(&mut pod, &json!({"spec": {"volumes": volumes}}));
        cluster.apply(namespace, &pod)?;
        let ran = until(&format!("a trial Pod in {}", cluster.context), self.timeout, || {
            let pod = cluster.find::<Pod>(namespace, release.chart)?.unwrap_or_default();
            let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref());
            let statuses = statuses.unwrap_or_default();
            match pods::diagnose(cluster, &pod) {
                _ if statuses.iter().filter(has_run).count() >= containers.len() => Ok(Ok(())),
                // A Pod without containers may wait for a new node, or for its volume.
                Some(problem) if !statuses.is_empty() => Ok(Err(advised(Error::failed(problem).about(&cluster.context)))),
                problem => {
                    let problem = problem.or_else(|| pods::last_warning(cluster, namespace, release.chart));
                    Err(Error::failed(problem.unwrap_or("it starts".to_owned())))
                }
            }
        });
        if has_claim {
            volume::discard(cluster, namespace)?;
        }
        ran?
    }

    /// Tests that a Pod may have the init container which redirects its connections.
    fn test_capabilities(&self, release: &Release) -> Result<()> {
        // A zone beside Kuma may only serve as the way into its cluster.
        if release.chart == helm::GLOBAL || release.chart_values()?.cni.enabled || release.is_beside_kuma() {
            return Ok(());
        }
        let capabilities = json!({"securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}});
        let init = container("kuma-init", &sidecar_image(release)?, &capabilities);
        let created: Result<Pod> = release.cluster.admit(&self.namespace, &self.pod(release, "capabilities", &[init])?);
        created
            .map(drop)
            .map_err(|error| advised(Error::failed(format!("{error} (a Pod with NET_ADMIN)"))))
    }

    /// Tests that the cluster has a controller of load balancers, if other clusters need one to reach the release.
    fn test_load_balancer(&self, release: &Release) -> Result<()> {
        let (values, place) = (release.chart_values()?, release.place());
        let (key, is_enabled, exposure) = match release.chart {
            helm::GLOBAL => ("kds", true, values.kds),
            _ => ("ingress", values.ingress.enabled, values.ingress),
        };
        let service = &exposure.service;
        let is_custom = [&exposure.address, &exposure.relay, &service.load_balancer_class]
            .iter()
            .any(|value| !value.is_empty());
        if self.zones.len() == 1 || is_custom || !is_enabled || service.kind != "LoadBalancer" {
            return Ok(());
        }
        let (cluster, context) = (&release.cluster, &release.cluster.context);
        if cluster.all::<Service>("", "")?.iter().any(is_served) {
            return Ok(());
        }
        // Without a selector, the Service leads nowhere.
        let metadata = json!({"name": key, "annotations": service.annotations});
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": service.port}]});
        cluster.apply(
            &self.namespace,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
        )?;
        let served = until(context, self.timeout.min(REACTION), || {
            require(
                cluster.find::<Service>(&self.namespace, key)?.as_ref().is_some_and(is_served),
                "a trial Service has no load balancer",
            )
        });
        cluster.delete(&self.namespace, &["service", key])?;
        served.map_err(|_| {
            let port = if key == "kds" { 30685 } else { 30001 };
            Error::failed(format!(
                "{context} has no load balancers. Install a controller for them, or add \
                 --set {place}:{key}.service.type=NodePort,{key}.service.nodePort={port},{key}.address=NODE:{port}"
            ))
        })
    }

    /// Lets a Pod of each zone call a Pod of the next one.
    pub(super) fn call(&self, client: &mut BlockingClient) -> Result<()> {
        let tls = json!({"mesh": "default", "name": MANAGER, "labels": {},
            "spec": {"targetRef": {"kind": "Dataplane", "labels": {K8S_NAMESPACE: self.namespace}}}});
        let callers = unlocked::id_prefixes(&unlocked::list(client, "default", "meshtrusts")?, "default", None);
        let path = format!("/meshes/default/meshtrafficpermissions/{MANAGER}");
        client.call(Method::PUT, &path, Some(&unlocked::permission_beside(&tls, &callers)))?;
        let called = self.call_in_a_ring();
        called.and(client.call(Method::DELETE, &path, None).map(drop))
    }

    fn call_in_a_ring(&self) -> Result<()> {
        let next = self.zones.iter().cycle().skip(1);
        let mut pairs = Vec::new();
        for (from, to) in self.zones.iter().zip(next) {
            pairs.push((*from, if to.chart_values()?.ingress.enabled { *to } else { *from }));
        }
        for (from, to) in &pairs {
            self.start(from, to.zone())?;
        }
        for Release { cluster, .. } in &self.zones {
            until(&format!("a Pod with a sidecar in {}", cluster.context), self.timeout, || {
                let pod = cluster.find::<Pod>(&self.namespace, "trial")?.unwrap_or_default();
                let problem = || pods::problem(&pod).or_else(|| pods::last_warning(cluster, &self.namespace, "trial"));
                pods::is_ready(&pod)
                    .then_some(())
                    .ok_or_else(|| Error::failed(problem().unwrap_or("it starts".to_owned())))
            })?;
        }
        for (from, to) in pairs {
            let port = PortForwardTarget {
                context: from.cluster.context.clone(),
                namespace: self.namespace.clone(),
                object: "pod/trial".to_owned(),
                port: 8081,
            };
            let (from, to) = (from.zone(), to.zone());
            let id = until(&format!("a call from {from} to {to}"), self.timeout, || {
                let advice = format!(
                    "Pods of {from} must reach the load balancer of {to}; --set {to}:ingress.address=HOST:PORT names another address"
                );
                caller_id(&port.local_address()?).map_err(|error| Error::failed(format!("{error}. {advice}")))
            })?;
            port.reset();
            print_step(&safe(&format!("{from} calls {to} with mutual TLS, as {id}\n")))?;
        }
        Ok(())
    }

    /// Starts the Pod of one zone, and its Service.
    fn start(&self, zone: &Release, target: &str) -> Result<()> {
        let config = include_str!("trial-call.yaml").replace("$TARGET", &format!("trial.{}.svc.{target}.mesh.local", self.namespace));
        let fields = json!({
            "command": ["envoy", "--disable-hot-restart", "--concurrency", "1", "--log-level", "error", "--config-yaml", config],
            "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 3},
        });
        let mut pod = self.pod(zone, "trial", &[container("app", &sidecar_image(zone)?, &fields)])?;
        merge(&mut pod, &json!({"metadata": {"labels": {INJECTION: "enabled"}}}));
        let spec = json!({"selector": {"app": "trial"}, "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}]});
        let cluster = &zone.cluster;
        cluster.apply(
            &self.namespace,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "trial"}, "spec": spec}),
        )?;
        until(&format!("the webhooks of {}", cluster.context), self.timeout.min(REACTION), || {
            require(pods::has_sidecar(&cluster.admit(&self.namespace, &pod)?), "a Pod gets no sidecar")?;
            cluster.apply(&self.namespace, &pod)
        })
    }
}

/// Makes one call through a trial Pod, and returns the identity that the called Pod has seen.
fn caller_id(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: trial\r\n\r\n")?;
    let lines = BufReader::new(stream.take(64 * 1024)).lines().map_while(std::io::Result::ok);
    let headers = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let id = headers.iter().find_map(|line| {
        line.strip_prefix("caller:")?
            .split(';')
            .find_map(|field| field.strip_prefix("URI="))
    });
    id.map(str::to_owned).ok_or_else(|| match headers.first() {
        Some(status) => std::io::Error::other(format!("it gets {status}, and no identity")),
        None => std::io::Error::other("it gets no response"),
    })
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        for error in self.clusters.iter().filter_map(|cluster| remove(cluster).err()) {
            warn(&format!("delete the namespace {} yourself: {error}", self.namespace));
        }
    }
}
