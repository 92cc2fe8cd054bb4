//! Plans: the effect that a change would have on the proxies of each zone. A write can pass the plan's hash to require exactly this effect.
//!
//! The hash covers the resources before and after the change, and the configuration differences in each zone. It is checked just before the
//! write. If the resources change after that check, the store's preconditions reject the write. A change in a zone after that check is not
//! detected.

use serde_json::json;
use sha2::{Digest, Sha256};
use ursa_api::writes::ChangePlan;
use ursa_model::{
    Kind,
    kind::access_role::{AccessVerb, RequestedAction},
};
use ursa_questions::{
    question::{self, PlannedResource},
    survey::{ZoneChangePlan, ZoneReplies},
};
use ursa_state::ResourceChange;

use crate::{base::Error, routing::RequestContext};

/// Length in bytes of the hash that users see.
const HASH_BYTES: usize = 6;

/// Computes the effect of `changes` on the proxies, by asking the zones. The caller needs permission to view the configuration of
/// proxies.
pub(crate) async fn of(call: &RequestContext, changes: &[ResourceChange]) -> Result<ChangePlan, Error> {
    for change in changes {
        let view = RequestedAction::Resource {
            access: AccessVerb::ViewConfigDump,
            kind: Kind::Dataplane,
            mesh: change.key.mesh(),
            name: "",
            specs: &[],
        };
        call.require(&[view], "the configuration of proxies, which a plan shows")?;
    }
    let planned = |change: &ResourceChange| PlannedResource {
        key: change.key.clone(),
        labels: change.after.as_ref().map(|after| after.labels.clone()).unwrap_or_default(),
        spec: change.after.as_ref().map(|after| after.spec.to_value()),
    };
    let planned: Vec<PlannedResource> = changes.iter().map(planned).collect();
    // Do not hash the content of secrets, for two reasons. A new mesh gets different random keys each time it is planned. Also, users
    // could use the hash to verify a guess of a secret.
    let content = |change: &PlannedResource| {
        json!([
            change.key,
            change.labels,
            change.spec.as_ref().filter(|_| !change.key.kind().descriptor().admin_only)
        ])
    };
    let revisions: Vec<_> = changes
        .iter()
        .map(|change| change.before.as_ref().map(|before| before.mod_revision))
        .collect();
    let resources = json!([planned.iter().map(content).collect::<Vec<_>>(), revisions]);
    let survey: ZoneReplies<ZoneChangePlan> = call.survey(question::ChangePlanQuery { changes: planned }).await;
    let digests: Vec<_> = survey.zones.iter().map(|zone| (&zone.zone, &zone.digest)).collect();
    let missing: Vec<_> = survey.missing.iter().map(|missing| &missing.zone).collect();
    let hash = Sha256::digest(json!([resources, digests, missing]).to_string());
    let hash = hash.iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    Ok(ChangePlan { hash, survey })
}

/// Computes the plan again, and compares its hash with `wanted`. Returns `None` if they are equal, and otherwise the message with which
/// to reject the write.
pub(crate) async fn differs(call: &RequestContext, changes: &[ResourceChange], wanted: &str) -> Result<Option<String>, Error> {
    let now = of(call, changes).await?;
    Ok((!now.hash.eq_ignore_ascii_case(wanted.trim())).then(|| {
        "the plan is out of date: the files, the stored resources or the proxies of a zone have changed. Nothing was changed. \
         Make a new plan with `ursactl apply --plan`"
            .to_owned()
    }))
}
