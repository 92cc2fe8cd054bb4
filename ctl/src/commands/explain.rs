//! `ursactl explain`: describes a type or one of its fields, in the layout of `kubectl explain`. It uses the schemas that are built into
//! this program, and so needs no control plane.
use std::collections::BTreeSet;

use clap::Args;
use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};
use ursa_model::Kind;
use ursa_model::labels::table::{self, LabelOrAnnotation, LabelOwner};
use ursa_model::read::{nearest, unknown_field};
use ursa_model::schema::{CHOICES, DURATION};

use crate::kinds::Kinds;
use crate::output::OutputArgs;
use crate::terminal::{print, width};
use crate::text::{cut, wrap};

/// Maximum width of a description, which is hard to read across a wide terminal.
const MAX_WIDTH: usize = 100;
/// Maximum number of paths that are suggested for a field that is somewhere else.
const MAX_SUGGESTIONS: usize = 4;

#[derive(Args, Clone, Debug)]
pub struct ExplainArgs {
    /// A type, or one of its fields: `meshtimeout`, `meshtimeout.spec.to.default.http`
    #[arg(value_name = "TYPE[.FIELD]")]
    path: String,
    /// Show the names and types of the fields at all levels, without their descriptions
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true", hide_possible_values = true)]
    recursive: Option<bool>,
    #[command(flatten)]
    output: OutputArgs,
}

impl ExplainArgs {
    pub fn run(&self) -> Result<()> {
        let field = Field::find(&self.path)?;
        if self.output.is_data() {
            return self.output.print(&field.schema);
        }
        let width = width().unwrap_or(MAX_WIDTH).min(MAX_WIDTH);
        print(&field.page(self.recursive == Some(true), width))
    }
}

/// Returns the types or field paths that can complete `word`.
pub(crate) fn completions(word: &str) -> BTreeSet<String> {
    let Some((parent, _)) = word.rsplit_once('.') else {
        return Kinds::built_in().all().iter().map(|kind| kind.name.to_lowercase()).collect();
    };
    let schema = Field::find(parent).map(|field| field.schema).unwrap_or_default();
    fields(&schema).map(|(name, _)| format!("{parent}.{name}")).collect()
}

/// A field of a kind. An empty path means the whole resource.
struct Field {
    kind: Kind,
    path: Vec<String>,
    schema: Value,
}

impl Field {
    /// Resolves `TYPE.FIELD.FIELD`. Ignores letter case, and indexes such as `[0]`, so that the path from a validation error works.
    fn find(text: &str) -> Result<Self> {
        let text = text.replacen(".kuma.io", "", 1);
        let mut words = text.trim_end_matches('.').split('.').filter_map(|word| word.split('[').next());
        let kind = Kinds::built_in().find(words.next().unwrap_or_default())?.name.parse::<Kind>();
        let kind = kind.map_err(|error| Error::usage(error.to_string()))?;
        let root = kind.resource_schema();
        let (mut path, mut schema) = (Vec::new(), &root);
        for word in words {
            let Some((name, field)) = fields(schema).find(|(name, _)| name.eq_ignore_ascii_case(word)) else {
                path.push(cut(word, 64));
                return Err(Error::usage(format!(
                    "{kind}.{}: {}",
                    path.join("."),
                    advice(kind, &root, schema, word)
                )));
            };
            path.push(name.clone());
            schema = field;
        }
        let schema = schema.clone();
        Ok(Self { kind, path, schema })
    }

    fn page(&self, recursive: bool, width: usize) -> String {
        let mut out = format!("KIND:   {}\n", self.kind);
        if !self.path.is_empty() {
            out += &format!("FIELD:  {} <{}>\n", self.path.join("."), type_name(&self.schema));
        }
        let description = Vec::from_iter(paragraphs(&self.schema).map(|text| indented(text, width)));
        if !description.is_empty() {
            out += &format!("\nDESCRIPTION:\n{}", description.join("\n"));
        }
        let entry = |(name, field): (&String, &Value)| {
            let choices = Vec::from_iter(element(field)[CHOICES].as_array().into_iter().flatten().filter_map(Value::as_str));
            let choices = (!choices.is_empty()).then(|| format!("enum: {}", choices.join(", ")));
            let texts = paragraphs(field).take(1).chain(choices.as_deref());
            heading(name, field, 1) + &String::from_iter(texts.map(|text| indented(text, width)))
        };
        let list = match recursive {
            true => tree(&self.schema, 1),
            false => Vec::from_iter(fields(&self.schema).map(entry)).join("\n"),
        };
        if !list.is_empty() {
            out += &format!("\nFIELDS:\n{list}");
        }
        if !recursive && (self.path.is_empty() || self.path == ["labels"]) {
            let keys = table::all()
                .iter()
                .filter(|key| key.form == LabelOrAnnotation::Label && key.is_for(self.kind));
            let shown = keys.filter(|key| key.writer == LabelOwner::User || (key.writer == LabelOwner::Computed && !self.path.is_empty()));
            let entries = shown.map(|key| format!("  {}\n{}", key.name, indented(&key.description(), width)));
            out += &format!("\nLABELS:\n{}", Vec::from_iter(entries).join("\n"));
        }
        out
    }
}

