//! Reads resources from files: YAML with several documents, JSON, lists, whole folders, standard input.
//!
//! All files are read and checked before anything is changed, so that a mistake in the last one does not leave half of the work done.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, Result};
use ursa_runtime::{document, text};

use crate::kinds::{Kind, Kinds};

mod kubernetes;

/// Maximum size of an input file. A control plane accepts at most 2 MiB for one resource.
const MAX_FILE: u64 = 64 * 1024 * 1024;
/// Maximum number of resources per command.
const MAX_RESOURCES: usize = 100_000;
/// Maximum folder depth, which stops symbolic link loops.
const MAX_DEPTH: usize = 32;
/// Keys that every resource has. They are matched case-insensitively.
const IDENTITY: [&str; 4] = ["type", "mesh", "name", "labels"];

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
    /// Reads the resources of all files, sorted so that each comes after those it depends on.
    pub(crate) fn in_order(&self, kinds: &Kinds, mesh: &str) -> Result<Vec<Document>> {
        let mut documents = self.read(kinds, mesh)?;
        let place = |document: &Document| FIRST.iter().position(|kind| *kind == document.kind.name).unwrap_or(FIRST.len());
        documents.sort_by_key(place);
        Ok(documents)
    }

    /// The resources of all files, in their order.
    fn read(&self, kinds: &Kinds, mesh: &str) -> Result<Vec<Document>> {
        let variables = variables(&self.variables)?;
        let mut all: Vec<Document> = Vec::new();
        for file in &self.files {
            for (origin, text) in texts(file, self.recursive)? {
                let text = if variables.is_empty() {
                    text
                } else {
                    filled(&text, &variables).map_err(|error| error.about(&origin))?
                };
                for (origin, value) in values(&origin, &text)? {
                    all.push(identify(value, &origin, kinds, mesh).map_err(|error| error.about(&origin))?);
                    if all.len() > MAX_RESOURCES {
                        return Err(Error::usage(format!(
                            "there are more than {MAX_RESOURCES} resources: apply them in parts"
                        )));
                    }
                }
            }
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
        Ok(all)
    }
}

/// Reads a file, a folder or standard input. Returns each text with the name of its source.
fn texts(path: &Path, recursive: bool) -> Result<Vec<(String, String)>> {
    if path == Path::new("-") {
        let text =
            text::read_from(std::io::stdin(), MAX_FILE).map_err(|error| Error::usage(format!("cannot read standard input: {error}")))?;
        return Ok(vec![("standard input".to_owned(), text)]);
    }
    let url = path.to_string_lossy();
    if url.starts_with("https://") || url.starts_with("http://") {
        return Err(Error::usage(format!(
            "URLs are not supported: download the file (`curl -fsS {url} -o FILE`), review it, then apply it"
        )));
    }
    let mut files = Vec::new();
    if path.is_dir() {
        walk(path, recursive, 0, &mut files)?;
        if files.is_empty() {
            let hint = if recursive { "" } else { "; -R also reads subfolders" };
            return Err(Error::usage(format!(
                "there is no file with .yaml, .yml or .json in {}{hint}",
                path.display()
            )));
        }
    } else {
        files.push(path.to_owned());
    }
    let read = |file: PathBuf| match text::read(&file, MAX_FILE) {
        Ok(text) => Ok((file.display().to_string(), text)),
        Err(error) => Err(Error::usage(format!("cannot read {}: {error}", file.display()))),
    };
    files.into_iter().map(read).collect()
}

