//! The OpenAPI schema of a kind, for `/openapi.json`, `ursactl explain` and the kind's CRD. Kubernetes requires a "structural" schema, in which
//! every value has a type.
//!
//! The schema is derived from the Rust types, by deserializing each type from default values. In each pass, a [`Tracer`] records which kind
//! of value the type expects at one path, and then aborts deserialization. One pass reveals the names of a struct's fields, and each field
//! then needs a pass of its own.
//!
//! The descriptions are the first paragraphs of the types' doc comments, which `build.rs` collects. The first paragraph of a description
//! is its summary.
//!
//! The schema describes fields but does not validate: unknown fields and enum values pass. [`Kind::written`] does the validation.
//! Source: <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#specifying-a-structural-schema>.

use std::{cell::RefCell, collections::BTreeMap, sync::LazyLock};

use serde::de::Expected;
use serde_json::{Map, Value, json};

use crate::{
    duration,
    kind::{Kind, KindScope, ResourceSpec, SpecEncoding},
    read,
};

/// The keyword that lists the values of an enum. Unlike `enum`, it lets a generated client read values that a later version adds.
pub const CHOICES: &str = "x-extensible-enum";
/// The `format` of a duration such as `1m30s`. OpenAPI's own `duration` means ISO 8601.
pub const DURATION: &str = "go-duration";

/// Maximum depth of the schema. A limit is needed because types may be recursive.
const DEPTH: usize = 16;
/// The path step that the tracer uses to descend into a map or a list.
const ANY: &str = "key";

/// The kind of value that a type expects at a path.
pub(crate) enum Shape {
    /// Any JSON value.
    Any,
    /// A scalar, with its schema.
    Value(Value),
    /// A struct, with its Rust path and its fields.
    Object(&'static str, &'static [&'static str]),
    Map,
    List,
    /// An enum, with its Rust path and its values.
    Choice(&'static str, &'static [&'static str]),
}

/// Guides a deserializer down to one path, and records which kind of value the type expects there.
pub(crate) struct Tracer<'a> {
    steps: &'a [&'static str],
    found: RefCell<Option<Shape>>,
}

impl Tracer<'_> {
    /// Returns the field or key that the deserializer must enter at this depth. Returns `None` once it has reached the path that is being
    /// traced.
    pub(crate) fn step(&self, depth: usize) -> Option<&'static str> {
        self.steps.get(depth).copied()
    }

    pub(crate) fn note(&self, depth: usize, shape: Shape) {
        if depth == self.steps.len() {
            self.found.borrow_mut().get_or_insert(shape);
        }
    }

    /// Records that the type expects a scalar.
    pub(crate) fn note_value(&self, depth: usize, kind: &str, expected: &dyn Expected) {
        let schema = match expected.to_string() == duration::EXPECTED {
            true => json!({"type": kind, "format": DURATION, "description": "A duration such as 15s."}),
            false => json!({"type": kind}),
        };
        self.note(depth, Shape::Value(schema));
    }
}

/// Returns the doc comment of a field or enum value of the Rust type at `path`. An empty `member` means the type itself.
fn comment(path: &'static str, member: &str) -> Option<&'static str> {
    /// Removes the differences that serde's `rename_all` makes.
    fn plain(name: &str) -> String {
        name.replace('_', "").to_lowercase()
    }
    static COMMENTS: LazyLock<BTreeMap<(&str, String), &str>> = LazyLock::new(|| {
        let entry = |line: &'static str| {
            let mut cells = line.splitn(3, '\t');
            Some(((cells.next()?, plain(cells.next()?)), cells.next()?))
        };
        include_str!(concat!(env!("OUT_DIR"), "/comments.tsv"))
            .lines()
            .filter_map(entry)
            .collect()
    });
    COMMENTS.get(&(path.split('<').next()?, plain(member))).copied()
}

/// Makes `summary` the first paragraph of the schema's description.
fn described(mut schema: Value, summary: Option<&str>) -> Value {
    if let Some(summary) = summary {
        let details = schema["description"].as_str();
        schema["description"] = details
            .map_or_else(|| summary.to_owned(), |details| format!("{summary}\n\n{details}"))
            .into();
    }
    schema
}

/// Returns the schema of an enum. Its description lists the values too, because a CRD cannot have [`CHOICES`].
fn choice(path: &'static str, names: &[&str]) -> Value {
    // The empty name is only an alias of the default.
    let names: Vec<&str> = names.iter().copied().filter(|name| !name.is_empty()).collect();
    let meanings = names
        .iter()
        .filter_map(|name| Some(format!("\n- {name}: {}", comment(path, name)?)));
    let description = format!("One of {}.{}", names.join(", "), String::from_iter(meanings));
    json!({"type": "string", "description": description, CHOICES: names})
}

/// The schema of a type.
pub(crate) fn of<T: ResourceSpec>() -> Value {
    below(read::ask::<T>, &mut Vec::new()).unwrap_or_else(|| json!({"type": "object"}))
}

