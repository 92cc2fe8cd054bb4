//! The volume in which a sidecar or a Gateway stores its configuration.

use super::*;

/// Returns the proxy's container and the Pod's volumes, of an injected Pod and of a Gateway.
fn proxies(sidecar: &Sidecar) -> [(Container, Vec<Volume>); 2] {
    let pod = json!({"spec": {"containers": [{"name": "web"}]}});
    let pod = typed(&patch(&pod, "default", sidecar, &Patches::default()).unwrap().unwrap());
    let injected = (sidecar_of(&pod).unwrap().clone(), pod.spec.unwrap().volumes.unwrap());
    [injected, proxy_alone("default", sidecar, 5)]
}

/// Returns the medium of the volume that has the proxy's state folder.
fn state_medium((proxy, volumes): &(Container, Vec<Volume>)) -> Option<&str> {
    let folder = variable(proxy, "STATE_DIRECTORY")?;
    let mount = proxy
        .volume_mounts
        .iter()
        .flatten()
        .find(|mount| folder.starts_with(&mount.mount_path))?;
    let volume = volumes.iter().find(|volume| volume.name == mount.name)?;
    volume.empty_dir.as_ref()?.medium.as_deref()
}

#[test]
fn stored_config_is_in_memory_unless_switched_off_and_needs_no_flag() {
    let off = Sidecar {
        store_config: false,
        ..sidecar()
    };
    for (on, off) in proxies(&sidecar()).iter().zip(&proxies(&off)) {
        assert_eq!((state_medium(on), variable(&on.0, "STORE_CONFIG")), (Some("Memory"), None));
        assert_eq!((state_medium(off), variable(&off.0, "STORE_CONFIG")), (None, Some("false")));
        assert_eq!(on.0.args, off.0.args);
    }
}
