//! Injects the sidecar into a Pod at admission. This module does no I/O. Containers, labels and annotations have Kuma's names
//! (`pkg/plugins/runtime/k8s/webhooks/injector`), so that existing patches and dashboards keep working.

use std::collections::{BTreeMap, BTreeSet};

use json_patch::Patch;
use k8s_openapi::api::core::v1::{Container, Lifecycle, Pod, PodSpec, ResourceRequirements, Volume};
use kube::ResourceExt;
use serde::Deserialize;
use serde_json::json;

pub(super) use self::{again::recognise_copy, annotations::ignored, containers::default_seccomp};
use self::{
    changes::{ANNOTATIONS, Changes, INIT_CONTAINERS, LABELS, VOLUMES, all_containers, applications},
    containers::{CA_VARIABLE, CONTROL_PLANE, IMAGE_VARIABLE, INSTALL, TRANSPARENT},
};
use super::{
    patches::{self, Patches},
    reachable,
};

mod again;
mod annotations;
pub(super) mod changes;
mod containers;
pub(super) mod platform;
mod probes;
pub(super) mod resources;

pub(super) const SIDECAR: &str = "kuma-sidecar";
pub(super) const INIT: &str = "kuma-init";
/// Annotation on Pods that have a sidecar.
pub(super) const INJECTED: &str = "kuma.io/sidecar-injected";
/// Annotation with the name of the Pod's zone, from which an application builds its own host name.
const ZONE: &str = "ursa.io/zone";
pub(super) const INJECTION: &str = "kuma.io/sidecar-injection";
/// The values of a label or annotation that switch something on.
pub(super) const ENABLED: [&str; 3] = ["enabled", "true", "yes"];
/// The values of a label or annotation that switch something off.
pub(super) const DISABLED: [&str; 3] = ["disabled", "false", "no"];
pub(super) const MESH: &str = "kuma.io/mesh";
/// Annotation: whether the sidecar passes the scrapes that `prometheus.io/scrape` asks for.
pub(super) const SCRAPES: &str = "ursa.io/scrapes";
/// Annotation: seconds between the start of a Pod's termination and the stop of its application. 0 disables the delay.
const STOP_DELAY: &str = "ursa.io/stop-delay";
pub(super) const READINESS: u16 = 9902;
/// Default port of the sidecar's probe proxy, which forwards the kubelet's probes to the containers. If the Pod names this port, the sidecar
/// takes the next free one. Kuma's 9001 is a port of applications, such as MinIO's console.
const PROBES: u16 = 15007;
/// Annotation that chooses the port of the probe proxy. The value 0 disables the probe proxy. The probed ports are then excluded from
/// traffic redirection, as in Kuma (`RealProbePorts`, `pkg/plugins/runtime/k8s/probes`).
const PROBE_PORT: &str = "kuma.io/application-probe-proxy-port";
/// The sidecar's ports for redirected traffic.
const LISTENERS: [u16; 3] = [15001, 15006, DNS];
/// The sidecar's DNS port. It is the only port on which the sidecar also accepts UDP.
const DNS: u16 = 15053;
/// Pod annotations that exclude traffic from redirection, each with the init container's flag that it sets. The last annotation takes
/// several values, separated by semicolons.
const EXCLUSIONS: [(&str, &str); 5] = [
    ("traffic.kuma.io/exclude-inbound-ports", "--exclude-inbound-ports"),
    ("traffic.kuma.io/exclude-outbound-ports", "--exclude-outbound-ports"),
    ("traffic.kuma.io/exclude-inbound-ips", "--exclude-inbound-ips"),
    ("traffic.kuma.io/exclude-outbound-ips", "--exclude-outbound-ips"),
    (
        "traffic.kuma.io/exclude-outbound-ports-for-uids",
        "--exclude-outbound-ports-for-uids",
    ),
];
/// Annotation of a Pod that takes calls from outside of the mesh, such as an ingress controller. Its incoming traffic bypasses the sidecar.
pub(super) const GATEWAY: &str = "kuma.io/gateway";
/// Annotation of a Pod that runs a Gateway of the Gateway API. The traffic of such a Pod is not redirected.
pub(super) const PROXY_ALONE: &str = "ursa.io/proxy-alone";
/// The valid values of [`GATEWAY`].
const GATEWAYS: [&str; 3] = ["enabled", "true", "provided"];
/// Annotation: whether the sidecar gets the socket of the SPIRE agent, from the SPIFFE CSI driver.
const SPIRE: &str = "k8s.kuma.io/spire-support";
/// Annotation that tells the CNI plugin how to redirect the Pod's traffic. It is a JSON list of the flags that the [`INIT`] container would
/// get without the plugin.
pub(super) const REDIRECT: &str = "ursa.io/redirect";