/// Returns the schema of the value at the path `steps`, or `None` if the type reads no value there.
fn below(ask: fn(&Tracer<'_>), steps: &mut Vec<&'static str>) -> Option<Value> {
    let tracer = Tracer {
        steps,
        found: RefCell::new(None),
    };
    ask(&tracer);
    let found = tracer.found.into_inner();
    let part = |steps: &mut Vec<&'static str>, step: &'static str| {
        steps.push(step);
        let schema = below(ask, steps);
        steps.pop();
        schema
    };
    let any = || json!({"x-kubernetes-preserve-unknown-fields": true});
    if steps.len() == DEPTH {
        return Some(any());
    }
    Some(match found? {
        Shape::Any => any(),
        Shape::Value(schema) => schema,
        Shape::List => json!({"type": "array", "items": part(steps, ANY).unwrap_or_else(any)}),
        Shape::Map => json!({"type": "object", "additionalProperties": part(steps, ANY).unwrap_or_else(any)}),
        Shape::Object(path, fields) => {
            let field = |name: &&'static str| {
                let schema = part(steps, name).unwrap_or_else(any);
                ((*name).to_owned(), described(schema, comment(path, name)))
            };
            let parts: Map<String, Value> = fields.iter().map(field).collect();
            let schema = json!({"type": "object", "properties": parts, "x-kubernetes-preserve-unknown-fields": true});
            described(schema, comment(path, ""))
        }
        Shape::Choice(path, names) => choice(path, names),
    })
}

impl Kind {
    /// The schema of the kind's spec.
    pub fn schema(self) -> Value {
        (self.descriptor().schema)()
    }

    /// The schema of a whole resource of this kind, as the REST API reads and returns it.
    pub fn resource_schema(self) -> Value {
        let about = self.descriptor();
        let text = |description: &str| json!({"type": "string", "description": description});
        let time = |description: &str| json!({"type": "string", "format": "date-time", "readOnly": true, "description": description});
        let mut spec = self.schema();
        let description = std::mem::replace(&mut spec["description"], format!("The settings of the {self}.").into());
        let mut fields = match about.encoding {
            SpecEncoding::Json => json!({"spec": spec}),
            SpecEncoding::Proto(_) => spec["properties"].take(),
        };
        fields["type"] = json!({"type": "string", "const": about.name, "description": format!("The kind of the resource: `{self}`.")});
        fields["name"] = text("The name of the resource.");
        fields["labels"] = json!({"type": "object", "additionalProperties": {"type": "string"},
            "description": "Labels by which the resource is selected. The control plane adds its own, such as `kuma.io/display-name`."});
        fields["creationTime"] = time("When the resource was created.");
        fields["modificationTime"] = time("When the resource last changed.");
        if about.scope == KindScope::Mesh {
            fields["mesh"] = text("The mesh that the resource belongs to.");
        }
        if about.has_status {
            fields["status"] = json!({"type": "object", "readOnly": true, "description": "The state that the control plane reports."});
        }
        described(
            json!({"type": "object", "required": ["type", "name"], "properties": fields}),
            description.as_str(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds the paths at and below `path` that have no description, or one that names Rust items.
    fn undescribed(schema: &Value, path: &str, found: &mut Vec<String>) {
        let item = schema.get("items").unwrap_or(schema);
        let text = [schema, item].map(|part| part["description"].as_str().unwrap_or_default()).concat();
        let is_generated = ["One of ", "A duration such"].iter().any(|start| text.starts_with(start));
        if text.is_empty() || is_generated || text.contains("[`") {
            found.push(path.to_owned());
        }
        for (name, field) in item["properties"].as_object().into_iter().flatten() {
            undescribed(field, &format!("{path}.{name}"), found);
        }
    }

    #[test]
    fn every_field_that_users_write_has_a_description() {
        let mut found = Vec::new();
        for kind in crate::kind::ALL {
            if !matches!(kind, Kind::Config | Kind::ZoneInsight | Kind::DataplaneInsight) {
                undescribed(&kind.resource_schema(), kind.name(), &mut found);
            }
        }
        assert_eq!(found, [""; 0], "give these fields a doc comment whose first paragraph is for users");
    }

    #[test]
    fn description_has_the_comments_of_the_field_and_of_its_values() {
        let schema = Kind::MeshTrafficPermission.schema();
        let entry = schema
            .pointer("/properties/rules/items/properties/default/properties/allow/items")
            .unwrap();
        let text = entry["properties"]["path"]["properties"]["type"]["description"].as_str().unwrap();
        let start = "How `value` is compared with the path.\n\nOne of Exact, Prefix.\n- Prefix: Matches whole path segments";
        assert!(text.starts_with(start), "{text}");
        assert!(
            !Kind::Dataplane.schema().to_string().contains("Source:"),
            "later paragraphs are for developers"
        );
    }

    #[test]
    fn schema_has_every_field_with_its_type() {
        let timeout = Kind::MeshTimeout.schema();
        let at = |schema: &Value, path: &str| schema.pointer(path).cloned().unwrap_or_default();
        let conf = "/properties/to/items/properties/default/properties";
        let request = at(&timeout, &format!("{conf}/http/properties/requestTimeout"));
        assert_eq!([&request["type"], &request["format"]], ["string", DURATION]);
        let target = at(&timeout, "/properties/targetRef/properties");
        assert_eq!(target["labels"]["additionalProperties"], json!({"type": "string"}));
        assert_eq!(target["proxyTypes"]["items"][CHOICES], json!(["Sidecar", "Gateway"]));
        let service = Kind::MeshService.schema();
        assert_eq!(at(&service, "/properties/ports/items/properties/port/type"), "integer");
        // A Workload has only a name, so its schema is empty.
        for kind in crate::kind::ALL.iter().filter(|kind| **kind != Kind::Workload) {
            assert!(
                kind.schema()["properties"].as_object().is_some_and(|fields| !fields.is_empty()),
                "{kind}"
            );
        }
    }
}
