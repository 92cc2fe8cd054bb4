//! A resource together with its typed spec, parsed once and shared.

use std::sync::Arc;

use ursa_model::{Kri, Resource, ResourceSpec};

/// A resource with its typed spec.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedResource<T> {
    pub resource: Arc<Resource>,
    pub spec: T,
}

impl<T: ResourceSpec> ParsedResource<T> {
    /// Parses the resource's spec. Fails if the stored spec does not match the kind's schema.
    pub fn parse(resource: Arc<Resource>) -> Result<Self, serde_json::Error> {
        let spec = resource.spec()?;
        Ok(Self { resource, spec })
    }
}

impl<T> ParsedResource<T> {
    /// Returns the resource's KRI, without a section. Returns an empty KRI if the kind has no KRIs.
    pub fn kri(&self) -> Kri {
        Kri::of(&self.resource).unwrap_or_default()
    }
}
