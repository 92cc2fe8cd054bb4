//! Forwards queries about proxies (called questions) from a global control plane to the proxies' zones. Each zone is connected to one node
//! of the global, and the other nodes forward their queries through that node. The caller gets the zone's response, or an immediate error
//! that says why the zone cannot respond.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{Shared, join_all},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;
use ursa_model::{Kind, Resource, ZoneName, labels};
use ursa_proto::peer::{ZoneAnswer, ZoneQuestion, observed_client::ObservedClient, zone_answer::Result as Outcome};
use ursa_questions::in_effect;
use ursa_questions::question::{
    self, DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReply, DiagnosticReplyFuture, MAX_QUESTIONS,
    MAX_REPLY_BYTES, PendingDeletionAction, ZONE_TIMEOUT,
};
use ursa_runtime::lease::within;
use ursa_state::{ControlPlaneRole, ObservedStateView, ResourceCatalog};
use ursa_store::Store;
use ursa_sync::{
    mapping,
    server::{DiagnosticQueryStreams, ZoneLocalDataplaneName},
};
use ursa_traffic::{
    TrafficQuery, TrafficWindow,
    picture::{MissingZone, MissingZoneCause},
};

/// Extra bytes that a gRPC message may need in addition to the zone's response that it carries.
const REST: usize = 1024;

/// Timeout for querying a zone's recent traffic statistics. It is short, because the zone has the data in memory and an open GUI page polls
/// for it.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a zone's checks, its pending deletions and its proxies' revisions. A zone has all that in memory.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the calls of a tap. A zone that hangs must not let the tap's lease expire in the other zones.
const TAP_TIMEOUT: Duration = Duration::from_secs(ursa_traffic::tap::LEASE_SECONDS / 2);
/// Timeout for traffic history, which a zone reads from its disk.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// Identical traffic queries within this time share one response, because many users may have the same GUI page open.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// If a zone fails to return traffic data, it is not queried again for this long. Without the delay, a zone that runs Kuma would log every
/// repeated query.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of zones that are queried concurrently when one query goes to all zones. Each query can be as large as 2 MiB.
const SURVEYED: usize = 64;

/// A traffic request to all zones, shared by everyone with the same query.
type Asked = Shared<question::ZoneTrafficFuture>;

/// The answers of all zones to one question, shared by everyone who asks it.
type SharedAnswers = Shared<question::ZoneRepliesFuture>;

/// Forwards queries to zones, and limits how many run concurrently. Clones share the limit.
#[derive(Clone)]
pub(crate) struct ZoneQuestions {
    /// Recent traffic queries, each with its start time and its shared result.
    traffic: Arc<Mutex<Vec<(Instant, TrafficQuery, Asked)>>>,
    /// The zones that failed to return traffic data, each with the time and the reason of the failure.
    silent: Arc<Mutex<BTreeMap<String, (Instant, MissingZone)>>>,
    /// The running requests for the zones' checks, each with its start time.
    checks: Arc<Mutex<Vec<(Instant, DiagnosticQuery, SharedAnswers)>>>,
    lines: DiagnosticQueryStreams,
    store: Store,
    places: Arc<Semaphore>,
}

/// The name of a Dataplane in its zone. In Kubernetes, it includes the namespace. Source: Kuma, `pkg/kds/envoyadmin/kds_client.go`.
fn name_in_zone(dataplane: &Resource) -> ZoneLocalDataplaneName {
    let name = dataplane.display_name();
    ZoneLocalDataplaneName {
        mesh: dataplane.mesh().to_owned(),
        name: match dataplane.label(labels::K8S_NAMESPACE).filter(|namespace| !namespace.is_empty()) {
            Some(namespace) => format!("{name}.{namespace}"),
            None => name.to_owned(),
        },
    }
}

impl ZoneQuestions {
    pub(crate) fn new(lines: DiagnosticQueryStreams, store: Store) -> Self {
        Self {
            traffic: Arc::default(),
            silent: Arc::default(),
            checks: Arc::default(),
            lines,
            store,
            places: Arc::new(Semaphore::new(MAX_QUESTIONS)),
        }
    }

