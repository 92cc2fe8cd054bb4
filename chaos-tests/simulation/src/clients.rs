//! Simulated clients that read and write registers (keys with one value) at the nodes. Each client runs one operation at a time, and
//! records it for the later checks. A response is dropped if the node's process has exited in the meantime, as it would be in reality.
mod succession;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use ursa_model::{ResourceKey, Timestamp};
use ursa_state::{
    ApplyOutcome, Changeset, CommitCondition, PutOp, RequestId, Revision, StoreView, WriteOp, WriteOpResult, WritePrecondition,
};
use ursa_store::{Error, LeaderWriteError};

pub use self::succession::FailoverWriteTiming;
use crate::oracles::conditions::WriteCondition;
use crate::oracles::linearizable::{RegisterAction, RegisterValue};
use crate::oracles::writes::WriteOutcome;
use crate::recorder::ClientRecorder;
use crate::world::{RunningStore, SimulatedCluster};
use crate::{ms, note, pause};

/// How often a write is sent again with the same request id.
const TRIES: u32 = 4;
/// Maximum time that a client waits between reading a value and sending the write that is based on it, in milliseconds. The first number is
/// the usual limit. The second number is used occasionally, and is long enough for the Raft leader to change in between.
const DECIDING: (u64, u64) = (20, 2500);

/// The load that the simulated clients generate: the number of keys, the pause between operations, and the size of values.
#[derive(Clone, Debug)]
pub struct ClientBehaviour {
    pub keys: u64,
    /// Maximum pause between two operations, in milliseconds.
    pub think: u64,
    /// Extra bytes stored in each register.
    pub padding: usize,
}

/// One client.
pub struct SimulatedClient {
    id: u64,
    world: SimulatedCluster,
    recorder: ClientRecorder,
    behaviour: ClientBehaviour,
    rng: StdRng,
    at: u64,
    sent: u64,
}

/// A node's local state, which was read without a read barrier, and so may be stale. The client bases a write on this state.
struct OwnView {
    /// The newest revision that any client had seen before the node's state was read.
    newest: Revision,
    /// Index of the read in the recorded history.
    nth: usize,
    basis: CommitCondition,
    view: StoreView,
}

/// Returns the number that is stored under `key` in the store snapshot `view`, if there is one.
pub fn value(view: &StoreView, key: &ResourceKey) -> RegisterValue {
    view.get(key)?.spec.get("n")?.as_u64()
}

fn key_of(name: &str) -> Option<ResourceKey> {
    ResourceKey::mesh_itself(name).ok()
}

impl SimulatedClient {
    pub fn new(id: u64, seed: u64, world: SimulatedCluster, recorder: ClientRecorder, behaviour: ClientBehaviour) -> Self {
        let at = id % world.settings.nodes + 1;
        Self {
            id,
            world,
            recorder,
            behaviour,
            rng: StdRng::seed_from_u64(seed ^ (id << 32)),
            at,
            sent: 0,
        }
    }

    /// Sends operations until it is dropped.
    pub async fn work(mut self) {
        loop {
            pause(ms(self.rng.random_range(0..self.behaviour.think.max(1)))).await;
            if self.rng.random_range(0..10_u8) == 0 {
                self.move_on();
            }
            let Some(running) = self.world.running(self.at) else {
                self.move_on();
                continue;
            };
            let name = self.any_key();
            match self.rng.random_range(0..20_u8) {
                0 => self.compact(&running).await,
                1..10 => self.decide_and_write(running, &name, false).await,
                10..12 => self.decide_and_write(running, &name, true).await,
                _ => self.read(&running, &name).await,
            }
        }
    }

    /// Writes or deletes the key `name`. Half of the writes are based on the Raft leader's local state. That state is read without
    /// confirming the leadership (no read barrier), so it may be stale.
    async fn decide_and_write(&mut self, running: RunningStore, name: &str, delete: bool) {
        let early = self.sent.is_multiple_of(2);
        let own_view = if early { self.own_view(&running, name).await } else { None };
        if own_view.is_some() {
            let seldom = self.rng.random_range(0..8_u8) == 0;
            let longest = if seldom { DECIDING.1 } else { DECIDING.0 };
            pause(ms(self.rng.random_range(0..longest))).await;
        }
        self.write(running, name, delete, own_view).await;
    }

    fn any_key(&mut self) -> String {
        format!("r{}", self.rng.random_range(0..self.behaviour.keys))
    }

    fn move_on(&mut self) {
        let ids = self.world.ids();
        self.at = ids.choose(&mut self.rng).copied().unwrap_or(self.at);
    }

