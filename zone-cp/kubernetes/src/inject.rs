//! Injects the sidecar into a Pod at admission. This module does no I/O. Containers, labels and annotations have Kuma's names
//! (`pkg/plugins/runtime/k8s/webhooks/injector`), so that existing patches and dashboards keep working.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Map, Value, json};

pub(super) use self::annotations::ignored;
use self::probes::{HOOKS, asked_ports, through_sidecar};
use super::{
    identity::AUDIENCE,
    patches::{self, Patches},
    reachable,
};

mod annotations;
mod probes;

pub(super) const SIDECAR: &str = "kuma-sidecar";
const INIT: &str = "kuma-init";
/// Annotation on Pods that have a sidecar.
pub(super) const INJECTED: &str = "kuma.io/sidecar-injected";
/// Annotation with the name of the Pod's zone, from which an application builds its own host name.
const ZONE: &str = "ursa.io/zone";
pub(super) const INJECTION: &str = "kuma.io/sidecar-injection";
pub(super) const MESH: &str = "kuma.io/mesh";
/// The user that the sidecar runs as: its own connections are not redirected.
const USER: u32 = 5678;
/// Annotation: seconds between the start of a Pod's termination and the stop of its application. 0 disables the delay.
const STOP_DELAY: &str = "ursa.io/stop-delay";
pub(super) const READINESS: u16 = 9902;
const TRANSPARENT: &str = "--transparent-proxy";
/// Termination message policy: `kubectl describe` shows the end of a failed container's log.
const ENDED: &str = "FallbackToLogsOnError";
const CONTROL_PLANE: &str = "--cp-address=";
/// The sidecar's environment variable with the CA of the control plane.
const CA_VARIABLE: &str = "KUMA_CONTROL_PLANE_CA_CERT";
/// Default port of the sidecar's probe proxy, which forwards the kubelet's probes to the containers. The annotation [`PROBE_PORT`] changes
/// the port. The value 0 disables the probe proxy. The probed ports are then excluded from traffic redirection, as in Kuma
/// (`RealProbePorts`, `pkg/plugins/runtime/k8s/probes`).
const PROBES: u16 = 9001;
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
const SPIRE_VOLUME: &str = "kuma-spire-agent-socket";
const SPIRE_FOLDER: &str = "/run/spire/sockets";
/// Annotation that tells the CNI plugin how to redirect the Pod's traffic. It is a JSON list of the flags that the [`INIT`] container would
/// get without the plugin.
const REDIRECT: &str = "ursa.io/redirect";
/// The arguments of [`INIT`] before its flags.
const INSTALL: [&str; 2] = ["transparent-proxy", "install"];

/// Sidecar settings that all Pods share.
#[derive(Clone, Debug)]
pub(super) struct Sidecar {
    pub(super) image: String,
    /// URL of this control plane, with a host name that its certificate is valid for.
    pub(super) control_plane: String,
    pub(super) zone: String,
    pub(super) ca_pem: String,
    /// The default for [`SPIRE`].
    pub(super) spire: bool,
    /// Whether the CNI plugin redirects Pods. If so, they get no [`INIT`] container.
    pub(super) cni: bool,
    /// The resource requests and limits of the sidecar's container.
    pub(super) resources: Value,
}

