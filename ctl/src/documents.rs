//! Reads resources from files: YAML with several documents, JSON, lists, whole folders, standard input.
//!
//! All files are read and checked before anything is changed, so that a mistake in the last one does not leave half of the work done.
//! An input that is empty or was skipped is unknown, not empty: [`Files::whole`] refuses it, so that `--prune` deletes nothing for it.
use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::{kind::SpecEncoding, labels, read};
use ursa_runtime::{document, text};

use self::sources::{MAX_FILE, Sources};
use crate::kinds::{Kind, Kinds};
use crate::terminal::warn;

mod kubernetes;
pub(crate) mod kustomization;
pub(crate) mod sources;
#[cfg(test)]
mod tests;

/// Maximum number of resources per command.
const MAX_RESOURCES: usize = 100_000;
/// Keys that every resource has. They are matched case-insensitively.
const IDENTITY: [&str; 4] = ["type", "mesh", "name", "labels"];
/// The keys that a resource with a `spec` may have besides [`IDENTITY`]. All but the first appear in the output of `get`.
const BESIDE_IDENTITY: [&str; 6] = ["spec", "status", "creationTime", "modificationTime", "kri", "snis"];

/// The annotation with which a Kubernetes object asks for a rollout. It is also the prefix of the other [`ROLLOUT_ANNOTATIONS`].
const ROLLOUT: &str = "ursa.io/rollout";
/// The rollout annotations, each with the flag that has the same meaning.
pub(crate) const ROLLOUT_ANNOTATIONS: [(&str, &str); 4] = [
    (ROLLOUT, "--rollout"),
    ("ursa.io/rollout-bake", "--bake"),
    ("ursa.io/rollout-min-calls", "--min-calls"),
    ("ursa.io/rollout-ignore", "--ignore"),
];

/// One resource as it was written.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Document {
    pub kind: Kind,
    /// The resource's mesh. Empty if its type does not belong to a mesh.
    pub mesh: String,
    pub name: String,
    pub value: Value,
    /// The file that the resource came from, and its position in that file.
    pub origin: String,
    /// The annotations of a Kubernetes object that ask for a rollout, such as `ursa.io/rollout`.
    pub rollout: BTreeMap<String, String>,
}

/// The resources of all files.
#[derive(Debug, Default)]
pub(crate) struct Input {
    /// The resources that were read, sorted so that each comes after those it depends on.
    pub documents: Vec<Document>,
    /// The resources in files that were skipped because of their names, such as `b.yaml.txt`.
    pub skipped: Vec<Document>,
}

/// Which files to read, and how.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct Files {
    /// A file or folder, `-` for standard input; may be repeated
    #[arg(short = 'f', long = "file", alias = "filename", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Also read subfolders
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Replace `{{ name }}` in the files; may be repeated
    #[arg(short = 'v', long = "var", value_name = "NAME=VALUE")]
    pub variables: Vec<String>,
}

/// Types that are created first, because others depend on them: a policy needs its mesh, and an identity needs the secret with its key.
const FIRST: [&str; 4] = ["Mesh", "Zone", "GlobalSecret", "Secret"];

impl Files {
    /// Reads the resources of all files, sorted so that each comes after those it depends on. Warns of an empty file and of a broken link.
    pub(crate) fn in_order(&self, kinds: &Kinds, mesh: &str) -> Result<Vec<Document>> {
        let (documents, gaps) = self.read(&Sources::read(&self.files, self.recursive)?, kinds, mesh)?;
        gaps.iter().for_each(|gap| warn(gap));
        Ok(documents)
    }

    /// Reads the resources of all files, for a caller that deletes what is not among them.
    ///
    /// # Errors
    /// Also fails if resources may be missing: a file or a subfolder is empty, a link is broken, or a subfolder was not read.
    pub(crate) fn whole(&self, kinds: &Kinds, mesh: &str) -> Result<Input> {
        let mut sources = Sources::read(&self.files, self.recursive)?;
        let (documents, mut gaps) = self.read(&sources, kinds, mesh)?;
        gaps.extend(sources.folder_gaps()?);
        if !gaps.is_empty() {
            return Err(Error::usage(format!(
                "--prune needs all files of the set, and some may be missing. Nothing was changed:\n{}",
                gaps.join("\n")
            )));
        }
        let variables = variables(&self.variables)?;
        let mut skipped = Vec::new();
        // Most of these files are no resources, such as a README, so their errors mean nothing.
        for file in sources.other_files.iter().filter(|file| file.is_file()) {
            let origin = file.display().to_string();
            let text = text::read(file, MAX_FILE).unwrap_or_default();
            let values = values(&origin, &filled(&text, &variables).unwrap_or(text)).unwrap_or_default();
            skipped.extend(
                values
                    .into_iter()
                    .filter_map(|(_, value)| identify(value, &origin, kinds, mesh).ok()),
            );
        }
        Ok(Input { documents, skipped })
    }

