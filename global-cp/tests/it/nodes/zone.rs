//! Runs a zone's store and its KDS client inside the test process.
use std::{path::Path, sync::Arc, time::Duration};

use serde_json::{Value, json};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_plane::ControlPlane;
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReplyFuture};
use ursa_runtime::{
    PropagationLog,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::{Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, WriteOp, WritePrecondition};
use ursa_store::{Store, StoreConfig, disk::RealDisk};
use ursa_sync::{ClientConfig, DeletionRegistry, KdsClient, KdsClientDependencies, SyncMetrics, client::ZoneTokenSource};

/// A fake that answers each query about a proxy. The response contains the query itself and the name that the proxy has in its zone.
struct Echo;

impl DiagnosticQueryHandler for Echo {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture {
        let answer = json!({"proxy": dataplane.name(), "question": question}).to_string();
        let answer: Result<bytes::Bytes, DiagnosticQueryError> = Ok(answer.into());
        Box::pin(std::future::ready(answer))
    }
}

pub struct FakeZone {
    pub store: Store,
    pub deletions: DeletionRegistry,
    plane: ControlPlane,
    tasks: TaskGroup,
}

impl FakeZone {
    /// Starts the zone `east` and connects it to these addresses.
    pub async fn connect(dir: &Path, addresses: Vec<String>, ca_pem: String) -> Self {
        let tasks = TaskGroup::new();
        let store = Store::open(StoreConfig::new(dir, 1), Arc::new(RealDisk), &tasks).await.unwrap();
        let plane = ControlPlane::new(ControlPlaneRole::Zone, store.clone(), ObservedStateStore::default());
        let config = ClientConfig {
            zone: "east".parse().unwrap(),
            instance_id: "east-1".to_owned(),
            version: "3.0.0".to_owned(),
            addresses,
            ca_pem: Some(ca_pem),
            token: ZoneTokenSource::None,
            display_config: r#"{"store":{"type":"raft"}}"#.to_owned(),
            keepalive: Duration::from_secs(20),
            compress: false,
        };
        let parts = KdsClientDependencies {
            source: plane.source(),
            sink: Arc::new(plane.clone()),
            stages: PropagationLog::new(16),
            metrics: SyncMetrics::default(),
        };
        let (client, _) = KdsClient::new(config, parts).unwrap();
        client.answer_questions(Arc::new(Echo));
        let deletions = client.deletions();
        tasks.spawn("kds-client", TaskExitPolicy::Ignore, move |cancel| client.run(cancel));
        Self {
            store,
            deletions,
            plane,
            tasks,
        }
    }

    pub fn has(&self, name: &str) -> bool {
        let key = ResourceKey::new(Kind::Mesh, "", name).unwrap();
        self.store.view().get(&key).is_some()
    }

    /// Stops the zone's control plane.
    pub async fn end(self) {
        self.tasks.shutdown(Duration::from_secs(10)).await;
    }

    /// Creates a policy in the zone.
    pub async fn make(&self, name: &str) {
        let spec = json!({"rules": [{"default": {"http": {"requestTimeout": "2s"}}}]});
        self.put(Kind::MeshTimeout, name, spec).await;
    }

    /// Creates a Dataplane in the zone.
    pub async fn make_proxy(&self, name: &str) {
        let spec = json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80}]}});
        self.put(Kind::Dataplane, name, spec).await;
    }

    async fn put(&self, kind: Kind, name: &str, spec: Value) {
        let labels = [("kuma.io/origin", "zone"), ("kuma.io/zone", "east"), ("kuma.io/mesh", "default")];
        let put = PutOp {
            key: ResourceKey::new(kind, "default", name).unwrap(),
            labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            spec,
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        };
        let set = Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp::now(), vec![WriteOp::Put(put)]);
        assert!(self.plane.propose_to_store(set).await.unwrap().rejected.is_none());
    }

    /// Meshes whose deletion is pending until the operator decides.
    pub fn held(&self) -> Vec<String> {
        let all = self.deletions.list();
        assert!(all.iter().all(|held| held.ends.is_none()), "time alone removes nothing: {all:?}");
        let keys = all.iter().flat_map(|held| held.keys.iter());
        keys.filter(|key| key.kind() == Kind::Mesh)
            .map(|key| key.name().to_owned())
            .collect()
    }
}
