//! The simulated network between the nodes. Each message is delivered separately: delayed, duplicated or lost as the link and the seed
//! decide.
//!
//! - A node that is down neither sends nor receives. A paused one does so when it continues.
//! - The two directions of a link are independent.
//! - A lost message is never delivered later. The caller notices by the keep-alive or by its own deadline.
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use ursa_runtime::CancellationToken;
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_store::testing::{PeerListener, PeerTransport, SimDisk, TransportError};

use self::links::Links;
pub use self::links::{LinkFault, SimulatedLink};
use crate::effects::FaultEffectCounter;
use crate::note;
use crate::oracles::votes::VoteOracle;
use crate::pause;
use crate::process_pause::ProcessPause;
use crate::trace::SimulationTrace;

/// The keep-alive timeout. If nothing arrives from a peer for this long, the connection is closed and its pending calls fail, as with the
/// store's HTTP/2 keep-alive.
const KEEPALIVE: Duration = Duration::from_millis(2500);

/// One process of a node, from its start to its end.
#[derive(Clone, Debug)]
pub struct NodeProcess {
    pub node: u64,
    /// Number of the process, counted per node from 1.
    pub number: u32,
    pub disk: SimDisk,
    pub ended: CancellationToken,
    pub process_pause: ProcessPause,
}

impl NodeProcess {
    /// Whether the process has ended, or its machine is off.
    pub fn is_over(&self) -> bool {
        self.ended.is_cancelled() || !self.disk.is_on()
    }

    /// Runs `work` until it completes or the process ends. Returns `None` if the process ends first.
    pub async fn at_most<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.ended.cancelled() => None,
            done = work => Some(done),
        }
    }
}

/// The simulated network. Clones share it.
#[derive(Clone, Debug)]
pub struct SimulatedNetwork {
    trace: SimulationTrace,
    votes: VoteOracle,
    effects: FaultEffectCounter,
    state: Arc<Mutex<State>>,
}

/// A guard for a link fault. Dropping the guard ends the fault.
#[derive(Debug)]
#[must_use = "it is taken away at once"]
pub struct ActiveLinkFault {
    network: SimulatedNetwork,
    number: u64,
}

impl Drop for ActiveLinkFault {
    fn drop(&mut self) {
        self.network.state.lock().links.take_away(self.number);
    }
}

#[derive(Debug)]
struct State {
    rng: StdRng,
    links: Links,
    ports: BTreeMap<u64, Port>,
    calls: u64,
    /// Nodes that were sent a snapshot.
    restored: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
struct Port {
    process: NodeProcess,
    /// The store's listener, or `None` while the store is being opened.
    listener: Option<PeerListener>,
    tasks: TaskGroup,
}

/// Carries the calls of one process to the other nodes.
#[derive(Debug)]
struct NodeTransport {
    network: SimulatedNetwork,
    process: NodeProcess,
}

impl SimulatedNetwork {
    pub fn new(seed: u64, usual: SimulatedLink, trace: SimulationTrace, votes: VoteOracle, effects: FaultEffectCounter) -> Self {
        Self {
            trace,
            votes,
            effects,
            state: Arc::new(Mutex::new(State {
                rng: StdRng::seed_from_u64(seed),
                links: Links::new(usual),
                ports: BTreeMap::new(),
                calls: 0,
                restored: BTreeSet::new(),
            })),
        }
    }

    /// Connects a process that has just started. It can send calls, but does not receive any yet.
    pub fn plug(&self, process: &NodeProcess, tasks: &TaskGroup) -> Arc<dyn PeerTransport> {
        let port = Port {
            process: process.clone(),
            listener: None,
            tasks: tasks.clone(),
        };
        self.state.lock().ports.insert(process.node, port);
        Arc::new(NodeTransport {
            network: self.clone(),
            process: process.clone(),
        })
    }

    /// Starts to deliver calls to the node.
    pub fn listen(&self, node: u64, listener: PeerListener) {
        if let Some(port) = self.state.lock().ports.get_mut(&node) {
            port.listener = Some(listener);
        }
    }

    /// Disconnects the node.
    pub fn unplug(&self, node: u64) {
        self.state.lock().ports.remove(&node);
    }

    /// Applies a fault to the one-way links in `ways` (pairs of sender and receiver), until the returned guard is dropped.
    pub fn disturb(&self, ways: &[(u64, u64)], fault: LinkFault) -> ActiveLinkFault {
        ActiveLinkFault {
            number: self.state.lock().links.put(ways, fault),
            network: self.clone(),
        }
    }

    /// Whether the link between `a` and `b` is healthy: it has no fault in either direction, and neither process is paused.
    pub fn is_usual(&self, a: u64, b: u64) -> bool {
        let state = self.state.lock();
        let still = |id: u64| state.ports.get(&id).is_some_and(|port| port.process.process_pause.is_on());
        state.links.are_usual(a, b) && !still(a) && !still(b)
    }

    /// Whether the node was ever sent a snapshot. Its log then starts after that snapshot, even if its own snapshots are older.
    pub fn was_restored(&self, node: u64) -> bool {
        self.state.lock().restored.contains(&node)
    }

