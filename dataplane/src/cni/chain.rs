//! Adds the plugin to the network configuration of a node, and removes it.
//!
//! Invariant: a file is replaced atomically, and a file that cannot be parsed is never changed.
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use ursa_runtime::fs::{read_bounded, write_atomic};

/// Name of the plugin's file, and its `type` in a configuration.
pub(super) const PLUGIN: &str = "ursa-cni";
/// Maximum size of a network configuration. A typical one has a few KiB.
const MAX_BYTES: u64 = 1024 * 1024;

/// The folder with the network configurations of a node.
#[derive(Debug)]
pub(super) struct NetworkConfigs {
    pub(super) folder: PathBuf,
    /// Name of the file to change. With `None`, the file that the container runtime uses is changed.
    pub(super) name: Option<String>,
    /// Path of the CNI agent's Unix socket in the file system of the Kubernetes node.
    pub(super) socket: PathBuf,
}

impl NetworkConfigs {
    /// Appends the `ursa-cni` plugin to the list of plugins in the network configuration, unless it is already listed. Returns the path of
    /// the configuration file.
    ///
    /// # Errors
    /// A message that says why the plugin could not be added.
    pub(super) fn add(&self) -> Result<PathBuf, String> {
        let path = match &self.name {
            Some(name) => self.folder.join(name),
            None => self
                .files()?
                .into_iter()
                .next()
                .ok_or("the node has no network configuration yet")?,
        };
        let capabilities = json!({"io.kubernetes.cri.pod-annotations": true, "dns": true});
        let entry = json!({"type": PLUGIN, "socket": self.socket, "capabilities": capabilities});
        edit(&path, |plugins| {
            if !plugins.contains(&entry) {
                plugins.retain(|plugin| plugin["type"] != PLUGIN);
                plugins.push(entry);
            }
        })?;
        Ok(path)
    }

    /// Removes the `ursa-cni` plugin from every network configuration file.
    ///
    /// # Errors
    /// A file that names the plugin could not be changed.
    pub(super) fn remove(&self) -> Result<(), String> {
        let names_plugin = |path: &PathBuf| read_bounded(path, MAX_BYTES).is_ok_and(|text| String::from_utf8_lossy(&text).contains(PLUGIN));
        let files = self.files()?.into_iter().filter(names_plugin);
        let edited: Vec<_> = files
            .map(|path| edit(&path, |plugins| plugins.retain(|plugin| plugin["type"] != PLUGIN)))
            .collect();
        edited.into_iter().collect()
    }

    /// Lists the configuration files, sorted by name. Container runtimes use the first one. Source:
    /// <https://github.com/containerd/go-cni/blob/main/opts.go>, `loadFromConfDir`.
    fn files(&self) -> Result<Vec<PathBuf>, String> {
        let entries = std::fs::read_dir(&self.folder).map_err(|error| format!("cannot read {}: {error}", self.folder.display()))?;
        let is_config = |path: &PathBuf| {
            path.extension()
                .is_some_and(|end| end == "conflist" || end == "conf" || end == "json")
        };
        let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_config).collect();
        files.retain(|path| !path.is_dir());
        files.sort();
        Ok(files)
    }
}

/// Changes the list of plugins in a file. The file is written only if the list differs.
fn edit(path: &Path, change: impl FnOnce(&mut Vec<Value>)) -> Result<(), String> {
    let shown = path.display();
    let text = read_bounded(path, MAX_BYTES).map_err(|error| format!("cannot read {shown}: {error}"))?;
    let mut config: Value = serde_json::from_slice(&text).map_err(|error| format!("{shown} is not JSON: {error}"))?;
    let plugins = config.get_mut("plugins").and_then(Value::as_array_mut);
    let plugins = plugins.ok_or_else(|| format!("{shown} has no list `plugins`"))?;
    let before = plugins.clone();
    change(plugins);
    if *plugins == before {
        return Ok(());
    }
    let write = || {
        // Keep the file's mode, because some of these files hold credentials.
        let mode = std::fs::metadata(path)?.permissions().mode() & 0o777;
        write_atomic(path, format!("{config:#}\n").as_bytes(), mode)
    };
    write().map_err(|error| format!("cannot write {shown}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRIDGE: &str = r#"{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "mtu": 1450}]}"#;

    fn node(files: &[(&str, &str)]) -> (tempfile::TempDir, NetworkConfigs) {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            write_atomic(&folder.path().join(name), text.as_bytes(), 0o600).unwrap();
        }
        let configs = NetworkConfigs {
            folder: folder.path().to_owned(),
            name: None,
            socket: "/run/ursa-cni/agent.sock".into(),
        };
        (folder, configs)
    }

    fn read(path: &Path) -> Value {
        serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
    }

    #[test]
    fn plugin_is_added_once_to_the_first_file_and_removed_again() {
        let (folder, configs) = node(&[("00-kubeconfig", "x"), ("10-a.conflist", BRIDGE), ("20-b.conflist", BRIDGE)]);
        let path = configs.add().unwrap();
        assert_eq!(path, folder.path().join("10-a.conflist"));
        let written = std::fs::metadata(&path).unwrap();
        configs.add().unwrap();
        let inode = std::os::unix::fs::MetadataExt::ino;
        assert_eq!(
            inode(&std::fs::metadata(&path).unwrap()),
            inode(&written),
            "it is not written again"
        );
        assert_eq!(written.permissions().mode() & 0o777, 0o600);
        let config = read(&path);
        let types: Vec<_> = config["plugins"].as_array().unwrap().iter().map(|plugin| &plugin["type"]).collect();
        assert_eq!(types, ["bridge", PLUGIN]);
        configs.remove().unwrap();
        assert_eq!(read(&path), serde_json::from_str::<Value>(BRIDGE).unwrap());
        assert_eq!(std::fs::read_to_string(folder.path().join("20-b.conflist")).unwrap(), BRIDGE);
    }

    #[test]
    fn file_that_is_not_understood_stays_as_it_is() {
        for (text, why) in [
            (r#"{"type": "flannel"}"#, "no list `plugins`"),
            (r#"{"plugins": ["#, "not JSON"),
            ("", "not JSON"),
        ] {
            let (folder, configs) = node(&[("10-a.conf", text), ("20-b.conflist", BRIDGE)]);
            assert!(configs.add().unwrap_err().contains(why), "{text}");
            configs.remove().unwrap();
            assert_eq!(std::fs::read_to_string(folder.path().join("10-a.conf")).unwrap(), text);
        }
        assert!(node(&[]).1.add().unwrap_err().contains("no network configuration"));
    }
}