fn walk(folder: &Path, recursive: bool, depth: usize, files: &mut Vec<PathBuf>) -> Result<()> {
    let failed = |error: std::io::Error| Error::usage(format!("cannot read {}: {error}", folder.display()));
    let entries = std::fs::read_dir(folder).map_err(failed)?;
    let mut entries = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(failed)?;
    entries.sort();
    for entry in entries {
        let name = entry.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if name.starts_with('.') {
            continue;
        }
        if entry.is_dir() {
            if recursive && depth < MAX_DEPTH {
                walk(&entry, recursive, depth + 1, files)?;
            }
        } else if [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end)) {
            files.push(entry);
        }
    }
    Ok(())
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
            all.insert(name.trim().to_owned(), value.to_owned());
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
        let line = if line.trim_end() == "..." && !line.starts_with(' ') {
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
            // Unpack a list of resources, such as the output of `get -o json`.
            Value::Object(mut list)
                if !list.keys().any(|key| key.eq_ignore_ascii_case("type")) && list.get("items").is_some_and(Value::is_array) =>
            {
                if let Some(Value::Array(items)) = list.remove("items") {
                    found.extend((1..).zip(items).map(|(number, item)| (format!("{place}, item {number}"), item)));
                }
            }
            value => found.push((place, value)),
        }
    }
    Ok(found)
}

fn parse(text: &str) -> std::result::Result<Value, String> {
    if !text.trim_start().starts_with('{') {
        return document::from_yaml(text);
    }
    // The text is probably JSON, but YAML can also begin with a brace.
    document::from_json(text).or_else(|reason| document::from_yaml(text).map_err(|_| reason))
}

fn identify(value: Value, origin: &str, kinds: &Kinds, mesh: &str) -> Result<Document> {
    let Value::Object(map) = value else {
        return Err(Error::usage(
            "found no resource: the document has no fields such as `type` and `name`",
        ));
    };
    let is_object = map.contains_key("apiVersion") && map.contains_key("kind");
    let map = if is_object { kubernetes::to_resource(map)? } else { map };
    let mut map: Map<String, Value> = map.into_iter().map(|(key, value)| (as_known(key), value)).collect();
    let text = |map: &Map<String, Value>, field: &str| match map.get(field) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.trim().to_owned()),
        Some(other) => Err(Error::usage(format!("`{field}` must be a text: write \"{other}\", with quotes"))),
    };
    let (word, name, own_mesh) = (text(&map, "type")?, text(&map, "name")?, text(&map, "mesh")?);
    if word.is_empty() {
        return Err(Error::usage("`type` is missing, such as `type: MeshTimeout`"));
    }
    let kind = kinds.find(&word)?.clone();
    if name.is_empty() {
        return Err(Error::usage(format!("`name` is missing in this {}", kind.name)));
    }
    map.insert("type".to_owned(), kind.name.clone().into());
    map.insert("name".to_owned(), name.clone().into());
    let mesh = match kind.is_in_mesh() {
        true => Some(own_mesh).filter(|mesh| !mesh.is_empty()).unwrap_or_else(|| mesh.to_owned()),
        false => String::new(),
    };
    if kind.is_in_mesh() {
        map.insert("mesh".to_owned(), mesh.clone().into());
    }
    Ok(Document {
        kind,
        mesh,
        name,
        value: Value::Object(map),
        origin: origin.to_owned(),
    })
}

