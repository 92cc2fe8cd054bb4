//! The schemas of resources, of their overviews, and of pages of both. They are made from the table of kinds.
use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};
use ursa_api::lists::ListPage;
use ursa_diagnosis::health::HealthStatus;
use ursa_model::Kind;

use crate::base::{Envelope, Sni, insight_of};
use crate::routing::served_kinds;

pub(super) fn reference(schema: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{schema}")})
}

/// Returns the schemas `KIND` and `KINDPage`. A kind with an insight also has `KINDOverview` and `KINDOverviewPage`.
pub(super) fn of_kinds(generator: &mut SchemaGenerator) -> Map<String, Value> {
    let (mut all, mut page) = (Map::new(), ListPage::<Value>::json_schema(generator).to_value());
    page["properties"]["total"]["format"] = json!("int64");
    let mut add = |name: &str, resource: Value| {
        page["properties"]["items"]["items"] = reference(name);
        all.extend([(name.to_owned(), resource), (format!("{name}Page"), page.clone())]);
    };
    for kind in served_kinds() {
        let mut resource = of_kind(kind);
        if kind.descriptor().destination {
            resource["properties"]["snis"] = json!({"type": "array", "items": generator.subschema_for::<Sni>(), "readOnly": true});
        }
        if crate::warnings::are_shown_for(kind) && !kind.descriptor().has_status {
            resource["properties"]["status"] = json!({"type": "object", "description": "Warnings, as `conditions`.", "readOnly": true});
        }
        add(kind.name(), resource);
        if let Some((insight, name, spec_field, insight_field)) = insight_of(kind) {
            let mut overview = identity(kind);
            overview["properties"][spec_field] = kind.schema();
            overview["properties"][insight_field] = insight.schema();
            overview["properties"]["health"] = generator.subschema_for::<HealthStatus>().to_value();
            add(name, overview);
        }
    }
    all
}

fn of_kind(kind: Kind) -> Value {
    let mut schema = kind.resource_schema();
    schema["properties"]["kri"] = json!({"type": "string", "description": "The resource's identifier in all zones.", "readOnly": true});
    schema
}

/// Returns a schema with only those fields of a kind that identify a resource.
fn identity(kind: Kind) -> Value {
    let mut fields = of_kind(kind)["properties"].as_object().cloned().unwrap_or_default();
    fields.retain(|name, _| ["mesh", "name", "labels", "kri", "creationTime", "modificationTime"].contains(&name.as_str()));
    fields.insert("type".to_owned(), json!({"type": "string"}));
    json!({"type": "object", "required": ["type", "name"], "properties": fields})
}

impl JsonSchema for Envelope<'_> {
    fn schema_name() -> Cow<'static, str> {
        "Resource".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A resource of any kind. The schema that `type` names has its other fields.",
            "type": "object", "required": ["type", "name"], "properties": identity(Kind::Secret)["properties"],
            "additionalProperties": true,
        })
    }
}
