//! Runs `kubectl` for one of its contexts, and reads the objects that it prints.
use std::collections::BTreeSet;
use std::io::ErrorKind;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, Resource};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ursa_ctl_client::credentials;
use ursa_ctl_client::error::{Error, Result};

/// The label that marks the namespaces which `ursactl install` has created.
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The flag that names the owner of the fields that this program writes. Flux removes the fields of each manager whose name begins with
/// `kubectl`. Source: `fieldManagers` in fluxcd/kustomize-controller.
const FIELD_MANAGER: &str = "--field-manager=ursactl";

/// A list that kubectl prints. Its kind is `List`, which the typed lists of `k8s-openapi` refuse.
#[derive(Deserialize)]
pub(super) struct List<T> {
    pub items: Vec<T>,
}

/// Reads the metadata of a Kubernetes object. A text that is absent is empty.
pub(crate) trait Object {
    fn meta(&self) -> &ObjectMeta;

    fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    fn label(&self, key: &str) -> &str {
        self.meta().labels.as_ref().and_then(|all| all.get(key)).map_or("", String::as_str)
    }

    fn annotation(&self, key: &str) -> &str {
        self.meta()
            .annotations
            .as_ref()
            .and_then(|all| all.get(key))
            .map_or("", String::as_str)
    }

    fn is_stopping(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }

    fn has_owner(&self, kind: &str) -> bool {
        self.meta().owner_references.iter().flatten().any(|owner| owner.kind == kind)
    }
}

impl<K: Metadata<Ty = ObjectMeta>> Object for K {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }
}

/// Runs a program that reaches no cluster, and returns its standard output. The error has what the program printed.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    output_of(program, ursa_ctl_client::program::run(program, arguments, input))
}

fn output_of(program: &str, ended: std::io::Result<std::result::Result<String, String>>) -> Result<String> {
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => Error::usage(format!("this command needs {program}: install it, and put it on the PATH")),
        _ => Error::failed(format!("cannot run {program}: {error}")),
    };
    ended
        .map_err(failed)?
        .map_err(|message| Error::failed(format!("{program}: {message}")))
}

/// Adds [`FIELD_MANAGER`] to the arguments of a kubectl command that writes fields.
fn with_manager<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let writes = matches!(
        arguments,
        ["annotate" | "apply" | "create" | "label" | "patch" | "replace", ..] | ["rollout", "restart", ..]
    );
    arguments.iter().copied().chain(writes.then_some(FIELD_MANAGER)).collect()
}

fn encode(object: &impl Serialize) -> Result<String> {
    serde_json::to_string(object).map_err(|error| Error::failed(format!("cannot write an object for kubectl: {error}")))
}

/// Parses the JSON that kubectl or Helm has printed into a type.
pub(crate) fn decode<T: DeserializeOwned>(output: &str) -> Result<T> {
    serde_json::from_str(output).map_err(|error| Error::failed(format!("cannot read the output of kubectl or helm: {error}")))
}

/// Returns kubectl's name for a kind, such as `deployments.v1.apps`. The group tells it from CRDs with the same plural.
fn plural<K: Resource>() -> String {
    format!("{}.{}.{}", K::URL_PATH_SEGMENT, K::VERSION, K::GROUP)
}

/// Builds the error for a name that is not among the `known` ones. `missing` begins it, such as "kubectl has no context".
pub(crate) fn unknown(missing: &str, name: &str, known: &[&str]) -> Error {
    Error::usage(match ursa_model::read::nearest(name, known) {
        Some(near) => format!("{missing} {name:?}, did you mean {near:?}?"),
        None if known.is_empty() => format!("{missing} {name:?}"),
        None => format!("{missing} {name:?}; there are: {}", known.join(", ")),
    })
}

/// Lists the names of kubectl's contexts.
pub(crate) fn contexts() -> Result<Vec<String>> {
    let names = run("kubectl", &["config", "get-contexts", "--output=name"], "")?;
    Ok(names.lines().map(str::to_owned).collect())
}

/// A cluster, by the name of kubectl's context. In its methods, an empty namespace means all, or none for a kind without namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    pub context: String,
}

impl Cluster {
    /// Returns the cluster of a context that exists. It does not connect.
    pub(crate) fn named(context: &str) -> Result<Self> {
        let known = contexts()?;
        let known: Vec<&str> = known.iter().map(String::as_str).collect();
        match known.contains(&context) {
            true => Ok(Self {
                context: context.to_owned(),
            }),
            false => Err(unknown("kubectl has no context", context, &known)),
        }
    }

    /// Runs kubectl or Helm, whose `arguments` name this context. The first call lets the user log in.
    pub(crate) fn run(&self, program: &str, arguments: &[&str], input: &str) -> Result<String> {
        let plugin = credentials::log_in(&self.context)?;
        output_of(program, plugin.run(program, arguments, input)).map_err(|error| error.about(&self.context))
    }

