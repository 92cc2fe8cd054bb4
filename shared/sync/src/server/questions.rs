//! Sends *questions* from this global to zones. A question is a request for information about a proxy. A zone opens three streams for
//! questions: for the configuration, the statistics and the clusters of an Envoy. Source: Kuma, `pkg/kds/service/server.go` and
//! `pkg/util/grpc/reverse_unary_rpcs.go`.
//!
//! Questions that Kuma has no message for are sent as an extension of the configuration request. A zone that does not know the extension ignores it,
//! and its answer lacks the flag `ursa_answer`.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use ursa_model::{Kind, ZoneName};
use ursa_proto::kds::{
    AdminOutputFormat, ClustersRequest, ClustersResponse, StatsRequest, StatsResponse, XdsConfigRequest, XdsConfigResponse,
    clusters_response, stats_response, xds_config_response,
};
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, MAX_QUESTIONS, ZONE_TIMEOUT};
use ursa_runtime::lease::within;

use super::{
    caller::Caller,
    gate::{Admission, Closing},
};
use crate::claims::KdsStreamClaims;

/// Maximum number of streams of one zone and kind. A further stream ends the oldest, whose process then connects again.
const MAX_STREAMS: usize = 8;

/// The mesh and name of a Dataplane in its own zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneLocalDataplaneName {
    pub mesh: String,
    pub name: String,
}

/// One of the three streams on which a zone receives questions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QuestionStream {
    Configs,
    Stats,
    Clusters,
}

impl QuestionStream {
    fn of(question: &DiagnosticQuery) -> Self {
        match question {
            DiagnosticQuery::Stats { .. } => Self::Stats,
            DiagnosticQuery::Clusters { .. } => Self::Clusters,
            _ => Self::Configs,
        }
    }
}

type Outcome = Result<Bytes, String>;

/// A question on its way to the zone.
pub(super) struct PendingQuestion {
    id: String,
    proxy: ZoneLocalDataplaneName,
    question: DiagnosticQuery,
    answer: oneshot::Sender<Outcome>,
}

/// An open question stream, with the process and connection of the zone that opened it.
struct Line {
    instance: String,
    session: u64,
    questions: mpsc::Sender<PendingQuestion>,
}

/// The open streams of each zone and kind, oldest first.
type Open = BTreeMap<(ZoneName, QuestionStream), Vec<Line>>;

/// The open question streams of all zones. Clones share the streams.
///
/// Two processes of a zone can have streams at once, as while one replaces the other. A newer stream does not end an older one, because
/// the older process may be the one that stays, and a zone does not open a stream again while its connection works.
#[derive(Clone)]
pub struct DiagnosticQueryStreams {
    open: Arc<Mutex<Open>>,
    claims: KdsStreamClaims,
}

impl DiagnosticQueryStreams {
    pub(super) fn new(claims: KdsStreamClaims) -> Self {
        Self {
            open: Arc::default(),
            claims,
        }
    }

    /// Registers a new stream of a zone, and returns its queue of questions.
    pub(super) fn open(&self, caller: &Caller, stream: QuestionStream) -> mpsc::Receiver<PendingQuestion> {
        let (questions, asked) = mpsc::channel(MAX_QUESTIONS);
        let mut open = self.open.lock();
        open.retain(|_, lines| {
            lines.retain(|line| !line.questions.is_closed());
            !lines.is_empty()
        });
        let lines = open.entry((caller.zone.clone(), stream)).or_default();
        if lines.len() >= MAX_STREAMS {
            lines.remove(0);
        }
        lines.push(Line {
            instance: caller.instance.clone(),
            session: caller.session,
            questions,
        });
        asked
    }

    /// Returns the stream of the connection over which the zone syncs, or else the newest stream.
    fn line(&self, zone: &ZoneName, stream: QuestionStream) -> Option<mpsc::Sender<PendingQuestion>> {
        let owner = self.claims.owner(zone);
        let syncs = |line: &&Line| {
            owner
                .as_ref()
                .is_some_and(|owner| (&*owner.instance, owner.session) == (&*line.instance, line.session))
        };
        let open = self.open.lock();
        let lines = open.get(&(zone.clone(), stream))?.iter().filter(|line| !line.questions.is_closed());
        lines.max_by_key(syncs).map(|line| line.questions.clone())
    }

    /// Asks a zone about one of its proxies. Returns `None` if the zone has no stream for this question to this node.
    pub async fn ask(
        &self,
        zone: &ZoneName,
        proxy: ZoneLocalDataplaneName,
        question: DiagnosticQuery,
    ) -> Option<Result<Bytes, DiagnosticQueryError>> {
        let line = self.line(zone, QuestionStream::of(&question))?;
        let (answer, outcome) = oneshot::channel();
        let asked = PendingQuestion {
            id: uuid::Uuid::new_v4().to_string(),
            proxy,
            question,
            answer,
        };
        if line.try_send(asked).is_err() {
            return Some(Err(DiagnosticQueryError::Busy));
        }
        Some(match within(ZONE_TIMEOUT, outcome).await {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(Ok(Err(why))) => Err(DiagnosticQueryError::Unanswered(why)),
            Ok(Err(_)) => Err(DiagnosticQueryError::unanswered(format_args!(
                "the connection of zone {zone} ended before it answered"
            ))),
            Err(_) => Err(DiagnosticQueryError::unanswered(format_args!(
                "zone {zone} did not answer within {ZONE_TIMEOUT:?}"
            ))),
        })
    }
}

