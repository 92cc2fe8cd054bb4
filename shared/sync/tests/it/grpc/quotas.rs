//! Tests that a zone requests shared quota over its connection to the global.

use parking_lot::Mutex;
use ursa_proto::peer::{QuotaAnswer, QuotaAsk, QuotaRequest, quotas_client::QuotasClient};
use ursa_sync::quotas::{QuotaGrantor, QuotaLedger};

use super::*;

/// A ledger that records which zones asked.
#[derive(Default)]
struct Leader(Mutex<(QuotaLedger, Vec<String>)>);

impl QuotaGrantor for Leader {
    fn take(&self, request: QuotaRequest) -> BoxFuture<'static, Result<QuotaAnswer, Status>> {
        let mut leader = self.0.lock();
        leader.1.push(request.zone.clone());
        let answer = leader.0.take(1, &request);
        futures::future::ready(answer).boxed()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_requests_are_attributed_by_the_zone_token() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    west.connected().await;
    let ask = QuotaAsk {
        quota: "q".into(),
        requests: 10,
        window_ms: 1000,
        want: 7,
        ..QuotaAsk::default()
    };
    let request = QuotaRequest {
        zone: "east".into(),
        asks: vec![ask],
    };
    // Retry, because the session starts syncing a moment before it is available for quota requests.
    let asked = async {
        loop {
            match west.quotas.take(request.clone()).await {
                Err(refused) if refused.code() == Code::Unavailable => tokio::task::yield_now().await,
                answer => break answer,
            }
        }
    };
    let refused = wait::within("an answer of the global", asked).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented, "nobody counts yet");

    let leader = Arc::new(Leader::default());
    global.server.share_quotas(leader.clone());
    for granted in [7, 3] {
        let answer = wait::within("an answer", west.quotas.take(request.clone())).await.unwrap();
        assert_eq!(answer.grants[0].granted, granted);
    }
    assert_eq!(leader.0.lock().1, ["west", "west"]);

    let mut stranger = QuotasClient::new(global.channel().await);
    let refused = stranger.take(request.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "it does not say who it is");
    let mut request_as_west = Request::new(request.clone());
    request_as_west.metadata_mut().insert("client-id", "west".parse().unwrap());
    assert_eq!(stranger.take(request_as_west).await.unwrap_err().code(), Code::Unauthenticated);

    global.stop().await;
    wait::until("the zone knows", async || west.status.borrow().connected.is_none()).await;
    let refused = wait::within("an answer at once", west.quotas.take(request)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
}
