//! Builds the containers and volumes that a Pod of the mesh gets.

use std::collections::BTreeSet;

use k8s_openapi::{
    api::core::v1::{
        CSIVolumeSource, Capabilities, Container, EmptyDirVolumeSource, EnvVar, EnvVarSource, ExecAction, HTTPGetAction, Lifecycle,
        LifecycleHandler, ObjectFieldSelector, Pod, Probe, ProjectedVolumeSource, SeccompProfile, SecurityContext,
        ServiceAccountTokenProjection, SleepAction, Volume, VolumeMount, VolumeProjection,
    },
    apimachinery::pkg::{api::resource::Quantity, util::intstr::IntOrString},
};

use super::{EXCLUSIONS, Error, GATEWAY, INIT, READINESS, REDIRECT, SIDECAR, Sidecar, annotation, annotations};
use crate::identity::AUDIENCE;

pub(super) const TRANSPARENT: &str = "--transparent-proxy";
const WORK_DIR: &str = "--work-dir=/tmp/ursa";
pub(super) const CONTROL_PLANE: &str = "--cp-address=";
pub(super) const MESH_FLAG: &str = "--mesh=";
pub(super) const TOKEN_FLAG: &str = "--account-token-file=/var/run/ursa/token";
pub(super) const PROBE_PORT_FLAG: &str = "--app-probe-port=";
pub(super) const CNI_FLAG: &str = "--cni-flags=$(CNI_FLAGS)";
/// The sidecar's environment variable with the CA of the control plane.
pub(super) const CA_VARIABLE: &str = "KUMA_CONTROL_PLANE_CA_CERT";
/// The sidecar's environment variable with the image that the zone has injected. A ContainerPatch or a webhook may change the image itself.
pub(super) const IMAGE_VARIABLE: &str = "INJECTED_IMAGE";
/// The arguments of [`INIT`] before its flags.
pub(super) const INSTALL: [&str; 2] = ["transparent-proxy", "install"];
pub(super) const WORK_VOLUME: &str = "ursa-sidecar";
const TOKEN_VOLUME: &str = "ursa-token";
const STATE_VOLUME: &str = "ursa-state";
const STATE_FOLDER: &str = "/var/lib/ursa";
pub(super) const SPIRE_VOLUME: &str = "kuma-spire-agent-socket";
const SPIRE_FOLDER: &str = "/run/spire/sockets";

/// Returns the flags of `transparent-proxy install` for a Pod. `not_redirected` are the inbound ports that bypass the sidecar.
pub(super) fn redirect_flags(pod: &Pod, sidecar: &Sidecar, not_redirected: &BTreeSet<u16>) -> Result<Vec<String>, Error> {
    let mut flags: Vec<String> = ["--capture-all", "--redirect-ssh", "--redirect-dns"].map(String::from).into();
    flags.push(format!("--kuma-dp-user={}", sidecar.user));
    flags.extend(not_redirected.iter().copied().map(excluded));
    if annotation(pod, GATEWAY).is_some() {
        flags.push("--redirect-inbound=false".to_owned());
    }
    for (key, flag) in EXCLUSIONS {
        let values = annotation(pod, key).into_iter().flat_map(|values| values.split(';')).map(str::trim);
        flags.extend(values.filter(|value| !value.is_empty()).map(|value| format!("{flag}={value}")));
    }
    flags.extend(sidecar.virtual_ips.flag());
    flags.extend(annotations::IP_FAMILY.of(pod)?);
    Ok(flags)
}

/// Returns the init container's argument that excludes an inbound port from redirection.
pub(super) fn excluded(port: u16) -> String {
    format!("--exclude-inbound-ports={port}")
}

/// Returns the sidecar's arguments for the probes that it forwards.
pub(super) fn probe_flags(port: u16, probes: &BTreeSet<String>) -> Vec<String> {
    // Escape `$(`, because Kubernetes expands `$(NAME)` in arguments.
    let paths = probes.iter().map(|path| format!("--app-probe={}", path.replace("$(", "$$(")));
    std::iter::once(format!("{PROBE_PORT_FLAG}{port}")).chain(paths).collect()
}

