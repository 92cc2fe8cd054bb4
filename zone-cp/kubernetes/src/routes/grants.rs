//! Whether an object may refer to one in another namespace. Source: <https://gateway-api.sigs.k8s.io/api-types/referencegrant/>.

use kube::{ResourceExt, api::DynamicObject};
use serde_json::Value;

use super::{GATEWAY_API, Named, Why};

/// An object of the Gateway API that refers to others.
#[derive(Clone, Copy)]
pub(crate) struct Referrer<'a> {
    pub(crate) kind: &'a str,
    pub(crate) namespace: &'a str,
    /// The ReferenceGrants of the cluster.
    pub(crate) grants: &'a [&'a DynamicObject],
}

impl<'a> Referrer<'a> {
    /// Returns the namespace of the referenced object. `usual_kind` is the default kind of the reference.
    ///
    /// # Errors
    /// No grant allows the reference.
    pub(crate) fn may_refer(&self, named: &'a Named, usual_kind: &str) -> Result<&'a str, Why> {
        let (namespace, kind) = (
            named.namespace.as_deref().unwrap_or(self.namespace),
            named.kind.as_deref().unwrap_or(usual_kind),
        );
        let is = |value: &Value, field: &str, wanted: &str| value[field].as_str().unwrap_or_default() == wanted;
        let any = |list: &Value, fits: &dyn Fn(&Value) -> bool| list.as_array().is_some_and(|list| list.iter().any(fits));
        let from = |from: &Value| is(from, "group", GATEWAY_API) && is(from, "kind", self.kind) && is(from, "namespace", self.namespace);
        let to = |to: &Value| {
            is(to, "group", named.group.as_deref().unwrap_or_default())
                && is(to, "kind", kind)
                && (is(to, "name", "") || is(to, "name", &named.name))
        };
        let there = self.grants.iter().filter(|grant| grant.namespace().as_deref() == Some(namespace));
        let mut specs = there.map(|grant| &grant.data["spec"]);
        if namespace == self.namespace || specs.any(|grant| any(&grant["from"], &from) && any(&grant["to"], &to)) {
            return Ok(namespace);
        }
        let (own_kind, own, name) = (self.kind, self.namespace, &named.name);
        Err(Why(
            "RefNotPermitted",
            format!("no ReferenceGrant in namespace {namespace} lets {own_kind}s of namespace {own} refer to {kind} {namespace}/{name}"),
        ))
    }
}
