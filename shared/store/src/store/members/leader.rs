//! The leader's side of membership changes. Only one change runs at a time. The leader first writes the ledger (the stored record of join
//! tokens and removed nodes), and then changes the Raft membership. The ledger alone has no effect: a node that it marks as removed is
//! still a member until the Raft membership drops that node.
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;
use ursa_model::Timestamp;
use ursa_runtime::lease::{self, Deadline};

use super::ledger::MembershipLedger;
use super::{MemberAnswer, MemberChange, MemberChangeOutcome, MemberChangeRefusal, Newcomer, rules};
use crate::codec::MemberAddress;
use crate::error::Error;
use crate::level::FeatureLevelRange;
use crate::raft::members::{self, Failed, GroupState, Step};
use crate::store::Store;

/// Minimum and maximum lifetime of a join token, in milliseconds.
const VALID_MS: std::ops::RangeInclusive<u64> = 1000..=30 * 24 * 60 * 60 * 1000;
/// A member counts as unreachable if it does not respond for this long. Heartbeats are sent many times a second.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// Interval at which the leader checks which members have responded.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Why this node did not make a requested membership change.
enum NotDone {
    Objected(MemberChangeRefusal),
    Leader(Option<u64>),
    Now(String),
}

impl From<MemberChangeRefusal> for NotDone {
    fn from(objection: MemberChangeRefusal) -> Self {
        Self::Objected(objection)
    }
}

impl From<Error> for NotDone {
    fn from(error: Error) -> Self {
        match error {
            Error::NotLeader { leader, .. } => Self::Leader(leader),
            // The caller may retry after any other error, for example after another node has changed the stored record of members
            // (`MembershipLedger`) at the same time.
            error => Self::Now(error.to_string()),
        }
    }
}

impl From<Failed> for NotDone {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::NotLeader(leader) => Self::Leader(leader),
            Failed::UnderWay => Self::Objected(MemberChangeRefusal::UnderWay),
            Failed::Unknown(reason) => Self::Now(reason),
        }
    }
}

impl Store {
    /// Makes a membership change that an operator requested, if this node is the leader.
    pub(crate) async fn carry_out(&self, wanted: &MemberChange, deadline: Deadline) -> MemberAnswer {
        let doing = Box::pin(async {
            let _turn = self.inner.changing.lock().await;
            self.change(wanted, deadline).await
        });
        match self.if_leading(doing, deadline).await {
            Ok(done) => {
                tracing::info!(?wanted, ?done, "the members have changed");
                MemberAnswer::Done { done }
            }
            Err(not_done) => self.answer_of(not_done),
        }
    }

    /// Lets a node join as a learner with its token, if this node leads.
    pub(crate) async fn let_in(&self, newcomer: Newcomer, token: &str, deadline: Deadline) -> MemberAnswer {
        let doing = Box::pin(async {
            let _turn = self.inner.changing.lock().await;
            self.add_learner(newcomer, token, deadline).await
        });
        match self.if_leading(doing, deadline).await {
            Ok(()) => MemberAnswer::Joined,
            Err(not_done) => self.answer_of(not_done),
        }
    }

    async fn if_leading<T>(&self, doing: impl Future<Output = Result<T, NotDone>>, deadline: Deadline) -> Result<T, NotDone> {
        if !self.is_leader() {
            return Err(NotDone::Leader(*self.inner.leader.borrow()));
        }
        match lease::within(deadline.remaining(), doing).await {
            Ok(done) => done,
            Err(expired) => Err(NotDone::Now(expired.to_string())),
        }
    }

    fn answer_of(&self, not_done: NotDone) -> MemberAnswer {
        match not_done {
            NotDone::Objected(objection) => MemberAnswer::Objected { objection },
            NotDone::Now(reason) => MemberAnswer::NotNow { reason },
            NotDone::Leader(leader) => {
                let members = self.group_members();
                let address = leader.and_then(|id| members.get(&id).cloned()).unwrap_or_default();
                MemberAnswer::NotLeader { leader, address }
            }
        }
    }

    /// Returns the state of the Raft group. A member is in the `answering` set only if it has responded after the time `asked`.
    fn group_state_since(&self, asked: Instant) -> GroupState {
        let mut group_state = members::group_state(&self.inner.raft, asked.elapsed());
        // The log may have no address for a node that was once the only member of the group. Take its address from the configuration.
        let configured = self.inner.config.cluster.iter().flat_map(|cluster| &cluster.members);
        for (id, address) in configured {
            if let Some(known) = group_state.nodes.get_mut(id).filter(|known| known.is_empty()) {
                known.clone_from(address);
            }
        }
        group_state
    }

    /// Returns the state of the Raft group, for callers that do not need to know which members currently respond.
    fn group_state(&self) -> GroupState {
        self.group_state_since(Instant::now())
    }

