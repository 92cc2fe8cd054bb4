//! Polls every node for changes to the test registers, like an API client that remembers its last revision. Each request asks for the
//! changes since the previous response. [`crate::oracles::streams`] checks the results.
//!
//! The code calls such a polling client a follower, but it is not a Raft follower. The client reads from a single node, one request at a
//! time, and retries a request that gets no response. It fetches its start revision before [`ChangeLogFollowers::begin`] returns, and polls up to
//! the revision that is passed to [`ChangeLogFollowers::stop`].
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::{TestHttpClient, TimedResponse};
use crate::oracles::streams::{
    self, AcknowledgedWrite, ChangeLogDiff, ChangeLogEntry, ChangeLogExceptions, ChangeLogFollowerRecord, ChangeLogPage,
};
use crate::processes::wait::{POLL, PollOutcome, RateSchedule, pause_until, wait_through};

/// Pause between two requests.
const PERIOD: Duration = Duration::from_millis(250);
/// Deadline of one request.
const ATTEMPT: Duration = Duration::from_secs(5);
/// Time limit for a polling client's first request, and for its final requests. These requests are sent before and after the injected
/// faults.
const LAST: Duration = Duration::from_secs(60);
/// The page size of requests. It is the largest size that the API allows.
const PAGE: usize = 1000;
/// The timestamp fields of a resource. They are ignored when resources are compared.
const TIMES: [&str; 2] = ["creationTime", "modificationTime"];
/// The resource kind whose changes the clients poll. [`super::registers`] writes resources of this kind.
const KIND: &str = "MeshTrafficPermission";

/// The running followers: API clients that poll the change log, one for each node. Dropping this value stops them and discards their
/// results.
#[derive(Debug)]
pub struct ChangeLogFollowers {
    /// The revision that the polling clients must reach before they stop. `None` until the scenario stops them.
    stop: watch::Sender<Option<u64>>,
    tasks: JoinSet<()>,
    stories: Vec<Arc<Mutex<ChangeLogFollowerRecord>>>,
}

/// The changes that the polling clients received from the change logs of all nodes.
#[derive(Debug)]
pub struct PolledChangeLogs {
    /// The responses that each polling client received. There is one client for each node.
    pub stories: Vec<ChangeLogFollowerRecord>,
    /// The error message of each polling task that ended early, for example with a panic.
    died: Vec<String>,
}

impl PolledChangeLogs {
    /// Checks the changes that the polling clients received against each other and against the `acknowledged` writes. Returns the errors.
    #[must_use]
    pub fn wrong(&self, acknowledged: &[AcknowledgedWrite], excused: &ChangeLogExceptions) -> Vec<String> {
        let died = self.died.iter().map(|why| format!("a follower ended before its time: {why}"));
        died.chain(streams::wrong(&self.stories, acknowledged, excused)).collect()
    }
}

struct Follower {
    api: TestHttpClient,
    mesh: String,
    story: Arc<Mutex<ChangeLogFollowerRecord>>,
    at: Option<u64>,
    anew: bool,
}

impl ChangeLogFollowers {
    /// Starts one client for each node, which polls that node's change log. Each client must receive everything that is written from now
    /// on.
    ///
    /// # Errors
    /// If a node does not report its revision.
    pub async fn begin(nodes: &[TestHttpClient], mesh: &str) -> anyhow::Result<Self> {
        let (stop, mut tasks) = (watch::Sender::new(None), JoinSet::new());
        let mut stories = Vec::new();
        for api in nodes {
            let story = Arc::new(Mutex::new(ChangeLogFollowerRecord::of(api.target().to_string())));
            stories.push(story.clone());
            let mut follower = Follower {
                api: api.fork().with_deadline(ATTEMPT),
                mesh: mesh.to_owned(),
                story,
                at: None,
                anew: false,
            };
            let place = wait_through("a place in the history", LAST, POLL, async || {
                let at = follower.place().await?;
                Ok(match at {
                    Some(at) => PollOutcome::Ready(at),
                    None => PollOutcome::NotYet("the answer does not say where it ends".into()),
                })
            });
            let (place, _) = place.await?;
            follower.at = Some(place);
            follower.story.lock().begun = Some(place);
            tasks.spawn(follower.run(stop.subscribe()));
        }
        Ok(Self { stop, tasks, stories })
    }

    /// Waits until each polling client has reached its node's newest revision, which must be at least `upto`. Returns what the clients
    /// received. Call it only after all writes have ended.
    pub async fn stop(mut self, upto: u64) -> PolledChangeLogs {
        self.stop.send_replace(Some(upto));
        let mut died = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            died.extend(ended.err().map(|why| why.to_string()));
        }
        let stories = self.stories.iter().map(|story| std::mem::take(&mut *story.lock()));
        PolledChangeLogs {
            stories: stories.collect(),
            died,
        }
    }
}