/// Builds a container that runs the program `dataplane` as `user`, with no other capabilities than `add`.
fn dataplane(name: &str, sidecar: &Sidecar, args: Vec<String>, user: i64, add: Option<Vec<String>>) -> Container {
    Container {
        name: name.into(),
        image: Some(sidecar.image.clone()),
        command: Some(vec!["dataplane".into()]),
        args: Some(args),
        // `kubectl describe` then shows the end of a failed container's log.
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        security_context: Some(SecurityContext {
            run_as_user: Some(user),
            run_as_group: Some(user),
            run_as_non_root: Some(user != 0),
            read_only_root_filesystem: Some(true),
            allow_privilege_escalation: Some(false),
            capabilities: Some(Capabilities {
                add,
                drop: Some(vec!["ALL".into()]),
            }),
            ..SecurityContext::default()
        }),
        ..Container::default()
    }
}

/// Builds the init container that redirects the Pod's connections.
pub(super) fn init(sidecar: &Sidecar, flags: Vec<String>) -> Container {
    let args = INSTALL.map(String::from).into_iter().chain(flags).collect();
    dataplane(INIT, sidecar, args, 0, Some(vec!["NET_ADMIN".into(), "NET_RAW".into()]))
}

/// Builds the sidecar container. From Kubernetes 1.29 on, the kubelet starts it before the application and stops it afterwards.
pub(super) fn proxy(mesh: &str, sidecar: &Sidecar) -> Container {
    let mut args: Vec<String> = ["run", "--name=$(POD_NAME).$(POD_NAMESPACE)", TRANSPARENT, WORK_DIR]
        .map(String::from)
        .into();
    args.extend([
        format!("{MESH_FLAG}{mesh}"),
        format!("{CONTROL_PLANE}{}", sidecar.control_plane),
        TOKEN_FLAG.to_owned(),
        "--readiness-address=$(POD_IP)".to_owned(),
        format!("--readiness-port={READINESS}"),
    ]);
    let probe = |path: &str, period: i32, failures: i32| Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.into()),
            port: IntOrString::Int(READINESS.into()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period),
        failure_threshold: Some(failures),
        ..Probe::default()
    };
    Container {
        restart_policy: Some("Always".into()),
        env: Some(vec![
            field_variable("POD_NAME", "metadata.name"),
            field_variable("POD_NAMESPACE", "metadata.namespace"),
            field_variable("POD_IP", "status.podIP"),
            variable(CA_VARIABLE, &sidecar.ca_pem),
            variable(IMAGE_VARIABLE, &sidecar.image),
        ]),
        // A gateway in a drained zone reports that it is not ready. This probe ignores the drain, so that the kubelet does not restart the
        // gateway.
        startup_probe: Some(probe("/ready?ignore-zone-drain", 1, 300)),
        readiness_probe: Some(Probe {
            timeout_seconds: Some(3),
            ..probe("/ready", 5, 3)
        }),
        // The hook runs when the Pod begins to terminate, and drains the inbound connections (`shared/proxy/src/pre_stop.rs`).
        lifecycle: Some(Lifecycle {
            pre_stop: Some(LifecycleHandler {
                exec: Some(ExecAction {
                    command: Some(["dataplane", "pre-stop", WORK_DIR].map(String::from).into()),
                }),
                ..LifecycleHandler::default()
            }),
            ..Lifecycle::default()
        }),
        resources: Some(sidecar.resources.clone()),
        volume_mounts: Some(vec![mount(WORK_VOLUME, "/tmp", false), mount(TOKEN_VOLUME, "/var/run/ursa", true)]),
        ..dataplane(SIDECAR, sidecar, args, sidecar.user, None)
    }
}

pub(super) fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: name.into(),
        value: Some(value.into()),
        value_from: None,
    }
}

/// Builds an environment variable whose value is a field of the Pod.
fn field_variable(name: &str, field: &str) -> EnvVar {
    EnvVar {
        name: name.into(),
        value: None,
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                field_path: field.into(),
                api_version: None,
            }),
            ..EnvVarSource::default()
        }),
    }
}

