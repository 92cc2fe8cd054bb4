//! Reads the Dataplane resource that a proxy sends to its control plane. The resource is a template with variables, whose values come from
//! flags or from [`own_variables`].
//!
//! `{{ name }}` has the same meaning as in kuma-dp, which renders Mustache. A variable without a value is an error. The schema is checked by the
//! control plane.
use std::collections::BTreeMap;
use std::path::Path;

use minijinja::{Environment, UndefinedBehavior, Value as Variable};
use serde_json::{Map, Value};
use tracing::debug;
use ursa_runtime::{document, text};

use crate::{Config, own_variables};

/// Maximum size of a Dataplane. A typical one has a few KiB.
const MAX_BYTES: u64 = 1024 * 1024;
/// `kind` of the resource, in Kuma's universal format.
const TYPE: &str = "Dataplane";
/// The file name that stands for standard input.
const STDIN: &str = "-";

/// The Dataplane that a proxy sends to its control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataplaneDocument {
    /// Mesh of the Dataplane.
    pub mesh: String,
    /// Name of the Dataplane.
    pub name: String,
    /// The whole resource as JSON.
    pub json: String,
}

/// Why the Dataplane cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the Dataplane from {from}")]
    Read { from: String, source: std::io::Error },
    /// A variable has no value, or the template uses a feature other than variables.
    #[error(
        "the Dataplane's template cannot be filled in: {reason} (only {{{{ variables }}}} are known; give their values with --dataplane-var)"
    )]
    Template { reason: String },
    /// The value of a variable about this machine cannot be found.
    #[error(transparent)]
    OwnVariable(#[from] own_variables::OwnVariableError),
    /// The text is neither YAML nor JSON.
    #[error("the Dataplane cannot be read: {reason}")]
    Document { reason: String },
    /// The document is not a Dataplane.
    #[error("this is not a Dataplane: {reason}")]
    Other { reason: String },
}

/// Loads the Dataplane that `config` gives as a file or as text. Returns `None` if it gives neither.
///
/// # Errors
/// The input cannot be read, or is not a Dataplane.
pub(crate) fn read(config: &Config) -> Result<Option<DataplaneDocument>, Error> {
    let template = match (&config.dataplane_file, &config.dataplane) {
        (Some(path), _) => read_file(path)?,
        (None, Some(text)) => text.clone(),
        (None, None) => return Ok(None),
    };
    let text = render(&template, &own_variables::add(&template, config)?)?;
    debug!(text, "filled in the Dataplane");
    parse(&text).map(Some)
}

fn read_file(path: &Path) -> Result<String, Error> {
    let (from, text) = if path == Path::new(STDIN) {
        ("standard input".to_owned(), text::read_from(std::io::stdin(), MAX_BYTES))
    } else {
        (path.display().to_string(), text::read(path, MAX_BYTES))
    };
    text.map_err(|source| Error::Read { from, source })
}

fn render(template: &str, variables: &BTreeMap<String, String>) -> Result<String, Error> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    let rendered = environment.render_str(template, tree(variables));
    rendered.map_err(|error| {
        let line = error.line().map(|line| format!(" in line {line}")).unwrap_or_default();
        let hint = match error.kind() {
            minijinja::ErrorKind::UndefinedError => "a variable has no value",
            _ => "there is something other than a variable name in braces",
        };
        Error::Template {
            reason: format!("{hint}{line}"),
        }
    })
}

/// Nests the variables by the dots in their names: `a.b=1` becomes `{a: {b: 1}}`.
fn tree(variables: &BTreeMap<String, String>) -> Variable {
    let mut leaves = Vec::new();
    let mut branches: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (key, value) in variables {
        match key.split_once('.') {
            None => leaves.push((key.clone(), Variable::from(value.as_str()))),
            Some((first, rest)) => {
                branches.entry(first.to_owned()).or_default().insert(rest.to_owned(), value.clone());
            }
        }
    }
    leaves.extend(branches.iter().map(|(key, below)| (key.clone(), tree(below))));
    Variable::from_pairs(leaves)
}

fn parse(text: &str) -> Result<DataplaneDocument, Error> {
    let other = |reason: String| Error::Other { reason };
    let value = match document::from_yaml(text).map_err(|reason| Error::Document { reason })? {
        Value::Object(value) => value,
        Value::Null => return Err(other("there is nothing in it".to_owned())),
        _ => return Err(other("it has no keys, such as `type: Dataplane`".to_owned())),
    };
    if ["apiVersion", "metadata"].iter().any(|field| value.contains_key(*field)) {
        return Err(other(for_kubernetes(&value)));
    }
    let field = |name: &str| match value.get(name) {
        Some(Value::String(text)) if !text.is_empty() => Ok(text.clone()),
        Some(Value::Number(found)) => Err(other(format!("`{name}` is the number {found}, not a text: put it in quotes"))),
        Some(found) => Err(other(format!("`{name}` is {found}, not a text"))),
        None => Err(other(format!("it has no `{name}`"))),
    };
    let kind = field("type")?;
    if kind != TYPE {
        return Err(other(format!("its `type` is {kind:?}, not {TYPE:?}")));
    }
    Ok(DataplaneDocument {
        mesh: field("mesh")?,
        name: field("name")?,
        json: Value::Object(value).to_string(),
    })
}

