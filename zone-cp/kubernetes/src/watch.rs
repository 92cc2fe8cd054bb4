//! Runs kube's watcher for one kind, and turns its events into whole lists and single changes.
//!
//! Invariant: a failed list is never passed on as an empty one. The receiver keeps its last list, or waits for the first, and the failure
//! is reported. An API server answers 403 while it loads its RBAC objects (<https://github.com/kubernetes/kubernetes/issues/121635>). Only
//! a kind whose CRD is gone is empty ([`access`]).
//!
//! Source: <https://docs.rs/kube-runtime/5.3.0/kube_runtime/watcher/fn.watcher.html>.

mod access;

use std::{fmt::Debug, mem, time::Duration};

use futures::{StreamExt, future::BoxFuture};
use kube::{
    Api, Resource,
    core::Status,
    runtime::{
        WatchStreamExt,
        watcher::{Config, Error, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tracing::{Dispatch, info, instrument::WithSubscriber, warn};
use ursa_runtime::{Backoff, CancellationToken, error::ErrorChain, lease::Deadline};

pub(super) use self::access::Access;

/// HTTP status for a watch whose `resourceVersion` has expired, which happens after some minutes. The objects must then be listed again.
const GONE: u16 = 410;
/// The CRD is not installed.
const MISSING: u16 = 404;
/// The account may not read the kind.
const FORBIDDEN: u16 = 403;
/// A failure that comes this long after the previous failure counts as a new outage. A time limit is needed because kube's watcher does not
/// report that it has reconnected.
const RECOVERED: Duration = Duration::from_secs(120);
/// A failure other than 403 gives an event only after this time, because a new CRD and a broken connection cause short failures.
const GRACE: Duration = Duration::from_secs(10);
/// Minimum interval between the events of one watch.
const REPEAT: Duration = Duration::from_secs(50);

/// A change of the watched objects.
#[derive(Debug)]
pub(super) enum Update<K> {
    /// The full list. It comes at the start, and whenever changes may have been missed.
    Listed(Vec<K>, Availability),
    Applied(Box<K>),
    Deleted(Box<K>),
}

/// Whether this program can read the objects of a kind from the Kubernetes API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    Served,
    /// The CRD is not installed, or the chart is too old to grant the kind. Its list is empty.
    Missing,
}

/// Lists and watches one kind.
pub(super) struct Watch<K> {
    /// The name of the kind.
    pub(super) what: String,
    pub(super) api: Api<K>,
    /// Label selector. If set, only the matching objects are watched.
    pub(super) labels: Option<String>,
    /// If set, only the object with this name is watched.
    pub(super) name: Option<String>,
    pub(super) access: Access,
}

impl<K> Watch<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    /// Runs until cancelled, or until the receiver is dropped. `tell` converts each update into the receiver's type.
    pub(super) fn run<T: Send + 'static>(
        self,
        to: mpsc::Sender<T>,
        tell: impl Fn(Update<K>) -> T + Send + Sync + 'static,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        self.run_where(None, |_| {}, to, tell, cancel)
    }

    /// Like [`Watch::run`], but watches only the objects that match the field selector `fields`. `trim` reduces each object
    /// as it arrives, so that a long list is never in memory whole.
    pub(super) fn run_where<T: Send + 'static>(
        self,
        fields: Option<&'static str>,
        trim: fn(&mut K),
        to: mpsc::Sender<T>,
        tell: impl Fn(Update<K>) -> T + Send + Sync + 'static,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = to.closed() => {}
                () = self.forward(fields, trim, &to, &tell, &cancel) => {}
            }
        })
    }

    async fn forward<T>(
        &self,
        fields: Option<&str>,
        trim: fn(&mut K),
        to: &mpsc::Sender<T>,
        tell: &impl Fn(Update<K>) -> T,
        cancel: &CancellationToken,
    ) {
        let name = self.name.as_ref().map(|name| format!("metadata.name={name}"));
        let config = Config {
            label_selector: self.labels.clone(),
            field_selector: name
                .as_deref()
                .into_iter()
                .chain(fields)
                .map(str::to_owned)
                .reduce(|a, b| format!("{a},{b}")),
            ..Config::default()
        };
        let start = || watcher(self.api.clone(), config.clone()).modify(trim).boxed();
        let (mut events, mut listed, mut availability) = (start(), Vec::new(), None);
        let mut retries = Retries::new(&self.what, &self.access);
        // Disable the logging of kube's watcher, which would log a missing permission again at every retry.
        while let Some(event) = events.next().with_subscriber(Dispatch::none()).await {
            let update = match event {
                Ok(Event::Init) => {
                    listed.clear();
                    continue;
                }
                Ok(Event::InitApply(object)) => {
                    listed.push(object);
                    continue;
                }
                Ok(Event::InitDone) => {
                    availability = Some(Availability::Served);
                    Update::Listed(mem::take(&mut listed), Availability::Served)
                }
                Ok(Event::Apply(object)) => Update::Applied(Box::new(object)),
                Ok(Event::Delete(object)) => Update::Deleted(Box::new(object)),
                Err(error) => {
                    let is_list = matches!(error, Error::InitialListFailed(_));
                    match status(&error) {
                        // List again. The watcher would otherwise retry forever with the same `resourceVersion`.
                        Some(status) if !is_list && (status.code == GONE || status.code == MISSING && access::is_optional(&self.what)) => {
                            events = start();
                            if status.code == GONE {
                                continue;
                            }
                        }
                        Some(status) if is_list && self.is_missing(status, availability).await => {
                            if availability.replace(Availability::Missing) != Some(Availability::Missing) {
                                let _ = to.send(tell(Update::Listed(Vec::new(), Availability::Missing))).await;
                            }
                        }
                        _ => retries.fail(&error),
                    }
                    retries.backoff.wait(cancel).await;
                    continue;
                }
            };
            retries.succeed();
            let _ = to.send(tell(update)).await;
        }
    }

    /// Whether the refusal of a list proves that the kind has no objects for this zone. `before` is the result of the last list.
    async fn is_missing(&self, status: &Status, before: Option<Availability>) -> bool {
        let was_served = before == Some(Availability::Served);
        status.code == MISSING && access::is_optional(&self.what) && (!was_served || self.is_discovered().await == Some(false))
    }

    /// Asks the API server's discovery whether it has this cluster-wide kind, because a load balancer can answer 404 too. Returns `None`
    /// if that is unknown. Source: <https://kubernetes.io/docs/concepts/overview/kubernetes-api/#discovery-api>.
    async fn is_discovered(&self) -> Option<bool> {
        let (version, plural) = self.api.resource_url().strip_prefix("/apis/")?.rsplit_once('/')?;
        let client = self.api.clone().into_client();
        let groups = client.list_api_groups().await.ok()?.groups;
        if !groups
            .iter()
            .flat_map(|group| &group.versions)
            .any(|known| known.group_version == version)
        {
            return Some(false);
        }
        let resources = client.list_api_group_resources(version).await.ok()?.resources;
        Some(resources.iter().any(|resource| resource.name == plural))
    }
}

