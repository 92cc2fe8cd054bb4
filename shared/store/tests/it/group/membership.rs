//! Tests of membership changes in a running group: nodes join, become voters, change their address, become leader, leave and are replaced.
use std::time::Duration;

use ursa_runtime::config::RedactedValue;
use ursa_runtime::lease::Deadline;
use ursa_store::testing::StoreTestProbe;
use ursa_store::{FirstStartMode, MemberChange, MemberChangeError, MemberChangeOutcome, MemberChangeRefusal, PeerCallRejection, RaftRole};
use ursa_test_kit::{network, patience, wait};

use super::misuse::{problem, stopped};
use crate::support::nodes::{RaftTestGroup, lose, patient};
use crate::support::{value, write};

const HOUR_MS: u64 = 3_600_000;

impl RaftTestGroup {
    /// Starts nodes 1 to `size`, and prepares one more node that the members do not know yet. The extra node has a certificate, and its
    /// configuration lists all nodes.
    async fn with_newcomer(size: u64) -> (Self, u64) {
        let new = size + 1;
        let mut group = Self::new(new, patient());
        for id in 1..=size {
            group.node(id).config.cluster.as_mut().unwrap().members.remove(&new);
        }
        group.node(new).config.first_start = FirstStartMode::WaitToBeAdded;
        for id in 1..=size {
            group.node(id).start().await.unwrap();
        }
        group.leader().await;
        (group, new)
    }

    async fn change(&self, through: u64, wanted: MemberChange) -> Result<MemberChangeOutcome, MemberChangeRefusal> {
        match self
            .store(through)
            .change_members(wanted, Deadline::after(patience::deadline()))
            .await
        {
            Ok(done) => Ok(done),
            Err(MemberChangeError::Refused(objection)) => Err(objection),
            Err(MemberChangeError::Store(error)) => panic!("{error}"),
        }
    }

    fn invitation(&self, node: u64) -> MemberChange {
        MemberChange::Invite {
            node: Some(node),
            address: self.nodes[&node].address.to_string(),
            valid_ms: HOUR_MS,
        }
    }

    async fn invite(&self, through: u64, node: u64) -> String {
        match self.change(through, self.invitation(node)).await.unwrap() {
            MemberChangeOutcome::Invited { token, .. } => token,
            other => panic!("{other:?}"),
        }
    }

    fn give_token(&mut self, node: u64, token: &str) {
        self.node(node).config.cluster.as_mut().unwrap().join = Some(RedactedValue::new(token.to_owned()));
    }

    /// Invites and starts a node, and waits until it has caught up.
    async fn join(&mut self, through: u64, node: u64) {
        let token = self.invite(through, node).await;
        self.give_token(node, &token);
        self.node(node).start().await.unwrap();
        self.wait("it follows the others", || {
            let status = self.store(node).status();
            (status.role == RaftRole::Learner && status.recovered && status.members.contains_key(&node)).then_some(())
        })
        .await;
    }

    async fn promote(&self, through: u64, node: u64, instead_of: Option<u64>) -> Result<MemberChangeOutcome, MemberChangeRefusal> {
        self.change(through, MemberChange::Promote { node, instead_of }).await
    }

    fn voters(&self, at: u64) -> Vec<u64> {
        StoreTestProbe(self.store(at)).voters()
    }

