//! Checks whether an object may refer to one in another namespace. Source: <https://gateway-api.sigs.k8s.io/api-types/referencegrant/>.

use std::collections::BTreeMap;

use kube::{ResourceExt, api::DynamicObject};

use super::ConditionFailure;
use crate::gateway_api::{GATEWAY_API, GrantSpec, Part, Reference};

/// The ReferenceGrants of the cluster by namespace, each with its name.
#[derive(Default)]
pub(crate) struct Grants(BTreeMap<String, Vec<(String, Part<GrantSpec>)>>);

impl<'a> FromIterator<&'a DynamicObject> for Grants {
    fn from_iter<I: IntoIterator<Item = &'a DynamicObject>>(objects: I) -> Self {
        let mut all = Self::default();
        for grant in objects {
            let of_namespace = all.0.entry(grant.namespace().unwrap_or_default()).or_default();
            of_namespace.push((grant.name_any(), grant.data["spec"].clone().into()));
        }
        all
    }
}

/// An object of the Gateway API that refers to others.
#[derive(Clone, Copy)]
pub(crate) struct Referrer<'a> {
    pub(crate) kind: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) grants: &'a Grants,
}

impl<'a> Referrer<'a> {
    /// Checks that this object may use the reference `named`, and returns the namespace of the referenced object. `usual_kind` is used if
    /// the reference names no kind.
    ///
    /// # Errors
    /// No grant allows the reference.
    pub(crate) fn may_refer(&self, named: &'a Reference, usual_kind: &str) -> Result<&'a str, ConditionFailure> {
        let (namespace, kind) = (
            named.namespace.as_deref().unwrap_or(self.namespace),
            named.kind.as_deref().unwrap_or(usual_kind),
        );
        let group = named.group.as_deref().unwrap_or_default();
        let from = |from: &Reference| from.is(GATEWAY_API, self.kind) && from.namespace.as_deref() == Some(self.namespace);
        let to = |to: &Reference| to.is(group, kind) && (to.name.is_empty() || to.name == named.name);
        let there = || self.grants.0.get(namespace).into_iter().flatten();
        let mut specs = there().filter_map(|(_, spec)| spec.read.as_ref().ok());
        if namespace == self.namespace || specs.any(|grant| grant.from.iter().any(from) && grant.to.iter().any(to)) {
            return Ok(namespace);
        }
        let (own_kind, own, name) = (self.kind, self.namespace, &named.name);
        let refusal =
            format!("no ReferenceGrant in namespace {namespace} lets {own_kind}s of namespace {own} refer to {kind} {namespace}/{name}");
        // Mention an unreadable ReferenceGrant in the message, because a grant has no status of its own.
        let unreadable = there().find_map(|(grant, spec)| {
            let why = spec.read.as_ref().err()?;
            Some(format!("; ReferenceGrant {grant} cannot be read: {why}"))
        });
        Err(ConditionFailure("RefNotPermitted", refusal + &unreadable.unwrap_or_default()))
    }
}