    async fn ask_zone(
        &self,
        zone: &ZoneName,
        proxy: ZoneLocalDataplaneName,
        question: DiagnosticQuery,
    ) -> Result<Bytes, DiagnosticQueryError> {
        if let Some(answer) = self.lines.ask(zone, proxy.clone(), question.clone()).await {
            return answer;
        }
        let request = ZoneQuestion {
            zone: zone.to_string(),
            mesh: proxy.mesh,
            name: proxy.name,
            question: serde_json::to_string(&question).map_err(DiagnosticQueryError::unanswered)?,
        };
        let peers = self.store.peers();
        let others = peers
            .into_iter()
            .flat_map(|peers| peers.others().into_iter().map(move |id| (id, peers.channel(id))));
        let mut calls: FuturesUnordered<_> = others
            .map(|(id, channel)| {
                let mut client = ObservedClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES + REST);
                let request = request.clone();
                async move { (id, within(ZONE_TIMEOUT, client.ask_zone(request)).await) }
            })
            .collect();
        let mut silent = Vec::new();
        while let Some((id, answer)) = calls.next().await {
            match answer.map(|answer| answer.map(|answer| answer.into_inner().result)) {
                Ok(Ok(Some(Outcome::Answer(answer)))) => return Ok(answer),
                Ok(Ok(Some(Outcome::Error(why)))) => return Err(DiagnosticQueryError::Unanswered(why)),
                Ok(Ok(Some(Outcome::Busy(_)))) => return Err(DiagnosticQueryError::Busy),
                Ok(Ok(Some(Outcome::Elsewhere(_)) | None)) => {}
                Ok(Err(_)) | Err(_) => silent.push(id),
            }
        }
        Err(match silent.as_slice() {
            [] => DiagnosticQueryError::ZoneOffline(zone.to_string()),
            silent => DiagnosticQueryError::unanswered(format_args!(
                "zone {zone} is not connected to this node of the global control plane, and nodes {silent:?} did not answer"
            )),
        })
    }

    /// Asks these zones, or all zones if the list is empty, a small question. All are asked at once, so the answers take at most `timeout`.
    fn ask_at_once(&self, only: &[String], question: &DiagnosticQuery, timeout: Duration) -> question::ZoneRepliesFuture {
        let view = self.store.view();
        let names = view.list(Kind::Zone).map(|zone| zone.name());
        let zones = names.filter(|zone| only.is_empty() || only.iter().any(|wanted| wanted == zone));
        let ask = |zone: ZoneName| {
            let (this, question) = (self.clone(), question.clone());
            async move {
                // Whoever waits for the proxies of a slow zone must ask again, and not take it for a zone that cannot know.
                let is_awaited = matches!(question, DiagnosticQuery::InEffect(_));
                let answer = within(timeout, this.ask_zone(&zone, NOBODY, question)).await;
                let late = || match is_awaited {
                    true => DiagnosticQueryError::Busy,
                    false => DiagnosticQueryError::unanswered(format_args!("zone {zone} did not answer within {timeout:?}")),
                };
                (zone.to_string(), answer.unwrap_or_else(|_| Err(late())))
            }
        };
        Box::pin(join_all(zones.filter_map(|zone| zone.parse().ok()).map(ask)))
    }

    /// Asks all zones for their checks. Callers share a request while it runs, so that open pages cannot use up a zone's places for questions.
    fn shared_checks(&self, question: DiagnosticQuery) -> question::ZoneRepliesFuture {
        let mut running = self.checks.lock();
        running.retain(|(at, _, asked)| asked.peek().is_none() && at.elapsed() < STATE_TIMEOUT);
        if let Some((.., asked)) = running.iter().find(|(_, other, _)| *other == question) {
            return Box::pin(asked.clone());
        }
        let asked = self.ask_at_once(&[], &question, STATE_TIMEOUT).shared();
        running.push((Instant::now(), question, asked.clone()));
        Box::pin(asked)
    }

    /// Asks a zone on behalf of another node. If the zone is not connected to this node, the answer says so.
    pub(crate) async fn answer(&self, asked: ZoneQuestion) -> Result<ZoneAnswer, Status> {
        let zone: ZoneName = asked.zone.parse().map_err(|_| Status::invalid_argument("invalid zone name"))?;
        let question = serde_json::from_str(&asked.question).map_err(|_| Status::invalid_argument("unknown query type"))?;
        let proxy = ZoneLocalDataplaneName {
            mesh: asked.mesh,
            name: asked.name,
        };
        let result = match self.lines.ask(&zone, proxy, question).await {
            None => Outcome::Elsewhere(true),
            Some(Ok(answer)) => Outcome::Answer(answer),
            Some(Err(DiagnosticQueryError::Busy)) => Outcome::Busy(true),
            Some(Err(why)) => Outcome::Error(why.to_string()),
        };
        Ok(ZoneAnswer { result: Some(result) })
    }
}

/// The traffic of one zone, or why it is missing.
async fn traffic_of(questions: ZoneQuestions, zone: String, query: TrafficQuery) -> Result<TrafficWindow, MissingZone> {
    let before = questions.silent.lock().get(&zone).cloned();
    if let Some((_, why)) = before.filter(|(at, _)| at.elapsed() < RETRY_AFTER) {
        return Err(why);
    }
    let (silent, needs_history) = (questions.silent.clone(), query.needs_history());
    let told = ask_for_traffic(questions, &zone, query).await;
    let told = told.map_err(|why| why.of_zone(zone.clone()));
    match &told {
        Ok(_) => silent.lock().remove(&zone),
        // Do not mark the zone as unresponsive if only a history query failed. Its disk may be slow, while it can still serve recent traffic from memory.
        Err(_) if needs_history => None,
        // An offline zone gets no query, and must be asked as soon as it is back.
        Err(why) if why.cause == MissingZoneCause::Offline => None,
        Err(why) => silent.lock().insert(zone, (Instant::now(), why.clone())),
    };
    told
}