/// Returns the API server's error response, or `None` if the error has another cause.
fn status(error: &Error) -> Option<&Status> {
    match error {
        Error::WatchError(status)
        | Error::InitialListFailed(kube::Error::Api(status))
        | Error::WatchStartFailed(kube::Error::Api(status))
        | Error::WatchFailed(kube::Error::Api(status)) => Some(status),
        _ => None,
    }
}

/// The backoff for the retries of one watch. It logs each cause of failure only once, and repeats an event while an outage lasts.
struct Retries<'a> {
    what: &'a str,
    access: &'a Access,
    backoff: Backoff,
    /// The time from which a failure of the current outage gives an event.
    next_event: Deadline,
    /// The message of the last failure, and the time after which a further failure counts as a new outage.
    last: Option<(String, Deadline)>,
}

impl<'a> Retries<'a> {
    fn new(what: &'a str, access: &'a Access) -> Self {
        Self {
            what,
            access,
            next_event: Deadline::after(GRACE),
            backoff: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
            last: None,
        }
    }

    fn fail(&mut self, error: &Error) {
        if self.last.take_if(|(_, recovered)| recovered.has_passed()).is_some() {
            self.backoff.reset();
        }
        // Log only the error's source, because the watcher's error message repeats the text of the source.
        let why = ErrorChain(std::error::Error::source(error).unwrap_or(error)).to_string();
        if self.last.as_ref().is_none_or(|(last, _)| *last != why) {
            warn!(
                objects = self.what,
                error = why,
                "objects of the cluster cannot be read: trying again"
            );
        }
        let is_forbidden = status(error).is_some_and(|status| status.code == FORBIDDEN);
        if self.last.is_none() {
            self.next_event = Deadline::after(if is_forbidden { Duration::ZERO } else { GRACE });
        }
        if self.next_event.has_passed() {
            self.next_event.renew(REPEAT);
            let why = status(error).map_or(&why, |status| &status.message);
            self.access.report(self.what, why, is_forbidden);
        }
        self.last = Some((why, Deadline::after(RECOVERED)));
    }

