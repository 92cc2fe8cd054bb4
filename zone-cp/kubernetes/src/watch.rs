//! Lists the objects of one kind, and then watches their changes. kube's own watcher is not used, because it adds 25 packages.
//! Source: <https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes>.

use std::{fmt::Debug, time::Duration};

use futures::{StreamExt, future::BoxFuture, pin_mut};
use kube::{
    Api, Error, Resource,
    api::{ListParams, WatchEvent, WatchParams},
};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tracing::{info, warn};
use ursa_runtime::{Backoff, CancellationToken, error::Chain};

/// Number of objects in one page of a list.
const PAGE: u32 = 500;
/// The watch's version has expired, which happens after some minutes. The list must be read again.
const GONE: u16 = 410;
/// The CRD is not installed.
const MISSING: u16 = 404;
/// The account may not read the kind.
const FORBIDDEN: u16 = 403;

/// A change of the watched objects.
#[derive(Debug)]
pub(super) enum Update<K> {
    /// The full list with its version. It comes at the start, and whenever changes may have been missed. The version of a missing kind is 0.
    Listed(Vec<K>, u64),
    Applied(Box<K>),
    Deleted(Box<K>),
}

/// Lists and watches one kind.
pub(super) struct Watch<K> {
    /// Name of the objects in log lines.
    pub(super) what: String,
    pub(super) api: Api<K>,
    /// Only objects with these labels.
    pub(super) labels: Option<String>,
    /// Only the object of this name.
    pub(super) name: Option<String>,
    /// Treat a missing CRD or a missing permission as an empty list.
    pub(super) may_be_missing: bool,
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
        Box::pin(async move {
            let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
            let (mut version, mut told): (Option<String>, String) = (None, String::new());
            let mut is_missing = false;
            loop {
                let step = async {
                    if version.is_none() {
                        let (all, at) = match self.list().await {
                            Err(Error::Api(status)) if self.is_missing(status.code) => {
                                if !std::mem::replace(&mut is_missing, true) {
                                    if status.code == FORBIDDEN {
                                        warn!(
                                            objects = self.what,
                                            why = status.message,
                                            "continuing without these objects: run `helm upgrade` to let this account read them"
                                        );
                                    }
                                    let _ = to.send(tell(Update::Listed(Vec::new(), 0))).await;
                                }
                                return Ok(false);
                            }
                            listed => listed?,
                        };
                        is_missing = false;
                        let number = at.parse().unwrap_or(u64::MAX);
                        version = Some(at);
                        let _ = to.send(tell(Update::Listed(all, number))).await;
                    }
                    match self.watch(&mut version, &to, &tell).await {
                        Err(Error::Api(status)) if status.code == GONE => {
                            version = None;
                            Ok(true)
                        }
                        Err(Error::Api(status)) if self.is_missing(status.code) => {
                            version = None;
                            Ok(true)
                        }
                        ended => ended.map(|()| true),
                    }
                };
                let ended = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = to.closed() => return,
                    ended = step => ended,
                };
                match ended {
                    Ok(false) => {
                        if !backoff.wait(&cancel).await {
                            return;
                        }
                    }
                    // The API server ends every watch after some minutes.
                    Ok(true) => {
                        backoff.reset();
                        if !std::mem::take(&mut told).is_empty() {
                            info!(objects = self.what, "the cluster answers again");
                        }
                    }
                    Err(error) => {
                        let why = Chain(&error).to_string();
                        if why != told {
                            warn!(
                                objects = self.what,
                                error = why,
                                "objects of the cluster cannot be read: trying again"
                            );
                            told = why;
                        }
                        if !backoff.wait(&cancel).await {
                            return;
                        }
                    }
                }
            }
        })
    }

    fn is_missing(&self, code: u16) -> bool {
        self.may_be_missing && matches!(code, MISSING | FORBIDDEN)
    }

    /// The name as a selector.
    fn fields(&self) -> Option<String> {
        self.name.as_ref().map(|name| format!("metadata.name={name}"))
    }

    /// Lists all objects. Also returns the version at which the watch starts.
    async fn list(&self) -> Result<(Vec<K>, String), Error> {
        let mut params = ListParams::default().limit(PAGE);
        params.label_selector.clone_from(&self.labels);
        params.field_selector = self.fields();
        let mut all = Vec::new();
        loop {
            let page = self.api.list(&params).await?;
            all.extend(page.items);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok((all, page.metadata.resource_version.unwrap_or_default()));
            }
        }
    }

    async fn watch<T>(&self, version: &mut Option<String>, to: &mpsc::Sender<T>, tell: &impl Fn(Update<K>) -> T) -> Result<(), Error> {
        let from = version.clone().unwrap_or_default();
        let params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields(),
            ..WatchParams::default()
        };
        let events = self.api.watch(&params, &from).await?;
        pin_mut!(events);
        while let Some(event) = events.next().await {
            let told = match event? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => Update::Applied(Box::new(object)),
                WatchEvent::Deleted(object) => Update::Deleted(Box::new(object)),
                WatchEvent::Bookmark(bookmark) => {
                    *version = Some(bookmark.metadata.resource_version);
                    continue;
                }
                WatchEvent::Error(status) => return Err(Error::Api(status)),
            };
            if let Update::Applied(object) | Update::Deleted(object) = &told {
                version.clone_from(&object.meta().resource_version);
            }
            let _ = to.send(tell(told)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::{convert::Infallible, sync::Mutex};

    use http_body_util::Full;
    use hyper::{Request, Response, body::Bytes};
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::{Client, ResourceExt, client::Body};
    use serde_json::json;

    use super::*;

    /// A client whose API server gives these answers, one after the other, and then none any more.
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

    #[tokio::test]
    async fn after_changes_that_are_forgotten_all_is_read_again() {
        let list = |version: &str, name: &str| {
            let item = json!({"metadata": {"name": name, "resourceVersion": version}});
            let list = json!({"apiVersion": "v1", "kind": "ConfigMapList", "metadata": {"resourceVersion": version}, "items": [item]});
            (200, list.to_string())
        };
        let gone = json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure", "reason": "Expired", "message": "too old resource version", "code": 410});
        // An API server says it in the stream of changes, or in place of it.
        let client = client(vec![
            list("7", "a"),
            (200, format!("{}\n", json!({"type": "ERROR", "object": gone}))),
            list("8", "b"),
            (410, gone.to_string()),
            list("9", "c"),
        ]);
        let watch = Watch::<ConfigMap> {
            what: "ConfigMap".into(),
            api: Api::namespaced(client, "default"),
            labels: None,
            name: None,
            may_be_missing: false,
        };
        let (to, mut told) = mpsc::channel(8);
        let running = watch.run(to, |told| told, CancellationToken::new());
        let read = async {
            let mut names = Vec::new();
            while names.len() < 3 {
                match told.recv().await {
                    Some(Update::Listed(all, _)) => names.extend(all.iter().map(ResourceExt::name_any)),
                    other => panic!("{other:?}"),
                }
            }
            names
        };
        let names = tokio::select! {
            () = running => panic!("it runs until it is cancelled"),
            names = read => names,
        };
        assert_eq!(names, ["a", "b", "c"]);
    }
}
