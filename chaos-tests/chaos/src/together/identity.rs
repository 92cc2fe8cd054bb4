//! The step in which an instance has no certificate.
use serde_json::json;
use ursa_harness::clouds::proxies::resource;

use super::Tester;
use super::judges::TrafficGuarantee;
use super::model::ModelPolicyKey;
use super::policies::{pick, random_change};
use super::topology::{EAST, ModelPort, NAME, SERVERS};

impl Tester {
    /// Selects an instance by a MeshIdentity that issues nothing. It wins over the mesh's identity, because its selector has a label.
    pub(super) async fn lose_identity(&mut self) -> anyhow::Result<()> {
        let (server, port) = (pick(&mut self.rng, &SERVERS[..2]), pick(&mut self.rng, &ModelPort::ALL));
        let own = |kind, spec| {
            let (owner, name) = (EAST, "uncertified".to_owned());
            let policy = resource(kind, &name, spec);
            (ModelPolicyKey { owner, kind, name }, Some(policy))
        };
        let identity = own(
            "MeshIdentity",
            json!({"selector": {"dataplane": {"matchLabels": {NAME: server.name}}}}),
        );
        let target = json!({"kind": "Dataplane", "labels": {NAME: server.name}, "sectionName": port.name()});
        let permissive = own(
            "MeshTLS",
            json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]}),
        );
        let random = random_change(&mut self.rng, &self.model, &[EAST]);
        let end = (identity.0.clone(), None);
        for (key, policy) in [identity, permissive, random, end] {
            let watch = self.watch(|_| true).await;
            anyhow::ensure!(
                self.send(&key, policy.clone(), "").await?,
                "the model cannot follow a write that has failed"
            );
            match key.kind {
                "MeshIdentity" => self.model.uncertified = policy.map(|_| server),
                _ => self.model.store(&[(key, policy)].into()),
            }
            self.judge(watch, TrafficGuarantee::Nothing).await?;
        }
        Ok(())
    }
}
