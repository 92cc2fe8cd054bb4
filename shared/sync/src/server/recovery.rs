//! Stores the recovery kit of each zone, in two GlobalSecrets that the Zone owns. They are never synced, and only the zone itself gets them.
//! After a restore, it also takes back the ledger of revocations that the zones keep.

use bytes::Bytes;
use serde_json::{Value, json};
use tonic::{Request, Response, Status};
use ursa_backend::{CONTROL_PLANE, keys, revocations};
use ursa_model::{
    Kind, Labels, ResourceKey, ZoneName,
    kind::secret::Secret,
    labels::{self, KDS_SYNC, MANAGED_BY},
};
use ursa_proto::peer::{KitSaved, LedgerRead, LoadKit, RecoveryKit, TokenLedger, recovery_kits_server::RecoveryKits};
use ursa_runtime::error::ErrorChain;
use ursa_state::{ChangesetMode, PutOp, StoreView, WriteOp, WritePrecondition};

use super::{Inner, KdsServer, caller::Caller, down};
use crate::{MAX_KIT_BYTES, ports::ChangesetSinkError, storing};

/// Number of attempts to store a ledger's changes. Several zones hand theirs back at the same time.
const LEDGER_ATTEMPTS: usize = 3;

/// Returns the keys of the GlobalSecrets with a zone's server CA and with its resources.
fn secrets(zone: &ZoneName) -> Result<[ResourceKey; 2], Status> {
    let key = |part: &str| ResourceKey::new(Kind::GlobalSecret, "", &format!("{}{zone}.{part}", keys::RECOVERY_KIT_PREFIX));
    let both = key("ca").and_then(|ca| Ok([ca, key("resources")?]));
    both.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn put(zone: &ZoneName, key: ResourceKey, content: &[u8]) -> Option<WriteOp> {
    let given = [(KDS_SYNC, "disabled"), (MANAGED_BY, "zone-recovery")];
    let given: Labels = given.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    Some(WriteOp::Put(PutOp {
        labels: labels::computed(labels::WritingControlPlane::Global, Kind::GlobalSecret, "", key.name(), given, None),
        key,
        spec: serde_json::to_value(Secret::of(content)).ok()?,
        status: None,
        owner: ResourceKey::new(Kind::Zone, "", zone.as_str()).ok(),
        expect: WritePrecondition::Any,
    }))
}

/// Adds this control plane's copies of the zone's resources to a kit that had no room for them. Returns `None` for any other kit.
fn with_copies(kit: &RecoveryKit, zone: &ZoneName, view: &StoreView) -> Option<RecoveryKit> {
    let mut content = serde_json::from_slice::<Value>(&kit.resources)
        .ok()
        .filter(|content| content["isComplete"] == false)?;
    let (mut copies, mut changed_ms) = (Vec::new(), kit.changed_ms);
    for copy in view
        .iter()
        .filter(|copy| copy.origin() == Some(labels::ResourceOrigin::Zone) && copy.zone() == Some(zone.as_str()))
    {
        let (key, owner) = (
            copy.key.renamed(copy.display_name()).ok()?,
            ResourceKey::mesh_itself(copy.mesh()).ok(),
        );
        copies.push(json!({"key": key, "labels": copy.labels, "spec": copy.spec.to_value(), "status": copy.status, "owner": owner}));
        changed_ms = changed_ms.max(copy.modified.0);
    }
    content.as_object_mut()?.insert("copies".to_owned(), copies.into());
    Some(RecoveryKit {
        resources: content.to_string().into(),
        changed_ms,
        ..kit.clone()
    })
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
    async fn hand_back(&self, request: Request<TokenLedger>) -> Result<Response<LedgerRead>, Status> {
        let (parts, content) = (&self.inner.parts, request.into_inner().content);
        let (sink, cancel) = (parts.sink.as_ref(), parts.tasks.cancel_token());
        for _ in 0..LEDGER_ATTEMPTS {
            let catalog = parts.source.peek();
            let Some(ledger) = revocations::lost_ledger(&catalog, &content) else {
                return Ok(Response::new(LedgerRead {}));
            };
            let failed = |why: String| {
                tracing::error!(
                    why,
                    "the revocations after the backup cannot be stored: repeat them with `ursactl token`"
                );
                Status::failed_precondition("the ledger cannot be stored")
            };
            let ops = Box::pin(revocations::merge(&catalog, &ledger)).await;
            let mut set = storing::changeset(ops.map_err(|why| failed(ErrorChain(&why).to_string()))?, CONTROL_PLANE);
            set.mode = ChangesetMode::Atomic;
            match storing::propose(sink, &set, &cancel, None).await {
                Ok(applied) if applied.rejected.is_none() => {
                    tracing::info!(target: "audit", event = "revocations_restored", revision = applied.revision);
                    return Ok(Response::new(LedgerRead {}));
                }
                Ok(_) => storing::barrier(sink, &cancel).await?,
                Err(why @ ChangesetSinkError::Refused(_)) => return Err(failed(why.to_string())),
                Err(why) => return Err(storing::status(&why)),
            }
        }
        Err(Status::unavailable("others are changing the keys of tokens"))
    }

    async fn load(&self, request: Request<LoadKit>) -> Result<Response<RecoveryKit>, Status> {
        let (caller, kit) = self.inner.kit(&request).await?;
        if !kit.resources.is_empty() {
            tracing::info!(target: "audit", event = "recovery_kit_loaded", zone = %caller.zone, instance = caller.instance);
        }
        let completed = with_copies(&kit, &caller.zone, &self.inner.parts.source.peek().durable);
        Ok(Response::new(completed.unwrap_or(kit)))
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
            true => is_deleted.then(|| WriteOp::delete(key)),
            false => put(&caller.zone, key, &new),
        };
        let ops: Vec<WriteOp> = secrets(&caller.zone)?.into_iter().zip(parts).filter_map(op).collect();
        if !ops.is_empty() {
            down::ensure_zone(&self.inner, &caller).await?;
            let (sink, cancel) = (self.inner.parts.sink.as_ref(), self.inner.parts.tasks.cancel_token());
            let saved = storing::propose(sink, &storing::changeset(ops, caller.zone.as_str()), &cancel, None).await;
            saved.map_err(|error| storing::status(&error))?;
        }
        Ok(Response::new(KitSaved {}))
    }
}
