//! Serves `/held-removals`: resources that were missing from a peer's initial full sync and are not deleted yet. Administrators can list them, and confirm or
//! cancel the deletion.
//!
//! The node that gets the request asks all other nodes. The response lists the nodes that did not answer. A confirmation applies only to deletions that are
//! pending at that moment.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use tracing::info;
use ursa_api::deletions::{DeletionResult, PendingDeletionList, PendingDeletionsView};
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_proto::peer::{HeldAnswer, HeldRequest, observed_client::ObservedClient};
use ursa_rest::{ApiCaller, ApiRoute, Error, HandlerResult, RequestContext, ok, routes};
use ursa_runtime::lease::within;
use ursa_state::{Changeset, ControlPlaneRole, PutOp, RequestId, WriteOp, WritePrecondition};
use ursa_sync::{
    DeletionRegistry,
    deletions::{self, GLOBAL, KEEP, KEEP_LABEL, PendingDeletionInfo},
    receiver::DeletionHoldReason,
};

use crate::ControlPlane;

mod held;

/// Longest wait for the answer of another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of resource names that a response lists for each zone and kind.
const MAX_NAMES: usize = 100;
/// Maximum number of attempts to write the Zone label that cancels pending deletions. A concurrent write to the Zone causes a retry.
const RACES: usize = 5;
const ACCESS: &str = "pending deletions";

fn view(listed: PendingDeletionInfo, node: u64, kept: bool) -> PendingDeletionsView {
    let kept = kept || listed.kept;
    let name = |key: &ResourceKey| match key.mesh() {
        "" => key.name().to_owned(),
        mesh => format!("{mesh}/{}", key.name()),
    };
    PendingDeletionsView {
        peer: listed.peer.to_string(),
        kind: listed.kind.name().to_owned(),
        count: listed.keys.len(),
        names: listed.keys.iter().take(MAX_NAMES).map(name).collect(),
        titles: Vec::new(),
        since: listed.since.rfc3339(),
        waits_for: match listed.wait {
            DeletionHoldReason::Grace if !kept => "time",
            DeletionHoldReason::Grace | DeletionHoldReason::Operator | DeletionHoldReason::OtherHistory => "operator",
        }
        .to_owned(),
        ends: listed.ends.filter(|_| !kept).map(|ends| ends.rfc3339()),
        connected: listed.connected,
        kept,
        node,
    }
}

/// Shared state of the `/held-removals` handlers. Its field `deletions` is set when zone sync starts.
#[derive(Clone)]
pub(crate) struct PendingDeletions {
    plane: ControlPlane,
    node: u64,
    deletions: Arc<OnceLock<DeletionRegistry>>,
}

impl PendingDeletions {
    pub(crate) fn new(plane: ControlPlane, node: u64) -> Self {
        Self {
            plane,
            node,
            deletions: Arc::default(),
        }
    }

    /// Sets the source of the pending deletions. Call it when zone sync starts.
    pub(crate) fn set(&self, deletions: DeletionRegistry) {
        let _ = self.deletions.set(deletions);
    }

    /// Lists this node's pending deletions, after confirming those that the request names. Also returns how many were confirmed.
    pub(crate) fn answer(&self, request: &HeldRequest) -> Result<(Vec<PendingDeletionsView>, u64), tonic::Status> {
        let Some(deletions) = self.deletions.get() else {
            return Ok((Vec::new(), 0));
        };
        let kind = parse_kind(&request.confirm_kind).ok_or_else(|| tonic::Status::invalid_argument("no such kind"))?;
        let confirmed = match request.confirm_zone.as_str() {
            "" => 0,
            peer => deletions.confirm(peer, kind).unwrap_or(0),
        };
        let is_kept = |peer: &str| self.zone(peer).is_some_and(|zone| deletions::is_kept(&zone));
        let views = deletions.list().into_iter().map(|listed| {
            let kept = self.plane.role == ControlPlaneRole::Global && is_kept(&listed.peer);
            let stored = self.plane.store.view();
            let limit = if self.plane.role == ControlPlaneRole::Zone { MAX_NAMES } else { 0 };
            let titles = held::describe(&stored, std::slice::from_ref(&listed), limit)
                .iter()
                .map(|(item, _)| item.title())
                .collect();
            PendingDeletionsView {
                titles,
                ..view(listed, self.node, kept)
            }
        });
        Ok((views.collect(), confirmed as u64))
    }

    fn zone(&self, name: &str) -> Option<Arc<ursa_model::Resource>> {
        let key = ResourceKey::new(Kind::Zone, "", name).ok()?;
        self.plane.store.view().get(&key).cloned()
    }

    /// Lists the pending deletions of all nodes.
    pub(crate) async fn list(&self) -> Result<PendingDeletionList, Error> {
        let (items, _, unreachable_nodes) = self.all(HeldRequest::default()).await?;
        Ok(PendingDeletionList {
            total: items.len(),
            items,
            unreachable_nodes,
        })
    }

    /// The pending deletions of all nodes, and the nodes that did not answer.
    async fn all(&self, request: HeldRequest) -> Result<(Vec<PendingDeletionsView>, u64, Vec<u64>), Error> {
        let (mut items, mut confirmed) = self.answer(&request).map_err(|status| Error::bad_request(status.message()))?;
        // Ask the other nodes only on a global control plane. The nodes of a zone do not serve this RPC.
        let peers = self.plane.store.peers().filter(|_| self.plane.role == ControlPlaneRole::Global);
        let others = peers.map(|peers| peers.others().into_iter().map(|id| (id, peers.channel(id))).collect::<Vec<_>>());
        let calls = others.unwrap_or_default().into_iter().map(|(id, channel)| {
            let request = request.clone();
            async move {
                (
                    id,
                    within(REQUEST_TIMEOUT, ObservedClient::new(channel).held_removals(request)).await,
                )
            }
        });
        let mut missing = Vec::new();
        for (id, answer) in join_all(calls).await {
            let Ok(Ok(answer)) = answer else {
                missing.push(id);
                continue;
            };
            let HeldAnswer {
                held: views,
                confirmed: there,
            } = answer.into_inner();
            items.extend(
                views
                    .iter()
                    .filter_map(|bytes| serde_json::from_slice::<PendingDeletionsView>(bytes).ok()),
            );
            confirmed += there;
        }
        items.sort_by(|a, b| (&a.peer, &a.kind, a.node).cmp(&(&b.peer, &b.kind, b.node)));
        Ok((items, confirmed, missing))
    }