    /// Runs kubectl. Every write gets [`FIELD_MANAGER`].
    pub(crate) fn kubectl(&self, namespace: &str, arguments: &[&str], input: &str) -> Result<String> {
        let common = ["--context", &self.context, "--namespace", namespace, "--request-timeout=60s"];
        self.run("kubectl", &[&common[..], &with_manager(arguments)].concat(), input)
    }

    /// Formats what [`Self::kubectl`] runs as a comment with a command for a shell.
    pub(crate) fn comment(&self, namespace: &str, arguments: &[&str]) -> String {
        let mut words = vec!["--context", &self.context];
        if !namespace.is_empty() {
            words.extend(["-n", namespace]);
        }
        let quoted = |word: &str| match word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./=:@".contains(c)) {
            true => word.to_owned(),
            false => format!("'{}'", word.replace('\'', r"'\''")),
        };
        let words = Vec::from_iter(words.into_iter().chain(with_manager(arguments)).map(quoted));
        format!("# kubectl {}\n", words.join(" "))
    }

    /// Reads an object, or returns `None` if it does not exist.
    pub(crate) fn find<K: Resource + DeserializeOwned>(&self, namespace: &str, name: &str) -> Result<Option<K>> {
        let output = self.kubectl(namespace, &["get", &plural::<K>(), name, "--ignore-not-found", "--output=json"], "")?;
        (!output.trim().is_empty()).then(|| decode(&output)).transpose()
    }

    /// Lists the objects of a kind that a label selector selects.
    pub(crate) fn all<K: Resource + DeserializeOwned>(&self, namespace: &str, selector: &str) -> Result<Vec<K>> {
        self.all_of(namespace, &plural::<K>(), selector)
    }

    /// Lists the objects of kinds that `k8s-openapi` lacks, or of several kinds, separated by commas.
    pub(crate) fn all_of<T: DeserializeOwned>(&self, namespace: &str, kinds: &str, selector: &str) -> Result<Vec<T>> {
        let all = format!("--all-namespaces={}", namespace.is_empty());
        let output = self.kubectl(namespace, &["get", kinds, &all, "--selector", selector, "--output=json"], "")?;
        decode::<List<T>>(&output).map(|list| list.items)
    }

    /// Returns the names of the cluster's CRDs and APIServices. Discovery would fail whenever one APIService is down.
    pub(crate) fn extensions(&self) -> Result<BTreeSet<String>> {
        let names = self.kubectl("", &["get", "customresourcedefinitions,apiservices", "--output=name"], "")?;
        Ok(names.lines().filter_map(|line| Some(line.split_once('/')?.1.to_owned())).collect())
    }

    /// Lists the objects of those `kinds` that are among the `installed` [extensions](Self::extensions).
    pub(crate) fn all_installed<T: DeserializeOwned>(
        &self,
        installed: &BTreeSet<String>,
        namespace: &str,
        kinds: &[&str],
    ) -> Result<Vec<T>> {
        match Vec::from_iter(kinds.iter().copied().filter(|kind| installed.contains(*kind))).join(",") {
            kinds if kinds.is_empty() => Ok(Vec::new()),
            kinds => self.all_of(namespace, &kinds, ""),
        }
    }

    pub(crate) fn apply(&self, namespace: &str, object: &impl Serialize) -> Result<()> {
        let arguments = ["apply", "--server-side", "--force-conflicts", "--filename=-"];
        self.kubectl(namespace, &arguments, &encode(object)?).map(drop)
    }

    /// Returns an object as the API server and its webhooks would create it. It creates nothing.
    pub(crate) fn admit<K: DeserializeOwned>(&self, namespace: &str, object: &impl Serialize) -> Result<K> {
        let arguments = ["create", "--dry-run=server", "--output=json", "--filename=-"];
        decode(&self.kubectl(namespace, &arguments, &encode(object)?)?)
    }

    /// Begins to delete objects, if they exist.
    pub(crate) fn delete(&self, namespace: &str, objects: &[&str]) -> Result<()> {
        let arguments = [&["delete", "--ignore-not-found", "--wait=false"], objects].concat();
        self.kubectl(namespace, &arguments, "").map(drop)
    }

    /// Creates a namespace with the label [`MANAGED_BY`], unless it exists.
    pub(crate) fn create_namespace(&self, name: &str, manager: &str) -> Result<()> {
        if self.find::<Namespace>("", name)?.is_some() {
            return Ok(());
        }
        let metadata = json!({"name": name, "labels": {MANAGED_BY: manager}});
        self.apply("", &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_manager_is_named_in_writes_only() {
        let cluster = Cluster {
            context: "it's".to_owned(),
        };
        assert_eq!(
            cluster.comment("shop", &["patch", "deployment/web", "--patch={}"]),
            "# kubectl --context 'it'\\''s' -n shop patch deployment/web '--patch={}' --field-manager=ursactl\n"
        );
        assert!(with_manager(&["rollout", "restart", "deployment/web"]).contains(&FIELD_MANAGER));
        // These commands refuse the flag.
        for other in [["rollout", "status"], ["get", "pods"], ["delete", "pod/label"]] {
            assert_eq!(with_manager(&other), other);
        }
    }
}
