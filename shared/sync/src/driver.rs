//! The I/O loops that drive the sender and receiver state machines, in zones and at the global. They move messages, wait and store, but
//! make no protocol decisions.
//!
//! If the peer does not read its messages, the loop waits instead of queueing: newer content is taken only after the last message was sent.

use std::{collections::VecDeque, future::Future, pin::pin, time::Duration};

use futures::{Stream, StreamExt, future::BoxFuture};
use tokio::sync::mpsc;
use tonic::Status;
use ursa_model::ResourceKey;
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_runtime::{backoff::Backoff, lease::Deadline};
use ursa_state::ResourceCatalog;

use crate::{
    deletions,
    distribution::KdsSnapshot,
    receiver::{self, KdsReceivedBatch, KdsReceiver, StreamCloseReason},
    sender::{self, KdsSender},
};

/// Capacity of the queue of messages that the transport has not written yet.
pub(crate) const OUTBOUND_QUEUE: usize = 64;
/// Capacity of the outbound queue to a zone. It has room for one response, its progress marker, and the final status. The queue is small,
/// because a message may have 64 KiB and there may be 1,000 zones.
pub(crate) const QUEUE_TO_ZONE: usize = 3;
/// Initial and maximum backoff before a refused resource is sent again.
const RETRY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));
/// Interval at which an idle sender sends its digests again, so that the receiver can check that both ends have the same resources.
const HEARTBEAT: Duration = Duration::from_secs(10);

/// Why a loop ended.
#[derive(Clone, Debug)]
pub(crate) enum End {
    Cancelled,
    /// The peer closed its side, or no longer takes messages.
    PeerClosed,
    /// The transport or the peer reports an error.
    Transport(Status),
    Closed(StreamCloseReason),
    /// This end's store is closed: the process is shutting down.
    SourceGone,
}

impl End {
    /// Returns the status that the peer gets. It is never OK, because a Kuma zone does not reconnect after OK.
    pub(crate) fn status(&self) -> Status {
        match self {
            Self::Cancelled | Self::SourceGone => Status::unavailable("this node is going away: connect to another node"),
            Self::PeerClosed => Status::cancelled("the peer closed the stream"),
            Self::Transport(status) if status.code() == tonic::Code::Ok => Status::cancelled("the peer closed the stream"),
            Self::Transport(status) => Status::new(status.code(), status.message()),
            Self::Closed(close @ StreamCloseReason::Protocol(_)) => Status::invalid_argument(close.to_string()),
            Self::Closed(close @ StreamCloseReason::Store(_)) => Status::unavailable(close.to_string()),
        }
    }
}

/// A source of content. The first call returns the current content, and later calls wait for newer content. Cancel-safe.
pub(crate) trait Contents: Send {
    fn next(&mut self) -> impl Future<Output = Option<KdsSnapshot>> + Send;
}

/// Where messages go: a bounded queue that the transport reads, and a function that converts messages to its type.
pub(crate) struct Wire<M, T> {
    pub(crate) outbound: mpsc::Sender<T>,
    pub(crate) wrap: fn(M) -> T,
}

enum Item {
    Message(DeltaDiscoveryResponse),
    /// A report for the sender's `observe` callback. It is delivered once all messages before it in the queue have been sent.
    Report(sender::KdsSenderReport),
}