/// The empty proxy name, for queries about a whole zone.
const NOBODY: ZoneLocalDataplaneName = ZoneLocalDataplaneName {
    mesh: String::new(),
    name: String::new(),
};

async fn ask_for_traffic(questions: ZoneQuestions, zone: &str, query: TrafficQuery) -> Result<TrafficWindow, DiagnosticQueryError> {
    let name: ZoneName = zone.parse().map_err(|_| DiagnosticQueryError::unanswered("its name is invalid"))?;
    let patience = if query.needs_history() { HISTORY_TIMEOUT } else { TRAFFIC_TIMEOUT };
    let answer = within(patience, questions.ask_zone(&name, NOBODY, TrafficWindow::QUESTION(query))).await;
    TrafficWindow::from_reply(answer.map_err(|_| DiagnosticQueryError::unanswered(format_args!("it did not answer within {patience:?}")))?)
}

impl DiagnosticQueryHandler for ZoneQuestions {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture {
        let this = self.clone();
        let (zone, proxy) = (
            dataplane.zone().and_then(|zone| zone.parse::<ZoneName>().ok()),
            name_in_zone(dataplane),
        );
        Box::pin(async move {
            let zone = zone.ok_or_else(|| DiagnosticQueryError::unanswered("the Dataplane belongs to no zone"))?;
            let _place = this.places.clone().try_acquire_owned().map_err(|_| DiagnosticQueryError::Busy)?;
            this.ask_zone(&zone, proxy, question).await
        })
    }

    fn survey(&self, mut question: DiagnosticQuery) -> question::ZoneRepliesFuture {
        match &question {
            DiagnosticQuery::Checks(_) | DiagnosticQuery::Tokens(_) => return self.shared_checks(question),
            DiagnosticQuery::Tap(_) => return self.ask_at_once(&[], &question, TAP_TIMEOUT),
            DiagnosticQuery::InEffect(question::PropagationQuery { wait_ms, .. }) => {
                let wait = Duration::from_millis(*wait_ms).min(in_effect::MAX_WAIT);
                return self.ask_at_once(&[], &question, wait + STATE_TIMEOUT);
            }
            DiagnosticQuery::Upgrade(question::UpgradeQuery { units, .. }) => {
                return self.ask_at_once(&Vec::from_iter(units.keys().cloned()), &question, ZONE_TIMEOUT);
            }
            DiagnosticQuery::Held(question::PendingDeletionsQuery { zones, action }) => {
                let timeout = if *action == PendingDeletionAction::List {
                    STATE_TIMEOUT
                } else {
                    ZONE_TIMEOUT
                };
                return self.ask_at_once(zones, &question, timeout);
            }
            _ => {}
        }
        let catalog = ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: self.store.view(),
            observed: ObservedStateView::default(),
        };
        if let DiagnosticQuery::Plan(question::ChangePlanQuery { changes }) = &mut question {
            *changes = mapping::for_zones(&catalog, changes);
        }
        let zones = catalog
            .durable
            .list(Kind::Zone)
            .filter_map(|zone| zone.name().parse::<ZoneName>().ok());
        let (this, zones): (_, Vec<ZoneName>) = (self.clone(), zones.collect());
        Box::pin(async move {
            let ask = async |zone: ZoneName| {
                let mut question = question.clone();
                if let DiagnosticQuery::Plan(question::ChangePlanQuery { changes }) = &mut question {
                    mapping::withhold_from(zone.as_str(), changes);
                }
                (zone.to_string(), this.ask_zone(&zone, NOBODY, question).await)
            };
            futures::stream::iter(zones).map(ask).buffered(SURVEYED).collect().await
        })
    }

    fn traffic(&self, query: TrafficQuery) -> question::ZoneTrafficFuture {
        let mut recent = self.traffic.lock();
        recent.retain(|(at, ..)| at.elapsed() < SHARED_FOR);
        if let Some((.., asked)) = recent.iter().find(|(_, other, _)| *other == query) {
            return Box::pin(asked.clone());
        }
        let view = self.store.subscribe().borrow().clone();
        let zones = view.list(Kind::Zone).map(|zone| zone.name().to_owned());
        let asked: Vec<_> = zones.map(|zone| traffic_of(self.clone(), zone, query.clone())).collect();
        let all: question::ZoneTrafficFuture = Box::pin(join_all(asked));
        let asked = all.shared();
        recent.push((Instant::now(), query, asked.clone()));
        Box::pin(asked)
    }
}
