//! Generates the OpenAPI 3.1 document for `GET /openapi.json`, from the table of kinds, their schemas, and the table of all other operations ([`operations`]).
//!
//! The document differs between a global and a zone control plane. A test compares it with the actual routes.

use serde_json::{Map, Value, json};
use ursa_model::{
    Kind, Scope,
    kind::{ALL, Encoding},
};

use crate::{Api, envelope::insight_of, parameters};

mod examples;
mod operations;

use operations::{Content, OPERATIONS, Operation, PARAMETERS};

/// The query parameters of a list request. The constant `OF_ONE` has the parameters of a request for a single resource.
const OF_LISTS: [&str; 10] = [
    "size", "offset", "after", "name", "filter", "zone", "watch", "revision", "history", "stale",
];
const OF_ONE: [&str; 5] = ["format", "namespace", "revision", "history", "stale"];
const OF_WRITES: [&str; 3] = ["wait", "waitForProxies", "force"];

pub(crate) fn document(api: &Api) -> Value {
    let kinds = || ALL.iter().copied().filter(|kind| !kind.descriptor().internal);
    let mut paths = Map::new();
    let mut add = |path: &str, method: &str, operation: Value| {
        paths.entry(path).or_insert_with(|| json!({}))[method] = operation;
    };
    for kind in kinds() {
        for (path, method, operation) in of_kind(kind, api.is_read_only(kind)) {
            add(&path, method, operation);
        }
    }
    for operation in OPERATIONS
        .iter()
        .filter(|operation| operation.site.is_none_or(|global| global == api.site.is_global()))
    {
        add(operation.path, operation.method, described(operation));
    }
    let schemas: Map<String, Value> = kinds()
        .map(|kind| (kind.name().to_owned(), schema(kind)))
        .chain([("Error".to_owned(), error())])
        .collect();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Ursa",
            "version": api.info.version,
            "description": "The resource API of a control plane. It is Kuma's, with additions: every answer names its revision (`ursa-revision`), and a write may carry an `idempotency-key`.",
        },
        "servers": [{"url": "/"}],
        "security": [{}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        },
    })
}

fn reference(schema: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{schema}")})
}

fn body(schema: Value, example: Option<Value>) -> Value {
    let mut content = json!({"schema": schema});
    if let Some(example) = example {
        content["example"] = example;
    }
    json!({"application/json": content})
}

/// Builds an operation, including the error response that all operations share.
fn operation(id: String, tag: &str, about: String, path: &str, query: &[&str], ok: (&str, Value)) -> Value {
    let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = names.map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}));
    let in_query = query.iter().map(|name| parameter(name));
    let mut answers =
        json!({"default": {"description": "The request failed; `detail` says why", "content": body(reference("Error"), None)}});
    answers[ok.0] = ok.1;
    json!({
        "operationId": id,
        "tags": [tag],
        "summary": about,
        "parameters": in_path.chain(in_query).collect::<Vec<_>>(),
        "responses": answers,
    })
}

fn parameter(name: &str) -> Value {
    let (kind, about) = PARAMETERS
        .iter()
        .find(|(known, ..)| *known == name)
        .map_or(("string", ""), |(_, kind, about)| (*kind, *about));
    if name == "filter" {
        let schema = json!({"type": "object", "additionalProperties": {"type": "string"}});
        return json!({"name": name, "in": "query", "style": "deepObject", "explode": true, "description": about, "schema": schema});
    }
    json!({"name": name, "in": "query", "description": about, "schema": {"type": kind}})
}