    /// Returns the resources of `sources` in the order of [`Files::in_order`], and a message for each empty text and each broken link.
    /// Fails if a Kustomization would give other resources.
    fn read(&self, sources: &Sources, kinds: &Kinds, mesh: &str) -> Result<(Vec<Document>, Vec<String>)> {
        let variables = variables(&self.variables)?;
        let (mut all, mut gaps): (Vec<Document>, _) = (Vec::new(), sources.broken_links.clone());
        let mut kustomizations = sources.kustomizations.iter();
        if let Some(difference) = kustomizations.find_map(|file| kustomization::difference(file, &sources.files)) {
            return Err(Error::usage(difference));
        }
        for file in sources.other_files.iter().filter(|file| sources::has_second_ending(file)) {
            warn(&format!(
                "{} is not read: its name does not end with .yaml, .yml or .json",
                file.display()
            ));
        }
        for (origin, text) in &sources.texts {
            let values = if variables.is_empty() {
                values(origin, text)?
            } else {
                values(origin, &filled(text, &variables).map_err(|error| error.about(origin))?)?
            };
            if values.is_empty() && !has_only_comments(text) {
                gaps.push(format!(
                    "{origin} has no resource: check the command that wrote it. If it is meant to be empty, remove it, or put only a comment in it"
                ));
            }
            for (origin, value) in values {
                all.push(identify(value, &origin, kinds, mesh).map_err(|error| error.about(&origin))?);
                if all.len() > MAX_RESOURCES {
                    return Err(Error::usage(format!(
                        "there are more than {MAX_RESOURCES} resources: apply them in parts"
                    )));
                }
            }
        }
        let is_used = |name: &str| {
            let mut places = sources.texts.iter().flat_map(|(_, text)| text.split("{{").skip(1));
            places.any(|place| place.split_once("}}").is_some_and(|(found, _)| found.trim() == name))
        };
        for name in variables.keys().filter(|name| !is_used(name)) {
            warn(&format!("--var {name} has no effect: no file has `{{{{ {name} }}}}`"));
        }
        if all.is_empty() {
            return Err(Error::usage("the input contains no resource"));
        }
        let mut seen = BTreeMap::new();
        for document in &all {
            let key = (&document.kind.name, &document.mesh, &document.name);
            if let Some(first) = seen.insert(key, &document.origin) {
                let title = document.kind.title(&document.mesh, &document.name);
                return Err(Error::usage(format!(
                    "{title} is there twice: in {first}, and in {}",
                    document.origin
                )));
            }
        }
        all.sort_by_key(|document| FIRST.iter().position(|kind| *kind == document.kind.name).unwrap_or(FIRST.len()));
        Ok((all, gaps))
    }
}

/// Whether a text has comments and nothing else. Somebody has then removed its resources on purpose.
fn has_only_comments(text: &str) -> bool {
    let lines = text.split(['\n', '\r']).map(|line| line.strip_prefix("---").unwrap_or(line).trim());
    let mut lines = lines.filter(|line| !matches!(*line, "" | "...")).peekable();
    lines.peek().is_some() && lines.all(|line| line.starts_with('#'))
}

/// Parses the variables. As in kumactl, one flag may set several, separated by commas.
fn variables(flags: &[String]) -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for flag in flags {
        let parts: Vec<&str> = match flag.split(',').all(|part| part.contains('=')) {
            true => flag.split(',').collect(),
            false => vec![flag],
        };
        for part in parts {
            let (name, value) = part
                .split_once('=')
                .ok_or_else(|| Error::usage(format!("--var {part:?} is not NAME=VALUE")))?;
            if all
                .insert(name.trim().to_owned(), value.to_owned())
                .is_some_and(|earlier| earlier != value)
            {
                warn(&format!("--var {name} is given with different values: the last one applies"));
            }
        }
    }
    Ok(all)
}

