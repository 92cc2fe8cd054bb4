//! The three streams on which the global requests the configuration, statistics and clusters of an Envoy in this zone. Every request gets a
//! response, with either the result or an error message. Source: Kuma, `pkg/kds/service/{server,envoy_admin_processor}.go`.

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    future::{BoxFuture, select_all},
    stream::FuturesUnordered,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use ursa_model::{Kind, ResourceKey};
use ursa_proto::kds::{
    AdminOutputFormat, ClustersResponse, StatsResponse, XdsConfigResponse, clusters_response, stats_response, xds_config_response,
};
use ursa_questions::question::{DiagnosticQuery, DiagnosticReply, MAX_QUESTIONS, MAX_REPLY_BYTES};
use ursa_traffic::TrafficWindow;

use super::session::{Session, failure};
use crate::MAX_MESSAGE_BYTES;

/// Capacity of the queue of outgoing responses.
const ANSWERS: usize = 4;
/// Bytes that a response reserves for its fields other than the result.
const MESSAGE_OVERHEAD: usize = 1024;

type Outcome = Result<Bytes, String>;

/// A request from the global for information about one proxy.
struct Asked {
    id: String,
    kind: String,
    mesh: String,
    name: String,
    /// The requested information, or an error if this version does not support the request.
    question: Result<DiagnosticQuery, String>,
}

/// Runs all three streams until one fails, and returns the reason. It is not an error if the global does not offer these streams.
pub(super) async fn run(session: &Session<'_>) -> String {
    let configs = async {
        let (tx, rx) = mpsc::channel(ANSWERS);
        match session.global().stream_xds_configs(session.request(ReceiverStream::new(rx))).await {
            Ok(questions) => {
                let questions = questions.into_inner().map(|question| {
                    question.map(|q| Asked {
                        id: q.request_id,
                        kind: q.resource_type,
                        mesh: q.resource_mesh,
                        name: q.resource_name,
                        question: match q.ursa_question.as_str() {
                            "" => Ok(DiagnosticQuery::ConfigDump {
                                include_endpoints: q.include_eds,
                            }),
                            other => serde_json::from_str(other).map_err(|_| {
                                "the control plane of the zone is of an earlier version, which does not know this question".to_owned()
                            }),
                        },
                    })
                });
                let answer = |id, outcome: Outcome| XdsConfigResponse {
                    request_id: id,
                    result: Some(outcome.map_or_else(xds_config_response::Result::Error, xds_config_response::Result::Config)),
                    ursa_answer: true,
                };
                serve(session, questions, tx, answer).await
            }
            Err(status) => absent(session, status).await,
        }
    };
    let stats = async {
        let (tx, rx) = mpsc::channel(ANSWERS);
        match session.global().stream_stats(session.request(ReceiverStream::new(rx))).await {
            Ok(questions) => {
                let questions = questions.into_inner().map(|question| {
                    question.map(|q| Asked {
                        question: Ok(DiagnosticQuery::Stats {
                            json: q.format() == AdminOutputFormat::Json,
                            used_only: q.used_only,
                        }),
                        id: q.request_id,
                        kind: q.resource_type,
                        mesh: q.resource_mesh,
                        name: q.resource_name,
                    })
                });
                let answer = |id, outcome: Outcome| StatsResponse {
                    request_id: id,
                    result: Some(outcome.map_or_else(stats_response::Result::Error, stats_response::Result::Stats)),
                };
                serve(session, questions, tx, answer).await
            }
            Err(status) => absent(session, status).await,
        }
    };
    let clusters = async {
        let (tx, rx) = mpsc::channel(ANSWERS);
        match session.global().stream_clusters(session.request(ReceiverStream::new(rx))).await {
            Ok(questions) => {
                let questions = questions.into_inner().map(|question| {
                    question.map(|q| Asked {
                        question: Ok(DiagnosticQuery::Clusters {
                            json: q.format() == AdminOutputFormat::Json,
                        }),
                        id: q.request_id,
                        kind: q.resource_type,
                        mesh: q.resource_mesh,
                        name: q.resource_name,
                    })
                });
                let answer = |id, outcome: Outcome| ClustersResponse {
                    request_id: id,
                    result: Some(outcome.map_or_else(clusters_response::Result::Error, clusters_response::Result::Clusters)),
                };
                serve(session, questions, tx, answer).await
            }
            Err(status) => absent(session, status).await,
        }
    };
    select_all([Box::pin(configs) as BoxFuture<'_, String>, Box::pin(stats), Box::pin(clusters)])
        .await
        .0
}

/// Handles the global's requests concurrently, so that an unresponsive proxy does not delay the requests for other proxies.
async fn serve<A>(
    session: &Session<'_>,
    mut questions: impl Stream<Item = Result<Asked, Status>> + Unpin,
    answers: mpsc::Sender<A>,
    answer: impl Fn(String, Outcome) -> A,
) -> String {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            question = questions.next(), if open.len() < MAX_QUESTIONS => match question {
                Some(Ok(asked)) => open.push(reply(session, asked)),
                Some(Err(status)) => return absent(session, status).await,
                None => return "the global ended the stream".to_owned(),
            },
            Some((id, outcome)) = open.next() => {
                if answers.send(answer(id, outcome)).await.is_err() {
                    return "the global no longer listens".to_owned();
                }
            }
        }
    }
}

async fn reply(session: &Session<'_>, asked: Asked) -> (String, Outcome) {
    let Asked {
        id,
        kind,
        mesh,
        name,
        question,
    } = asked;
    let client = session.client;
    let answer = async {
        let question = question?;
        let respondent = client.respondent.get();
        let respondent = respondent.ok_or_else(|| "the control plane of the zone answers no questions about proxies".to_owned())?;
        if let DiagnosticQuery::Traffic(query) = question {
            let windows = respondent.traffic(query.clone()).await;
            let window = windows.into_iter().next().unwrap_or_else(|| Ok(TrafficWindow::default()));
            let window = window.map_err(|missing| missing.reason)?;
            return window.reply_to(&query).map_err(|why| why.to_string());
        }
        if question.is_survey() {
            let (_, answer) = respondent.survey(question).await.pop().ok_or("the zone has no answer")?;
            return answer.map_err(|why| why.to_string());
        }
        let kind: Option<Kind> = kind.parse().ok().filter(|kind| *kind == Kind::Dataplane);
        let key = kind.and_then(|kind| ResourceKey::new(kind, &mesh, &name).ok());
        let dataplane = key.and_then(|key| client.parts.source.peek().get(&key).cloned());
        let dataplane = dataplane.ok_or_else(|| format!("the zone has no Dataplane {name:?} in mesh {mesh:?}"))?;
        let answer = respondent.ask(&dataplane, question).await.map_err(|why| why.to_string())?;
        // A Kuma global closes the connection if a message is too large, so use a lower size limit for a Kuma global.
        let limit = if session.is_ours() {
            MAX_REPLY_BYTES
        } else {
            MAX_MESSAGE_BYTES - MESSAGE_OVERHEAD
        };
        match answer.len() <= limit {
            true => Ok(answer),
            false => Err(format!(
                "the answer has {} bytes, more than the {limit} that a zone can send: ask the control plane of the zone",
                answer.len()
            )),
        }
    };
    (id, answer.await)
}

/// Returns the reason why an admin stream failed. Never returns if the global does not offer the stream or has given it to another
/// connection, because the session must continue in those cases.
async fn absent(session: &Session<'_>, status: Status) -> String {
    if matches!(status.code(), Code::Unimplemented | Code::Cancelled) {
        return std::future::pending().await;
    }
    failure(session.address, &status)
}