    /// Waits until the node has stopped because it was removed.
    async fn has_left(&self, node: u64) {
        let text = stopped(&self.nodes[&node]).await;
        assert!(text.contains(&format!("node {node} was removed from the group")), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_joins_catches_up_votes_and_another_leaves() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    for n in 0..50 {
        write(group.store(1 + n % 3), "a", n).await.unwrap();
    }
    let leader = group.leader().await;
    let (follower, leaves) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.join(follower, new).await;
    assert_eq!(group.voters(leader).len(), 3, "it has no vote yet");
    assert_eq!(value(&group.store(new).read().await.unwrap(), "a"), Some(49));
    // Request the promotion through the new node itself, and do it twice.
    for _ in 0..2 {
        assert_eq!(group.promote(new, new, None).await, Ok(MemberChangeOutcome::Promoted));
    }
    group.level().await;
    assert_eq!(group.voters(new), [1, 2, 3, 4]);
    write(group.store(new), "a", 50).await.unwrap();
    group
        .wait("those who were not configured with it know it", || {
            let peer = group.store(follower).status().peers.get(&new)?.clone();
            peer.answered_ago
        })
        .await;

    for _ in 0..2 {
        let done = group.change(new, MemberChange::Remove { node: leaves }).await;
        assert_eq!(done, Ok(MemberChangeOutcome::Removed));
    }
    group.has_left(leaves).await;
    group.node(leaves).kill().await;
    // Kill one of the three voters. The write then succeeds only if the new node counts towards the majority.
    group.node(follower).kill().await;
    write(group.store(new), "a", 51).await.unwrap();
    group.node(follower).start().await.unwrap();
    group.level().await;

    // A removed node must be rejected in three cases: with its old data folder, with an empty folder, and with a join token.
    group.node(leaves).start().await.unwrap();
    group.has_left(leaves).await;
    group.node(leaves).kill().await;
    lose(&group.folder(leaves));
    group.node(leaves).start().await.unwrap();
    stopped(&group.nodes[&leaves]).await;
    group.node(leaves).kill().await;
    let again = group.change(new, group.invitation(leaves)).await.unwrap_err();
    assert_eq!(again, MemberChangeRefusal::HasLeft { node: leaves });
    assert!(again.to_string().contains("an id that was never used"), "{again}");
    write(group.store(new), "a", 52).await.unwrap();
    assert!(group.store(new).status().members.keys().all(|id| *id != leaves));
}

#[tokio::test(flavor = "multi_thread")]
async fn join_token_admits_one_node_once_and_rejections_are_explained() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    write(group.store(1), "a", 1).await.unwrap();
    let refused = async |group: &mut RaftTestGroup, token: &str, words: &str| {
        group.give_token(new, token);
        group.node(new).start().await.unwrap();
        let text = stopped(&group.nodes[&new]).await;
        assert!(text.contains(words), "{text}");
        assert!(!group.store(new).status().admitted);
        group.node(new).kill().await;
    };
    // The group has issued no join token for this node, so it rejects the node.
    refused(&mut group, "4.abc", "an administrator adds it first").await;
    // A token of another node and a guessed token are both refused.
    group.invite(1, new).await;
    refused(&mut group, "4.abc", "not the one that node 4 was given last").await;
    // An expired join token is rejected.
    let short = MemberChange::Invite {
        node: Some(new),
        address: group.nodes[&new].address.to_string(),
        valid_ms: 1000,
    };
    let MemberChangeOutcome::Invited { token, until, .. } = group.change(2, short).await.unwrap() else {
        panic!("it is invited");
    };
    wait::until("the token has expired", async || {
        (ursa_model::Timestamp::now() > until).then_some(())
    })
    .await;
    refused(&mut group, &token, "was valid until").await;
    assert_eq!(group.voters(1), [1, 2, 3]);
    assert!(!group.store(1).status().members.contains_key(&new));
    // A join token that was already used works again for a restarted node with the same data folder. It does not work with another folder.
    group.join(3, new).await;
    group.node(new).kill().await;
    group.node(new).start().await.unwrap();
    group.level().await;
    let leader = group.leader().await;
    let token = group.nodes[&new].config.cluster.as_ref().unwrap().join.clone().unwrap();
    let text = StoreTestProbe(group.store(leader))
        .join_with_new_folder(new, token.expose(), Deadline::after(patience::deadline()))
        .await;
    assert!(text.contains("TokenUsed"), "{text}");
    group.node(new).kill().await;
    lose(&group.folder(new));
    group.node(new).start().await.unwrap();
    let text = stopped(&group.nodes[&new]).await;
    // Either error is possible. The group rejects the node's used join token, but a request from a member that expects the node's old data
    // folder may reach the node first.
    assert!(text.contains("was used already") || text.contains("another data folder"), "{text}");
    // Invalid invitations are refused.
    let invite = |node, address: &str, valid_ms| MemberChange::Invite {
        node: Some(node),
        address: address.to_owned(),
        valid_ms,
    };
    let taken = group.nodes[&2].address.to_string();
    for (wanted, objection) in [
        (invite(2, &taken, HOUR_MS), MemberChangeRefusal::IsMember { node: 2 }),
        (
            invite(9, "nowhere", HOUR_MS),
            MemberChangeRefusal::NoAddress {
                address: "nowhere".to_owned(),
            },
        ),
        (
            invite(9, &taken, HOUR_MS),
            MemberChangeRefusal::AddressTaken {
                address: taken.clone(),
                node: 2,
            },
        ),
        (invite(9, "127.0.0.1:9", 0), MemberChangeRefusal::BadValidity),
    ] {
        assert_eq!(group.change(1, wanted).await, Err(objection));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_change_that_loses_quorum_is_rejected() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    write(group.store(1), "a", 1).await.unwrap();
    // The new node joins and is then killed. It must not be promoted to voter while it is down.
    group.join(1, new).await;
    group.node(new).kill().await;
    write(group.store(1), "a", 2).await.unwrap();
    let short = Deadline::after(Duration::from_secs(6));
    let promoted = group
        .store(1)
        .change_members(
            MemberChange::Promote {
                node: new,
                instead_of: None,
            },
            short,
        )
        .await;
    assert!(
        matches!(&promoted, Err(MemberChangeError::Refused(MemberChangeRefusal::Lags { node, behind })) if *node == new && *behind > 0),
        "{promoted:?}"
    );
    let leader = group.leader().await;
    let (dead, alive) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.node(dead).kill().await;
    let error = group.change(alive, MemberChange::Remove { node: alive }).await.unwrap_err();
    assert!(matches!(&error, MemberChangeRefusal::LosesQuorum { needed: 2, .. }), "{error}");
    assert_eq!(group.voters(alive), [1, 2, 3]);
    write(group.store(alive), "a", 3).await.unwrap();
    assert_eq!(
        group.change(alive, MemberChange::Remove { node: 9 }).await,
        Err(MemberChangeRefusal::NoMember { node: 9 })
    );
    let to_learner = MemberChange::Transfer { to: Some(new) };
    assert_eq!(
        group.change(alive, to_learner).await,
        Err(MemberChangeRefusal::NoVoter { node: new })
    );
    let to_dead = MemberChange::Transfer { to: Some(dead) };
    assert_eq!(group.change(alive, to_dead).await, Err(MemberChangeRefusal::Silent { node: dead }));
    // The node that is down may be removed from the group.
    assert_eq!(
        group.change(alive, MemberChange::Remove { node: dead }).await,
        Ok(MemberChangeOutcome::Removed)
    );
    group.node(alive).kill().await;
    group.node(alive).start().await.unwrap();
    write(group.store(alive), "a", 4).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_is_replaced_in_one_step_and_learns_of_it() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    write(group.store(1), "a", 1).await.unwrap();
    let leader = group.leader().await;
    let (dead, alive) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.node(dead).kill().await;
    group.join(alive, new).await;
    assert_eq!(group.promote(alive, new, Some(dead)).await, Ok(MemberChangeOutcome::Promoted));
    let mut expected = vec![leader, alive, new];
    expected.sort_unstable();
    group.level().await;
    assert_eq!(group.voters(alive), expected);
    // The failed voter has been replaced, so the group tolerates the failure of another node.
    group.node(leader).kill().await;
    write(group.store(new), "a", 2).await.unwrap();
    group.node(leader).start().await.unwrap();
    group.node(dead).start().await.unwrap();
    group.has_left(dead).await;
    group.node(dead).kill().await;
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_moves_to_another_address() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.node(3).kill().await;
    let (there, taken) = (network::next_address(), group.nodes[&2].address.to_string());
    let wanted = |address: &str| MemberChange::Move {
        node: 3,
        address: address.to_owned(),
    };
    let error = group.change(1, wanted(&taken)).await.unwrap_err();
    assert_eq!(error, MemberChangeRefusal::AddressTaken { address: taken, node: 2 });
    // Node 2 would be unreachable while its address changes. Node 3 is down, so the group would lose its majority, and the change is
    // rejected.
    let living = MemberChange::Move {
        node: 2,
        address: there.to_string(),
    };
    let error = group.change(1, living).await.unwrap_err();
    assert!(matches!(&error, MemberChangeRefusal::LosesQuorum { needed: 2, .. }), "{error}");
    assert_ne!(group.store(1).status().members[&2], there.to_string());
    for _ in 0..2 {
        assert_eq!(group.change(1, wanted(&there.to_string())).await, Ok(MemberChangeOutcome::Moved));
    }
    group.node(3).address = there;
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 2).await.unwrap();
    group.level().await;
    // Members that start with an older configuration also reach the node at its new address.
    for id in [1, 2] {
        group.node(id).kill().await;
        group.node(id).start().await.unwrap();
    }
    group.level().await;
    write(group.store(1), "a", 3).await.unwrap();
    for id in [1, 2] {
        group
            .wait("it is reached at its new address", || {
                let peer = group.store(id).status().peers[&3].clone();
                (peer.address == there.to_string() && peer.answered_ago.is_some()).then_some(())
            })
            .await;
    }
    assert_eq!(group.store(1).status().members[&3], there.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_can_be_transferred_and_the_leader_removed() {
    let mut group = RaftTestGroup::of_three().await;
    for to in [2, 3, 1, 3] {
        let done = group.change(1, MemberChange::Transfer { to: Some(to) }).await;
        assert_eq!(done, Ok(MemberChangeOutcome::Leads { node: to }));
        write(group.store(1), "a", to).await.unwrap();
    }
    let before = group.leader().await;
    let done = group.change(1, MemberChange::Transfer { to: None }).await;
    assert!(
        matches!(done, Ok(MemberChangeOutcome::Leads { node }) if node != before),
        "{done:?}"
    );
    let leader = group.leader().await;
    let other = leader % 3 + 1;
    let done = group.change(leader, MemberChange::Remove { node: leader }).await;
    assert_eq!(done, Ok(MemberChangeOutcome::Removed));
    group.has_left(leader).await;
    group.node(leader).kill().await;
    write(group.store(other), "a", 9).await.unwrap();
    assert_eq!(group.voters(other).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_offline_during_membership_changes_rejoins() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    write(group.store(1), "a", 1).await.unwrap();
    group.level().await;
    group.node(3).kill().await;
    group.join(1, new).await;
    group.promote(1, new, None).await.unwrap();
    // When node 3 returns, the leader is a member that node 3 has never heard of.
    let done = group.change(1, MemberChange::Transfer { to: Some(new) }).await;
    assert_eq!(done, Ok(MemberChangeOutcome::Leads { node: new }));
    write(group.store(1), "a", 2).await.unwrap();
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 3).await.unwrap();
    group.level().await;
    assert!(group.store(3).status().members.contains_key(&new));
    // A node that never joined the group is rejected by the members.
    let which = |refusal: &PeerCallRejection| matches!(refusal, PeerCallRejection::NotMember { .. });
    let mut config = group.nodes[&new].config.clone();
    let dir = tempfile::tempdir().unwrap();
    (config.node_id, config.data_dir) = (9, dir.path().join("9"));
    let address = network::next_address();
    let cluster = config.cluster.as_mut().unwrap();
    cluster.members.insert(9, address.to_string());
    cluster.join = None;
    cluster.tls = tokio::sync::watch::channel(std::sync::Arc::new(group.ca.tls(9))).1;
    let mut stranger = crate::support::nodes::RaftTestNode {
        config,
        disk: group.nodes[&1].disk.clone(),
        address,
        others: axum::Router::new(),
        running: None,
    };
    stranger.start().await.unwrap();
    problem(stranger.store(), 1, which).await;
    stranger.kill().await;
}

/// Streams of other services on the cluster listener end when their node leaves the group.
#[tokio::test(flavor = "multi_thread")]
async fn streams_to_a_node_that_leaves_are_cut() {
    use axum::body::{Body, Bytes};
    use http_body_util::BodyExt;
    use tower::Service;

    let mut group = RaftTestGroup::new(4, patient());
    for id in 1..=4 {
        let endless = || async {
            let first = futures::stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"first"))]);
            Body::from_stream(futures::StreamExt::chain(first, futures::stream::pending()))
        };
        group.node(id).others = axum::Router::new().route("/other.Service/Follow", axum::routing::post(endless));
    }
    group.start_all().await;
    let leader = group.leader().await;
    let (leaves, stays) = (leader % 4 + 1, (leader + 1) % 4 + 1);
    let mut streams = std::collections::BTreeMap::new();
    for id in [leaves, stays] {
        let mut channel = group.store(id).peers().unwrap().channel(leader);
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let request = http::Request::post("http://node/other.Service/Follow").body(tonic::body::Body::empty());
        let mut body = channel.call(request.unwrap()).await.unwrap().into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "first");
        streams.insert(id, (channel, body));
    }
    let done = group.change(stays, MemberChange::Remove { node: leaves }).await;
    assert_eq!(done, Ok(MemberChangeOutcome::Removed));
    let (_channel, mut cut) = streams.remove(&leaves).unwrap();
    let end = wait::within("it is cut", cut.frame()).await;
    assert!(!matches!(end, Some(Ok(_))), "{end:?}");
    let (_channel, mut goes_on) = streams.remove(&stays).unwrap();
    let polled = futures::FutureExt::now_or_never(goes_on.frame());
    assert!(polled.is_none(), "{polled:?}");
}

