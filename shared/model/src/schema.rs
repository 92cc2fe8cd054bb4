//! The OpenAPI schema of a kind's spec, for its CRD. Kubernetes requires a "structural" schema, in which every value has a type. `kubectl explain` shows it.
//!
//! The schema is derived from the Rust types, by deserializing each type from default values. In each pass, a [`Tracer`] records which kind
//! of value the type expects at one path, and then aborts deserialization. One pass reveals the names of a struct's fields, and each field
//! then needs a pass of its own.
//!
//! The schema describes fields but does not validate: unknown fields pass, and enum values appear only in descriptions. [`Kind::written`] does the validation.
//! Source: <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#specifying-a-structural-schema>.

use std::cell::RefCell;

use serde::de::Expected;
use serde_json::{Map, Value, json};

use crate::{
    kind::{Kind, Spec},
    read,
};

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
    Object(&'static [&'static str]),
    Map,
    List,
    /// An enum: the value is one of these names.
    Choice(&'static [&'static str]),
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

    /// Records that the type expects a scalar. If the type's visitor has a custom `expecting` text, as a duration does, that text becomes
    /// the description in the schema.
    pub(crate) fn note_value(&self, depth: usize, kind: &str, expected: &dyn Expected) {
        let expected = expected.to_string();
        let is_plain = ["a string", "a boolean", "i", "u", "f"]
            .iter()
            .any(|plain| expected.starts_with(plain));
        let mut schema = json!({"type": kind});
        if !is_plain {
            schema["description"] = sentence(&expected).into();
        }
        self.note(depth, Shape::Value(schema));
    }
}

fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    letters
        .next()
        .map(|first| first.to_uppercase().chain(letters).collect())
        .unwrap_or_default()
}

/// The schema of a type.
pub(crate) fn of<T: Spec>() -> Value {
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
        Shape::Object(fields) => {
            let parts: Map<String, Value> = fields
                .iter()
                .map(|field| ((*field).to_owned(), part(steps, field).unwrap_or_else(any)))
                .collect();
            json!({"type": "object", "properties": parts, "x-kubernetes-preserve-unknown-fields": true})
        }
        Shape::Choice(names) => json!({"type": "string", "description": format!("One of {}", names.join(", "))}),
    })
}

impl Kind {
    /// The schema of the kind's spec.
    pub fn schema(self) -> Value {
        (self.descriptor().schema)()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_has_every_field_with_its_type() {
        let timeout = Kind::MeshTimeout.schema();
        let at = |schema: &Value, path: &str| schema.pointer(path).cloned().unwrap_or_default();
        let conf = "/properties/to/items/properties/default/properties";
        assert_eq!(
            at(&timeout, &format!("{conf}/http/properties/requestTimeout")),
            json!({"type": "string", "description": "A duration such as 15s"})
        );
        let labels = at(&timeout, "/properties/targetRef/properties/labels");
        assert_eq!(labels, json!({"type": "object", "additionalProperties": {"type": "string"}}));
        assert!(
            at(&timeout, "/properties/targetRef/properties/kind/description")
                .as_str()
                .unwrap()
                .contains("MeshService")
        );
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