    /// Cancels the pending deletions for `peer` if `kept` is true, and clears that cancellation otherwise. The global control plane stores
    /// the flag as a label on the Zone, so it persists and all nodes see it. A zone keeps the flag only in memory.
    async fn set_kept(&self, peer: &str, kept: bool, caller: &ApiCaller) -> Result<(), Error> {
        if self.plane.role == ControlPlaneRole::Zone {
            if peer != GLOBAL {
                return Err(Error::not_found(
                    "A zone has pending deletions only for the global control plane, whose name here is \"global\"",
                ));
            }
            if let Some(deletions) = self.deletions.get() {
                deletions.keep(GLOBAL, kept);
            }
            return Ok(());
        }
        for _ in 0..RACES {
            let unavailable = || {
                Error::unavailable(&ursa_backend::StoreUnavailable {
                    reason: "the store has no quorum or did not answer in time",
                    leader: None,
                })
            };
            self.plane.store.read().await.map_err(|_| unavailable())?;
            let zone = self.zone(peer).ok_or_else(|| Error::not_found("Could not find the Zone"))?;
            if deletions::is_kept(&zone) == kept {
                return Ok(());
            }
            let mut labels = zone.labels.clone();
            match kept {
                true => labels.insert(KEEP_LABEL.to_owned(), KEEP.to_owned()),
                false => labels.remove(KEEP_LABEL),
            };
            let put = PutOp {
                key: zone.key.clone(),
                labels,
                spec: zone.spec.to_value(),
                status: None,
                owner: None,
                expect: WritePrecondition::Version(zone.version),
            };
            let mut set = Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp::now(), vec![WriteOp::Put(put)]);
            set.actor = caller.user.name.clone();
            let applied = self.plane.propose_to_store(set).await.map_err(|_| unavailable())?;
            if applied.rejected.is_none() {
                return Ok(());
            }
        }
        Err(Error::conflict("the Zone was changed concurrently too often"))
    }
}

/// Parses a kind filter. Returns `Some(None)` for an empty text, which means all kinds, and `None` for an unknown kind.
fn parse_kind(text: &str) -> Option<Option<Kind>> {
    match text {
        "" => Some(None),
        text => text.parse().ok().map(Some),
    }
}

pub(crate) fn routes(pending: &PendingDeletions) -> Vec<ApiRoute> {
    routes! { [tag: "Changes", lenient: true]
        /// Held removals: resources that a peer lacked when it reconnected, and that are not deleted yet
        GET "/held-removals" => (pending.clone(), list), Admin(ACCESS);
        /// Confirm a peer's held removals: delete the resources
        POST "/held-removals/{peer}/confirm" => (pending.clone(), confirm), Admin(ACCESS), query: [text("kind", "Only this kind")];
        /// Reject a peer's held removals: keep the resources
        POST "/held-removals/{peer}/keep" => (pending.clone(), keep), Admin(ACCESS);
    }
}

async fn list(pending: PendingDeletions, _: RequestContext) -> HandlerResult<PendingDeletionList> {
    ok(&pending.list().await?)
}

async fn confirm(pending: PendingDeletions, call: RequestContext) -> HandlerResult<DeletionResult> {
    let (peer, kind) = (call.param("peer"), call.query.first("kind"));
    if parse_kind(kind).is_none() {
        return Err(Error::bad_request(format_args!("there is no kind {kind:?}")));
    }
    let request = HeldRequest {
        confirm_zone: peer.to_owned(),
        confirm_kind: kind.to_owned(),
    };
    let (items, confirmed, missing) = pending.all(request).await?;
    info!(target: "audit", event = "held_removals_confirmed", user = %call.caller.user.name, peer_name = peer, kind, confirmed);
    if confirmed > 0 {
        if kind.is_empty() && pending.plane.role == ControlPlaneRole::Global {
            pending.set_kept(peer, false, &call.caller).await?;
        }
        return ok(&DeletionResult { confirmed, kept: false });
    }
    let of_peer: BTreeMap<bool, usize> = items
        .iter()
        .filter(|item| item.peer == peer && (kind.is_empty() || item.kind == kind))
        .map(|item| (item.connected, item.count))
        .collect();
    Err(match (of_peer.is_empty(), missing.is_empty()) {
        (_, false) => Error::conflict(format_args!(
            "nothing was confirmed, and nodes {missing:?} did not answer: the stream may end there; try again when they are back"
        )),
        (false, true) => Error::conflict(format_args!(
            "{peer:?} is not connected: pending deletions can be confirmed after it reconnects"
        )),
        (true, true) => Error::not_found("No removals are held for this peer and kind"),
    })
}

async fn keep(pending: PendingDeletions, call: RequestContext) -> HandlerResult<DeletionResult> {
    let peer = call.param("peer");
    pending.set_kept(peer, true, &call.caller).await?;
    info!(target: "audit", event = "held_removals_kept", user = %call.caller.user.name, peer_name = peer);
    ok(&DeletionResult { confirmed: 0, kept: true })
}
