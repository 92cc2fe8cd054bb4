//! The typed body of a request.
use std::marker::PhantomData;

use axum::body::Body;
use schemars::{JsonSchema, generate::SchemaSettings};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ursa_model::FieldViolations;

use super::call::RequestContext;
use crate::base::{Error, body};

/// A request body that is not read yet. The OpenAPI document takes the schema of the request from `T`.
pub struct TypedBody<T>(Body, PhantomData<fn() -> T>);

impl<T> TypedBody<T> {
    pub(super) fn new(body: Body) -> Self {
        Self(body, PhantomData)
    }

    /// Reads the body, within the limits on size and time.
    pub async fn bytes(self, call: &RequestContext) -> Result<Vec<u8>, Error> {
        body::read(&call.headers, self.0, &call.api().limits).await
    }
}

impl<T: DeserializeOwned + JsonSchema> TypedBody<T> {
    /// Reads a small object whose fields all have defaults, and reports all errors together. Unknown fields are errors too: if a token
    /// request's misspelt restriction were ignored, the token would allow more than intended.
    pub async fn fields(self, call: &RequestContext) -> Result<T, Error> {
        let format = body::format(&call.headers)?;
        let Value::Object(mut given) = body::parse(format, self.bytes(call).await?).await.map_err(Error::bad_request)? else {
            return Err(Error::bad_request("expected an object"));
        };
        // The schema for serializing lists all fields as required, in the order of their declaration.
        let schema = T::json_schema(&mut SchemaSettings::default().for_serialize().into_generator()).to_value();
        let known = Vec::from_iter(schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str));
        // kumactl sends null for flags that were not given.
        given.retain(|field, value| !value.is_null() || !known.contains(&field.as_str()));
        let is_wrong = |field: &&str| {
            given
                .get(*field)
                .is_some_and(|value| T::deserialize(json!({*field: value})).is_err())
        };
        let mut found = FieldViolations::default();
        for field in known.iter().copied().filter(is_wrong) {
            let expected = match schema["properties"][field]["type"].as_str() {
                Some("string") => "a text",
                Some("boolean") => "true or false",
                Some("array") => "a list of texts",
                Some("object") => "an object of lists of texts",
                _ => "a whole number",
            };
            found.add(field, format!("must be {expected}"));
        }
        for field in given.keys().filter(|field| !known.contains(&field.as_str())) {
            found.add(field.as_str(), format!("is not known; the fields are {}", known.join(", ")));
        }
        if !found.is_empty() {
            return Err(Error::bad_request(found));
        }
        T::deserialize(Value::Object(given)).map_err(Error::bad_request)
    }
}