    fn succeed(&mut self) {
        self.backoff.reset();
        if self.last.take().is_some() {
            info!(objects = self.what, "the Kubernetes API responds again");
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::{convert::Infallible, sync::Mutex};

    use http_body_util::Full;
    use hyper::{Request, Response, body::Bytes};
    use kube::{
        Client, ResourceExt,
        api::{ApiResource, DynamicObject},
        client::Body,
        core::GroupVersionKind,
    };
    use serde_json::{Value, json};
    use ursa_state::events::EventRecorder;

    use super::*;

    /// Returns a client for a mock API server. The server sends these responses in order, and then stops responding.
    pub(crate) fn client(answers: Vec<(u16, String)>) -> Client {
        let answers = Mutex::new(answers.into_iter());
        let service = tower::service_fn(move |_: Request<Body>| {
            let answer = answers.lock().unwrap().next();
            async move {
                let Some((status, body)) = answer else {
                    return std::future::pending().await;
                };
                let answer = Response::builder().status(status).body(Full::new(Bytes::from(body)));
                Ok::<_, Infallible>(answer.unwrap())
            }
        });
        Client::new(service, "default")
    }

    fn object(name: &str, version: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "resourceVersion": version}})
    }

    /// One page of a list. `next` is the token of the next page.
    fn page(name: &str, next: &str) -> (u16, String) {
        let metadata = json!({"resourceVersion": "7", "continue": next});
        let list = json!({"apiVersion": "v1", "kind": "ConfigMapList", "metadata": metadata, "items": [object(name, "7")]});
        (200, list.to_string())
    }

    fn failure(code: u16) -> Value {
        json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure", "reason": "Other", "message": "no", "code": code})
    }

    fn refusal(code: u16) -> (u16, String) {
        (code, failure(code).to_string())
    }

    fn event(kind: &str, object: Value) -> (u16, String) {
        (200, format!("{}\n", json!({"type": kind, "object": object})))
    }

    /// Runs a watch of `kind` against a mock API server that sends the responses in `answers`, and checks that the first updates equal
    /// `expected`. Returns the messages of the events.
    async fn check(kind: &str, answers: Vec<(u16, String)>, expected: &[&str]) -> Vec<String> {
        let (events, mut reports) = EventRecorder::new();
        let watch = Watch::<DynamicObject> {
            what: kind.into(),
            api: Api::all_with(client(answers), &ApiResource::from_gvk(&GroupVersionKind::gvk("a.io", "v1", kind))),
            labels: None,
            name: None,
            access: Access::new("east", events),
        };
        let describe = |update: Update<DynamicObject>| match update {
            Update::Listed(_, Availability::Missing) => "missing".to_owned(),
            Update::Listed(all, Availability::Served) => format!("listed {}", String::from_iter(all.iter().map(ResourceExt::name_any))),
            Update::Applied(object) => format!("applied {}", object.name_any()),
            Update::Deleted(object) => format!("deleted {}", object.name_any()),
        };
        let (to, mut updates) = mpsc::channel(8);
        let read = async {
            for expected in expected {
                assert_eq!(updates.recv().await.as_deref(), Some(*expected));
            }
        };
        let deadline = Deadline::after(Duration::from_secs(600));
        tokio::select! {
            () = watch.run(to, describe, CancellationToken::new()) => panic!("it runs until it is cancelled"),
            () = deadline.passed() => panic!("an update of {expected:?} does not come"),
            () = read => {}
        }
        std::iter::from_fn(|| reports.try_recv().ok())
            .map(|report| report.message)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn expired_resource_version_triggers_a_relist() {
        // An API server reports an expired version either as an event in the watch stream, or as the response to the watch request.
        let answers = vec![
            page("a", ""),
            event("ERROR", failure(GONE)),
            page("b", ""),
            refusal(GONE),
            page("c", ""),
        ];
        check("Pod", answers, &["listed a", "listed b", "listed c"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_whole_lists_are_passed_on_and_a_broken_watch_continues() {
        let answers = vec![
            refusal(FORBIDDEN),
            page("x", "next"),
            refusal(GONE),
            page("a", "next"),
            page("b", ""),
            event("MODIFIED", object("a", "8")),
            refusal(503),
            event("DELETED", object("b", "9")),
        ];
        check("Pod", answers, &["listed ab", "applied a", "deleted b"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn refused_list_keeps_the_last_one_and_gives_an_event() {
        for kind in [
            "Gateway",
            "HTTPRoute",
            "ReferenceGrant",
            "ServiceExport",
            "Secret",
            "Service",
            "Node",
            "Pod",
        ] {
            for code in [FORBIDDEN, 401, 500] {
                let mut answers = vec![page("a", ""), refusal(code), refusal(GONE)];
                answers.extend(vec![refusal(code); 40]);
                answers.push(page("b", ""));
                let events = check(kind, answers, &["listed a", "listed b"]).await;
                assert!((2..10).contains(&events.len()), "it repeats about once a minute: {events:?}");
                assert!(events[0].contains(&format!("kind {kind} cannot be read")), "{events:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn startup_waits_for_a_refused_kind() {
        let answers = |code| vec![refusal(code), refusal(code), page("a", "")];
        for kind in ["HTTPRoute", "Node", "Gateway", "Secret"] {
            assert_eq!(check(kind, answers(FORBIDDEN), &["listed a"]).await.len(), 1);
        }
        assert_eq!(check("Service", answers(MISSING), &["listed a"]).await, [""; 0], "it was short");
    }

    #[tokio::test(start_paused = true)]
    async fn kind_is_gone_only_if_discovery_agrees() {
        let version = json!({"groupVersion": "a.io/v1", "version": "v1"});
        let group = (200, json!({"groups": [{"name": "a.io", "versions": [version]}]}).to_string());
        let resources = |name: &str| {
            let resource = json!({"name": name, "kind": "", "singularName": "", "namespaced": true, "verbs": []});
            (200, json!({"groupVersion": "a.io/v1", "resources": [resource]}).to_string())
        };
        let (gone, kept) = (["missing", "listed a", "missing", "listed b"], ["missing", "listed a", "listed b"]);
        for (discovery, expected) in [
            (vec![(200, json!({"groups": []}).to_string())], &gone[..]),
            (vec![group.clone(), resources("gateways")], &gone),
            (vec![group, resources("httproutes")], &kept),
            (vec![refusal(MISSING)], &kept),
        ] {
            let before = vec![
                refusal(MISSING),
                refusal(MISSING),
                page("a", ""),
                refusal(MISSING),
                refusal(MISSING),
            ];
            check("HTTPRoute", [before, discovery, vec![page("b", "")]].concat(), expected).await;
        }
    }
}