    /// Decides what happens to a message. Returns one delay for each copy that is delivered: none if it is lost, two if it is duplicated.
    fn fate(&self, from: u64, to: u64) -> Vec<Duration> {
        let mut state = self.state.lock();
        let (link, usual) = (state.links.now(from, to), state.links.usual_delay());
        let State { rng, .. } = &mut *state;
        // Always draw the same number of random values, so that losing or duplicating one message affects later messages as little as
        // possible.
        let (lost, twice) = (rng.random::<f64>() < link.loss, rng.random::<f64>() < link.twice);
        let (first, second) = (rng.random_range(link.delay.clone()), rng.random_range(link.delay.clone()) * 3);
        let arrives = !link.cut && !lost;
        self.effects.count(|effects| {
            effects.cut_off += u64::from(link.cut);
            effects.lost += u64::from(lost && !link.cut);
            effects.late += u64::from(arrives && first > usual);
        });
        match (!arrives, twice) {
            (true, _) => Vec::new(),
            (false, false) => vec![first],
            (false, true) => vec![first, first + second],
        }
    }

    fn number(&self) -> u64 {
        let mut state = self.state.lock();
        state.calls += 1;
        state.calls
    }

    /// Delivers a call to the receiving node. Its response, if there is one, is sent to the channel `answer`.
    fn arrive(&self, call: Call, answer: Option<oneshot::Sender<Result<Bytes, TransportError>>>) {
        let port = {
            let mut state = self.state.lock();
            if call.method == "Snapshot" {
                state.restored.insert(call.to);
            }
            state.ports.get(&call.to).cloned()
        };
        let Some(port) = port.filter(|port| !port.process.is_over()) else {
            return note!(self.trace, "n{} is away, #{} is lost", call.to, call.number);
        };
        let Some(listener) = port.listener else {
            // Nothing listens on that port, so the machine refuses the connection.
            let back = self.fate(call.to, call.from).first().copied();
            if let (Some(back), Some(answer)) = (back, answer) {
                port.tasks.spawn("refusal", TaskExitPolicy::Contain, |_| async move {
                    pause(back).await;
                    let _ = answer.send(Err(TransportError::Unreachable("connection refused".to_owned())));
                });
            }
            return;
        };
        let network = self.clone();
        port.tasks.spawn("call", TaskExitPolicy::Contain, |cancel| async move {
            let work = async {
                port.process.process_pause.over().await;
                let answered = listener.answer(call.from, call.method, &call.messages).await;
                port.process.process_pause.over().await;
                if port.process.is_over() {
                    return;
                }
                network.heard(&call, &answered);
                let back = network.fate(call.to, call.from).first().copied();
                if let (Some(back), Some(answer)) = (back, answer) {
                    pause(back).await;
                    let _ = answer.send(answered);
                }
            };
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = port.process.ended.cancelled() => {}
                () = work => {}
            }
        });
    }

    /// Writes the response to a call into the trace, and passes it to the oracle that checks votes.
    fn heard(&self, call: &Call, answered: &Result<Bytes, TransportError>) {
        match answered {
            Ok(bytes) => {
                note!(self.trace, "n{}<n{} #{} {:08x}", call.from, call.to, call.number, digest(bytes));
                self.votes.answered(call.to, call.method, bytes);
            }
            Err(lost) => note!(self.trace, "n{}<n{} #{} {lost:?}", call.from, call.to, call.number),
        }
    }
}

/// A call that is being delivered.
#[derive(Clone, Debug)]
struct Call {
    number: u64,
    from: u64,
    to: u64,
    method: &'static str,
    messages: Vec<Bytes>,
}

fn digest(bytes: &[u8]) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    (hasher.finish() & 0xffff_ffff) as u32
}

impl PeerTransport for NodeTransport {
    fn send(&self, to: u64, method: &'static str, messages: Vec<Bytes>) -> BoxFuture<'_, Result<Bytes, TransportError>> {
        Box::pin(async move {
            self.process.process_pause.over().await;
            if self.process.is_over() {
                return pending().await;
            }
            let (network, from) = (&self.network, self.process.node);
            let number = network.number();
            let size: usize = messages.iter().map(Bytes::len).sum();
            let sum = messages.iter().fold(0_u32, |sum, bytes| digest(bytes) ^ sum.rotate_left(1));
            note!(network.trace, "n{from}>n{to} #{number} {method} {size} {sum:08x}");
            if let Some(first) = messages.first() {
                network.votes.asked(from, method, first);
            }
            let call = Call {
                number,
                from,
                to,
                method,
                messages,
            };
            let fate = network.fate(from, to);
            if fate.len() > 1 {
                network.effects.count(|effects| effects.doubled += 1);
            }
            let (answer, answered) = oneshot::channel();
            let mut answer = Some(answer);
            let tasks = {
                let state = network.state.lock();
                let port = state.ports.get(&from).filter(|port| port.process.number == self.process.number);
                port.map(|port| port.tasks.clone())
            };
            let Some(tasks) = tasks else { return pending().await };
            for delay in fate {
                let (network, call, answer) = (network.clone(), call.clone(), answer.take());
                // A message that was sent is delivered even if its sender gives up, so delivery runs in a task of its own.
                tasks.spawn("message", TaskExitPolicy::Contain, |_| async move {
                    pause(delay).await;
                    network.arrive(call, answer);
                });
            }
            // If all copies were lost, no answer can come.
            drop(answer);
            let answer = match answered.await {
                Ok(answer) => answer,
                Err(_) => {
                    network.effects.count(|effects| effects.broken_calls += 1);
                    pause(KEEPALIVE).await;
                    Err(TransportError::Broken("the connection is dead".to_owned()))
                }
            };
            self.process.process_pause.over().await;
            answer
        })
    }
}