    /// Runs the check `judge` on the state of the group, and waits briefly for members to respond. Only responses that arrive after this
    /// call count, because a member that responded a moment ago may be down by now.
    async fn settled<T>(&self, deadline: Deadline, judge: impl Fn(&GroupState) -> Result<T, MemberChangeRefusal>) -> Result<T, NotDone> {
        let (asked, patience) = (Instant::now(), Deadline::after(SILENT_AFTER.min(deadline.remaining())));
        let mut metrics = self.inner.raft.metrics();
        loop {
            match judge(&self.group_state_since(asked)) {
                Err(MemberChangeRefusal::LosesQuorum { .. } | MemberChangeRefusal::Silent { .. }) if !patience.has_passed() => {}
                judged => return judged.map_err(NotDone::from),
            }
            if let Ok(Err(_ended)) = lease::within(CHECK_INTERVAL.min(patience.remaining()), metrics.changed()).await {
                return Err(NotDone::Now("the store of the leader has stopped".to_owned()));
            }
        }
    }

    async fn ledger(&self) -> Result<MembershipLedger, NotDone> {
        MembershipLedger::of(&self.read().await?).map_err(|why| NotDone::Now(why.explained()))
    }

    async fn change(&self, wanted: &MemberChange, deadline: Deadline) -> Result<MemberChangeOutcome, NotDone> {
        match wanted {
            MemberChange::Invite { node, address, valid_ms } => self.invite(*node, address, *valid_ms).await,
            MemberChange::Promote { node, instead_of } => self.promote(*node, *instead_of, deadline).await,
            MemberChange::Remove { node } => self.remove(*node, deadline).await,
            MemberChange::Move { node, address } => self.readdress(*node, address, deadline).await,
            MemberChange::Transfer { to } => self.transfer(*to, deadline).await,
        }
    }

    async fn invite(&self, node: Option<u64>, address: &str, valid_ms: u64) -> Result<MemberChangeOutcome, NotDone> {
        let mut ledger = self.ledger().await?;
        let group_state = self.group_state();
        let node = node.unwrap_or_else(|| ledger.next_id(group_state.nodes.keys().copied()));
        if ledger.left.contains(&node) {
            return Err(MemberChangeRefusal::HasLeft { node }.into());
        }
        if group_state.nodes.contains_key(&node) {
            return Err(MemberChangeRefusal::IsMember { node }.into());
        }
        rules::check_address(&group_state.nodes, node, address)?;
        if !VALID_MS.contains(&valid_ms) {
            return Err(MemberChangeRefusal::BadValidity.into());
        }
        let (token, until) = ledger.invite(node, address.to_owned(), Timestamp::now(), valid_ms);
        self.keep_ledger(&ledger).await?;
        Ok(MemberChangeOutcome::Invited { node, token, until })
    }

    async fn add_learner(&self, newcomer: Newcomer, token: &str, deadline: Deadline) -> Result<(), NotDone> {
        let Newcomer { node, folder, levels } = newcomer;
        let mut ledger = self.ledger().await?;
        let (address, new) = ledger.take(node, token, folder, Timestamp::now())?;
        let group_state = self.group_state();
        // The feature level is up to date here, because `self.ledger()` has waited for a read barrier, and the level cannot be raised
        // during a membership change.
        let level = self.feature_level();
        if !levels.know(level) {
            let FeatureLevelRange { min, max } = levels;
            return Err(MemberChangeRefusal::OtherLevel { node, level, min, max }.into());
        }
        if group_state.nodes.contains_key(&node) {
            return match new {
                true => Err(MemberChangeRefusal::IsMember { node }.into()),
                false => Ok(()),
            };
        }
        rules::check_address(&group_state.nodes, node, &address)?;
        if new {
            self.keep_ledger(&ledger).await?;
        }
        members::change(&self.inner.raft, Step::AddLearner(node, MemberAddress::at(&address)), deadline).await?;
        tracing::info!(peer = node, address, "a node has joined as a learner");
        Ok(())
    }