/// The settings of sidecars. The webhook adapts a copy to each Pod's namespace.
#[derive(Clone, Debug)]
pub(super) struct Sidecar {
    pub(super) image: String,
    /// Names of the Secrets with which a Pod pulls the image.
    pub(super) pull_secrets: Vec<String>,
    /// The user and group that the sidecar runs as.
    pub(super) user: i64,
    /// The cluster IP of the control plane, for a Pod that cannot resolve its name.
    pub(super) control_plane_ip: Option<String>,
    /// URL of this control plane, with a host name that its certificate is valid for.
    pub(super) control_plane: String,
    pub(super) zone: String,
    pub(super) ca_pem: String,
    /// The default for [`SPIRE`].
    pub(super) spire: bool,
    /// Whether the CNI plugin redirects Pods. If so, they get no [`INIT`] container.
    pub(super) cni: bool,
    pub(super) virtual_ips: ursa_zone_world::ranges::VirtualIpRanges,
    /// The resource requests and limits of the sidecar's container.
    pub(super) resources: ResourceRequirements,
    /// The resource requests and limits of the init container, if they differ from the sidecar's.
    pub(super) init_resources: Option<ResourceRequirements>,
    /// Whether the sidecar stores its configuration.
    pub(super) store_config: bool,
}

/// Why a Pod cannot have a sidecar. The text is for the user who creates the Pod.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("a Pod with hostNetwork has the network of its node, and cannot have a sidecar: give it the label {INJECTION}: disabled")]
    HostNetwork,
    #[error("annotation {key} must be {wanted}")]
    Annotation { key: &'static str, wanted: &'static str },
    #[error("container {container} runs as user {user}, which is the sidecar's")]
    User { container: String, user: i64 },
    #[error("container {container} listens on port {port}, which is the sidecar's: let the application listen at another one")]
    Port { container: String, port: u16 },
    #[error(
        "container {container} listens on port {port}, which is the sidecar's: give the sidecar another one by the annotation {PROBE_PORT}"
    )]
    ProbePort { container: String, port: u16 },
    #[error("a ContainerPatch makes container {INIT} invalid: {0}")]
    PatchedInit(serde_json::Error),
    #[error(transparent)]
    Reachable(#[from] reachable::Error),
    #[error(transparent)]
    Patch(#[from] patches::Error),
}

fn must_be(key: &'static str, wanted: &'static str) -> Error {
    Error::Annotation { key, wanted }
}

/// The changes to a Pod, and warnings about its settings.
pub(super) struct Injection {
    pub(super) patch: Patch,
    pub(super) warnings: Vec<String>,
}

/// Returns the mesh that the first label [`MESH`] names. `objects` has the metadata of a Pod or Gateway, and then that of its namespace.
///
/// # Errors
/// Kuma 2 would choose another mesh, by an annotation. Source: Kuma, `MeshOfByLabelOrAnnotation`.
pub(super) fn chosen_mesh<'a>(objects: &[&'a kube::api::ObjectMeta]) -> Result<&'a str, String> {
    let label = |object: &&'a kube::api::ObjectMeta| object.labels.as_ref()?.get(MESH);
    let mesh = objects.iter().find_map(label).map_or("default", String::as_str);
    let mut unlabelled = objects.iter().take_while(|object| label(object).is_none());
    match unlabelled.find_map(|object| object.annotations.as_ref()?.get(MESH).filter(|meant| !meant.is_empty())) {
        Some(meant) if meant != mesh => Err(format!(
            "it or its namespace has the annotation `{MESH}: {meant}`, but would join mesh {mesh}: make the annotation a label, as `ursactl migrate` does, or remove it"
        )),
        _ => Ok(mesh),
    }
}

/// Whether a Pod's label says that it gets no sidecar.
pub(super) fn opts_out(pod: &Pod) -> bool {
    pod.labels().get(INJECTION).is_some_and(|value| DISABLED.contains(&value.as_str()))
}