/// Returns the JSON Patch that injects the sidecar, or `None` if the Pod gets none.
///
/// # Errors
/// A message for the user about why the Pod cannot have a sidecar.
pub(super) fn patch(pod: &Value, mesh: &str, sidecar: &Sidecar, patches: &Patches) -> Result<Option<Value>, String> {
    let label = |key: &str| {
        pod.pointer("/metadata/labels")
            .and_then(|labels| labels.get(key))
            .and_then(Value::as_str)
    };
    let list = |path: &str| pod.pointer(path).and_then(Value::as_array).cloned().unwrap_or_default();
    let name = |container: &Value| container["name"].as_str().unwrap_or_default().to_owned();
    let (mut containers, mut before) = (list("/spec/containers"), list("/spec/initContainers"));
    let is_refused = matches!(label(INJECTION), Some("disabled" | "false" | "no"));
    if is_refused {
        return Ok(None);
    }
    if containers.iter().chain(&before).any(|container| name(container) == SIDECAR) {
        return later(pod, containers, before);
    }
    if pod.pointer("/spec/hostNetwork") == Some(&Value::Bool(true)) {
        return Err(format!(
            "a Pod with hostNetwork has the network of its node, and cannot have a sidecar: give it the label {INJECTION}: disabled"
        ));
    }
    let gateway = annotation(pod, GATEWAY);
    if gateway.is_some_and(|value| !GATEWAYS.contains(&value)) {
        return Err(format!("annotation {GATEWAY} must be enabled, or absent"));
    }
    let probe_port = probe_port(pod)?;
    let of_pod = pod.pointer("/spec/securityContext/runAsUser");
    let taken = LISTENERS.into_iter().chain([READINESS, probe_port]);
    let taken: Vec<u64> = taken.filter(|port| *port != 0).map(u64::from).collect();
    for container in containers.iter().chain(&before) {
        if container.pointer("/securityContext/runAsUser").or(of_pod) == Some(&json!(USER)) {
            return Err(format!("container {} runs as user {USER}, which is the sidecar's", name(container)));
        }
        let ports = container["ports"].as_array().into_iter().flatten();
        let is_free = |port: &&Value| port["protocol"].as_str().is_some_and(|used| used != "TCP") && port["containerPort"] != DNS;
        if let Some(port) = ports
            .filter(|port| !is_free(port))
            .filter_map(|port| port["containerPort"].as_u64())
            .find(|port| taken.contains(port))
        {
            let way_out = match port == u64::from(probe_port) {
                true => format!("give the sidecar another one by the annotation {PROBE_PORT}"),
                false => "let the application listen at another one".to_owned(),
            };
            return Err(format!(
                "container {} listens on port {port}, which is the sidecar's: {way_out}",
                name(container)
            ));
        }
    }
    let mut probes = BTreeSet::new();
    let mut not_redirected = BTreeSet::from([READINESS]);
    for container in containers.iter_mut().chain(&mut before) {
        match probe_port {
            0 => not_redirected.extend(asked_ports(container)),
            _ => through_sidecar(container, probe_port, &mut probes),
        }
    }
    let probe_port = if probes.is_empty() { 0 } else { probe_port };
    let delay: u64 = annotation(pod, STOP_DELAY)
        .unwrap_or("2")
        .parse()
        .map_err(|_| format!("annotation {STOP_DELAY} must be a number of seconds"))?;
    // Add the `preStop` delay only if it is shorter than the Pod's termination grace period. The API server rejects a Pod with a longer
    // delay.
    let grace = pod
        .pointer("/spec/terminationGracePeriodSeconds")
        .and_then(Value::as_u64)
        .unwrap_or(30);
    if (1..grace).contains(&delay) {
        containers.iter_mut().for_each(|container| stop_later(container, delay));
    }
    if probe_port != 0 {
        not_redirected.insert(probe_port);
    }
    let mut redirect = redirect(pod, sidecar, &not_redirected);
    let mut run = run(mesh, sidecar, probe_port, &probes);
    if let Some(text) = annotation(pod, reachable::ANNOTATION) {
        reachable::parse(text)?;
    }
    annotations::apply(pod, &mut redirect, &mut run)?;
    let mut volumes = list("/spec/volumes");
    volumes.extend(spire_volume(pod, sidecar, &mut run)?);
    if sidecar.cni {
        wait_for_cni(pod, &mut run);
    }
    patches::apply(&mut redirect, &patches.redirect)?;
    patches::apply(&mut run, &patches.sidecar)?;
    let cni_flags = sidecar.cni.then(|| flags_of(&redirect));
    before.splice(0..0, (!sidecar.cni).then_some(redirect).into_iter().chain([run]));
    volumes.extend(own_volumes());
    let with = |path: &str, more: &[(&str, &str)]| {
        let mut all: Map<String, Value> = pod.pointer(path).and_then(Value::as_object).cloned().unwrap_or_default();
        all.extend(more.iter().map(|(key, value)| ((*key).to_owned(), json!(value))));
        all
    };
    let first = containers.first().map(name).unwrap_or_default();
    let mut annotations = with("/metadata/annotations", &[(INJECTED, "true"), (ZONE, &sidecar.zone)]);
    // Remove the annotation in case it was copied from another Pod. A copied annotation would make the CNI plugin redirect this Pod's
    // traffic.
    annotations.remove(REDIRECT);
    annotations.extend(cni_flags.map(|flags| (REDIRECT.to_owned(), flags)));
    annotations.entry("kubectl.kubernetes.io/default-container").or_insert(first.into());
    Ok(Some(json!([
        put("/metadata/annotations", annotations.into()),
        put("/metadata/labels", with("/metadata/labels", &[(MESH, mesh)]).into()),
        put("/spec/volumes", volumes.into()),
        put("/spec/initContainers", before.into()),
        put("/spec/containers", containers.into()),
    ])))
}

