//! Generates the OpenAPI 3.1 document from the declarations of the routes. It differs between a global and a zone control plane.
use schemars::{
    Schema, SchemaGenerator,
    generate::SchemaSettings,
    transform::{RecursiveTransform, ReplaceBoolSchemas},
};
use serde_json::{Value, json};

use super::{examples, schemas};
use crate::base::{ErrorBody, QueryParameter, parameters::WAIT_FOR_PROXIES};
use crate::routing::{ApiOperation, BodySchema, RequiredPermission, Shared};

pub(super) fn document(shared: &Shared) -> Value {
    let mut no_booleans = ReplaceBoolSchemas::default();
    no_booleans.skip_additional_properties = true;
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
    let settings = settings.with_transform(no_booleans).with_transform(RecursiveTransform(simplify));
    let (mut requests, mut responses) = (settings.clone().into_generator(), settings.for_serialize().into_generator());
    let mut paths = json!({});
    for operation in shared.operations.iter().filter(|operation| !operation.hidden) {
        paths[&operation.path][operation.method.as_str().to_lowercase()] = describe(operation, &mut requests, &mut responses);
    }
    let mut schemas = schemas::of_kinds(&mut responses);
    schemas.extend(requests.take_definitions(true));
    schemas.extend(responses.take_definitions(true));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Ursa",
            "version": shared.api.info.version,
            "description": "The resource API of a control plane. It is Kuma's, with additions: every answer names its revision (`ursa-revision`), and a write may carry an `idempotency-key`.",
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        },
    })
}

/// Rewrites the parts of a derived schema that generators of clients handle badly.
fn simplify(schema: &mut Schema) {
    schema.remove("default");
    if schema
        .get("format")
        .and_then(Value::as_str)
        .is_some_and(|format| format.starts_with("uint"))
    {
        schema.insert("format".to_owned(), json!("int64"));
    }
    // An enum whose variants have comments is derived as a choice between constants.
    let names = |variant: &Value| {
        variant
            .get("const")
            .map(|name| vec![name.clone()])
            .or_else(|| variant["enum"].as_array().cloned())
    };
    let variants = schema.get("oneOf").and_then(Value::as_array);
    if let Some(names) = variants.and_then(|variants| variants.iter().map(names).collect::<Option<Vec<_>>>()) {
        schema.remove("oneOf");
        schema.insert("type".to_owned(), json!("string"));
        schema.insert("enum".to_owned(), json!(names.concat()));
    }
}

fn json_content(content: &BodySchema, generator: &mut SchemaGenerator) -> Value {
    let schema = match content {
        BodySchema::Type(schema) => json!(schema(generator).ensure_object()),
        BodySchema::Named(name) => schemas::reference(name),
    };
    json!({"application/json": {"schema": schema}})
}