/// Returns the changes that inject the sidecar, or `None` if the Pod stays as it is.
pub(super) fn patch(pod: &Pod, mesh: &str, sidecar: &Sidecar, patches: &Patches) -> Result<Option<Injection>, Error> {
    let Some(spec) = pod.spec.as_ref().filter(|_| !opts_out(pod)) else {
        return Ok(None);
    };
    let mut warnings = warnings(pod);
    let changes = match all_containers(spec).any(|(_, container)| container.name == SIDECAR) {
        true => again::changes(pod, spec, sidecar)?,
        false => inject(pod, spec, mesh, sidecar, patches, &mut warnings)?,
    };
    Ok(changes.into_patch().map(|patch| Injection { patch, warnings }))
}

fn inject(
    pod: &Pod,
    spec: &PodSpec,
    mesh: &str,
    sidecar: &Sidecar,
    patches: &Patches,
    warnings: &mut Vec<String>,
) -> Result<Changes, Error> {
    if spec.host_network == Some(true) {
        return Err(Error::HostNetwork);
    }
    if annotation(pod, GATEWAY).is_some() && !is_gateway(pod) {
        return Err(must_be(GATEWAY, "enabled, or absent"));
    }
    if annotation(pod, SCRAPES).is_some_and(|value| !ENABLED.contains(&value) && !DISABLED.contains(&value)) {
        return Err(must_be(SCRAPES, "enabled or disabled"));
    }
    let probe_port = probe_port(pod, spec)?;
    check_conflicts(spec, sidecar.user, probe_port)?;
    // Change the Pod's own containers first, because the new init containers shift their indexes.
    let mut changes = Changes::default();
    let (mut probe_paths, mut not_redirected) = (BTreeSet::new(), BTreeSet::from([READINESS]));
    for (place, container) in all_containers(spec) {
        match probe_port {
            0 => not_redirected.extend(probes::ports(container)),
            _ => probe_paths.extend(probes::through_sidecar(&place, container, probe_port, &mut changes)),
        }
    }
    delay_stop(pod, spec, &mut changes)?;
    let mut proxy = containers::proxy(mesh, sidecar);
    if !probe_paths.is_empty() {
        not_redirected.insert(probe_port);
        let flags = containers::probe_flags(probe_port, &probe_paths);
        proxy.args.get_or_insert_default().extend(flags);
    }
    if let Some(text) = annotation(pod, reachable::ANNOTATION) {
        reachable::parse(text)?;
    }
    let mut init = containers::init(sidecar, containers::redirect_flags(pod, sidecar, &not_redirected)?);
    init.resources = Some(sidecar.resources_of_init(patches));
    let state = containers::mount_state(&mut proxy, sidecar);
    annotations::apply(pod, &mut proxy)?;
    let spire = uses_spire(pod, sidecar)?.then(|| containers::mount_spire(&mut proxy));
    if sidecar.cni {
        containers::wait_for_cni(pod, &mut proxy);
    }
    // The patched containers stay JSON, because a ContainerPatch may set a field of a later Kubernetes.
    let (init, proxy) = (patches::apply(&init, &patches.redirect)?, patches::apply(&proxy, &patches.sidecar)?);
    let mut annotations = marked(pod, spec, sidecar);
    let injected = match sidecar.cni {
        true => {
            let args = Container::deserialize(&init).map_err(Error::PatchedInit)?.args.unwrap_or_default();
            annotations.insert(REDIRECT.into(), json!(args.get(INSTALL.len()..).unwrap_or_default()).to_string());
            vec![proxy]
        }
        false => vec![init, proxy],
    };
    let readable = Vec::from_iter(injected.iter().filter_map(|container| Container::deserialize(container).ok()));
    warnings.extend(resources::lost_class(spec, &readable));
    resources::add_to_pod(spec, &readable, &mut changes);
    platform::add_access(spec, sidecar, &mut changes);
    if spec.init_containers.is_none() {
        changes.add(INIT_CONTAINERS, Vec::<Container>::new());
    }
    for (index, container) in injected.into_iter().enumerate() {
        changes.add(&format!("{INIT_CONTAINERS}/{index}"), container);
    }
    add_volumes(spec, spire.into_iter().chain(containers::volumes()).chain(state), &mut changes);
    let mut labels = pod.labels().clone();
    labels.insert(MESH.into(), mesh.into());
    changes.add(LABELS, labels);
    changes.add(ANNOTATIONS, annotations);
    Ok(changes)
}