    async fn promote(&self, node: u64, instead_of: Option<u64>, deadline: Deadline) -> Result<MemberChangeOutcome, NotDone> {
        let group_state = self.group_state();
        let old = instead_of.filter(|old| *old != node);
        let gone = old.is_none_or(|old| !group_state.nodes.contains_key(&old));
        if group_state.voters.contains(&node) && gone {
            return Ok(MemberChangeOutcome::Promoted);
        }
        if !group_state.nodes.contains_key(&node) {
            return Err(MemberChangeRefusal::NoMember { node }.into());
        }
        let raft = &self.inner.raft;
        // The learner must catch up to the index that is the end of the log now. Later entries do not move this target, so the learner can
        // reach it even while many writes arrive.
        let mark = group_state.last;
        let enough = Deadline::after(deadline.remaining() * 3 / 4);
        if !group_state.voters.contains(&node) && !members::caught_up(raft, node, mark, enough).await {
            if !self.is_leader() {
                return Err(NotDone::Leader(*self.inner.leader.borrow()));
            }
            let now = self.group_state();
            let behind = now.last.saturating_sub(now.matched.get(&node).copied().unwrap_or_default());
            return Err(MemberChangeRefusal::Lags { node, behind }.into());
        }
        let voters = self
            .settled(deadline, |group_state| rules::with_voter(group_state, node, old))
            .await?;
        let Some(old) = old else {
            members::change(raft, Step::Voters(voters), deadline).await?;
            return Ok(MemberChangeOutcome::Promoted);
        };
        if old == self.inner.config.node_id {
            return Err(self.pass_lead(deadline).await);
        }
        self.record_left(old).await?;
        members::change(raft, Step::Voters(voters), deadline).await?;
        if self.group_state().nodes.contains_key(&old) {
            members::change(raft, Step::RemoveLearner(old), deadline).await?; // no vote
        }
        Ok(MemberChangeOutcome::Promoted)
    }

    async fn remove(&self, node: u64, deadline: Deadline) -> Result<MemberChangeOutcome, NotDone> {
        let group_state = self.group_state();
        if !group_state.nodes.contains_key(&node) {
            let ledger = self.ledger().await?;
            return match ledger.left.contains(&node) || ledger.invited.contains_key(&node) {
                true => self.record_left(node).await.map(|()| MemberChangeOutcome::Removed),
                false => Err(MemberChangeRefusal::NoMember { node }.into()),
            };
        }
        let voters = self.settled(deadline, |group_state| rules::without(group_state, node)).await?;
        if node == self.inner.config.node_id {
            return Err(self.pass_lead(deadline).await);
        }
        self.record_left(node).await?;
        let step = match group_state.voters.contains(&node) {
            true => Step::Voters(voters),
            false => Step::RemoveLearner(node),
        };
        members::change(&self.inner.raft, step, deadline).await?;
        Ok(MemberChangeOutcome::Removed)
    }

    async fn readdress(&self, node: u64, address: &str, deadline: Deadline) -> Result<MemberChangeOutcome, NotDone> {
        let group_state = self.group_state();
        let Some(now) = group_state.nodes.get(&node) else {
            return Err(MemberChangeRefusal::NoMember { node }.into());
        };
        rules::check_address(&group_state.nodes, node, address)?;
        if now != address {
            self.settled(deadline, |group_state| rules::may_be_away(group_state, node)).await?;
            let peer = MemberAddress {
                moved: true,
                ..MemberAddress::at(address)
            };
            members::change(&self.inner.raft, Step::Set(node, peer), deadline).await?;
        }
        Ok(MemberChangeOutcome::Moved)
    }

    async fn transfer(&self, to: Option<u64>, deadline: Deadline) -> Result<MemberChangeOutcome, NotDone> {
        let me = self.inner.config.node_id;
        let may = |group_state: &GroupState| match to {
            Some(node) if !group_state.nodes.contains_key(&node) => Err(MemberChangeRefusal::NoMember { node }),
            Some(node) if !group_state.voters.contains(&node) => Err(MemberChangeRefusal::NoVoter { node }),
            Some(node) if !group_state.answering.contains(&node) => Err(MemberChangeRefusal::Silent { node }),
            _ => Ok(()),
        };
        self.settled(deadline, may).await?;
        if to == Some(me) {
            return Ok(MemberChangeOutcome::Leads { node: me });
        }
        match self.hand_over_to(to, deadline).await? {
            Some(node) if to.is_none_or(|to| to == node) => Ok(MemberChangeOutcome::Leads { node }),
            // Another node was elected meanwhile, so that node must do the leadership transfer.
            leader => Err(NotDone::Leader(leader)),
        }
    }

    /// Transfers leadership to another member, because this node is to be removed. The next leader then removes this node.
    async fn pass_lead(&self, deadline: Deadline) -> NotDone {
        match self.hand_over(deadline).await {
            Ok(leader) => NotDone::Leader(leader),
            Err(error) => error.into(),
        }
    }

    /// Adds `node` to the stored list of nodes that have left the group. Call it before the node is removed from the Raft membership.
    async fn record_left(&self, node: u64) -> Result<(), NotDone> {
        let mut ledger = self.ledger().await?;
        let invited = ledger.invited.remove(&node).is_some();
        if ledger.left.insert(node) || invited {
            self.keep_ledger(&ledger).await?;
        }
        Ok(())
    }
}
