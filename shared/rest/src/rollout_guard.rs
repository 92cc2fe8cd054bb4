//! Who may steer a rollout, and which writes it keeps away from its resources.

use ursa_model::{Resource, Timestamp, kind::rollout::Rollout};
use ursa_rollout::{Active, Step, start};
use ursa_state::Op;

use crate::{call::Call, error::Error};

/// Refuses a caller who may not make all changes of a rollout.
pub(crate) fn require_all(call: &Call, stored: &Resource) -> Result<(), Error> {
    if call.api().read_only {
        return Err(Error::read_only("this control plane takes no writes by its API"));
    }
    let spec: Rollout = stored.spec().unwrap_or_default();
    for change in &spec.changes {
        if let Some(key) = change.key(stored.mesh()) {
            call.require_change(&key, change.spec.as_ref())?;
        }
    }
    Ok(())
}

/// Keeps other writes away from the resources of active rollouts. With `force=true`, adds the ops that abort these rollouts.
pub(crate) fn guard(call: &Call, ops: &mut Vec<Op>) -> Result<(), Error> {
    let mut aborts = Vec::new();
    for rollout in Active::all(&call.catalog.durable) {
        let is_own_step = ops.first().is_some_and(|op| *op.key() == rollout.resource.key);
        let hit = ops
            .iter()
            .find(|op| rollout.changes(op.key()) && !start::changes_nothing(op, &call.catalog));
        let Some(key) = hit.map(Op::key).filter(|_| !is_own_step) else {
            continue;
        };
        if !call.query.flag("force")? {
            let why = rollout.in_the_way_of(key);
            return Err(Error::conflict(format_args!(
                "{why}. With --force (force=true at the API) this write aborts it"
            )));
        }
        require_all(call, &rollout.resource)?;
        aborts.extend(rollout.ops(
            &Step::Abort(format!("{key} was changed with force")),
            &call.catalog,
            Timestamp::now(),
        ));
    }
    ops.extend(aborts);
    Ok(())
}