impl Follower {
    async fn run(mut self, mut stop: watch::Receiver<Option<u64>>) {
        let mut pace = RateSchedule::every(PERIOD);
        let upto = loop {
            tokio::select! {
                biased;
                upto = stop.wait_for(Option::is_some) => break upto.map_or(0, |upto| upto.unwrap_or_default()),
                _due = pace.slot() => {}
            }
            if self.step().await.is_err() {
                self.story.lock().unanswered += 1;
                pace = RateSchedule::every(PERIOD);
            }
        };
        // Read the remaining changes, and then the current content. Give up if the node is no longer reachable.
        let end = Instant::now() + LAST;
        while Instant::now() < end {
            // If the client has just skipped discarded revisions (`anew`), it has received no changes since then, so it must poll once
            // more.
            if self.step().await.is_ok()
                && !self.anew
                && self.at >= Some(upto)
                && let Ok(all) = self.all().await
            {
                self.story.lock().ends(&all);
                return;
            }
            pause_until(Instant::now() + PERIOD).await;
        }
    }

    /// Returns the node's newest revision.
    async fn place(&self) -> anyhow::Result<Option<u64>> {
        let answer = self.api.get(&format!("/_history?{}&size=1", self.what())).await?.success()?;
        Ok(answer.json::<Value>()?["to"].as_u64())
    }

