//! Tests of single calls between the members of a group.
use std::time::Duration;

use super::nodes::{RaftTestGroup, patient};
use super::{value, write};
use crate::net::append_stream::AppendStream;
use crate::net::call::CallError;
use crate::net::faults::InjectedLinkFault;
use crate::net::{PeerConnectionClass, admission, wire};
use crate::{Error, PeerCallRejection};

/// A caller may cancel a call on an append stream. The next call must not mistake the late response for its own.
#[tokio::test(flavor = "multi_thread")]
async fn late_append_response_is_not_matched_to_the_next_call() {
    let group = RaftTestGroup::of_three().await;
    let peers = group.store(1).peers().unwrap();
    let (mut stream, mut given_up) = (AppendStream::default(), 0);
    // Address each request to a different node id that does not exist. The rejection contains that id, so the test can tell which request a
    // response belongs to.
    let call = |to| ursa_proto::peer::Call {
        to,
        ..peers.shared.head(2, bytes::Bytes::new())
    };
    for n in 0..400 {
        let mut asking = Box::pin(stream.ask(peers.client(2, PeerConnectionClass::Append), call(1_000 + n)));
        let mut answered = false;
        for _ in 0..n % 40 {
            answered = answered || futures::poll!(&mut asking).is_ready();
            if answered {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(asking);
        given_up += u32::from(!answered);
        let answer = stream
            .ask(peers.client(2, PeerConnectionClass::Append), call(5_000 + n))
            .await
            .unwrap()
            .into_inner();
        let Some(ursa_proto::peer::answer::Result::Refusal(refusal)) = answer.result else {
            panic!("{answer:?}")
        };
        let refusal: PeerCallRejection = wire::decode(&refusal).unwrap();
        assert_eq!(refusal, PeerCallRejection::OtherNode { asked: 5_000 + n, is: 2 });
    }
    assert!(given_up > 20, "{given_up}");
}

/// The leader applies a forwarded write, but its response is invalid. The caller must be told that the outcome is unknown, and not that
/// nothing was changed.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_response_to_a_forwarded_write_gives_unknown_outcome() {
    let mut group = RaftTestGroup::new(3, patient());
    for node in group.nodes.values_mut() {
        node.config.propose_timeout = Duration::from_secs(1);
    }
    group.start_all().await;
    let leader = group.leader().await;
    let asking = leader % 3 + 1;
    for id in (1..=3).filter(|id| *id != asking) {
        group.cut(asking, id, Some(InjectedLinkFault::Nameless));
    }
    let peers = group.store(asking).peers().unwrap().clone();
    let answered = admission::say_hello(&peers, leader).await;
    assert!(matches!(answered, Err(CallError::InvalidResponse(_))), "{answered:?}");
    let error = write(group.store(asking), "a", 1).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown(_)), "{error}");
    assert_eq!(value(&group.store(leader).view(), "a"), Some(1));
}