/// Replaces each `{{ name }}` with its value. Names that begin with a dot, such as `{{ .Zone }}`, are left for the control plane.
fn filled(text: &str, variables: &BTreeMap<String, String>) -> Result<String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, from)) = rest.split_once("{{") {
        out += before;
        let Some((name, after)) = from.split_once("}}") else {
            out += "{{";
            rest = from;
            continue;
        };
        let name_only = name.trim();
        match variables.get(name_only) {
            Some(value) => out += value,
            None if name_only.starts_with('.') || name_only.contains(|c: char| c.is_whitespace()) || name_only.is_empty() => {
                out += &format!("{{{{{name}}}}}");
            }
            None => {
                return Err(Error::usage(format!(
                    "there is no value for `{{{{ {name_only} }}}}`: add --var {name_only}=VALUE"
                )));
            }
        }
        rest = after;
    }
    Ok(out + rest)
}

/// Splits a text into documents. Any line that begins with `---` is a separator (YAML 1.2, 9.1.2).
fn values(origin: &str, text: &str) -> Result<Vec<(String, Value)>> {
    let is_mark = |line: &str| {
        line.strip_prefix("---")
            .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
    };
    let mut parts: Vec<(usize, String)> = vec![(0, String::new())];
    for (number, line) in text.lines().enumerate() {
        let line = if line.trim_end() == "..." || line.starts_with("%YAML ") {
            ""
        } else {
            line
        };
        if is_mark(line) {
            // Text after the `---` belongs to the next document.
            parts.push((number, format!("{}\n", line.get(3..).unwrap_or_default())));
        } else if let Some((_, part)) = parts.last_mut() {
            part.push_str(line);
            part.push('\n');
        }
    }
    let several = parts.iter().filter(|(_, part)| !part.trim().is_empty()).count() > 1;
    let mut found = Vec::new();
    for (start, part) in parts {
        let value = parse(&part).map_err(|_| {
            // Parse the document again, preceded by one empty line for each earlier line of the file, so that the error has the file's line
            // number.
            let reason = parse(&("\n".repeat(start) + &part)).err().unwrap_or_default();
            Error::usage(format!("{origin}: {reason}"))
        })?;
        let place = if several {
            format!("{origin}, line {}", start + 1)
        } else {
            origin.to_owned()
        };
        match value {
            Value::Null => {}
            Value::Array(items) => found.extend(numbered(&place, items)),
            // Unpack a list of resources, such as the output of `get -o json`.
            Value::Object(mut list)
                if !list.keys().any(|key| key.eq_ignore_ascii_case("type")) && list.get("items").is_some_and(Value::is_array) =>
            {
                if list.get("next").and_then(Value::as_str).is_some_and(|next| !next.is_empty()) {
                    return Err(Error::usage(format!(
                        "{place}: this is only one page of a list, because it has `next`: get the whole list with `ursactl get`, or remove `next`"
                    )));
                }
                if let Some(Value::Array(items)) = list.remove("items") {
                    found.extend(numbered(&place, items));
                }
            }
            value => found.push((place, value)),
        }
    }
    Ok(found)
}

/// Pairs each item of a list with its position, for messages.
fn numbered(place: &str, items: Vec<Value>) -> impl Iterator<Item = (String, Value)> {
    (1..)
        .zip(items)
        .map(move |(number, item)| (format!("{place}, item {number}"), item))
}

fn parse(text: &str) -> std::result::Result<Value, String> {
    if !text.trim_start().starts_with(['{', '[']) {
        return document::from_yaml(text);
    }
    // The text is probably JSON, but YAML can also begin with a brace or a bracket.
    document::from_json(text).or_else(|reason| document::from_yaml(text).map_err(|_| reason))
}

