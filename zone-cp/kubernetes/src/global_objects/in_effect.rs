//! Keeps a global object from becoming ready until the proxies that it affects run it.
//!
//! The object's status records the answer. So each revision is asked about only until it is in effect, and a proxy that later falls behind
//! for another reason does not make old objects unready.

use std::collections::{BTreeMap, btree_map::Entry};

use ursa_api::{in_effect::PropagationStatus, owned::OwnedResources};
use ursa_model::ResourceKey;

use super::api::{Failure, GlobalConnection};
use crate::progress::{Confirmation, Progress, Submission};

/// The answers about proxies that one pass has got, by revision. `None` if the global control plane is too old to know.
#[derive(Default)]
pub(super) struct Answers(BTreeMap<u64, Option<PropagationStatus>>);

impl Answers {
    /// Adds what the proxies run to the status of an object that the connected zones have stored. `before` is the object's last status.
    pub(super) async fn complete(
        &mut self,
        connection: &mut GlobalConnection<'_>,
        (global, key): (&OwnedResources, &ResourceKey),
        before: Submission,
        (progress, submission): &mut (Progress, Submission),
    ) -> Result<(), Failure> {
        let Progress::Ready { message, missing_in, .. } = progress else {
            return Ok(());
        };
        let Some(stored) = global.resources.iter().find(|stored| stored.key == *key) else {
            return Ok(());
        };
        let (revision, missing_zones) = (stored.revision, missing_in.as_ref().map_or(0, Vec::len));
        let known = before
            .in_effect
            .filter(|known| (known.revision, known.missing_zones) == (revision, missing_zones));
        let sentence = match known {
            Some(known) => Ok(known.message),
            None => verdict(match self.0.entry(revision) {
                Entry::Occupied(answer) => answer.into_mut().as_ref(),
                Entry::Vacant(place) => place.insert(connection.in_effect(revision, &global.history).await?).as_ref(),
            }),
        };
        match sentence {
            Ok(sentence) => {
                *message = format!("{message}. {sentence}");
                submission.in_effect = Some(Confirmation {
                    revision,
                    missing_zones,
                    message: sentence,
                });
            }
            Err(unready) => *progress = unready,
        }
        Ok(())
    }
}

/// Returns the sentence for a ready object, or the status of an object that some proxy does not run.
fn verdict(answer: Option<&PropagationStatus>) -> Result<String, Progress> {
    let Some(answer) = answer else {
        return Ok("What the proxies run is not known: the global control plane does not report it".to_owned());
    };
    Progress::of_proxies(answer)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of(answer: Value) -> Result<String, Progress> {
        verdict(Some(&serde_json::from_value(answer).unwrap()))
    }

    #[test]
    fn object_is_ready_when_the_affected_proxies_run_it() {
        let done = json!({"inEffect": true, "affected": 41, "running": 41});
        assert_eq!(of(done), Ok("In effect at 41 of 41 proxies".to_owned()));
        let lagging = |cause| {
            let lagging = json!([{"name": "web-1", "cause": cause, "message": "why"}]);
            of(json!({"affected": 2, "running": 1, "zones": [{"zone": "east", "lagging": lagging}]}))
        };
        let message = "In effect at 1 of 2 proxies; web-1 in east does not run the change: why".to_owned();
        assert_eq!(
            lagging("noAnswer"),
            Err(Progress::Reconciling("WaitingForProxies", message.clone()))
        );
        assert_eq!(lagging("refused"), Err(Progress::Stalled("ProxiesRefuse", message)));
        let older = of(json!({"affected": 2, "running": 2, "unknown": [{"zone": "west", "reason": "it is older"}]}));
        assert!(older.unwrap().ends_with("zone west run is not known: it is older"));
        assert!(verdict(None).unwrap().contains("not known"));
    }
}