/// Builds the operations that list, read and write one kind.
fn of_kind(kind: Kind, is_read_only: bool) -> Vec<(String, &'static str, Value)> {
    let about = kind.descriptor();
    let (one, several) = (about.singular_display, about.plural_display);
    let all = format!("/{}", about.path);
    let collection = match about.scope {
        Scope::Global => all.clone(),
        Scope::Mesh => format!("/meshes/{{mesh}}/{}", about.path),
    };
    let item = format!("{collection}/{{name}}");
    let page = json!({"type": "object", "required": ["total", "items"], "properties": {
        "total": {"type": "integer"}, "next": {"type": ["string", "null"]}, "items": {"type": "array", "items": reference(about.name)}}});
    let ok = |schema: Value| ("200", json!({"description": "Success", "content": body(schema, None)}));
    let id = |verb: &str| format!("{verb}{}", about.name);
    let list =
        |id: String, path: &str, where_: &str| operation(id, about.name, format!("{several}{where_}"), path, &OF_LISTS, ok(page.clone()));
    let mut out = vec![
        (collection.clone(), "get", list(id("list"), &collection, "")),
        (
            item.clone(),
            "get",
            operation(id("get"), about.name, one.to_owned(), &item, &OF_ONE, ok(reference(about.name))),
        ),
    ];
    if insight_of(kind).is_some() {
        let (lists, items) = (format!("{collection}/_overview"), format!("{item}/_overview"));
        let with_insight = format!("{one} with its insight");
        out.push((lists.clone(), "get", list(id("overviewAll"), &lists, " with their insights")));
        out.push((
            items.clone(),
            "get",
            operation(
                id("overview"),
                about.name,
                with_insight,
                &items,
                &["stale"],
                ok(json!({"type": "object"})),
            ),
        ));
    }
    if about.scope == Scope::Mesh {
        out.push((all.clone(), "get", list(id("listAll"), &all, " of all meshes")));
    }
    if !is_read_only {
        let written = json!({"type": "object", "properties": {"warnings": {"type": "array", "items": {"type": "string"}}}});
        let mut put = operation(
            id("put"),
            about.name,
            format!("Create or replace a {one}"),
            &item,
            &OF_WRITES,
            ok(written.clone()),
        );
        put["requestBody"] = json!({"required": true, "content": body(reference(about.name), examples::of(kind))});
        out.push((item.clone(), "put", put));
        let delete = operation(id("delete"), about.name, format!("Delete a {one}"), &item, &OF_WRITES, ok(written));
        out.push((item, "delete", delete));
    }
    out
}

/// Builds the schema of a whole resource of this kind.
fn schema(kind: Kind) -> Value {
    let about = kind.descriptor();
    let text = |about: &str| json!({"type": "string", "description": about});
    let mut properties = json!({
        "type": {"const": about.name},
        "name": text(""),
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
        "creationTime": {"type": "string", "format": "date-time", "readOnly": true},
        "modificationTime": {"type": "string", "format": "date-time", "readOnly": true},
    });
    if about.scope == Scope::Mesh {
        properties["mesh"] = text("The mesh that it belongs to");
    }
    let spec = kind.schema();
    match about.encoding {
        Encoding::Json => properties["spec"] = spec,
        Encoding::Proto(_) => {
            for (name, field) in spec["properties"].as_object().into_iter().flatten() {
                properties[name] = field.clone();
            }
        }
    }
    if about.has_status {
        properties["status"] = json!({"type": "object", "readOnly": true});
    }
    json!({"type": "object", "required": ["type", "name"], "properties": properties})
}

/// Builds the schema of Kuma's error response.
fn error() -> Value {
    let field = json!({"type": "object", "properties": {"field": {"type": "string"}, "reason": {"type": "string"}}});
    json!({"type": "object", "required": ["status", "title"], "properties": {
        "type": {"type": "string"}, "status": {"type": "integer"}, "title": {"type": "string"}, "detail": {"type": "string"},
        "invalid_parameters": {"type": "array", "items": field}}})
}

fn described(about: &Operation) -> Value {
    let words = about
        .path
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty());
    let capital = |word: &str| {
        word.chars()
            .take(1)
            .flat_map(char::to_uppercase)
            .chain(word.chars().skip(1))
            .collect::<String>()
    };
    let id = std::iter::once(about.method.to_owned()).chain(words.map(capital)).collect();
    let content = match about.answer {
        Content::Json => body(json!({}), None),
        Content::Text => json!({"text/plain": {"schema": {"type": "string"}}}),
        Content::Bytes => json!({"application/octet-stream": {}}),
    };
    let ok = ("200", json!({"description": "Success", "content": content}));
    let query = parameters::of_own_route(about.path).unwrap_or(about.query);
    let mut operation = operation(id, about.tag, about.about.to_owned(), about.path, query, ok);
    if let Some(example) = about.body {
        let example = example();
        operation["requestBody"] = json!({"required": true, "content": body(schema_of(&example), Some(example))});
    }
    if about.is_old {
        operation["deprecated"] = json!(true);
    }
    operation
}

/// Infers a schema from an example value.
fn schema_of(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let properties: Map<String, Value> = fields.iter().map(|(name, value)| (name.clone(), schema_of(value))).collect();
            json!({"type": "object", "properties": properties})
        }
        Value::Array(items) => json!({"type": "array", "items": items.first().map_or_else(|| json!({}), schema_of)}),
        Value::String(_) => json!({"type": "string"}),
        Value::Bool(_) => json!({"type": "boolean"}),
        Value::Number(_) => json!({"type": "integer"}),
        Value::Null => json!({}),
    }
}
