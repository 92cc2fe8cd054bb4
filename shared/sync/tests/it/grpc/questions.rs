//! A global asks zones about their proxies.

use super::*;
use ursa_model::Resource;
use ursa_proto::kds::{StatsResponse, XdsConfigResponse, stats_response, xds_config_response};
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReplyFuture};
use ursa_sync::server::ZoneLocalDataplaneName;

/// Answers with the Dataplane's name and the question.
pub(super) struct Echo;

impl DiagnosticQueryHandler for Echo {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture {
        let answer: Result<bytes::Bytes, _> = match question {
            DiagnosticQuery::Clusters { .. } => Err(DiagnosticQueryError::unanswered("its Envoy is busy")),
            question => Ok(format!("{}: {question:?}", dataplane.name()).into()),
        };
        Box::pin(std::future::ready(answer))
    }
}

async fn ask(global: &Global, zone: &str, name: &str, question: DiagnosticQuery) -> Option<Result<String, String>> {
    let proxy = ZoneLocalDataplaneName {
        mesh: "default".into(),
        name: name.into(),
    };
    let answer = global.server.zone_lines().ask(&zone.parse().unwrap(), proxy, question).await?;
    Some(
        answer
            .map(|answer| String::from_utf8(answer.into()).unwrap())
            .map_err(|why| why.to_string()),
    )
}

/// Asks the zone, and retries until it has opened the stream for the question.
async fn answered(global: &Global, zone: &str, name: &str, question: DiagnosticQuery) -> Result<String, String> {
    wait::until(&format!("a stream for {question:?}"), async || {
        ask(global, zone, name, question.clone()).await
    })
    .await
}

const STATS: DiagnosticQuery = DiagnosticQuery::Stats {
    json: true,
    used_only: false,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_answers_admin_queries_or_gives_a_reason() {
    let global = Global::start().await;
    assert_eq!(ask(&global, "west", "web", STATS).await, None, "it is not connected");
    let west = Zone::start(&global, "west", 0xa1);
    west.connected().await;
    west.put(
        Kind::Dataplane,
        "web",
        json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80}]}}),
    );
    let dump = DiagnosticQuery::ConfigDump { include_endpoints: true };
    let config = DiagnosticQuery::Config { shadow: true, diff: false };
    for question in [STATS, dump, config, DiagnosticQuery::Certificates] {
        let said = answered(&global, "west", "web", question.clone()).await;
        assert_eq!(said, Ok(format!("web: {question:?}")));
    }
    let refused = answered(&global, "west", "web", DiagnosticQuery::Clusters { json: false }).await;
    assert_eq!(refused, Err("its Envoy is busy".to_owned()));
    let unknown = ask(&global, "west", "nobody", STATS).await.unwrap().unwrap_err();
    assert!(unknown.contains("no Dataplane \"nobody\""), "{unknown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kuma_zone_answers_only_the_queries_kuma_supports() {
    let global = Global::start().await;
    let token = global.token("stock");
    let pairs = [("client-id", "stock"), ("authorization", token.as_str())];
    let mut client = GlobalKdsServiceClient::new(global.channel().await);
    let (stats, rx) = mpsc::channel(4);
    let mut asked = client
        .stream_stats(request(ReceiverStream::new(rx), &pairs))
        .await
        .unwrap()
        .into_inner();
    let (configs, rx) = mpsc::channel(4);
    let mut about = client
        .stream_xds_configs(request(ReceiverStream::new(rx), &pairs))
        .await
        .unwrap()
        .into_inner();
    // An answer that is unrequested or too late does not end the stream.
    let answer = |id: String| StatsResponse {
        request_id: id,
        result: Some(stats_response::Result::Stats("a: 1".into())),
    };
    stats.send(answer("none".into())).await.unwrap();
    let (said, ()) = tokio::join!(ask(&global, "stock", "web", STATS), async {
        let question = wait::within("the question", asked.message()).await.unwrap().unwrap();
        assert_eq!(
            (question.resource_type.as_str(), question.resource_name.as_str()),
            ("Dataplane", "web")
        );
        assert!(question.format == 1 && !question.used_only);
        stats.send(answer(question.request_id)).await.unwrap();
    });
    assert_eq!(said, Some(Ok("a: 1".to_owned())));
    // A stock Kuma zone ignores Ursa's extension of the request, and answers as if asked for the Envoy configuration. The global must not
    // use that answer.
    for result in [
        xds_config_response::Result::Config("{}".into()),
        xds_config_response::Result::Error("no such Dataplane".into()),
    ] {
        let (said, ()) = tokio::join!(ask(&global, "stock", "web", DiagnosticQuery::Certificates), async {
            let question = wait::within("the question", about.message()).await.unwrap().unwrap();
            let answer = XdsConfigResponse {
                request_id: question.request_id,
                result: Some(result),
                ..XdsConfigResponse::default()
            };
            configs.send(answer).await.unwrap();
        });
        let why = said.unwrap().unwrap_err();
        assert!(why.contains("does not know this question"), "{why}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_still_answers_after_another_of_its_processes_has_come_and_gone() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    west.connected().await;
    west.put(
        Kind::Dataplane,
        "web",
        json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80}]}}),
    );
    let wanted = answered(&global, "west", "web", STATS).await;
    let token = global.token("west");
    let pairs = [("client-id", "west"), ("authorization", token.as_str())];
    let mut client = GlobalKdsServiceClient::new(global.channel().await);
    let (stats, rx) = mpsc::channel::<StatsResponse>(4);
    let asked = client.stream_stats(request(ReceiverStream::new(rx), &pairs)).await.unwrap();
    assert_eq!(
        ask(&global, "west", "web", STATS).await,
        Some(wanted.clone()),
        "the process that syncs answers"
    );
    drop((stats, asked));
    assert_eq!(ask(&global, "west", "web", STATS).await, Some(wanted));
}
