//! Reads request bodies that are not resources: small objects in which an unknown field is an error.

use std::collections::BTreeMap;

use axum::body::Body;
use serde_json::{Map, Value};
use ursa_model::Violations;

use crate::{body, call::Call, error::Error};

/// The fields of a request body. [`Fields::end`] reports all errors together. Unknown fields are errors too: if a token request's misspelt
/// restriction were ignored, the token would allow more than intended.
pub(super) struct Fields {
    left: Map<String, Value>,
    known: Vec<&'static str>,
    found: Violations,
}

impl Fields {
    pub(super) async fn read(call: &Call, body: Body) -> Result<Self, Error> {
        let format = body::format(&call.headers)?;
        let bytes = body::read(&call.headers, body, &call.api().limits).await?;
        let value = body::parse(format, bytes).await.map_err(Error::bad_request)?;
        let Value::Object(left) = value else {
            return Err(Error::bad_request("expected an object"));
        };
        Ok(Self {
            left,
            known: Vec::new(),
            found: Violations::default(),
        })
    }

    /// Removes and returns a field. kumactl sends null for flags that were not given.
    fn take(&mut self, field: &'static str) -> Option<Value> {
        self.known.push(field);
        self.left.remove(field).filter(|value| !value.is_null())
    }

    /// Takes a text field. It is empty if the field is absent.
    pub(super) fn text(&mut self, field: &'static str) -> String {
        match self.take(field) {
            None => String::new(),
            Some(Value::String(text)) => text,
            Some(_) => {
                self.found.add(field, "must be a text");
                String::new()
            }
        }
    }

    pub(super) fn number(&mut self, field: &'static str) -> Option<u32> {
        let number = self.take(field)?.as_u64().and_then(|number| u32::try_from(number).ok());
        if number.is_none() {
            self.found.add(field, "must be a whole number");
        }
        number
    }

    /// Takes a boolean field. It is false if the field is absent.
    pub(super) fn flag(&mut self, field: &'static str) -> bool {
        match self.take(field) {
            None => false,
            Some(Value::Bool(flag)) => flag,
            Some(_) => {
                self.found.add(field, "must be true or false");
                false
            }
        }
    }

    /// Takes a list of texts. It is empty if the field is absent.
    pub(super) fn texts(&mut self, field: &'static str) -> Vec<String> {
        let texts = self.take(field).map_or_else(|| Some(Vec::new()), list_of_texts);
        texts.unwrap_or_else(|| {
            self.found.add(field, "must be a list of texts");
            Vec::new()
        })
    }

    /// Takes a map of lists of texts. It is empty if the field is absent.
    pub(super) fn texts_by_key(&mut self, field: &'static str) -> BTreeMap<String, Vec<String>> {
        let by_key = match self.take(field) {
            None => Some(BTreeMap::new()),
            Some(Value::Object(map)) => map.into_iter().map(|(key, value)| Some((key, list_of_texts(value)?))).collect(),
            Some(_) => None,
        };
        by_key.unwrap_or_else(|| {
            self.found.add(field, "must be an object of lists of texts");
            BTreeMap::new()
        })
    }

    pub(super) fn end(mut self) -> Result<(), Error> {
        let known = self.known.join(", ");
        for field in self.left.keys() {
            self.found.add(field.as_str(), format!("is not known; the fields are {known}"));
        }
        if self.found.is_empty() {
            Ok(())
        } else {
            Err(Error::bad_request(self.found))
        }
    }
}

/// The texts of a list; `None` if it is something else.
fn list_of_texts(list: Value) -> Option<Vec<String>> {
    let Value::Array(items) = list else { return None };
    let text = |item: Value| match item {
        Value::String(text) => Some(text),
        _ => None,
    };
    items.into_iter().map(text).collect()
}
