//! The saved control planes, in `~/.config/ursa/config.yaml` (mode 0600, because it holds tokens). The contexts of kumactl are available too,
//! read-only.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_runtime::{document, fs, text};

use crate::error::{Error, Result};
use crate::forward::PortForwardTarget;

/// Maximum size of the configuration file. Each context needs a few KiB for its CA and token.
const MAX_FILE: u64 = 4 * 1024 * 1024;

/// The prefix of the stored address that holds `forward` and `clusters`, as JSON.
const KUBECTL: &str = "kubectl:";

/// One control plane and the credentials for it.
///
/// Write no new field to the file: earlier releases share it, and refuse all of it for one unknown field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SavedContext {
    pub name: String,
    /// The `host:port` of each node. The client uses the first node that responds.
    pub addresses: Vec<String>,
    /// The CA that signed the control plane's certificates, as PEM. If empty, this machine's CAs are trusted.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ca: String,
    /// The user's token. Empty for a control plane that allows anonymous reads.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The default mesh.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// The port in a cluster to which kubectl forwards all connections. `addresses` then only has the name in the certificate.
    #[serde(skip_serializing)]
    pub forward: Option<PortForwardTarget>,
    /// The context of kubectl for each zone that `ursactl install` has installed.
    #[serde(skip_serializing)]
    pub clusters: BTreeMap<String, String>,
    /// Whether the context comes from kumactl's configuration.
    #[serde(skip)]
    pub foreign: bool,
}

impl SavedContext {
    /// Adds `forward` and `clusters` to the addresses, which an earlier release keeps when it writes the file.
    fn pack(&mut self) {
        if self.forward.is_some() || !self.clusters.is_empty() {
            self.addresses.push(format!("{KUBECTL}{}", json!([self.forward, self.clusters])));
        }
    }

    /// Undoes [`Self::pack`].
    fn unpack(&mut self) -> serde_json::Result<()> {
        let packed = self.addresses.last().and_then(|last| last.strip_prefix(KUBECTL));
        // `kubectl:5682` is an ordinary address.
        if let Some(packed) = packed.filter(|packed| packed.starts_with('[')) {
            (self.forward, self.clusters) = serde_json::from_str(packed)?;
            self.addresses.pop();
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    current: String,
    contexts: Vec<SavedContext>,
}

/// All contexts, and which one is in use.
#[derive(Clone, Debug, Default)]
pub struct ContextStore {
    path: PathBuf,
    file: File,
    foreign: Vec<SavedContext>,
    foreign_current: String,
}

impl ContextStore {
    /// Reads the given file, or the default one. A missing file counts as empty.
    pub fn read(named: Option<&Path>) -> Result<Self> {
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let path = match (named, std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from)) {
            (Some(path), _) => path.to_owned(),
            (None, Some(folder)) if folder.is_absolute() => folder.join("ursa/config.yaml"),
            (None, _) => match &home {
                Some(home) => home.join(".config/ursa/config.yaml"),
                None => {
                    return Err(Error::usage(
                        "the variable HOME is not set: name the configuration file with --config",
                    ));
                }
            },
        };
        let mut file = match open(&path)? {
            Some(value) if !value.is_object() => return Err(damaged(&path, "it has no fields such as `contexts`")),
            Some(value) => serde_json::from_value(value).map_err(|error| damaged(&path, &error.to_string()))?,
            None => File::default(),
        };
        for context in &mut file.contexts {
            context.unpack().map_err(|error| damaged(&path, &error.to_string()))?;
        }
        // With an explicit configuration file, kumactl's contexts are not read.
        let (foreign, foreign_current) = match home.filter(|_| named.is_none()) {
            Some(home) => kumactl(&home.join(".kumactl/config")),
            None => Default::default(),
        };
        Ok(Self {
            path,
            file,
            foreign,
            foreign_current,
        })
    }

    /// Lists ursactl's contexts, then kumactl's. A kumactl context is skipped if its name is taken.
    pub fn all(&self) -> impl Iterator<Item = &SavedContext> {
        let own = &self.file.contexts;
        let others = self.foreign.iter().filter(|other| own.iter().all(|own| own.name != other.name));
        own.iter().chain(others)
    }

    pub fn current(&self) -> Option<&SavedContext> {
        let name = if self.file.current.is_empty() {
            &self.foreign_current
        } else {
            &self.file.current
        };
        self.all().find(|context| context.name == *name)
    }

    pub fn named(&self, name: &str) -> Result<&SavedContext> {
        self.all().find(|context| context.name == name).ok_or_else(|| {
            let known: Vec<&str> = self.all().map(|context| context.name.as_str()).collect();
            let known = if known.is_empty() {
                "there is none".to_owned()
            } else {
                format!("there are: {}", known.join(", "))
            };
            Error::usage(format!("there is no context {name:?}; {known}"))
        })
    }

    pub fn use_context(&mut self, name: &str) -> Result<()> {
        self.file.current = self.named(name)?.name.clone();
        self.write()
    }

    /// Saves a context and makes it the current one. An existing context with the same name is replaced.
    pub fn put(&mut self, context: SavedContext) -> Result<()> {
        self.file.current.clone_from(&context.name);
        match self.file.contexts.iter_mut().find(|known| known.name == context.name) {
            Some(known) => *known = context,
            None => self.file.contexts.push(context),
        }
        self.write()
    }

    /// Gives each saved context with the token `old` the token `new`. Returns whether there was one.
    pub fn replace_token(&mut self, old: &str, new: &str) -> Result<bool> {
        let mut is_changed = false;
        for context in self.file.contexts.iter_mut().filter(|context| context.token == old) {
            (context.token, is_changed) = (new.to_owned(), true);
        }
        if is_changed { self.write().map(|()| true) } else { Ok(false) }
    }

    pub fn remove(&mut self, name: &str) -> Result<()> {
        if self.named(name)?.foreign {
            return Err(Error::usage(format!("{name:?} is a context of kumactl: remove it there")));
        }
        self.file.contexts.retain(|context| context.name != name);
        if self.file.current == name {
            self.file.current.clear();
        }
        self.write()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    fn write(&self) -> Result<()> {
        let failed = |error: &dyn std::fmt::Display| Error::failed(format!("cannot write {}: {error}", self.path.display()));
        let mut file = self.file.clone();
        file.contexts.iter_mut().for_each(SavedContext::pack);
        let text = serde_saphyr::to_string(&file).map_err(|error| failed(&error))?;
        if let Some(folder) = self.path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            fs::create_dir(folder, 0o700).map_err(|error| failed(&error))?;
        }
        fs::write_atomic(&self.path, text.as_bytes(), fs::PRIVATE).map_err(|error| failed(&error))
    }
}

/// Reads and parses a file. Returns `None` if the file is missing or empty.
fn open(path: &Path) -> Result<Option<Value>> {
    let text = match text::read(path, MAX_FILE) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::usage(format!("cannot read {}: {error}", path.display()))),
    };
    let value = document::from_yaml(&text).map_err(|reason| damaged(path, &reason))?;
    Ok(Some(value).filter(|value| !value.is_null()))
}

