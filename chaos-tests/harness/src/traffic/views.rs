//! Repeatedly reads the same revision from all nodes while clients write. [`crate::oracles::replicas`] compares the copies. One
//! node reports its newest revision, and then all nodes are asked for exactly that revision.
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::client::TestHttpClient;
use crate::oracles;
use crate::oracles::replicas::{self, ReplicaContents};
use crate::processes::wait::RateSchedule;
use crate::report::ScenarioReport;

/// Interval of the comparisons.
const PERIOD: Duration = Duration::from_secs(1);
/// Deadline of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of differences that are kept.
const KEEP: usize = 20;

#[derive(Debug, Default)]
struct Found {
    compared: u64,
    wrong: Vec<String>,
}

/// A background task that repeatedly compares the resources of all nodes at the same revision. Dropping this value stops it.
#[derive(Debug)]
pub struct ReplicaComparer {
    found: Arc<Mutex<Found>>,
    several: bool,
    task: JoinSet<()>,
}

/// The results of comparing the resources of all nodes at equal revisions.
#[derive(Debug)]
pub struct ReplicaComparison {
    looks: u64,
    wrong: Vec<String>,
    /// Whether there are several nodes to compare.
    several: bool,
}

enum Answered {
    Here(ReplicaContents),
    /// The node reports that this revision does not exist yet.
    Denied(String),
    Away,
}

impl ReplicaComparer {
    /// Starts comparing.
    #[must_use]
    pub fn start(nodes: &[TestHttpClient], mesh: &str) -> Self {
        let (found, mut task) = (Arc::<Mutex<Found>>::default(), JoinSet::new());
        let (seen, path) = (found.clone(), format!("/meshes/{mesh}/meshtrafficpermissions"));
        let nodes: Vec<TestHttpClient> = nodes.iter().map(|api| api.fork().with_deadline(REQUEST_TIMEOUT)).collect();
        let several = nodes.len() > 1;
        task.spawn(async move {
            let (mut pace, mut turn) = (RateSchedule::every(PERIOD), 0);
            loop {
                pace.slot().await;
                turn += 1;
                if read_and_compare(&nodes, turn % nodes.len().max(1), &path, &seen).await.is_none() {
                    pace = RateSchedule::every(PERIOD);
                }
            }
        });
        Self { found, several, task }
    }

    /// Stops and returns the results.
    pub async fn stop(mut self) -> ReplicaComparison {
        self.task.shutdown().await;
        let found = self.found.lock();
        ReplicaComparison {
            looks: found.compared,
            wrong: found.wrong.clone(),
            several: self.several,
        }
    }
}

async fn read_and_compare(nodes: &[TestHttpClient], first: usize, path: &str, found: &Mutex<Found>) -> Option<()> {
    // Every answer to a read has the newest revision in a header.
    let revision = nodes
        .get(first)?
        .get(&format!("{path}?size=1"))
        .await
        .ok()?
        .success()
        .ok()?
        .revision()?;
    let answers = join_all(nodes.iter().map(|api| at(api, path, revision))).await;
    let mut copies = Vec::new();
    let mut wrong = Vec::new();
    for (api, answer) in nodes.iter().zip(answers) {
        match answer {
            Answered::Here(copy) => copies.push((api.target().to_string(), copy)),
            Answered::Denied(text) => wrong.push(format!("{} denies revision {revision}: {text}", api.target())),
            Answered::Away => {}
        }
    }
    wrong.extend(
        replicas::differences(&copies)
            .into_iter()
            .map(|d| format!("at revision {revision}, {d}")),
    );
    let mut found = found.lock();
    found.compared += u64::from(copies.len() > 1);
    let room = KEEP.saturating_sub(found.wrong.len());
    found.wrong.extend(wrong.into_iter().take(room));
    Some(())
}

async fn at(api: &TestHttpClient, path: &str, revision: u64) -> Answered {
    let Ok(answer) = api.get(&format!("{path}?revision={revision}&size=1000")).await else {
        return Answered::Away;
    };
    if answer.status == StatusCode::BAD_REQUEST {
        return Answered::Denied(crate::client::head(&answer.text()));
    }
    match (answer.status.is_success(), answer.json::<Value>()) {
        (true, Ok(page)) => {
            let items = page["items"].as_array().into_iter().flatten();
            let resources = items.map(|item| (item["name"].as_str().unwrap_or_default().to_owned(), item.clone()));
            Answered::Here(ReplicaContents {
                revision,
                resources: resources.collect(),
            })
        }
        _ => Answered::Away,
    }
}

impl ReplicaComparison {
    /// Checks that the nodes had equal resources at each compared revision, and adds the verdict to `report`.
    pub fn judge(&self, report: &mut ScenarioReport, during: &str) {
        let Self { looks, wrong, several } = self;
        report.verdict(
            oracles::REPLICAS,
            &format!("{during}all nodes show the same at the same revision"),
            wrong.is_empty() && (*looks > 0 || !several),
            match wrong.first() {
                Some(first) => format!("{} differences, the first: {first}", wrong.len()),
                None => format!("{looks} revisions compared"),
            },
        );
    }
}