/// Returns a hint on how to rewrite a Kubernetes object in the universal format.
fn for_kubernetes(object: &Map<String, Value>) -> String {
    let metadata = object.get("metadata");
    let name = metadata.and_then(|metadata| metadata.get("name")?.as_str()).unwrap_or("...");
    let label = || metadata?.get("labels")?.get("kuma.io/mesh");
    let mesh = object.get("mesh").or_else(label).and_then(Value::as_str).unwrap_or("default");
    let identity = format!("`type: {TYPE}`, `mesh: {mesh}`, `name: {name}`");
    document::for_kubernetes(&identity, "put the fields of `spec` at the top level")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEMPLATE: &str = "\
type: Dataplane
mesh: default
name: {{ name }}
labels: {kuma.io/workload: backend}
networking:
  address: {{ net.address }}
  inbound: [{port: {{ net.port }}, servicePort: 18080, name: http, protocol: http}]
";

    fn config(template: &str, variables: &[(&str, &str)]) -> Config {
        let dataplane_vars = variables
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        Config {
            dataplane: Some(template.to_owned()),
            dataplane_vars,
            ..Config::default()
        }
    }

    fn problem(template: &str) -> String {
        read(&config(template, &[])).unwrap_err().to_string()
    }

    #[test]
    fn variables_are_filled_in_and_types_kept() {
        let config = config(
            TEMPLATE,
            &[("name", "backend-1"), ("net.address", "127.0.2.10"), ("net.port", "8080")],
        );
        let dataplane = read(&config).unwrap().unwrap();
        assert_eq!((dataplane.mesh.as_str(), dataplane.name.as_str()), ("default", "backend-1"));
        let json: Value = serde_json::from_str(&dataplane.json).unwrap();
        assert_eq!(json["networking"]["address"], "127.0.2.10");
        assert_eq!(json["networking"]["inbound"][0]["port"], 8080);
        assert_eq!(json["labels"]["kuma.io/workload"], "backend");
    }

    #[test]
    fn container_finds_its_own_address_and_name_unless_they_are_given() {
        let template = "{type: Dataplane, mesh: m, name: 'web-{{ own.hostname }}', networking: {address: '{{ own.address }}'}}";
        let read = |variables, control_planes: &[&str]| {
            let mut config = config(template, variables);
            config.proxy.control_plane.addresses = control_planes.iter().map(|url| (*url).to_owned()).collect();
            read(&config).map(Option::unwrap)
        };
        let found = read(&[], &["no URL", "https://127.0.0.1"]).unwrap();
        assert!(found.json.contains(r#""address":"127.0.0.1""#), "{found:?}");
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap().to_lowercase();
        assert_eq!(found.name.strip_prefix("web-"), hostname.trim().split('.').next());
        let error = read(&[], &["no URL"]).unwrap_err().to_string();
        assert!(error.contains("--dataplane-var own.address="), "{error}");
        let given = read(&[("own.address", "10.0.0.7"), ("own.hostname", "1")], &["no URL"]).unwrap();
        assert!(given.name == "web-1" && given.json.contains("10.0.0.7"), "{given:?}");
    }

    #[test]
    fn invalid_dataplane_file_error_names_the_problem() {
        assert!(
            problem(TEMPLATE).contains("a variable has no value in line 3"),
            "{}",
            problem(TEMPLATE)
        );
        for template in ["name: {{#if}}", "name: {{ .Values.name }}"] {
            let told = problem(template);
            assert!(
                told.contains("something other than a variable name in braces in line 1") && told.contains("--dataplane-var"),
                "{told}"
            );
        }
        assert!(problem("a: [").contains("a bracket is not closed"));
        let two = "type: Dataplane\nmesh: m\nname: a\n---\ntype: Dataplane\n";
        assert!(problem(two).contains("there is more than one document in it"), "{}", problem(two));
        assert!(problem("").contains("there is nothing in it"));
        assert!(problem("type: Mesh\nname: default").contains("\"Mesh\""));
        assert!(problem("type: Dataplane\nname: a").contains("no `mesh`"));
        assert!(problem("type: Dataplane\nmesh: m\nname: 7").contains("`name` is the number 7, not a text: put it in quotes"));
        assert!(problem("- a list").contains("it has no keys"));
    }

    #[test]
    fn kubernetes_style_dataplane_error_explains_the_universal_format() {
        let object = "apiVersion: kuma.io/v1alpha1\nkind: Dataplane\nmesh: shop\nmetadata: {name: web-1, namespace: a}\nspec: {}\n";
        assert_eq!(
            problem(object),
            "this is not a Dataplane: this is an object for Kubernetes; here, `type: Dataplane`, `mesh: shop`, `name: web-1` and `labels` replace \
             apiVersion, kind and metadata, and put the fields of `spec` at the top level"
        );
        let labelled = "apiVersion: kuma.io/v1alpha1\nkind: Dataplane\nmetadata: {labels: {kuma.io/mesh: shop}}\n";
        assert!(problem(labelled).contains("`mesh: shop`, `name: ...`"), "{}", problem(labelled));
    }

    #[test]
    fn file_is_read_and_a_missing_one_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.yaml");
        let config = Config {
            dataplane_file: Some(path.clone()),
            ..Config::default()
        };
        assert!(read(&config).unwrap_err().to_string().contains("d.yaml"));
        for mark in ["", "\u{feff}"] {
            std::fs::write(&path, format!(r#"{mark}{{"type": "Dataplane", "mesh": "m", "name": "n"}}"#)).unwrap();
            assert_eq!(read(&config).unwrap().unwrap().name, "n");
        }
        std::fs::write(&path, [0x74, 0x80]).unwrap();
        let error = read(&config).unwrap_err();
        assert!(
            ursa_runtime::error::ErrorChain(&error).to_string().contains("it is not text"),
            "{error:?}"
        );
        assert_eq!(read(&Config::default()).unwrap(), None);
    }
}