fn damaged(path: &Path, reason: &str) -> Error {
    Error::usage(format!("the configuration {} cannot be used: {reason}", path.display()))
}

/// Reads kumactl's contexts and the name of its current one. An unreadable file is ignored, because the user did not ask for it.
/// Source: Kuma, `pkg/config/app/kumactl/v1alpha1/config.proto`; the file is YAML.
fn kumactl(path: &Path) -> (Vec<SavedContext>, String) {
    let Ok(Some(file)) = open(path) else { return Default::default() };
    let text = |value: &Value, pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let list = |field: &str| file.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
    let planes = list("controlPlanes");
    let contexts = list("contexts").into_iter().filter_map(|context| {
        let plane = planes
            .iter()
            .find(|plane| text(plane, "/name") == text(&context, "/controlPlane"))?;
        let server = plane.pointer("/coordinates/apiServer")?;
        let ca = text(server, "/caCertFile");
        Some(SavedContext {
            name: text(&context, "/name"),
            addresses: vec![text(server, "/url")],
            ca: ursa_runtime::tls::read_pem(Path::new(&ca)).unwrap_or_default(),
            token: text(server, "/authConf/token"),
            mesh: text(&context, "/defaults/mesh"),
            foreign: true,
            ..SavedContext::default()
        })
    });
    (contexts.collect(), text(&file, "/currentContext"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn context(name: &str) -> SavedContext {
        SavedContext {
            name: name.to_owned(),
            addresses: vec!["cp:5682".to_owned()],
            ca: "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".to_owned(),
            token: "eyJ.a.b".to_owned(),
            ..SavedContext::default()
        }
    }

    #[test]
    fn contexts_are_kept_in_a_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/config.yaml");
        let mut contexts = ContextStore::read(Some(&path)).unwrap();
        assert!(contexts.current().is_none());
        contexts.put(context("a")).unwrap();
        contexts.put(context("b")).unwrap();
        contexts.use_context("a").unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let mut again = ContextStore::read(Some(&path)).unwrap();
        assert_eq!(again.current(), Some(&context("a")));
        again.remove("a").unwrap();
        assert!(again.current().is_none() && again.all().count() == 1);
        let error = again.use_context("x").unwrap_err().to_string();
        assert!(error.contains("there are: b"), "{error}");
    }

    #[test]
    fn login_through_kubectl_is_stored_in_the_fields_of_earlier_releases() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.yaml");
        let cluster = "arn:aws:eks:us-east-1:7:cluster/a \"b\" #c";
        let login = SavedContext {
            forward: Some(PortForwardTarget {
                context: cluster.into(),
                namespace: "ursa-system".into(),
                object: "service/ursa-global".into(),
                port: 5682,
            }),
            clusters: [("east".to_owned(), cluster.to_owned())].into(),
            ..context("a")
        };
        ContextStore::read(Some(&path)).unwrap().put(login.clone()).unwrap();
        assert_eq!(ContextStore::read(Some(&path)).unwrap().current(), Some(&login));
        for field in open(&path).unwrap().unwrap()["contexts"][0].as_object().unwrap().keys() {
            assert!(["name", "addresses", "ca", "token"].contains(&field.as_str()), "{field}");
        }
    }

    #[test]
    fn file_that_is_damaged_is_named_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.yaml");
        for (text, reason) in [
            ("contexts: [", "config.yaml"),
            ("contxts: []", "unknown field"),
            ("- a", "config.yaml"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = ContextStore::read(Some(&path)).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        std::fs::write(&path, "").unwrap();
        assert!(ContextStore::read(Some(&path)).is_ok());
    }

    #[test]
    fn contexts_of_kumactl_are_understood() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config");
        let text = "contexts:\n- controlPlane: demo\n  name: demo\ncontrolPlanes:\n- coordinates:\n    apiServer:\n      authConf:\n        token: t\n      \
                    authType: tokens\n      url: https://cp:5682\n  name: demo\ncurrentContext: demo\n";
        std::fs::write(&path, text).unwrap();
        let (contexts, current) = kumactl(&path);
        assert_eq!(current, "demo");
        assert_eq!(
            (contexts[0].addresses[0].as_str(), contexts[0].token.as_str()),
            ("https://cp:5682", "t")
        );
        std::fs::write(&path, "][").unwrap();
        assert!(kumactl(&path).0.is_empty());
    }
}
