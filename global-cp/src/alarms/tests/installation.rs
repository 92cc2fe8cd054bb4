//! The state of a small installation, from which the real checks make their findings.

use serde_json::{Value, json};
use ursa_diagnosis::{
    IncidentEvidence,
    check::{
        self, ZoneChecks,
        plane::{self, SelfCheckInput},
    },
};
use ursa_model::{Kind, KindScope, ResourceKey, Timestamp, labels};
use ursa_questions::survey::ZoneReplies;
use ursa_state::{
    Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, ResourceCatalog, StoreCommand, StoreState, WriteOp,
    WritePrecondition, observed,
};

use crate::alarms::problems::Observation;

const EARLIER: &str = "2020-01-01T00:00:00Z";

/// A healthy global control plane, and its zone `east` with the services `web` and `pay`.
pub(super) struct Installation {
    state: StoreState,
    observed: ObservedStateStore,
    pub(super) evidence: IncidentEvidence,
    pub(super) global: SelfCheckInput,
    pub(super) zone: SelfCheckInput,
}

fn catalog(state: &StoreState, observed: &ObservedStateStore) -> ResourceCatalog {
    ResourceCatalog {
        role: ControlPlaneRole::Global,
        durable: state.view().clone(),
        observed: observed.view(),
    }
}

impl Installation {
    pub(super) fn new() -> Self {
        let (state, observed) = (StoreState::default(), ObservedStateStore::default());
        let mut new = Self {
            evidence: IncidentEvidence::new(catalog(&state, &observed), None, None, Timestamp::now()),
            state,
            observed,
            global: SelfCheckInput::default(),
            zone: SelfCheckInput::default(),
        };
        new.put(Kind::Mesh, "default", &[], json!({}));
        new.put(Kind::Zone, "east", &[], json!({}));
        new.put(
            Kind::ZoneInsight,
            "east",
            &[],
            json!({"subscriptions": [{"connectTime": EARLIER}], "ursaClosedGuards": true, "ursaRequestRules": true}),
        );
        let provider = json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}});
        new.put(
            Kind::MeshIdentity,
            "identity",
            &[],
            json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider}),
        );
        new.put(Kind::MeshTrust, "east", &[], json!({"trustDomain": "default.east.mesh.local"}));
        for name in ["web", "pay"] {
            new.proxy(name, &[]);
            let spec = json!({
                "state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: name}}},
                "ports": [{"port": 80, "targetPort": 80, "appProtocol": "grpc"}],
                "identities": [{"type": "SpiffeID", "value": format!("spiffe://default.east.mesh.local/workload/{name}")}],
            });
            new.put(
                Kind::MeshService,
                name,
                &[(labels::ZONE, "east"), (labels::ORIGIN, "zone"), (labels::DISPLAY_NAME, name)],
                spec,
            );
        }
        new
    }

    /// Stores a resource. A field `status` of `spec` becomes its status.
    pub(super) fn put(&mut self, kind: Kind, name: &str, labels: &[(&str, &str)], mut spec: Value) {
        let key = ResourceKey::new(
            kind,
            if kind.descriptor().scope == KindScope::Mesh {
                "default"
            } else {
                ""
            },
            name,
        )
        .unwrap();
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let (status, now) = (spec.as_object_mut().unwrap().remove("status"), self.evidence.now);
        if [Kind::Dataplane, Kind::DataplaneInsight, Kind::ZoneInsight].contains(&kind) {
            self.observed.apply(
                now,
                [observed::ObservedStateChange::Put {
                    key,
                    labels,
                    spec: spec.into(),
                    status: None,
                    owner: None,
                }],
            );
        } else {
            let (index, put) = (
                self.state.applied_index() + 1,
                PutOp {
                    key,
                    labels,
                    spec,
                    status,
                    owner: None,
                    expect: WritePrecondition::Any,
                },
            );
            let set = Changeset::atomic(RequestId(index.into()), now, vec![WriteOp::Put(put)]);
            assert!(self.state.apply(index, &StoreCommand::Change(set)).rejected.is_none());
        }
        self.evidence.catalog = catalog(&self.state, &self.observed);
    }

    /// Connects the only proxy of a workload.
    pub(super) fn proxy(&mut self, name: &str, more: &[(&str, &str)]) {
        let own = [
            (labels::ZONE, "east"),
            (labels::ORIGIN, "zone"),
            ("kuma.io/env", "universal"),
            (labels::WORKLOAD, name),
        ];
        let networking = json!({"address": "192.0.2.1", "inbound": [{"port": 80, "protocol": "grpc"}]});
        self.put(Kind::Dataplane, name, &[&own[..], more].concat(), json!({"networking": networking}));
        self.insight(name, "mTLS", json!({"issuedBackend": "kri_mid_default___identity_"}));
    }

    /// Replaces a proxy's insight by that of a connected proxy with this field.
    pub(super) fn insight(&mut self, proxy: &str, field: &str, value: Value) {
        let mut insight = json!({"subscriptions": [{"connectTime": EARLIER}]});
        insight[field] = value;
        self.put(Kind::DataplaneInsight, proxy, &[], insight);
    }

    pub(super) fn disconnect(&mut self, proxy: &str) {
        self.insight(proxy, "subscriptions", json!([{"connectTime": EARLIER, "disconnectTime": EARLIER}]));
    }

    /// Runs the checks of the zone and of the global control plane.
    pub(super) fn observe(&self) -> Observation {
        let in_zone = IncidentEvidence {
            here: Some("east".to_owned()),
            ..self.evidence.clone()
        };
        let zones = vec![ZoneChecks {
            zone: "east".to_owned(),
            of_mesh: check::of(&in_zone).checks,
            own: plane::of(&self.zone, in_zone.now),
            held: None,
            production: Vec::new(),
        }];
        Observation::of(
            &self.evidence,
            &self.global,
            &ZoneReplies {
                zones,
                missing: Vec::new(),
            },
            Default::default(),
        )
    }
}