fn describe(operation: &ApiOperation, requests: &mut SchemaGenerator, responses: &mut SchemaGenerator) -> Value {
    let parts = operation.path.split('/');
    let names = parts.filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = names.map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}));
    let mut content = operation.response.as_ref().map_or(json!({}), |body| json_content(body, responses));
    for media in &operation.media {
        content[media] = match *media {
            "text/plain" => json!({"schema": {"type": "string"}}),
            "application/octet-stream" => json!({"schema": {"type": "string", "format": "binary"}}),
            _ => json!({"schema": {}}),
        };
    }
    let error = json_content(&BodySchema::Type(SchemaGenerator::subschema_for::<ErrorBody<'static>>), responses);
    let mut answers = json!({"default": {"description": "The request failed; `detail` says why", "content": error}});
    for status in operation.status.iter().chain(operation.status.is_empty().then_some(&200)) {
        let reason = http::StatusCode::from_u16(*status).ok().and_then(|code| code.canonical_reason());
        answers[status.to_string()] = json!({"description": reason, "content": content, "headers": response_headers(operation)});
    }
    let mut described = json!({
        "operationId": operation.id.clone().unwrap_or_else(|| id(operation)),
        "tags": [operation.tag],
        "summary": operation.summary,
        "description": operation.condition,
        "deprecated": operation.deprecated,
        "parameters": in_path.chain(operation.parameters().map(parameter)).chain(request_headers(operation)).collect::<Vec<_>>(),
        "responses": answers,
    });
    if operation.right == RequiredPermission::Public {
        described["security"] = json!([{}, {"token": []}]);
    }
    if let Some(needed) = needed(operation) {
        described["security"] = json!([{"token": []}]);
        described["description"] = json!(format!("Needs {needed}. {}", operation.condition).trim_end());
    }
    if let Some(request) = &operation.request {
        described["requestBody"] = json!({"required": true, "content": json_content(request, requests)});
        let example = match operation.right {
            RequiredPermission::WriteKind(kind) => examples::of(kind),
            _ => serde_json::from_str(operation.example).ok(),
        };
        if let Some(example) = example {
            described["requestBody"]["content"]["application/json"]["example"] = example;
        }
    }
    described
}

fn request_headers(operation: &ApiOperation) -> impl Iterator<Item = Value> {
    let writes_one = matches!(operation.right, RequiredPermission::WriteKind(_));
    let headers = [
        (
            waits(operation),
            "Idempotency-Key",
            "Any text. A write that is repeated with it is applied once",
        ),
        (writes_one, "If-Match", "Write only if the resource still has this `ETag`"),
        (
            writes_one && operation.method == http::Method::PUT,
            "If-None-Match",
            "With `*`, write only if the resource does not exist",
        ),
    ];
    let header = |(_, name, about)| json!({"name": name, "in": "header", "description": about, "schema": {"type": "string"}});
    headers.into_iter().filter(|header| header.0).map(header)
}

fn response_headers(operation: &ApiOperation) -> Value {
    let reads_one = matches!(operation.right, RequiredPermission::ReadKind(_)) && operation.path.ends_with("{name}");
    let headers = [
        (true, "ursa-revision", "The revision of the store"),
        (reads_one, "ETag", "The version of the resource"),
        (
            waits(operation),
            "ursa-applied",
            "With `wait`: whether all connected zones have the change",
        ),
        (
            waits(operation),
            "ursa-in-effect",
            "With `waitForProxies`: `true`, `false` or `unknown`",
        ),
    ];
    let header = |(_, name, about)| (name, json!({"description": about, "schema": {"type": "string"}}));
    headers.into_iter().filter(|header| header.0).map(header).collect()
}

/// Whether the operation commits a change for which the caller can wait.
fn waits(operation: &ApiOperation) -> bool {
    !operation.method.is_safe() && operation.parameters().any(|known| known.name == WAIT_FOR_PROXIES.name)
}

/// Says what a caller needs. Returns `None` if every reader may call the operation.
fn needed(operation: &ApiOperation) -> Option<String> {
    let access = match operation.right {
        RequiredPermission::ReadKind(kind) if kind.descriptor().admin_only => "READ".to_owned(),
        RequiredPermission::Public | RequiredPermission::Reader | RequiredPermission::ReadKind(_) => return None,
        RequiredPermission::Admin(_) => return Some("an administrator".to_owned()),
        RequiredPermission::AnyRole(_) => return Some("an administrator, or a user with a role".to_owned()),
        RequiredPermission::Granted(access, _) | RequiredPermission::OnProxy(access) | RequiredPermission::OnService(access) => {
            json!(access).as_str().unwrap_or_default().to_owned()
        }
        RequiredPermission::WriteKind(_) if operation.method == http::Method::DELETE => "DELETE".to_owned(),
        RequiredPermission::WriteKind(_) => "CREATE or UPDATE".to_owned(),
    };
    Some(format!("an administrator, or a role with the access {access}"))
}

/// Makes an operation id such as `getTrafficAlarms`.
fn id(operation: &ApiOperation) -> String {
    let words = operation.path.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let (method, words) = (operation.method.as_str(), words.filter_map(|word| word.split_at_checked(1)));
    words.fold(method.to_lowercase(), |id, (first, rest)| id + &first.to_uppercase() + rest)
}

fn parameter(
    QueryParameter {
        name,
        kind,
        about,
        required,
    }: &QueryParameter,
) -> Value {
    if *kind == "object" {
        let schema = json!({"type": "object", "additionalProperties": {"type": "string"}});
        return json!({"name": name, "in": "query", "style": "deepObject", "explode": true, "description": about, "schema": schema});
    }
    json!({"name": name, "in": "query", "description": about, "required": required, "schema": {"type": kind}})
}