/// Refuses a Pod whose containers use the sidecar's user or one of its ports.
fn check_conflicts(spec: &PodSpec, user: i64, probe_port: u16) -> Result<(), Error> {
    let pod_user = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    for (_, container) in all_containers(spec) {
        let own_user = container.security_context.as_ref().and_then(|context| context.run_as_user);
        let name = || container.name.clone();
        if own_user.or(pod_user) == Some(user) {
            return Err(Error::User { container: name(), user });
        }
        for declared in container.ports.iter().flatten() {
            let is_tcp = declared.protocol.as_deref().is_none_or(|protocol| protocol == "TCP");
            match u16::try_from(declared.container_port).unwrap_or(0) {
                port if port == 0 || !is_tcp && port != DNS => {}
                port if port == probe_port => return Err(Error::ProbePort { container: name(), port }),
                port if port == READINESS || LISTENERS.contains(&port) => return Err(Error::Port { container: name(), port }),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Adds a `preStop` delay to each application container that has no `preStop`.
fn delay_stop(pod: &Pod, spec: &PodSpec, changes: &mut Changes) -> Result<(), Error> {
    let delay = annotation(pod, STOP_DELAY).unwrap_or("2").parse::<u64>();
    let delay = i64::try_from(delay.map_err(|_| must_be(STOP_DELAY, "a number of seconds"))?).unwrap_or(i64::MAX);
    // The API server rejects a Pod whose delay is longer than its termination grace period.
    if (1..spec.termination_grace_period_seconds.unwrap_or(30)).contains(&delay) {
        for (place, container) in applications(spec) {
            if container.lifecycle.is_none() {
                changes.add(&format!("{place}/lifecycle"), Lifecycle::default());
            }
            if container.lifecycle.as_ref().is_none_or(|lifecycle| lifecycle.pre_stop.is_none()) {
                changes.add(&format!("{place}/lifecycle/preStop"), containers::stop_delay(delay));
            }
        }
    }
    Ok(())
}

/// Adds the sidecar's volumes. An unused volume of the same name is replaced: `kubectl debug --keep-init-containers=false` leaves one.
fn add_volumes(spec: &PodSpec, volumes: impl Iterator<Item = Volume>, changes: &mut Changes) {
    if spec.volumes.is_none() {
        changes.add(VOLUMES, Vec::<Volume>::new());
    }
    for volume in volumes {
        let mut mounts = all_containers(spec).flat_map(|(_, container)| container.volume_mounts.iter().flatten());
        let same = spec.volumes.iter().flatten().position(|known| known.name == volume.name);
        match same.filter(|_| mounts.all(|mount| mount.name != volume.name)) {
            Some(index) => {
                changes.remove(&format!("{VOLUMES}/{index}"));
                changes.add(&format!("{VOLUMES}/{index}"), volume);
            }
            None => changes.add(&format!("{VOLUMES}/-"), volume),
        }
    }
}

/// Returns the Pod's annotations, with those that every Pod with a sidecar has.
fn marked(pod: &Pod, spec: &PodSpec, sidecar: &Sidecar) -> BTreeMap<String, String> {
    let mut all = pod.annotations().clone();
    all.extend([(INJECTED.into(), "true".into()), (ZONE.into(), sidecar.zone.clone())]);
    // Remove the annotation in case it was copied from another Pod. A copied annotation would make the CNI plugin redirect this Pod's
    // traffic.
    all.remove(REDIRECT);
    all.entry(SCRAPES.into()).or_insert_with(|| "enabled".into());
    platform::allow_scale_down(&mut all);
    let first = spec.containers.first().map(|first| first.name.clone()).unwrap_or_default();
    all.entry("kubectl.kubernetes.io/default-container".into()).or_insert(first);
    all
}

/// Builds the container and volumes of a Pod that runs only a proxy, without redirection. The proxy shuts down `stop_delay` seconds after
/// the Pod starts terminating.
pub(super) fn proxy_alone(mesh: &str, sidecar: &Sidecar, stop_delay: i64) -> (Container, Vec<Volume>) {
    let mut proxy = containers::proxy(mesh, sidecar);
    proxy.args.get_or_insert_default().retain(|arg| arg != TRANSPARENT);
    proxy.restart_policy = None;
    // No application runs beside this proxy, so its SIGTERM comes in time to start the drain.
    proxy.lifecycle.get_or_insert_default().pre_stop = Some(containers::stop_delay(stop_delay));
    let spire = sidecar.spire.then(|| containers::mount_spire(&mut proxy));
    let state = containers::mount_state(&mut proxy, sidecar);
    (proxy, containers::volumes().into_iter().chain(spire).chain(state).collect())
}

fn uses_spire(pod: &Pod, sidecar: &Sidecar) -> Result<bool, Error> {
    match annotation(pod, SPIRE) {
        None => Ok(sidecar.spire),
        Some(value) if ENABLED.contains(&value) => Ok(true),
        Some(value) if DISABLED.contains(&value) => Ok(false),
        Some(_) => Err(must_be(SPIRE, "enabled or disabled")),
    }
}

/// Returns the port on which the sidecar answers the kubelet's probes, or 0 for none.
fn probe_port(pod: &Pod, spec: &PodSpec) -> Result<u16, Error> {
    match annotation(pod, PROBE_PORT) {
        // A gateway Pod's incoming traffic is not redirected, so the kubelet reaches it directly.
        _ if annotation(pod, GATEWAY).is_some() => Ok(0),
        Some(port) => port.parse().map_err(|_| must_be(PROBE_PORT, "a port, or 0")),
        None => {
            let declared = all_containers(spec).flat_map(|(_, container)| container.ports.iter().flatten());
            let mut taken = BTreeSet::from_iter(declared.filter_map(|port| u16::try_from(port.container_port).ok()));
            taken.extend(
                all_containers(spec)
                    .flat_map(|(_, container)| probes::ports(container))
                    .chain(LISTENERS),
            );
            Ok((PROBES..=u16::MAX).find(|port| !taken.contains(port)).unwrap_or(PROBES))
        }
    }
}

/// Returns the rest of the container's first argument that begins with `prefix`.
fn flag<'a>(container: &'a Container, prefix: &str) -> Option<&'a str> {
    container.args.iter().flatten().find_map(|arg| arg.strip_prefix(prefix))
}

/// Whether the Pod takes calls from outside of the mesh. Such a Pod is not a service of the mesh.
pub(super) fn is_gateway(pod: &Pod) -> bool {
    pod.annotations()
        .get(GATEWAY)
        .is_some_and(|value| GATEWAYS.contains(&value.as_str()))
}

/// The mesh of a Pod that has a sidecar.
pub(super) fn mesh_of(pod: &Pod) -> &str {
    pod.labels().get(MESH).map_or("default", String::as_str)
}

/// Returns the control plane address that a Pod's sidecar uses.
pub(super) fn control_plane(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    let sidecar = spec.init_containers.iter().flatten().find(|container| container.name == SIDECAR)?;
    flag(sidecar, CONTROL_PLANE)
}

/// Returns the container of a Pod's sidecar, or of a Gateway's proxy.
pub(super) fn sidecar_of(pod: &Pod) -> Option<&Container> {
    let spec = pod.spec.as_ref()?;
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .find(|container| container.name == SIDECAR)
}

fn variable<'a>(container: &'a Container, name: &str) -> Option<&'a str> {
    container
        .env
        .iter()
        .flatten()
        .find(|variable| variable.name == name)?
        .value
        .as_deref()
}