/// Normalizes the case of a key in [`IDENTITY`], such as `Type` to `type`.
fn as_known(key: String) -> String {
    let known = IDENTITY.iter().find(|known| known.eq_ignore_ascii_case(&key));
    known.map_or(key, |known| (*known).to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::kinds;

    fn read(text: &str, variables: &[&str]) -> Result<Vec<Document>> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("f.yaml");
        std::fs::write(&file, text).unwrap();
        let files = Files {
            files: vec![file],
            variables: variables.iter().map(|v| (*v).to_owned()).collect(),
            ..Files::default()
        };
        files.read(&kinds(), "here")
    }

    fn paths(documents: &[Document]) -> Vec<String> {
        documents.iter().map(|d| d.kind.item(&d.mesh, &d.name)).collect()
    }

    #[test]
    fn several_documents_of_every_form_are_read() {
        let text = "# first\n---\ntype: Mesh\nname: a\n--- # second\nType: meshtimeout\nNAME: b\n---\n\n---\n{\"type\": \"Zone\", \"name\": \"c\"}\n...\n";
        let all = read(text, &[]).unwrap();
        assert_eq!(paths(&all), ["/meshes/a", "/meshes/here/meshtimeouts/b", "/zones/c"]);
        assert_eq!(all[1].value, json!({"type": "MeshTimeout", "mesh": "here", "name": "b"}));
        let list = read("{\"total\": 1, \"items\": [{\"type\": \"Zone\", \"name\": \"c\"}]}", &[]).unwrap();
        assert_eq!(paths(&list), ["/zones/c"]);
    }

    #[test]
    fn objects_for_kubernetes_are_the_same_resources() {
        let objects = "apiVersion: kuma.io/v1alpha1\nkind: Mesh\nmetadata: {name: a}\nspec: {skipCreatingInitialPolicies: ['*']}\n---\n\
            apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\nmetadata: {name: b, namespace: ursa-system, labels: {kuma.io/mesh: a}}\nspec: {to: []}\n";
        let resources = "type: Mesh\nname: a\nskipCreatingInitialPolicies: ['*']\n---\n\
            type: MeshTimeout\nmesh: a\nname: b\nlabels: {kuma.io/mesh: a}\nspec: {to: []}\n";
        let values = |text| Vec::from_iter(read(text, &[]).unwrap().into_iter().map(|document| document.value));
        assert_eq!(values(objects), values(resources));
    }

    #[test]
    fn mistakes_are_named_with_file_and_line() {
        for (text, wanted) in [
            ("", "no resource"),
            ("name: x\n", "`type` is missing"),
            ("type: Mesh\n", "`name` is missing in this Mesh"),
            ("type: Mesh\nname: 12\n", "write \"12\", with quotes"),
            ("type: Mesh\nname: x\n---\ntype: Mesh\nname: x\n", "is there twice: in"),
            ("type: Mesh\nname: x\n---\ntype: Mesh\nname: [\n", "line 5"),
            ("apiVersion: v1\nkind: Secret\n", "kubectl"),
            (
                "apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\nmetadata: {name: a, namespace: shop}\n",
                "whole mesh",
            ),
            ("just text", "no resource"),
        ] {
            let error = read(text, &[]).unwrap_err().to_string();
            assert!(error.contains(wanted), "{text:?}: {error}");
        }
    }

    #[test]
    fn variables_are_filled_in_and_templates_of_the_control_plane_stay() {
        let text = "type: MeshTimeout\nname: {{ name }}\nspec: {path: '/{{ .Zone }}', x: '{{y}}'}\n";
        let all = read(text, &["name=a,y=b"]).unwrap();
        assert_eq!(
            (all[0].name.as_str(), &all[0].value["spec"]),
            ("a", &json!({"path": "/{{ .Zone }}", "x": "b"}))
        );
        let error = read(text, &["name=a"]).unwrap_err().to_string();
        assert!(error.contains("add --var y=VALUE"), "{error}");
        assert!(read(text, &["name"]).is_err());
        // A comma may be part of a value.
        assert_eq!(variables(&["a=1,2".to_owned()]).unwrap()["a"], "1,2");
    }

    #[test]
    fn folders_are_read_in_order_and_deeper_only_when_wanted() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("in")).unwrap();
        for name in ["b.YAML", "a.json", "c.txt", ".d.yaml", "in/e.yml"] {
            std::fs::write(folder.path().join(name), "type: Mesh\nname: x\n").unwrap();
        }
        let names = |recursive: bool| -> Vec<String> {
            let all = texts(folder.path(), recursive).unwrap();
            all.iter()
                .map(|(name, _)| name.rsplit('/').next().unwrap_or_default().to_owned())
                .collect()
        };
        assert_eq!(names(false), ["a.json", "b.YAML"]);
        assert_eq!(names(true), ["a.json", "b.YAML", "e.yml"]);
        assert!(texts(&folder.path().join("none"), false).is_err());
        let url = texts(Path::new("https://example.com/a.yaml"), false).unwrap_err().to_string();
        assert!(url.contains("curl"), "{url}");
    }
}