/// When the store closes during a membership change, the caller must get an error that says so. The store must not keep retrying and then
/// report that another node does not respond.
#[tokio::test(flavor = "multi_thread")]
async fn membership_change_fails_with_a_store_error_at_shutdown() {
    let mut group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let dead = leader % 3 + 1;
    group.node(dead).kill().await;
    let store = group.store(leader).clone();
    let to_dead = MemberChange::Transfer { to: Some(dead) };
    let asked = Box::pin(store.change_members(to_dead, Deadline::after(patience::deadline())));
    let (answer, closed) = tokio::join!(asked, store.shutdown());
    closed.unwrap();
    assert!(matches!(answer, Err(MemberChangeError::Store(_))), "{answer:?}");
}

/// The leader loses its data folder and tries to join again with its old token. The other members still redirect join requests to its node
/// id. The node must ignore that redirect, or it would call itself and wrongly report that a second process uses its id.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_leader_rejoining_with_its_old_token_gets_a_clear_error() {
    let (mut group, new) = RaftTestGroup::with_newcomer(3).await;
    group.join(1, new).await;
    group.promote(1, new, None).await.unwrap();
    let done = group.change(1, MemberChange::Transfer { to: Some(new) }).await;
    assert_eq!(done, Ok(MemberChangeOutcome::Leads { node: new }));
    group.node(new).kill().await;
    lose(&group.folder(new));
    group.node(new).start().await.unwrap();
    let told = stopped(&group.nodes[&new]).await;
    assert!(told.contains("another data folder"), "{told}");
}