fn identify(value: Value, origin: &str, kinds: &Kinds, mesh: &str) -> Result<Document> {
    let Value::Object(map) = value else {
        return Err(Error::usage(
            "found no resource: the document has no fields such as `type` and `name`",
        ));
    };
    let is_object = map.contains_key("apiVersion") && map.contains_key("kind");
    let (written, rollout) = match is_object {
        true => kubernetes::to_resource(map).map(|object| (object.resource, object.rollout))?,
        false => (map, BTreeMap::new()),
    };
    let mut map = Map::new();
    for (key, value) in written {
        let key = as_known(key);
        if map.insert(key.clone(), value).is_some() {
            return Err(Error::usage(format!("the key `{key}` is there twice, in different letter case")));
        }
    }
    let text = |map: &Map<String, Value>, field: &str| match map.get(field) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.trim().to_owned()),
        Some(other) => Err(Error::usage(format!("`{field}` must be a text: write \"{other}\", with quotes"))),
    };
    let (word, name, own_mesh) = (text(&map, "type")?, text(&map, "name")?, text(&map, "mesh")?);
    if word.is_empty() {
        let cause = kubernetes::misspelt_type(&map);
        return Err(Error::usage(
            cause.as_deref().unwrap_or("`type` is missing, such as `type: MeshTimeout`"),
        ));
    }
    let kind = kinds.of_document(&word)?.clone();
    if name.is_empty() {
        return Err(Error::usage(format!("`name` is missing in this {}", kind.name)));
    }
    check_keys(&map, &kind)?;
    let mesh = match kind.is_in_mesh() {
        true => mesh_of(&map, own_mesh, mesh)?,
        false => String::new(),
    };
    map.insert("type".to_owned(), kind.name.clone().into());
    map.insert("name".to_owned(), name.clone().into());
    if kind.is_in_mesh() {
        map.insert("mesh".to_owned(), mesh.clone().into());
    }
    Ok(Document {
        kind,
        mesh,
        name,
        value: Value::Object(map),
        origin: origin.to_owned(),
        rollout,
    })
}

/// Refuses a top-level key that may have been meant to say where the resource belongs. The control plane checks only what it gets, and it
/// gets no document from `delete -f`.
fn check_keys(resource: &Map<String, Value>, kind: &Kind) -> Result<()> {
    let known = [IDENTITY.as_slice(), &BESIDE_IDENTITY].concat();
    let model = kind.name.parse::<ursa_model::Kind>();
    // The other kinds have the fields of their specs at the top level.
    let has_spec = model.is_ok_and(|kind| kind.descriptor().encoding == SpecEncoding::Json);
    let is_misplaced =
        |key: &str| key.contains('/') || read::nearest(key, &["mesh", "labels", "namespace", "metadata", "annotations"]).is_some();
    match resource
        .keys()
        .find(|key| !known.contains(&key.as_str()) && (has_spec || is_misplaced(key)))
    {
        Some(key) => Err(Error::usage(format!("`{key}`: {}", read::unknown_field(key, &known)))),
        None => Ok(()),
    }
}

/// Returns the mesh of a resource: `named`, or else `default`. Fails if the resource seems to be meant for another mesh.
fn mesh_of(resource: &Map<String, Value>, named: String, default: &str) -> Result<String> {
    let is_named = resource.contains_key("mesh");
    if is_named && named.is_empty() {
        return Err(Error::usage(format!(
            "the name of the mesh is empty: write it, or remove the line to use the mesh {default:?}"
        )));
    }
    let mesh = if is_named { named } else { default.to_owned() };
    let is_like_mesh = |label: &str| {
        let label = label.to_lowercase();
        label.rsplit(['/', '.']).next() == Some("mesh") || strsim::damerau_levenshtein(&label, labels::MESH) <= 2
    };
    let mut written = resource.get("labels").and_then(Value::as_object).into_iter().flatten();
    match written.find(|(label, value)| **value != mesh && (*label == labels::MESH || (!is_named && is_like_mesh(label)))) {
        Some((label, value)) => Err(Error::usage(format!(
            "the label `{label}` is {value}, but the resource would be in the mesh {mesh:?}: name one mesh, with `mesh:`, or in a Kubernetes object with the label `{}`",
            labels::MESH
        ))),
        None => Ok(mesh),
    }
}

/// Normalizes the case of a key in [`IDENTITY`], such as `Type` to `type`.
fn as_known(key: String) -> String {
    let known = IDENTITY.iter().find(|known| known.eq_ignore_ascii_case(&key));
    known.map_or(key, |known| (*known).to_owned())
}
