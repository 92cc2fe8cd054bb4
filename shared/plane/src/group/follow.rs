//! The receiving side of the streams between nodes. One task per peer applies what that peer sends: its observed state, and its claims,
//! which list the zone streams that it serves.
//!
//! If a peer has sent nothing, or has been disconnected for [`GRACE`], the observed state of the zones connected to that peer becomes
//! unconfirmed. If a peer restarts, all state that it sent before the restart becomes unconfirmed.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tonic::{Status, Streaming, transport::Channel};
use tracing::{debug, info, warn};
use ursa_model::Timestamp;
use ursa_proto::peer::{FollowRequest, Frame, observed_client::ObservedClient};
use ursa_runtime::{
    Backoff, CancellationToken,
    error::ErrorChain,
    lease::{Deadline, within},
};
use ursa_state::observed::MergeOutcome;

use super::{
    GRACE, ObservedStateReplicator, PeerLabel, PeerState, SILENCE,
    serve::{history_bytes, same_history},
    wire::{Assembler, MAX_FRAME_BYTES, Message, Readable},
};

/// The initial and the maximum back-off for reconnecting to a node.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("silent for {SILENCE:?}")]
    Silent,
    #[error("the stream ended")]
    Ended,
    #[error("the stream broke")]
    Broken(#[source] Status),
    #[error("it sent something that is not understood")]
    Undecodable(#[source] super::wire::DecodeError),
    #[error("it belongs to another history")]
    OtherHistory,
    #[error("an update was missed")]
    Gap,
}

/// A peer node whose stream has ended, and whose observed state stays confirmed for a grace period.
struct DisconnectedPeer {
    instance: Arc<str>,
    heard: Timestamp,
    until: Deadline,
}

impl ObservedStateReplicator {
    /// Receives from node `node` until cancelled. `channel` reconnects by itself.
    pub fn follow(self, node: u64, channel: Channel, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut backoff = Backoff::new(RETRY.0, RETRY.1);
            let mut away: Option<DisconnectedPeer> = None;
            let mut last_problem = String::new();
            loop {
                let client = ObservedClient::new(channel.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
                let until = away.as_ref().map(|a| a.until);
                let opened = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = passed(until) => {
                        self.over(node, &mut away);
                        continue;
                    }
                    opened = within(SILENCE, self.open(client)) => opened.unwrap_or(Err(End::Silent)),
                };
                let end = match opened {
                    Ok(mut stream) => {
                        let mut heard = None;
                        let end = tokio::select! {
                            biased;
                            () = cancel.cancelled() => return,
                            end = self.hear(node, &mut stream, &mut away, &mut heard) => end,
                        };
                        if let Some((instance, heard)) = heard {
                            backoff.reset();
                            last_problem.clear();
                            self.note(node, |peer| peer.connected = false);
                            let until = Deadline::after(GRACE);
                            away = Some(DisconnectedPeer { instance, heard, until });
                            info!(raft_node = node, error = %ErrorChain(&end), "the stream of observed state from a node ended");
                        }
                        end
                    }
                    Err(end) => end,
                };
                // Log the error only if it differs from the previous one.
                let problem = ErrorChain(&end).to_string();
                if problem != last_problem {
                    match end {
                        End::Undecodable(_) | End::OtherHistory => {
                            warn!(raft_node = node, error = problem, "cannot receive observed state from a node")
                        }
                        _ => debug!(raft_node = node, error = problem, "no observed state from a node"),
                    }
                    last_problem = problem;
                }
                let until = away.as_ref().map(|a| a.until);
                let waited = tokio::select! {
                    biased;
                    () = passed(until) => {
                        self.over(node, &mut away);
                        true
                    }
                    waited = backoff.wait(&cancel) => waited,
                };
                if !waited {
                    return;
                }
            }
        })
    }

    async fn open(&self, mut client: ObservedClient<Channel>) -> Result<Streaming<Frame>, End> {
        let request = FollowRequest {
            history: history_bytes(self.history()),
            relay_of: 0,
            kinds: Readable::ours(),
        };
        client.follow(request).await.map(tonic::Response::into_inner).map_err(End::Broken)
    }

    /// Handles the frames from a peer node until the stream ends. After the peer's `Hello` frame, `heard` holds the peer's instance id and
    /// the arrival time of its last frame.
    async fn hear(
        &self,
        node: u64,
        stream: &mut Streaming<Frame>,
        away: &mut Option<DisconnectedPeer>,
        heard: &mut Option<(Arc<str>, Timestamp)>,
    ) -> End {
        let inner = &self.inner;
        let mut assembler = Assembler::default();
        loop {
            let frame = match within(SILENCE, stream.message()).await {
                Ok(Ok(Some(frame))) => frame,
                Ok(Ok(None)) => return End::Ended,
                Ok(Err(status)) => return End::Broken(status),
                Err(_) => return End::Silent,
            };
            let now = Timestamp::now();
            if let Some((_, last)) = heard {
                *last = now;
                self.note(node, |peer| peer.heard = now);
            }
            match (assembler.take(frame), heard.as_ref()) {
                (Err(error), _) => return End::Undecodable(error),
                (Ok(None), _) => {}
                (Ok(Some(Message::Hello { instance, history, timing })), None) => {
                    if !same_history(self.history(), &history) {
                        return End::OtherHistory;
                    }
                    let instance: Arc<str> = instance.into();
                    // If the same process reconnects, its state stays confirmed. If the node has restarted, the state from its previous process becomes
                    // unconfirmed.
                    if away.as_ref().is_some_and(|a| a.instance != instance) {
                        self.gone(node, away.take());
                    }
                    *away = None;
                    info!(raft_node = node, %instance, "receiving the observed state of a node");
                    let differs = timing.and_then(|theirs| inner.about.timing.differs(&theirs));
                    self.note(node, |peer| {
                        if let Some(differs) = differs.as_ref().filter(|_| peer.differs != differs) {
                            warn!(raft_node = node, problem = %differs, "a node has a different configuration");
                        }
                        *peer = PeerState {
                            connected: true,
                            heard: now,
                            instance: instance.to_string(),
                            status: None,
                            differs,
                            through: None,
                        }
                    });
                    *heard = Some((instance, now));
                }
                (Ok(Some(Message::Claims(claims))), Some((instance, _))) => {
                    inner.claims.learn(instance, claims.into_iter().map(|c| c.of(instance)));
                }
                (Ok(Some(Message::Update(update))), Some(_)) => {
                    inner.metrics.received.get_or_create(&PeerLabel { node }).inc();
                    if inner.observed.merge(node, update) == MergeOutcome::Gap {
                        inner.metrics.gaps.inc();
                        return End::Gap;
                    }
                }
                (Ok(Some(Message::Alive(status))), Some(_)) => self.note(node, |peer| peer.status = status),
                // A `Hello` frame must be the first frame of a stream, and must not occur again.
                (Ok(Some(_)), _) => return End::Undecodable(super::wire::DecodeError::Lacks("its place in the stream")),
            }
        }
    }

    /// Handles the end of a disconnected peer's grace period: marks the peer's observed state as unconfirmed. If a third node relays that
    /// state, extends the grace period instead.
    fn over(&self, node: u64, away: &mut Option<DisconnectedPeer>) {
        let through = self.inner.peers.lock().get(&node).is_some_and(|peer| peer.through.is_some());
        match away {
            Some(away) if through => away.until = Deadline::after(GRACE),
            _ => self.gone(node, away.take()),
        }
    }

    pub(super) fn note(&self, node: u64, change: impl FnOnce(&mut PeerState)) {
        let mut peers = self.inner.peers.lock();
        let peer = peers.entry(node).or_default();
        change(peer);
        self.inner
            .metrics
            .connected
            .get_or_create(&PeerLabel { node })
            .set(i64::from(peer.connected));
    }

    /// Marks all observed state that a disconnected peer has sent as unconfirmed, and drops that peer's claims. Does nothing if `away` is
    /// `None`.
    fn gone(&self, node: u64, away: Option<DisconnectedPeer>) {
        if let Some(away) = away {
            info!(raft_node = node, instance = %away.instance, "the node is disconnected: the state of its zones is unconfirmed");
            self.inner.observed.lost(node, away.heard);
            self.inner.claims.node_gone(&away.instance);
        }
    }
}

async fn passed(deadline: Option<Deadline>) {
    match deadline {
        Some(deadline) => deadline.passed().await,
        None => std::future::pending().await,
    }
}