fn own_volumes() -> [Value; 2] {
    let token = json!({"serviceAccountToken": {"path": "token", "audience": AUDIENCE, "expirationSeconds": 3600}});
    [
        json!({"name": "ursa-sidecar", "emptyDir": {"sizeLimit": "100Mi"}}),
        json!({"name": "ursa-token", "projected": {"sources": [token]}}),
    ]
}

/// Builds the container and volumes of a Pod that runs only a proxy, without redirection. The proxy shuts down `stop_delay` seconds after
/// the Pod starts terminating.
pub(super) fn proxy_alone(mesh: &str, sidecar: &Sidecar, stop_delay: u64) -> (Value, Vec<Value>) {
    let mut container = run(mesh, sidecar, 0, &BTreeSet::new());
    if let Some(args) = container["args"].as_array_mut() {
        args.retain(|arg| arg != TRANSPARENT);
    }
    if let Some(fields) = container.as_object_mut() {
        fields.remove("restartPolicy");
    }
    stop_later(&mut container, stop_delay);
    let spire = spire_volume(&Value::Null, sidecar, &mut container).ok().flatten();
    (container, own_volumes().into_iter().chain(spire).collect())
}

/// Makes the sidecar wait until the CNI plugin has redirected the Pod's traffic. Also makes the sidecar's container meet the Pod security
/// level `restricted`. Source: <https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted>.
fn wait_for_cni(pod: &Value, container: &mut Value) {
    let field = format!("metadata.annotations['{REDIRECT}']");
    let variable = json!({"name": "CNI_FLAGS", "valueFrom": {"fieldRef": {"fieldPath": field}}});
    for (list, item) in [("env", variable), ("args", json!("--cni-flags=$(CNI_FLAGS)"))] {
        if let Some(list) = container[list].as_array_mut() {
            list.push(item);
        }
    }
    if pod.pointer("/spec/securityContext/seccompProfile").is_none() {
        container["securityContext"]["seccompProfile"] = json!({"type": "RuntimeDefault"});
    }
}

/// Converts the init container's flags into the value of the annotation [`REDIRECT`].
fn flags_of(init: &Value) -> Value {
    let flags: Value = init["args"].as_array().into_iter().flatten().skip(INSTALL.len()).cloned().collect();
    flags.to_string().into()
}

/// If the Pod uses SPIRE: mounts the agent's socket in the sidecar's container, and returns the volume.
fn spire_volume(pod: &Value, sidecar: &Sidecar, container: &mut Value) -> Result<Option<Value>, String> {
    match annotation(pod, SPIRE) {
        None if !sidecar.spire => return Ok(None),
        Some("disabled" | "false" | "no") => return Ok(None),
        None | Some("enabled" | "true" | "yes") => {}
        Some(_) => return Err(format!("annotation {SPIRE} must be enabled or disabled")),
    }
    let mount = json!({"name": SPIRE_VOLUME, "mountPath": SPIRE_FOLDER, "readOnly": true});
    let flag = json!(format!("--spire-socket-path={SPIRE_FOLDER}/socket"));
    for (list, item) in [("volumeMounts", mount), ("args", flag)] {
        if let Some(list) = container[list].as_array_mut() {
            list.push(item);
        }
    }
    Ok(Some(
        json!({"name": SPIRE_VOLUME, "csi": {"driver": "csi.spiffe.io", "readOnly": true}}),
    ))
}

fn put(path: &str, value: Value) -> Value {
    json!({"op": "add", "path": path, "value": value})
}

/// Returns the port on which the sidecar answers the kubelet's probes, or 0 for none.
fn probe_port(pod: &Value) -> Result<u16, String> {
    match annotation(pod, PROBE_PORT) {
        // A gateway Pod's incoming traffic is not redirected, so the kubelet reaches it directly.
        _ if annotation(pod, GATEWAY).is_some() => Ok(0),
        Some(port) => port.parse().map_err(|_| format!("annotation {PROBE_PORT} must be a port, or 0")),
        None => Ok(PROBES),
    }
}