/// The request and response messages of one question stream, with their conversions.
pub(super) trait Exchange: Send + 'static {
    type Question: Send + 'static;
    type Answer: Send + 'static;

    fn question(id: String, proxy: ZoneLocalDataplaneName, question: &DiagnosticQuery) -> Self::Question;

    /// Returns the question's id, its outcome, and whether the zone understands Ursa's extension.
    fn read(answer: Self::Answer) -> (String, Outcome, bool);
}

fn is_extension(question: &DiagnosticQuery) -> bool {
    !matches!(
        question,
        DiagnosticQuery::ConfigDump { .. } | DiagnosticQuery::Stats { .. } | DiagnosticQuery::Clusters { .. }
    )
}

fn format(json: bool) -> i32 {
    if json {
        AdminOutputFormat::Json.into()
    } else {
        AdminOutputFormat::Text.into()
    }
}

fn dataplane() -> String {
    Kind::Dataplane.name().to_owned()
}

pub(super) struct Configs;

impl Exchange for Configs {
    type Question = XdsConfigRequest;
    type Answer = XdsConfigResponse;

    fn question(id: String, proxy: ZoneLocalDataplaneName, question: &DiagnosticQuery) -> XdsConfigRequest {
        XdsConfigRequest {
            request_id: id,
            resource_type: dataplane(),
            resource_name: proxy.name,
            resource_mesh: proxy.mesh,
            include_eds: matches!(question, DiagnosticQuery::ConfigDump { include_endpoints: true }),
            ursa_question: if is_extension(question) {
                serde_json::to_string(question).unwrap_or_default()
            } else {
                String::new()
            },
        }
    }

    fn read(answer: XdsConfigResponse) -> (String, Outcome, bool) {
        let outcome = match answer.result {
            Some(xds_config_response::Result::Config(config)) => Ok(config),
            Some(xds_config_response::Result::Error(why)) => Err(why),
            None => Ok(Bytes::new()),
        };
        (answer.request_id, outcome, answer.ursa_answer)
    }
}

pub(super) struct Stats;

impl Exchange for Stats {
    type Question = StatsRequest;
    type Answer = StatsResponse;

    fn question(id: String, proxy: ZoneLocalDataplaneName, question: &DiagnosticQuery) -> StatsRequest {
        let (json, used_only) = match question {
            DiagnosticQuery::Stats { json, used_only } => (*json, *used_only),
            _ => (false, true),
        };
        StatsRequest {
            request_id: id,
            resource_type: dataplane(),
            resource_name: proxy.name,
            resource_mesh: proxy.mesh,
            format: format(json),
            used_only,
        }
    }

    fn read(answer: StatsResponse) -> (String, Outcome, bool) {
        let outcome = match answer.result {
            Some(stats_response::Result::Stats(stats)) => Ok(stats),
            Some(stats_response::Result::Error(why)) => Err(why),
            None => Ok(Bytes::new()),
        };
        (answer.request_id, outcome, false)
    }
}

pub(super) struct Clusters;

impl Exchange for Clusters {
    type Question = ClustersRequest;
    type Answer = ClustersResponse;

    fn question(id: String, proxy: ZoneLocalDataplaneName, question: &DiagnosticQuery) -> ClustersRequest {
        ClustersRequest {
            request_id: id,
            resource_type: dataplane(),
            resource_name: proxy.name,
            resource_mesh: proxy.mesh,
            format: format(matches!(question, DiagnosticQuery::Clusters { json: true })),
        }
    }

    fn read(answer: ClustersResponse) -> (String, Outcome, bool) {
        let outcome = match answer.result {
            Some(clusters_response::Result::Clusters(clusters)) => Ok(clusters),
            Some(clusters_response::Result::Error(why)) => Err(why),
            None => Ok(Bytes::new()),
        };
        (answer.request_id, outcome, false)
    }
}

/// Forwards questions and answers until the stream ends. Returns the status with which it ends.
pub(super) async fn run<E: Exchange>(
    mut asked: mpsc::Receiver<PendingQuestion>,
    mut answers: Streaming<E::Answer>,
    questions: mpsc::Sender<Result<E::Question, Status>>,
    mut admission: Admission,
    cancel: CancellationToken,
) -> Status {
    let mut open: BTreeMap<String, (oneshot::Sender<Outcome>, bool)> = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            () = cancel.cancelled() => return Closing::Draining.status(),
            closing = admission.ended() => return closing.status(),
            answer = answers.message() => match answer {
                Ok(Some(answer)) => {
                    let (id, outcome, extended) = E::read(answer);
                    // The caller that asked the question may have stopped waiting.
                    if let Some((asker, is_extension)) = open.remove(&id) {
                        let outcome = match outcome {
                            // The zone does not support Ursa's extension, so it treated the request as a plain request for the Envoy
                            // configuration. Discard its result or error.
                            _ if is_extension && !extended => {
                                Err("the control plane of the zone does not know this question: it is Kuma's, or of an earlier version".to_owned())
                            }
                            outcome => outcome,
                        };
                        let _is_awaited = asker.send(outcome).is_ok();
                    }
                }
                Ok(None) => return Status::cancelled("the peer closed the stream"),
                Err(status) => return status,
            },
            next = asked.recv() => {
                let Some(PendingQuestion { id, proxy, question, answer }) = next else {
                    return Status::unavailable("the zone has opened too many streams");
                };
                open.retain(|_, (asker, _)| !asker.is_closed());
                if questions.try_send(Ok(E::question(id.clone(), proxy, &question))).is_ok() {
                    open.insert(id, (answer, is_extension(&question)));
                }
            }
        }
    }
}