/// Runs a [`KdsSender`] until its stream ends. `first` holds the requests that were already read. `slowdown` returns the factor by which
/// [`HEARTBEAT`] is multiplied.
pub(crate) async fn run_sender<T: Send>(
    mut sender: KdsSender,
    first: Vec<DeltaDiscoveryRequest>,
    inbound: impl Stream<Item = Result<DeltaDiscoveryRequest, Status>> + Send,
    mut contents: impl Contents,
    wire: Wire<DeltaDiscoveryResponse, T>,
    mut observe: impl FnMut(sender::KdsSenderReport) + Send,
    slowdown: impl Fn() -> u32 + Send,
) -> End {
    let mut inbound = pin!(inbound);
    let mut queue: VecDeque<Item> = VecDeque::new();
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    let mut retry: Option<Deadline> = None;
    let mut heartbeat = Deadline::after(HEARTBEAT);
    let mut events: VecDeque<sender::KdsSenderEvent> = first.into_iter().map(sender::KdsSenderEvent::Request).collect();
    let mut refusing = (Vec::new(), false);
    sender.pace();
    loop {
        for event in events.drain(..) {
            let actions = sender.handle(event);
            // Report refusals first, so that nobody takes a stored revision for complete while a part of it is refused.
            let is_nack = |action: &sender::KdsSenderAction| {
                matches!(action, sender::KdsSenderAction::Report(sender::KdsSenderReport::Nacked { .. }))
            };
            if !refusing.0.is_empty() || actions.iter().any(is_nack) {
                let mut all = sender.refused_own();
                let now = (
                    Vec::from_iter(all.by_ref().take(sender::MAX_REPORTED).cloned()),
                    all.next().is_some(),
                );
                if now != refusing {
                    refusing = now.clone();
                    let (resources, has_more) = now;
                    observe(sender::KdsSenderReport::Refusing { resources, has_more });
                }
            }
            for action in actions {
                match action {
                    sender::KdsSenderAction::Send(message) => queue.push_back(Item::Message(message)),
                    sender::KdsSenderAction::Report(
                        report @ (sender::KdsSenderReport::Sent { .. } | sender::KdsSenderReport::SentUpTo(_)),
                    ) => {
                        queue.push_back(Item::Report(report));
                    }
                    sender::KdsSenderAction::Report(report) => observe(report),
                }
            }
        }
        match (sender.wants_retry(), &retry) {
            (true, None) => retry = Some(Deadline::after(backoff.next_delay())),
            (false, Some(_)) if sender.refused().next().is_none() => {
                retry = None;
                backoff.reset();
            }
            _ => {}
        }
        while let Some(Item::Report(_)) = queue.front() {
            if let Some(Item::Report(report)) = queue.pop_front() {
                observe(report);
            }
        }
        if queue.is_empty() && sender.wants_room() {
            events.push_back(sender::KdsSenderEvent::Room);
            continue;
        }
        tokio::select! {
            biased;
            permit = wire.outbound.reserve(), if !queue.is_empty() => {
                let Ok(permit) = permit else { return End::PeerClosed };
                if let Some(Item::Message(message)) = queue.pop_front() {
                    permit.send((wire.wrap)(message));
                }
            }
            request = inbound.next() => match request {
                Some(Ok(request)) => events.push_back(sender::KdsSenderEvent::Request(request)),
                Some(Err(status)) => return End::Transport(status),
                None => return End::PeerClosed,
            },
            content = contents.next(), if queue.is_empty() => match content {
                Some(content) => events.push_back(sender::KdsSenderEvent::Content(content)),
                None => return End::SourceGone,
            },
            () = heartbeat.passed() => {
                heartbeat = Deadline::after(HEARTBEAT.saturating_mul(slowdown()));
                events.push_back(sender::KdsSenderEvent::Heartbeat);
            }
            () = passed(retry), if retry.is_some() => {
                retry = None;
                events.push_back(sender::KdsSenderEvent::Retry);
            }
        }
    }
}

async fn passed(deadline: Option<Deadline>) {
    match deadline {
        Some(deadline) => deadline.passed().await,
        None => std::future::pending().await,
    }
}

/// The result of storing a batch. `Ok` lists the resources that the store refused. `Err` says why nothing more can be stored, and ends the
/// stream.
pub(crate) type Outcome = Result<Vec<(ResourceKey, String)>, String>;

/// Stores the batches that a receiver produces.
pub(crate) trait Applier: Send {
    /// Returns the newest state of the store. It includes every batch for which `apply` has completed.
    fn catalog(&self) -> ResourceCatalog;
    fn apply(&self, batch: Box<KdsReceivedBatch>) -> BoxFuture<'static, Outcome>;
}