/// Handles a second call of the webhook for the same Pod, which happens when another webhook changed the Pod after injection. It only
/// routes the probes of new containers through the sidecar. It does not inject the sidecar again, because other webhooks may have changed
/// the sidecar too, for example its image registry.
fn later(pod: &Value, mut containers: Vec<Value>, mut before: Vec<Value>) -> Result<Option<Value>, String> {
    let port = probe_port(pod)?;
    let is_ours = annotation(pod, INJECTED) == Some("true");
    let mut probes = BTreeSet::new();
    if is_ours && port != 0 {
        let all = containers.iter_mut().chain(&mut before);
        let others = all.filter(|container| container["name"] != SIDECAR && container["name"] != INIT);
        others.for_each(|container| through_sidecar(container, port, &mut probes));
    }
    if probes.is_empty() {
        return Ok(None);
    }
    for container in &mut before {
        let mut more = match container["name"].as_str() {
            Some(SIDECAR) => answered(port, &probes),
            Some(INIT) => vec![excluded(port)],
            _ => continue,
        };
        let Some(args) = container["args"].as_array_mut() else { continue };
        more.retain(|arg| !args.iter().any(|known| known == arg));
        args.extend(more.into_iter().map(Value::from));
    }
    let mut changes = vec![
        put("/spec/initContainers", before.into()),
        put("/spec/containers", containers.into()),
    ];
    let cni_flags = annotation(pod, REDIRECT).and_then(|flags| serde_json::from_str::<Vec<String>>(flags).ok());
    if let Some(mut flags) = cni_flags.filter(|flags| !flags.contains(&excluded(port))) {
        flags.push(excluded(port));
        let path = format!("/metadata/annotations/{}", REDIRECT.replace('/', "~1"));
        changes.push(put(&path, json!(flags).to_string().into()));
    }
    Ok(Some(changes.into()))
}

/// Returns the sidecar's arguments for the probes that it forwards.
fn answered(port: u16, probes: &BTreeSet<String>) -> Vec<String> {
    // Escape `$(`, because Kubernetes expands `$(NAME)` in arguments.
    let paths = probes.iter().map(|path| format!("--app-probe={}", path.replace("$(", "$$(")));
    std::iter::once(format!("--app-probe-port={port}")).chain(paths).collect()
}

/// Returns the init container's argument that excludes an inbound port from redirection.
fn excluded(port: u16) -> String {
    format!("--exclude-inbound-ports={port}")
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
    sidecar.args.iter().flatten().find_map(|arg| arg.strip_prefix(CONTROL_PLANE))
}

/// Returns the CA with which a Pod's sidecar verifies the control plane.
pub(super) fn trusted_ca(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    let sidecar = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .find(|container| container.name == SIDECAR)?;
    sidecar
        .env
        .iter()
        .flatten()
        .find(|variable| variable.name == CA_VARIABLE)?
        .value
        .as_deref()
}

fn annotation<'a>(pod: &'a Value, key: &str) -> Option<&'a str> {
    pod.pointer("/metadata/annotations")?.get(key)?.as_str()
}

/// Returns warnings about settings of a Pod that will not work.
pub(super) fn warnings(pod: &Value) -> Vec<String> {
    let annotations = pod
        .pointer("/metadata/annotations")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let mut all = ignored(annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())));
    if annotation(pod, PROBE_PORT) == Some("0") || annotation(pod, GATEWAY).is_some() {
        return all;
    }
    let lists = ["/spec/containers", "/spec/initContainers"].map(|path| pod.pointer(path).and_then(Value::as_array));
    // A hook with a host calls another server, not this container.
    let is_own = |hook: &Value| hook["httpGet"]["host"].as_str().is_none_or(str::is_empty);
    for container in lists.into_iter().flatten().flatten() {
        let encrypted = HOOKS.into_iter().filter(|hook| {
            container
                .pointer(hook)
                .is_some_and(|hook| is_own(hook) && hook["httpGet"]["scheme"] == "HTTPS")
        });
        all.extend(encrypted.map(|hook| {
            let (name, hook) = (&container["name"], hook.trim_start_matches("/lifecycle/"));
            format!("container {name}: {hook} uses HTTPS, which does not pass the sidecar of a Pod with an identity: use exec instead")
        }));
    }
    all
}

