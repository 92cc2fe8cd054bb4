//! The rollout steps of a script, and checks of what a zone may hold during a rollout.

use ursa_model::share;
use ursa_state::WriteOp;

use super::*;
use crate::testing::{labels_written_at, put_op};

/// Each rollout changes one policy of each of these kinds, which travel in different messages.
const KINDS: [Kind; 2] = [Kind::MeshTimeout, Kind::MeshRetry];
const NAME: &str = "rolled";
/// Label with the number of the rollout that wrote a policy.
const NUMBER: &str = "number";

/// The versions of one policy that a zone has. Each has the number of its rollout, and the share of proxies that it applies to.
type Forms = BTreeSet<(String, Option<String>)>;

fn spec(kind: Kind) -> Value {
    let conf = match kind {
        Kind::MeshTimeout => json!({"idleTimeout": "1s"}),
        _ => json!({"tcp": {"maxConnectAttempt": 2}}),
    };
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

/// The rollouts of a global control plane.
#[derive(Default)]
pub struct ScriptedRollouts {
    number: u32,
    /// The current wave of the rollout. Wave 1 covers zone west, wave 2 adds 10% of the proxies in zone east, and wave 3 covers all
    /// proxies. 0 means that no rollout is running.
    wave: u32,
    /// The number of the last rollout that succeeded.
    stored: Option<u32>,
}

impl ScriptedRollouts {
    /// Starts a rollout, begins its next wave, or commits it.
    pub fn advance(&mut self, global: &InMemoryResourceStores) {
        self.number += u32::from(self.wave == 0);
        if self.wave < 3 {
            self.wave += 1;
            global.ops(vec![self.resource("Running")]);
            return;
        }
        let puts = KINDS.map(|kind| put_op(key(kind, "default", NAME), self.labels(kind), spec(kind)));
        global.ops([self.resource("Succeeded")].into_iter().chain(puts).collect());
        (self.stored, self.wave) = (Some(self.number), 0);
    }

    pub fn abort(&mut self, global: &InMemoryResourceStores) {
        if self.wave > 0 {
            global.ops(vec![self.resource("Aborted")]);
            self.wave = 0;
        }
    }

    fn labels(&self, kind: Kind) -> Labels {
        let mut labels = labels_written_at(WritingControlPlane::Global, &key(kind, "default", NAME));
        labels.insert(NUMBER.into(), self.number.to_string());
        labels
    }

    fn resource(&self, phase: &str) -> WriteOp {
        let changes = KINDS.map(|kind| json!({"type": kind, "name": NAME, "labels": self.labels(kind), "spec": spec(kind)}));
        let waves = json!([{"zones": ["west"], "percent": 100}, {"zones": ["east"], "percent": 10}, {"percent": 100}]);
        let spec = json!({"changes": changes, "waves": waves, "bake": "1m", "minCalls": 1});
        let WriteOp::Put(mut put) = put_op(key(Kind::Rollout, "default", &format!("r{}", self.number)), Labels::new(), spec) else {
            unreachable!()
        };
        put.status = Some(json!({"phase": phase, "wave": self.wave}));
        WriteOp::Put(put)
    }

    /// Checks that zone east has the policies of the current wave. If east is a stock Kuma zone (`is_ours` is false), it keeps the old
    /// policies during a wave that covers only a percentage of the proxies.
    pub fn check_end(&self, east: &InMemoryResourceStores, is_ours: bool) {
        let form = |number: u32, share: Option<&str>| (number.to_string(), share.map(str::to_owned));
        let stored = |share| self.stored.map(|number| form(number, share));
        let wanted: Forms = match self.wave {
            3 => [form(self.number, None)].into(),
            2 if is_ours => stored(Some("out-10"))
                .into_iter()
                .chain([form(self.number, Some("in-10"))])
                .collect(),
            _ => stored(None).into_iter().collect(),
        };
        assert_eq!(forms(east), [wanted.clone(), wanted], "in wave {}", self.wave);
    }
}

/// Checks that the zone has either all changes of a rollout, or none.
pub fn check_whole(zone: &InMemoryResourceStores) {
    let [one, other] = forms(zone);
    assert_eq!(one, other, "the zone has half of a rollout");
}

fn forms(zone: &InMemoryResourceStores) -> [Forms; 2] {
    let catalog = zone.catalog();
    KINDS.map(|kind| {
        let mut forms = Forms::new();
        for policy in catalog.list(kind) {
            forms.insert((policy.labels[NUMBER].clone(), policy.label(share::LABEL).map(str::to_owned)));
        }
        forms
    })
}