/// Signals for the receiver's loop from outside its stream.
pub(crate) struct Signals<'a, F> {
    /// Pending deletions of this peer.
    pub(crate) deletions: &'a deletions::Stream,
    /// Returns the instance id of the peer, or an empty string if it is not known yet.
    pub(crate) process: &'a (dyn Fn() -> String + Sync),
    /// Returns whether the operator has chosen to keep the resources whose deletion is pending.
    pub(crate) kept: &'a (dyn Fn() -> bool + Sync),
    /// A future whose completion ends the receiver's loop.
    pub(crate) stop: F,
}

/// Runs a [`KdsReceiver`] until its stream ends. `opening` holds the first messages to send. If it is `None`, the receiver produces them
/// itself.
pub(crate) async fn run_receiver<T: Send>(
    mut receiver: KdsReceiver,
    opening: Option<Vec<receiver::KdsReceiverAction>>,
    inbound: impl Stream<Item = Result<DeltaDiscoveryResponse, Status>> + Send,
    applier: impl Applier,
    wire: Wire<DeltaDiscoveryRequest, T>,
    mut observe: impl FnMut(receiver::KdsReceiverReport) + Send,
    signals: Signals<'_, impl Future<Output = ()> + Send>,
) -> End {
    let mut inbound = pin!(inbound);
    let Signals {
        deletions,
        process,
        kept,
        stop,
    } = signals;
    let mut stop = pin!(stop);
    let mut queue: VecDeque<DeltaDiscoveryRequest> = VecDeque::new();
    let mut storing: Option<BoxFuture<'static, Outcome>> = None;
    let mut actions = match opening {
        Some(actions) => actions,
        None => receiver.handle(receiver::KdsReceiverEvent::Start, &applier.catalog()),
    };
    let end = loop {
        let mut close = None;
        for action in actions.drain(..) {
            match action {
                receiver::KdsReceiverAction::Send(message) => queue.push_back(message),
                receiver::KdsReceiverAction::Apply(batch) => storing = Some(applier.apply(batch)),
                receiver::KdsReceiverAction::Report(report) => {
                    if let receiver::KdsReceiverReport::PendingDeletions { kind, deletions: pending } = &report {
                        deletions.note(&process(), *kind, pending);
                    }
                    observe(report);
                }
                receiver::KdsReceiverAction::Close(why) => close = Some(why),
            }
        }
        if let Some(why) = close {
            break End::Closed(why);
        }
        let event = tokio::select! {
            biased;
            () = &mut stop => break End::Cancelled,
            stored = stored(&mut storing), if storing.is_some() => {
                storing = None;
                match stored {
                    Ok(refused) => receiver::KdsReceiverEvent::Stored { refused },
                    Err(why) => receiver::KdsReceiverEvent::Failed(why),
                }
            }
            permit = wire.outbound.reserve(), if !queue.is_empty() => {
                let Ok(permit) = permit else { break End::PeerClosed };
                if let Some(message) = queue.pop_front() {
                    permit.send((wire.wrap)(message));
                }
                continue;
            }
            // Stop reading while the peer does not read its ACKs, so that the queue of ACKs stays bounded.
            response = inbound.next(), if receiver.has_room() && queue.len() < OUTBOUND_QUEUE => match response {
                Some(Ok(response)) => receiver::KdsReceiverEvent::Response(response),
                Some(Err(status)) => break End::Transport(status),
                None => break End::PeerClosed,
            },
            event = deletions.next(kept) => event,
        };
        actions = receiver.handle(event, &applier.catalog());
    };
    // Finish storing the current batch, because the next stream must see its effect.
    if let Some(storing) = storing {
        let _ = storing.await;
    }
    end
}

async fn stored(storing: &mut Option<BoxFuture<'static, Outcome>>) -> Outcome {
    match storing {
        Some(storing) => storing.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stream_end_has_a_non_ok_status() {
        let ends = [
            End::Cancelled,
            End::PeerClosed,
            End::SourceGone,
            End::Transport(Status::ok("")),
            End::Transport(Status::internal("x")),
            End::Closed(StreamCloseReason::Protocol(String::new())),
            End::Closed(StreamCloseReason::Store(String::new())),
        ];
        assert!(ends.iter().all(|end| end.status().code() != tonic::Code::Ok));
    }
}