/// Builds the init container that redirects the Pod's connections.
fn redirect(pod: &Value, sidecar: &Sidecar, not_redirected: &BTreeSet<u16>) -> Value {
    let always = INSTALL.into_iter().chain(["--capture-all", "--redirect-ssh", "--redirect-dns"]);
    let mut args: Vec<String> = always.map(String::from).collect();
    args.push(format!("--kuma-dp-user={USER}"));
    args.extend(not_redirected.iter().copied().map(excluded));
    if annotation(pod, GATEWAY).is_some() {
        args.push("--redirect-inbound=false".to_owned());
    }
    for (key, flag) in EXCLUSIONS {
        let values = annotation(pod, key).into_iter().flat_map(|values| values.split(';')).map(str::trim);
        args.extend(values.filter(|value| !value.is_empty()).map(|value| format!("{flag}={value}")));
    }
    json!({
        "name": INIT,
        "image": sidecar.image,
        "command": ["dataplane"],
        "args": args,
        "terminationMessagePolicy": ENDED,
        "resources": {"requests": {"cpu": "20m", "memory": "20Mi"}, "limits": {"memory": "64Mi"}},
        "securityContext": {"runAsUser": 0, "runAsGroup": 0, "runAsNonRoot": false, "readOnlyRootFilesystem": true,
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]}},
    })
}

/// Builds the sidecar container. From Kubernetes 1.29 on, the kubelet starts it before the application and stops it afterwards.
fn run(mesh: &str, sidecar: &Sidecar, probe_port: u16, probes: &BTreeSet<String>) -> Value {
    let from = |field: &str| json!({"fieldRef": {"fieldPath": field}});
    let ready = json!({"path": "/ready", "port": READINESS});
    // A gateway in a drained zone reports that it is not ready. This probe ignores the drain, so that the kubelet does not restart the
    // gateway.
    let started = json!({"path": "/ready?ignore-zone-drain", "port": READINESS});
    let mut args: Vec<String> = ["run", "--name=$(POD_NAME).$(POD_NAMESPACE)", TRANSPARENT, "--work-dir=/tmp/ursa"]
        .map(String::from)
        .into();
    args.extend([
        format!("--mesh={mesh}"),
        format!("{CONTROL_PLANE}{}", sidecar.control_plane),
        "--account-token-file=/var/run/ursa/token".to_owned(),
        "--readiness-address=$(POD_IP)".to_owned(),
        format!("--readiness-port={READINESS}"),
    ]);
    if !probes.is_empty() {
        args.extend(answered(probe_port, probes));
    }
    json!({
        "name": SIDECAR,
        "image": sidecar.image,
        "restartPolicy": "Always",
        "command": ["dataplane"],
        "args": args,
        "env": [
            {"name": "POD_NAME", "valueFrom": from("metadata.name")},
            {"name": "POD_NAMESPACE", "valueFrom": from("metadata.namespace")},
            {"name": "POD_IP", "valueFrom": from("status.podIP")},
            {"name": CA_VARIABLE, "value": sidecar.ca_pem},
        ],
        "terminationMessagePolicy": ENDED,
        "startupProbe": {"httpGet": started, "periodSeconds": 1, "failureThreshold": 300},
        "readinessProbe": {"httpGet": ready, "periodSeconds": 5, "timeoutSeconds": 3, "failureThreshold": 3},
        "resources": sidecar.resources,
        "securityContext": {"runAsUser": USER, "runAsGroup": USER, "runAsNonRoot": true, "readOnlyRootFilesystem": true,
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "ursa-sidecar", "mountPath": "/tmp"}, {"name": "ursa-token", "mountPath": "/var/run/ursa", "readOnly": true}],
    })
}

/// Adds a `preStop` delay, so that callers learn of the termination while the container still answers. An existing `preStop` stays.
fn stop_later(container: &mut Value, seconds: u64) {
    if container.pointer("/lifecycle/preStop").is_none() {
        container["lifecycle"]["preStop"] = json!({"sleep": {"seconds": seconds}});
    }
}

#[cfg(test)]
mod tests;