    /// Polls the node once, for the changes after the last revision that this client has received.
    async fn step(&mut self) -> anyhow::Result<()> {
        let Some(from) = self.at else {
            self.at = self.place().await?;
            return Ok(());
        };
        let mut batch = ChangeLogPage {
            from,
            anew: self.anew,
            ..ChangeLogPage::default()
        };
        let mut until = None;
        loop {
            let bound = until.map(|to: u64| format!("&to={to}")).unwrap_or_default();
            let question = format!("/_history?{}&from={from}&size={PAGE}{bound}", self.what());
            let answer = self.api.get(&question).await?;
            if let Some(problem) = self.refused(&answer) {
                batch.to = from;
                batch.denied = Some(problem);
                (self.at, self.anew) = (None, true);
                break self.story.lock().add_batch(batch);
            }
            if answer.status == http::StatusCode::GONE {
                (self.at, self.anew) = (None, true);
                return Ok(());
            }
            let page: Value = answer.success()?.json()?;
            if until.is_none() {
                batch.to = page["to"].as_u64().unwrap_or_default();
                batch.history = text(&page["history"]).to_owned();
            }
            // The API lists the newest entry first, but a batch needs the oldest first.
            batch.entries.extend(items(&page).iter().map(entry));
            match batch.entries.last() {
                Some(oldest) if !page["next"].is_null() && oldest.revision > from => until = Some(oldest.revision - 1),
                _ => {
                    batch.entries.reverse();
                    batch.values = self.values(from, batch.to).await?;
                    self.at = Some(batch.to);
                    // Record the batch only if it has something new. Most responses contain no changes.
                    if batch.to != from || batch.anew {
                        self.story.lock().add_batch(batch);
                    }
                    self.anew = false;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the error message if the node rejected the requested revision with status 400. That is an error of the node, because the
    /// node itself reported this revision earlier.
    fn refused(&self, answer: &TimedResponse) -> Option<String> {
        (answer.status == http::StatusCode::BAD_REQUEST).then(|| crate::client::head(&answer.text()))
    }

    async fn values(&self, from: u64, to: u64) -> anyhow::Result<Vec<ChangeLogDiff>> {
        if from == to {
            return Ok(Vec::new());
        }
        let question = format!("/_changes?{}&from={from}&to={to}", self.what());
        let some = |value: &Value| (!value.is_null()).then(|| content(value));
        let changed = |item: &Value| ChangeLogDiff {
            key: text(&item["name"]).to_owned(),
            before: some(&item["before"]),
            after: some(&item["after"]),
        };
        Ok(self.pages(&question).await?.iter().map(changed).collect())
    }

    /// Reads all resources as they were at the last revision that this client has received.
    async fn all(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let at = self.at.unwrap_or_default();
        let all = self
            .pages(&format!("/meshes/{}/meshtrafficpermissions?revision={at}", self.mesh))
            .await?;
        Ok(all.iter().map(|item| (text(&item["name"]).to_owned(), content(item))).collect())
    }

    async fn pages(&self, question: &str) -> anyhow::Result<Vec<Value>> {
        let mut all = Vec::new();
        loop {
            let question = format!("{question}&size={PAGE}&offset={}", all.len());
            let page: Value = self.api.get(&question).await?.success()?.json()?;
            let found = items(&page);
            all.extend_from_slice(found);
            if page["next"].is_null() || found.is_empty() {
                return Ok(all);
            }
        }
    }

    fn what(&self) -> String {
        format!("type={KIND}&mesh={}", self.mesh)
    }
}

fn items(page: &Value) -> &[Value] {
    page["items"].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns a resource without its timestamps, so that it can be compared. A resource that was changed and then changed back has new
/// timestamps, although `/_changes` reports no change for it.
fn content(resource: &Value) -> Value {
    let mut content = resource.clone();
    if let Some(fields) = content.as_object_mut() {
        fields.retain(|name, _| !TIMES.contains(&name.as_str()));
    }
    content
}

fn entry(item: &Value) -> ChangeLogEntry {
    let changes = item["changes"].as_array().into_iter().flatten();
    ChangeLogEntry {
        revision: item["revision"].as_u64().unwrap_or_default(),
        changes: changes
            .map(|change| format!("{} {} {}", text(&change["operation"]), text(&change["type"]), text(&change["name"])))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use axum::extract::State;
    use axum::http::{StatusCode, Uri};
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::client::HttpTarget;

    #[test]
    fn content_comparison_ignores_timestamps() {
        let at = |time: &str, value: u64| json!({"name": "x", "creationTime": time, "modificationTime": time, "spec": {"n": value}});
        assert_eq!(content(&at("a", 1)), content(&at("b", 1)));
        assert_ne!(content(&at("a", 1)), content(&at("a", 2)));
    }

    /// A fake node. Each revision sets its only resource to the number of that revision.
    #[derive(Clone, Copy, Default)]
    struct Node {
        revision: u64,
        /// The oldest revision whose changes the node still has.
        kept: u64,
    }

    fn value(revision: u64) -> Value {
        json!({"name": "a", "spec": revision})
    }

    async fn answer(State(node): State<Arc<Mutex<Node>>>, uri: Uri) -> Result<Json<Value>, StatusCode> {
        let Node { revision, kept } = *node.lock();
        let query = uri.query().unwrap_or_default();
        let number = |name: &str| query.split('&').find_map(|part| part.strip_prefix(name)?.parse::<u64>().ok());
        let from = number("from=");
        if from.is_some_and(|from| from < kept) {
            return Err(StatusCode::GONE);
        }
        let from = from.unwrap_or(revision);
        let items: Vec<Value> = match uri.path() {
            "/_history" => (from + 1..=revision)
                .rev()
                .map(|r| json!({"revision": r, "changes": [{"operation": "update", "type": KIND, "name": "a"}]}))
                .collect(),
            "/_changes" => vec![json!({"name": "a", "before": value(from), "after": value(revision)})],
            _ => vec![value(revision)],
        };
        Ok(Json(json!({"to": revision, "history": "h", "items": items, "next": null})))
    }

    async fn started(server: &mut JoinSet<()>) -> (Arc<Mutex<Node>>, TestHttpClient) {
        let node = Arc::new(Mutex::new(Node { revision: 3, kept: 0 }));
        let router = Router::new().fallback(answer).with_state(node.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = TestHttpClient::new(HttpTarget::Tcp(listener.local_addr().unwrap()));
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        (node, api)
    }

    fn write(revision: u64) -> AcknowledgedWrite {
        AcknowledgedWrite {
            revision,
            name: "a".into(),
        }
    }

    #[tokio::test]
    async fn follower_reads_all_changes_up_to_its_stop_revision() {
        let mut server = JoinSet::new();
        let (node, api) = started(&mut server).await;
        let followers = ChangeLogFollowers::begin(&[api], "default").await.unwrap();
        node.lock().revision = 5;
        // Revision 7 does not exist yet when the polling client is told to stop at revision 7.
        let later = async { node.lock().revision = 7 };
        let (told, ()) = tokio::join!(followers.stop(7), later);
        assert_eq!(
            told.wrong(&[write(4), write(7)], &ChangeLogExceptions::default()),
            Vec::<String>::new()
        );
        let story = &told.stories[0];
        assert_eq!((story.begun, story.told(), story.ended), (Some(3), 4, true));
    }

    #[tokio::test]
    async fn follower_resync_at_the_last_revision_is_reported() {
        let mut server = JoinSet::new();
        let (node, api) = started(&mut server).await;
        let followers = ChangeLogFollowers::begin(&[api], "default").await.unwrap();
        *node.lock() = Node { revision: 9, kept: 8 };
        let told = followers.stop(9).await;
        let found = told.wrong(&[write(9)], &ChangeLogExceptions::default());
        assert!(found[0].contains("had to begin anew at 9"), "{found:?}");
        assert!(told.stories[0].ended);
    }

    #[tokio::test]
    async fn panicked_follower_is_reported() {
        let mut server = JoinSet::new();
        let (_node, api) = started(&mut server).await;
        let name = api.target().to_string();
        let mut followers = ChangeLogFollowers::begin(&[api], "default").await.unwrap();
        followers.tasks.spawn(async { panic!("as any might") });
        let away = ChangeLogExceptions {
            away: BTreeSet::from([name]),
            anew: true,
        };
        let found = followers.stop(3).await.wrong(&[], &away);
        assert!(
            found.len() == 1 && found[0].starts_with("a follower ended before its time: "),
            "{found:?}"
        );
    }
}