fn mount(volume: &str, path: &str, is_read_only: bool) -> VolumeMount {
    VolumeMount {
        name: volume.into(),
        mount_path: path.into(),
        read_only: is_read_only.then_some(true),
        ..VolumeMount::default()
    }
}

/// Builds the volumes that [`proxy`] mounts.
pub(super) fn volumes() -> [Volume; 2] {
    let token = VolumeProjection {
        service_account_token: Some(ServiceAccountTokenProjection {
            path: "token".into(),
            audience: Some(AUDIENCE.into()),
            expiration_seconds: Some(3600),
        }),
        ..VolumeProjection::default()
    };
    [
        Volume {
            name: WORK_VOLUME.into(),
            empty_dir: Some(EmptyDirVolumeSource {
                size_limit: Some(Quantity("100Mi".into())),
                medium: None,
            }),
            ..Volume::default()
        },
        Volume {
            name: TOKEN_VOLUME.into(),
            projected: Some(ProjectedVolumeSource {
                sources: Some(vec![token]),
                default_mode: None,
            }),
            ..Volume::default()
        },
    ]
}

/// Mounts the folder for the stored configuration in the sidecar's container, and returns its volume. If the zone has switched that off, it
/// tells the sidecar instead.
///
/// The file has private keys, so the volume is in memory. It outlives a container, but not the Pod or a reboot.
/// Source: <https://kubernetes.io/docs/concepts/storage/volumes/#emptydir>.
pub(super) fn mount_state(proxy: &mut Container, sidecar: &Sidecar) -> Option<Volume> {
    let variables = proxy.env.get_or_insert_default();
    if !sidecar.store_config {
        variables.push(variable("STORE_CONFIG", "false"));
        return None;
    }
    // The volume's root is open to all users. The sidecar creates this folder for itself.
    variables.push(variable("STATE_DIRECTORY", &format!("{STATE_FOLDER}/proxy")));
    proxy
        .volume_mounts
        .get_or_insert_default()
        .push(mount(STATE_VOLUME, STATE_FOLDER, false));
    Some(Volume {
        name: STATE_VOLUME.into(),
        empty_dir: Some(EmptyDirVolumeSource {
            size_limit: Some(Quantity("100Mi".into())),
            medium: Some("Memory".into()),
        }),
        ..Volume::default()
    })
}

/// Mounts the socket of the SPIRE agent in the sidecar's container, and returns its volume.
pub(super) fn mount_spire(proxy: &mut Container) -> Volume {
    let socket = mount(SPIRE_VOLUME, SPIRE_FOLDER, true);
    proxy.volume_mounts.get_or_insert_default().push(socket);
    let flag = format!("--spire-socket-path={SPIRE_FOLDER}/socket");
    proxy.args.get_or_insert_default().push(flag);
    Volume {
        name: SPIRE_VOLUME.into(),
        csi: Some(CSIVolumeSource {
            driver: "csi.spiffe.io".into(),
            read_only: Some(true),
            ..CSIVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Makes the sidecar wait until the CNI plugin has redirected the Pod's traffic. Also makes the sidecar's container meet the Pod security
/// level `restricted`. Source: <https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted>.
pub(super) fn wait_for_cni(pod: &Pod, proxy: &mut Container) {
    let flags = field_variable("CNI_FLAGS", &format!("metadata.annotations['{REDIRECT}']"));
    proxy.env.get_or_insert_default().push(flags);
    proxy.args.get_or_insert_default().push(CNI_FLAG.into());
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    if of_pod.is_none_or(|context| context.seccomp_profile.is_none()) {
        proxy.security_context.get_or_insert_default().seccomp_profile = Some(default_seccomp());
    }
}

pub(crate) fn default_seccomp() -> SeccompProfile {
    SeccompProfile {
        type_: "RuntimeDefault".into(),
        localhost_profile: None,
    }
}

/// Builds a `preStop` delay, so that callers learn of the termination while the container still answers.
pub(super) fn stop_delay(seconds: i64) -> LifecycleHandler {
    LifecycleHandler {
        sleep: Some(SleepAction { seconds }),
        ..LifecycleHandler::default()
    }
}