/// Says what to write instead of `word`, which is no field of `parent`: a similar name, or the paths at which the kind has that field.
fn advice(kind: Kind, root: &Value, parent: &Value, word: &str) -> String {
    fn search(schema: &Value, path: &str, word: &str, found: &mut Vec<String>) {
        for (name, field) in fields(schema) {
            let path = format!("{path}.{name}");
            search(field, &path, word, found);
            found.extend(name.eq_ignore_ascii_case(word).then_some(path));
        }
    }
    let known = Vec::from_iter(fields(parent).map(|(name, _)| name.as_str()));
    let mut elsewhere = Vec::new();
    search(root, kind.name(), word, &mut elsewhere);
    if elsewhere.is_empty() || nearest(word, &known).is_some() {
        return unknown_field(word, &known);
    }
    elsewhere.sort_by_key(String::len);
    elsewhere.truncate(MAX_SUGGESTIONS);
    format!("unknown field, did you mean {}?", elsewhere.join(" or "))
}

/// Returns the schema of the items of a list, or of the values of a map.
fn inner(schema: &Value) -> Option<&Value> {
    schema.get("items").or(schema.get("additionalProperties"))
}

/// Returns the schema that remains after entering all lists and maps.
fn element(schema: &Value) -> &Value {
    inner(schema).map_or(schema, element)
}

fn fields(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    element(schema)["properties"].as_object().into_iter().flatten()
}

/// Returns the paragraphs that describe a field and its items. The first one is the summary.
fn paragraphs(schema: &Value) -> impl Iterator<Item = &str> {
    let levels = std::iter::successors(Some(schema), |level| inner(level));
    levels
        .filter_map(|level| level["description"].as_str())
        .flat_map(|text| text.split("\n\n"))
}

fn type_name(schema: &Value) -> String {
    match (schema["type"].as_str().unwrap_or("any"), inner(schema)) {
        ("array", Some(item)) => format!("[]{}", type_name(item)),
        (_, Some(value)) => format!("map[string]{}", type_name(value)),
        ("object", None) => "Object".to_owned(),
        _ if schema["format"] == DURATION => "duration".to_owned(),
        (name, None) => name.to_owned(),
    }
}

fn heading(name: &str, field: &Value, depth: usize) -> String {
    let mark = if field["readOnly"] == true { " -read-only-" } else { "" };
    format!("{}{name} <{}>{mark}\n", "  ".repeat(depth), type_name(field))
}

fn tree(schema: &Value, depth: usize) -> String {
    fields(schema)
        .map(|(name, field)| heading(name, field, depth) + &tree(field, depth + 1))
        .collect()
}

fn indented(text: &str, width: usize) -> String {
    let lines = text.lines().flat_map(|line| wrap(line, width.saturating_sub(4)));
    lines.map(|line| format!("    {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(path: &str, recursive: bool) -> String {
        Field::find(path).map_or_else(|error| error.to_string(), |field| field.page(recursive, MAX_WIDTH))
    }

    #[test]
    fn explain_describes_a_field_and_its_children() {
        let expected = "KIND:   MeshTrust\nFIELD:  spec.caBundles <[]Object>\n\nDESCRIPTION:\n    The trusted root certificates.\n\nFIELDS:\n  \
            pem <Object>\n    The certificates, for the type `Pem`.\n\n  type <string>\n    The format of the certificates.\n    enum: Pem\n";
        for path in ["MeshTrust.spec.caBundles", "trusts.SPEC.cabundles.", "mtrust.spec.caBundles[0]"] {
            assert_eq!(page(path, false), expected, "{path}");
        }
        assert!(page("mtrust.spec.caBundles", true).ends_with("FIELDS:\n  pem <Object>\n    value <string>\n  type <string>\n"));
        assert!(page("mt.spec.to.default.idleTimeout", false).contains("idleTimeout <duration>"));
        assert!(page("proxy.networking.outbound.backendRef", false).contains("labels <map[string]string>"));
    }

    #[test]
    fn explain_lists_the_labels_that_configure_a_type() {
        for path in ["mesh", "mesh.labels"] {
            let page = page(path, false);
            assert!(
                page.contains("\n  ursa.io/outbound\n") && !page.contains("kuma.io/effect"),
                "{page}"
            );
        }
    }

    #[test]
    fn every_type_has_a_description() {
        for name in completions("") {
            assert!(page(&name, false).contains("DESCRIPTION:"), "{name}");
        }
    }

    #[test]
    fn wrong_path_gets_a_suggestion() {
        for (path, expected) in [
            ("meshtimout.spec", "did you mean meshtimeouts?"),
            ("mt.spec.targetRf", "did you mean \"targetRef\"?"),
            (
                "mt.requestTimeout",
                "did you mean MeshTimeout.spec.to.default.http.requestTimeout or",
            ),
            ("mt.spec.xyz", "known here are: from, rules, targetRef, to"),
            ("mt.name.x", "there are none here"),
            ("", "there is no type"),
        ] {
            assert!(page(path, false).contains(expected), "{}", page(path, false));
        }
    }
}
