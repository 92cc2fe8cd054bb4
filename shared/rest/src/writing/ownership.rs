//! Rejects a manual write to a resource that a Kubernetes cluster owns, unless the request has `force=true`. This check only prevents
//! mistakes. Access control is done by roles.

use ursa_model::{
    Kind, Resource, ResourceOrigin,
    ownership::{CLUSTER, HEADER},
};
use ursa_state::WriteOp;

use crate::{base::Error, routing::RequestContext};

/// Returns the zone whose Kubernetes cluster owns this resource, if any. The resource is one that the global control plane stores.
pub(crate) fn owner(stored: &Resource) -> Option<&str> {
    stored.label(CLUSTER).filter(|_| stored.origin() == Some(ResourceOrigin::Global))
}

/// Protects resources that a Kubernetes cluster owns from other writers. Fails with 409 if an operation in `ops` changes such a resource
/// and the request lacks `force=true`. With `force=true`, returns a warning for each such change.
pub(crate) fn check(call: &RequestContext, ops: &[WriteOp]) -> Result<Vec<String>, Error> {
    // Skip writes of a Rollout, because the ownership of its resources was checked when the rollout started.
    if !call.api().site.is_global() || ops.first().is_some_and(|op| op.key().kind() == Kind::Rollout) {
        return Ok(Vec::new());
    }
    let writer = call.headers.get(HEADER).and_then(|value| value.to_str().ok());
    let mut warnings = Vec::new();
    for op in ops {
        let Some(stored) = call.catalog.get(op.key()) else { continue };
        let is_same = matches!(op, WriteOp::Put(put) if put.spec == stored.spec && put.labels == stored.labels);
        let Some(zone) = owner(stored).filter(|zone| !is_same && writer != Some(zone)) else {
            continue;
        };
        let owned = format!("the cluster of zone {zone} owns {}", stored.key);
        if !call.query.flag("force")? {
            return Err(Error::conflict(format_args!(
                "{owned}: change its object there. In an emergency, write it with --force (force=true at the API)"
            )));
        }
        warnings.push(format!("{owned}: your change holds until its object there changes"));
    }
    Ok(warnings)
}