/// Whether Kuma has injected the Pod's sidecar.
pub(super) fn is_of_kuma(pod: &Pod) -> bool {
    sidecar_of(pod).is_some_and(|sidecar| variable(sidecar, "KUMA_CONTROL_PLANE_URL").is_some() && flag(sidecar, CONTROL_PLANE).is_none())
}

/// Returns the CA with which a Pod's sidecar verifies the control plane.
pub(super) fn trusted_ca(pod: &Pod) -> Option<&str> {
    variable(sidecar_of(pod)?, CA_VARIABLE)
}

/// Returns the image that the zone gave a sidecar. Kuma's sidecars have no such record.
pub(super) fn injected_image(sidecar: &Container) -> Option<&str> {
    variable(sidecar, IMAGE_VARIABLE)
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.annotations().get(key).map(String::as_str)
}

/// Returns warnings about settings of a Pod that will not work.
fn warnings(pod: &Pod) -> Vec<String> {
    let mut all = ignored(pod.annotations().iter().map(|(key, value)| (key.as_str(), value.as_str())));
    if annotation(pod, PROBE_PORT) == Some("0") || annotation(pod, GATEWAY).is_some() {
        return all;
    }
    for (_, container) in pod.spec.iter().flat_map(all_containers) {
        let name = &container.name;
        all.extend(probes::https_hooks(container).map(|hook| {
            format!("container {name:?}: {hook} uses HTTPS, which does not pass the sidecar of a Pod with an identity: use exec instead")
        }));
    }
    all
}

#[cfg(test)]
mod tests;