    /// Waits for the node's answer, unless its process ends first. A paused process neither receives nor answers.
    async fn ask<T, E>(running: &RunningStore, call: impl Future<Output = Result<T, E>>) -> Option<Result<T, E>> {
        let process_pause = &running.process.process_pause;
        let call = async {
            process_pause.over().await;
            let answer = call.await;
            process_pause.over().await;
            answer
        };
        let answer = running.process.at_most(call).await?;
        (!running.process.is_over()).then_some(answer)
    }

    /// Asks the store to discard its history except for the newest revisions. Sometimes almost no revisions are kept.
    async fn compact(&mut self, running: &RunningStore) {
        let keep = self.rng.random_range(0..200_u64);
        let floor = running.store.view().revision().saturating_sub(keep);
        if let Some(Ok(_)) = Self::ask(running, Box::pin(running.store.compact(floor))).await {
            note!(self.world.trace, "c{} compacted to {floor}", self.id);
        }
    }

    async fn read(&mut self, running: &RunningStore, name: &str) {
        let Some(key) = key_of(name) else { return };
        let newest = self.recorder.newest();
        let nth = self.recorder.begin(name, RegisterAction::Read(None));
        let Some(Ok(view)) = Self::ask(running, Box::pin(running.store.read())).await else {
            return;
        };
        self.not_before(newest, view.revision(), "a read", running.process.node);
        let found = value(&view, &key);
        self.recorder.end(name, nth, RegisterAction::Read(found));
        note!(
            self.world.trace,
            "c{} read {name} = {found:?} at {} of n{}",
            self.id,
            view.revision(),
            running.process.node
        );
        self.recorder.read(view.revision());
    }

    /// Reports a linearizability failure if `told`, the revision in a response, is older than `newest`. `newest` is the newest revision
    /// that any client had seen before the request was sent.
    fn not_before(&self, newest: Revision, told: Revision, what: &str, node: u64) {
        if told < newest {
            let text = format!("{what} at node {node} shows revision {told}, {newest} had been shown before it was asked for");
            self.world.judge.report("linearizable", text);
        }
    }

    /// Chooses a precondition for a write, based on `view`. A write gets a precondition with probability 3/4 if it is based on a node's
    /// local state (`early`), and 1/4 otherwise.
    fn condition(&mut self, view: &StoreView, key: &ResourceKey, early: bool) -> WritePrecondition {
        let depends = self.rng.random_range(0..4_u8) < if early { 3 } else { 1 };
        let exactly = self.rng.random_range(0..4_u8) > 0;
        match view.get(key) {
            _ if !depends => WritePrecondition::Any,
            None => WritePrecondition::Absent,
            Some(found) if exactly => WritePrecondition::Version(found.version),
            Some(_) => WritePrecondition::Present,
        }
    }

    /// Reads a node's local state without a read barrier, so the result may be stale.
    async fn own_view(&self, running: &RunningStore, name: &str) -> Option<OwnView> {
        let newest = self.recorder.newest();
        let nth = self.recorder.begin(name, RegisterAction::Read(None));
        let lead = async { Ok::<_, Error>(running.store.provisional().await) };
        let (basis, view) = Self::ask(running, Box::pin(lead)).await?.ok()??;
        Some(OwnView { newest, nth, basis, view })
    }

    /// Sends a write that is based on an earlier read of a node's local state. If the write is committed, that read must have been
    /// up to date, so it is then checked like a linearizable read.
    async fn write_early(
        &mut self,
        running: &RunningStore,
        own_view: OwnView,
        name: &str,
        set: &Changeset,
    ) -> Option<Result<ApplyOutcome, LeaderWriteError>> {
        let OwnView {
            newest,
            nth,
            basis,
            mut view,
        } = own_view;
        let mut answer = Self::ask(running, Box::pin(running.store.propose_on(basis, set.clone()))).await;
        if let Some(Err(LeaderWriteError::Behind(caught_up))) = answer {
            view = running.store.view();
            answer = Self::ask(running, Box::pin(running.store.propose_on(caught_up, set.clone()))).await;
        }
        let found = value(&view, &key_of(name)?);
        note!(
            self.world.trace,
            "c{} decided on {name} = {found:?} at {} of n{} on {basis:?}: {:?}",
            self.id,
            view.revision(),
            running.process.node,
            answer.as_ref().map(|answer| answer.as_ref().map(|applied| applied.revision))
        );
        if let Some(Ok(_)) = &answer {
            self.not_before(
                newest,
                view.revision(),
                "the picture of a write that was committed",
                running.process.node,
            );
            self.recorder.end(name, nth, RegisterAction::Read(found));
            self.recorder.decided_early(true);
        }
        if let Some(Err(LeaderWriteError::Deposed | LeaderWriteError::OutcomeUnknown(_))) = &answer {
            self.recorder.decided_early(false);
        }
        answer
    }

