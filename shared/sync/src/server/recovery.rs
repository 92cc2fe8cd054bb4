//! Stores the recovery kit of each zone, in two GlobalSecrets that the Zone owns. They are never synced, and only the zone itself gets them.

use bytes::Bytes;
use tonic::{Request, Response, Status};
use ursa_backend::keys;
use ursa_model::{
    Kind, Labels, ResourceKey, ZoneName,
    kind::secret::Secret,
    labels::{self, KDS_SYNC, MANAGED_BY},
};
use ursa_proto::peer::{KitSaved, LoadKit, RecoveryKit, recovery_kits_server::RecoveryKits};
use ursa_state::{Expect, Op, Put};

use super::{Inner, KdsServer, caller::Caller, down};
use crate::{MAX_KIT_BYTES, storing};

/// Returns the keys of the GlobalSecrets with a zone's server CA and with its resources.
fn secrets(zone: &ZoneName) -> Result<[ResourceKey; 2], Status> {
    let key = |part: &str| ResourceKey::new(Kind::GlobalSecret, "", &format!("{}{zone}.{part}", keys::RECOVERY_KIT_PREFIX));
    let both = key("ca").and_then(|ca| Ok([ca, key("resources")?]));
    both.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn put(zone: &ZoneName, key: ResourceKey, content: &[u8]) -> Option<Op> {
    let given = [(KDS_SYNC, "disabled"), (MANAGED_BY, "zone-recovery")];
    let given: Labels = given.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    Some(Op::Put(Put {
        labels: labels::computed(labels::Site::Global, Kind::GlobalSecret, "", key.name(), given, None),
        key,
        spec: serde_json::to_value(Secret::of(content)).ok()?,
        status: None,
        owner: ResourceKey::new(Kind::Zone, "", zone.as_str()).ok(),
        expect: Expect::Any,
    }))
}

impl Inner {
    /// Authenticates the zone, and returns its kit as of now.
    async fn kit<T>(&self, request: &Request<T>) -> Result<(Caller, RecoveryKit), Status> {
        let caller = self.caller(request)?;
        let _admission = self.admit(&caller)?;
        if caller.token.is_none() {
            return Err(Status::unimplemented("only a zone with a token has a recovery kit"));
        }
        storing::barrier(self.parts.sink.as_ref(), &self.parts.tasks.cancel_token()).await?;
        let catalog = self.parts.source.peek();
        let content = |key: ResourceKey| Bytes::from(catalog.get(&key).map(|secret| keys::content(secret)).unwrap_or_default());
        let [server_ca, resources] = secrets(&caller.zone)?;
        let kit = RecoveryKit {
            changed_ms: catalog.get(&resources).map_or(0, |secret| secret.modified.0),
            server_ca: content(server_ca),
            resources: content(resources),
        };
        Ok((caller, kit))
    }
}

#[tonic::async_trait]
impl RecoveryKits for KdsServer {
    async fn load(&self, request: Request<LoadKit>) -> Result<Response<RecoveryKit>, Status> {
        let (caller, kit) = self.inner.kit(&request).await?;
        if !kit.resources.is_empty() {
            tracing::info!(target: "audit", event = "recovery_kit_loaded", zone = %caller.zone, instance = caller.instance);
        }
        Ok(Response::new(kit))
    }

    async fn save(&self, request: Request<RecoveryKit>) -> Result<Response<KitSaved>, Status> {
        let (caller, stored) = self.inner.kit(&request).await?;
        let kit = request.into_inner();
        if kit.server_ca.len().max(kit.resources.len()) > MAX_KIT_BYTES {
            return Err(Status::invalid_argument(format!(
                "a part of the kit has more than {MAX_KIT_BYTES} bytes"
            )));
        }
        let is_deleted = kit == RecoveryKit::default();
        let parts = [(kit.server_ca, stored.server_ca), (kit.resources, stored.resources)];
        let op = |(key, (new, stored)): (ResourceKey, (Bytes, Bytes))| match new.is_empty() {
            _ if new == stored => None,
            true => is_deleted.then(|| Op::delete(key)),
            false => put(&caller.zone, key, &new),
        };
        let ops: Vec<Op> = secrets(&caller.zone)?.into_iter().zip(parts).filter_map(op).collect();
        if !ops.is_empty() {
            down::ensure_zone(&self.inner, &caller).await?;
            let (sink, cancel) = (self.inner.parts.sink.as_ref(), self.inner.parts.tasks.cancel_token());
            let saved = storing::propose(sink, &storing::changeset(ops, caller.zone.as_str()), &cancel, None).await;
            saved.map_err(|error| storing::status(&error))?;
        }
        Ok(Response::new(KitSaved {}))
    }
}
