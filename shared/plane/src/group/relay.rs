//! Receives a node's observed state through a third node while the direct link is down, so that its zones do not appear offline.
//!
//! A node relays only state that it received directly, which prevents loops. It sends full copies, at most once a second, and only while the link is down. The
//! receiver applies them like those of a direct stream. Claims are not relayed, so two nodes without a direct link do not end each other's zone streams.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tonic::{Status, Streaming, transport::Channel};
use tracing::info;
use ursa_model::Timestamp;
use ursa_proto::peer::{Alive, FollowRequest, Frame, Hello, frame::Body, observed_client::ObservedClient};
use ursa_runtime::{
    CancellationToken, heartbeat,
    lease::{Deadline, within},
};
use ursa_state::observed::{ObservedReplicaOwner, ReplicaPosition, ReplicaUpdate};

use super::{
    ALIVE, GRACE, ObservedStateReplicator, SILENCE, node_status,
    serve::{history_bytes, same_history},
    wire::{self, Assembler, MAX_FRAME_BYTES, Message, Readable},
};

/// Relays the observed state of node `of` to a peer. The stream ends when node `of` or the peer disconnects, or this node shuts down.
/// Returns why the stream ended.
pub(super) async fn stream_state(
    group: &ObservedStateReplicator,
    of: u64,
    readable: &Readable,
    tx: &mpsc::Sender<Result<Frame, Status>>,
    cancel: &CancellationToken,
) -> &'static str {
    let Some(instance) = group.hears(of) else {
        return "this node is not connected to it either";
    };
    let hello = Hello {
        instance: instance.clone(),
        history: history_bytes(group.history()),
        timing: None,
    };
    let mut frames = vec![wire::frame(Body::Hello(hello))];
    let mut sent: BTreeMap<Arc<str>, ReplicaPosition> = BTreeMap::new();
    let mut ticker = heartbeat::every(ALIVE, cancel);
    loop {
        if group.hears(of).as_ref() != Some(&instance) {
            return "this node is no longer connected to it";
        }
        let view = group.inner.observed.view();
        let held = view.copies().filter(|(zone, copy)| {
            copy.holder == ObservedReplicaOwner::Node(of) && copy.at.fence.node == of && sent.get(*zone) != Some(&copy.at)
        });
        let news: Vec<(Arc<str>, ReplicaPosition)> = held.map(|(zone, copy)| (zone.into(), copy.at)).collect();
        let now = Timestamp::now();
        let updates = news.iter().map(|(zone, at)| ReplicaUpdate::Full {
            zone: zone.clone(),
            at: *at,
            held: true,
            as_of: now,
            resources: view.of_zone(zone).cloned().collect(),
        });
        let updates: Vec<ReplicaUpdate> = updates.map(|update| readable.only(update)).collect();
        sent.extend(news);
        drop(view);
        let status = group
            .peers()
            .get(&of)
            .and_then(|peer| peer.status.as_ref().map(node_status::status_to));
        let alive = wire::frame(Body::Alive(Alive { status }));
        for frame in frames.drain(..).chain(updates.into_iter().flat_map(wire::frames)).chain([alive]) {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return "the control plane is shutting down",
                sent = tx.send(Ok(frame)) => if sent.is_err() { return "the peer is gone" },
            }
        }
        tokio::select! {
            biased;
            () = tx.closed() => return "the peer is gone",
            tick = ticker.tick() => if !tick { return "the control plane is shutting down" },
        }
    }
}

/// A peer node whose observed state arrived through a third node, until that relayed stream ended.
struct EndedRelay {
    instance: String,
    heard: Timestamp,
    until: Deadline,
}

impl ObservedStateReplicator {
    /// Returns the instance id of `node`, if its direct stream is open.
    fn hears(&self, node: u64) -> Option<String> {
        let peers = self.inner.peers.lock();
        peers.get(&node).filter(|peer| peer.connected).map(|peer| peer.instance.clone())
    }

    /// Receives the observed state of `node` through a relay node whenever there is no direct stream, until cancelled. `ways` lists the
    /// possible relay nodes, each with its channel.
    pub fn follow_through(self, node: u64, ways: Vec<(u64, Channel)>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticker = heartbeat::every(ALIVE, &cancel);
            let mut unheard: Option<EndedRelay> = None;
            while ticker.tick().await {
                for (via, channel) in &ways {
                    if self.hears(node).is_some() || self.hears(*via).is_none() {
                        continue;
                    }
                    if let Ok(Some(mut stream)) = within(SILENCE, self.open_through(node, channel)).await {
                        let ended = tokio::select! {
                            biased;
                            () = cancel.cancelled() => return,
                            ended = self.hear_through(node, *via, &mut stream) => ended,
                        };
                        self.note(node, |peer| peer.through = None);
                        unheard = ended.or(unheard);
                    }
                }
                if self.hears(node).is_some() {
                    unheard = None;
                }
                if let Some(gone) = unheard.take_if(|gone| gone.until.has_passed()) {
                    info!(
                        raft_node = node,
                        instance = gone.instance,
                        "the state of the node is no longer relayed by another one"
                    );
                    self.inner.observed.lost(node, gone.heard);
                    self.inner.claims.node_gone(&gone.instance);
                }
            }
        })
    }

    async fn open_through(&self, node: u64, channel: &Channel) -> Option<Streaming<Frame>> {
        let mut client = ObservedClient::new(channel.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
        let request = FollowRequest {
            history: history_bytes(self.history()),
            relay_of: node,
            kinds: Readable::ours(),
        };
        client.follow(request).await.ok().map(tonic::Response::into_inner)
    }

    /// Handles relayed frames until the stream ends or a direct stream opens. Returns `None` if nothing was received.
    async fn hear_through(&self, node: u64, via: u64, stream: &mut Streaming<Frame>) -> Option<EndedRelay> {
        let mut assembler = Assembler::default();
        let mut unheard: Option<EndedRelay> = None;
        while self.hears(node).is_none()
            && let Ok(Ok(Some(frame))) = within(SILENCE, stream.message()).await
        {
            let Ok(message) = assembler.take(frame) else { break };
            let now = Timestamp::now();
            match message {
                None => {}
                Some(Message::Hello { instance, history, .. }) if unheard.is_none() => {
                    if !same_history(self.history(), &history) {
                        break;
                    }
                    let before = self.peers().get(&node).map(|peer| peer.instance.clone()).unwrap_or_default();
                    if !before.is_empty() && before != instance {
                        // The node has restarted, so nothing that its earlier process sent counts as confirmed.
                        self.inner.observed.lost(node, now);
                        self.inner.claims.node_gone(&before);
                    }
                    info!(raft_node = node, through = via, instance, "the state of a node is relayed");
                    self.note(node, |peer| {
                        peer.instance.clone_from(&instance);
                        peer.through = Some(via);
                    });
                    unheard = Some(EndedRelay {
                        instance,
                        heard: now,
                        until: Deadline::after(GRACE),
                    });
                }
                Some(Message::Update(update)) => {
                    let whole = matches!(&update, ReplicaUpdate::Full { at, .. } if at.fence.node == node);
                    if !whole || unheard.is_none() {
                        break;
                    }
                    self.inner.observed.merge(node, update);
                }
                Some(Message::Alive(status)) => {
                    let Some(unheard) = &mut unheard else { break };
                    unheard.heard = now;
                    self.note(node, |peer| (peer.heard, peer.status) = (now, status));
                }
                Some(Message::Hello { .. } | Message::Claims(_)) => break,
            }
        }
        if let Some(unheard) = &mut unheard {
            unheard.until = Deadline::after(GRACE);
        }
        unheard
    }
}