    /// Sends a write. If `own_view` is set, the write is based on that local state of the node.
    async fn write(&mut self, mut running: RunningStore, name: &str, delete: bool, mut own_view: Option<OwnView>) {
        let Some(key) = key_of(name) else { return };
        self.sent += 1;
        let number = self.id * 1_000_000 + self.sent;
        let id = format!("c{}-{}", self.id, self.sent);
        let newest = self.recorder.newest();
        let expect = match &own_view {
            Some(own_view) => self.condition(&own_view.view, &key, true),
            None => self.condition(&running.store.view(), &key, false),
        };
        let condition = WriteCondition { key: key.clone(), expect };
        let op = if delete {
            WriteOp::Delete { key, expect }
        } else {
            WriteOp::Put(PutOp {
                key,
                labels: Default::default(),
                spec: serde_json::json!({ "n": number, "text": "x".repeat(self.rng.random_range(0..=self.behaviour.padding)) }),
                status: None,
                owner: None,
                expect,
            })
        };
        let at = Timestamp(u64::try_from(self.world.trace.now().as_millis()).unwrap_or_default());
        let mut set = Changeset::atomic(RequestId(u128::from(number)), at, vec![op]);
        set.actor.clone_from(&id);
        let action = RegisterAction::Write((!delete).then_some(number));
        let nth = self.recorder.begin(name, action);
        self.recorder.asked(&id, condition);
        let patience = self.rng.random_range(1..=TRIES);
        note!(
            self.world.trace,
            "c{} asks n{} for {id}: {name} = {action:?} if {expect:?}",
            self.id,
            running.process.node
        );
        let mut doubt = false;
        for _ in 0..patience {
            let answer = match own_view.take() {
                Some(own_view) => match self.write_early(&running, own_view, name, &set).await {
                    Some(Err(LeaderWriteError::Deposed | LeaderWriteError::Behind(_))) => {
                        Self::ask(&running, Box::pin(running.store.propose(set.clone()))).await
                    }
                    Some(Err(LeaderWriteError::OutcomeUnknown(reason))) => Some(Err(Error::Unknown(reason))),
                    Some(Err(LeaderWriteError::Failed(error))) => Some(Err(error)),
                    Some(Ok(applied)) => Some(Ok(applied)),
                    None => None,
                },
                None => Self::ask(&running, Box::pin(running.store.propose(set.clone()))).await,
            };
            let refused = match &answer {
                Some(Ok(applied)) => {
                    let unchanged = applied.results.iter().all(|result| *result == WriteOpResult::Unchanged);
                    let done: fn(Revision) -> WriteOutcome = if unchanged { WriteOutcome::Unchanged } else { WriteOutcome::Done };
                    let told = done(applied.revision);
                    self.not_before(newest, applied.revision, "a write", running.process.node);
                    note!(self.world.trace, "c{} has {id}: {told:?}", self.id);
                    self.recorder.told(&id, told);
                    self.recorder.end(name, nth, action);
                    return;
                }
                // Treat a rejection as final, even if an earlier attempt had an unknown outcome. The store answers a repeated request ID
                // with the result of the first attempt, so the earlier attempt cannot have succeeded.
                Some(Err(Error::Rejected { revision, reason, .. })) => {
                    self.not_before(newest, *revision, "a rejection", running.process.node);
                    note!(self.world.trace, "c{} has {id} rejected at {revision}: {reason}", self.id);
                    self.recorder.told(&id, WriteOutcome::Rejected(*revision));
                    self.recorder.forget(name, nth);
                    return;
                }
                None | Some(Err(Error::Unknown(_))) => false,
                Some(Err(_)) => true,
            };
            doubt |= !refused;
            note!(self.world.trace, "c{} has no {id}: refused {refused}", self.id);
            if refused && !doubt {
                break;
            }
            self.move_on();
            pause(ms(self.rng.random_range(0..100))).await;
            match self.world.running(self.at) {
                Some(next) => running = next,
                None => continue,
            }
        }
        if !doubt {
            self.recorder.told(&id, WriteOutcome::Refused);
            self.recorder.forget(name, nth);
        }
    }
}
