//! Leader election among the Pods of a zone control plane. One is active and the others stand by. A Lease names the active one, as for the components
//! of Kubernetes itself (<https://kubernetes.io/docs/concepts/architecture/leases/>).
//!
//! A standby Pod loads no resources and serves only the webhooks. When it gets the Lease, it starts normally. The active Pod has the label [`LABEL`], which
//! the Service selects. While the API server is unreachable no Pod can take over, so the active one keeps serving.
//!
//! Clocks of different nodes are never compared: a Lease has expired when this Pod has seen no change for its duration. client-go does the same
//! (`tools/leaderelection/leaderelection.go`).

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{
    Backoff, CancellationToken, PropagationLog, Readiness, ReadinessGuard,
    diagnostics::{self, new_registry_of},
    error::ErrorChain,
    heartbeat,
    lease::{Deadline, passed, within},
    serve::{self, ListenerLimits},
    tasks::{ExitStatus, TaskExitPolicy, TaskGroup},
};

use super::watch::{Access, Update, Watch};
use crate::Config;

/// Label of the active Pod; its value is the name of the Service.
pub(super) const LABEL: &str = "ursa.io/active";
/// Annotation that makes Kubernetes delete standby Pods first, so that an upgrade changes the active Pod only once.
const COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// How long a Lease is valid without renewal. After the loss of a node, no Pod is active for this long.
const DURATION: Duration = Duration::from_secs(10);
const RENEW: Duration = Duration::from_secs(3);
/// Timeout of one API request, including the last one at shutdown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// This Pod as a candidate for the Lease.
#[derive(Clone)]
pub(super) struct Candidate {
    leases: Api<Lease>,
    pods: Api<Pod>,
    /// Name of the Lease and of the Service.
    name: String,
    pod: String,
}

/// Proof that this Pod is the active one, until another Pod takes the Lease.
pub(super) struct Active {
    /// This Pod's part in the election. `None` if there is only one Pod, and so no election.
    candidate: Option<Candidate>,
    /// When the Lease expires.
    until: watch::Sender<Deadline>,
}

/// Who holds the Lease.
#[derive(Debug, PartialEq, Eq)]
enum Holder {
    Nobody,
    This,
    Other(String),
}

fn holder(lease: Option<&Lease>, pod: &str) -> Holder {
    let spec = lease.and_then(|lease| lease.spec.as_ref());
    match spec.and_then(|spec| spec.holder_identity.as_deref()) {
        None | Some("") => Holder::Nobody,
        Some(name) if name == pod => Holder::This,
        Some(name) => Holder::Other(name.to_owned()),
    }
}

/// Whether the API server rejected the request with 401 or 403. The API server is then reachable, so another Pod can still take over the
/// Lease.
fn is_refused(error: &Error) -> bool {
    matches!(error, Error::Api(status) if matches!(status.code, 401 | 403))
}

fn version(lease: Option<&Lease>) -> Option<&str> {
    lease?.metadata.resource_version.as_deref()
}

fn duration(lease: Option<&Lease>) -> Duration {
    let seconds = lease.and_then(|lease| lease.spec.as_ref()?.lease_duration_seconds);
    seconds
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map_or(DURATION, Duration::from_secs)
}

impl Candidate {
    pub(super) fn new(client: &Client, config: &Config) -> Option<Self> {
        (!config.pod.is_empty()).then(|| Self {
            leases: Api::namespaced(client.clone(), &config.namespace),
            pods: Api::namespaced(client.clone(), &config.namespace),
            name: config.service.clone(),
            pod: config.pod.clone(),
        })
    }

    /// Builds the Lease that replaces `before`.
    fn lease(&self, before: Option<&Lease>, holder: &str) -> Lease {
        let known = before.and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let now = Some(MicroTime(Timestamp::now()));
        let is_same = known.holder_identity.as_deref() == Some(holder);
        let metadata = before.map(|lease| lease.metadata.clone()).unwrap_or_else(|| ObjectMeta {
            name: Some(self.name.clone()),
            ..ObjectMeta::default()
        });
        Lease {
            metadata,
            spec: Some(LeaseSpec {
                holder_identity: Some(holder.to_owned()),
                lease_duration_seconds: i32::try_from(DURATION.as_secs()).ok(),
                acquire_time: if is_same { known.acquire_time } else { now.clone() },
                renew_time: now,
                lease_transitions: Some(known.lease_transitions.unwrap_or(0) + i32::from(!is_same)),
                ..known
            }),
        }
    }

    /// Writes the Lease. Returns `None` if somebody else has changed it since `before`.
    async fn write(&self, before: Option<&Lease>, holder: &str) -> Result<Option<Lease>, Error> {
        let lease = self.lease(before, holder);
        let written = match before {
            None => self.leases.create(&PostParams::default(), &lease).await,
            Some(_) => self.leases.replace(&self.name, &PostParams::default(), &lease).await,
        };
        match written {
            Ok(lease) => Ok(Some(lease)),
            Err(Error::Api(status)) if status.is_already_exists() || status.is_conflict() || status.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until this Pod holds the Lease. While it waits, this Pod reports itself as ready only if another Pod is active. So in a new
    /// installation, no Pod is ready until one of them serves requests.
    async fn wait(&self, starting: ReadinessGuard, cancel: CancellationToken) -> bool {
        let mut starting = Some(starting);
        let (to, mut told) = mpsc::channel(16);
        let watch = Watch::<Lease> {
            what: "Lease".into(),
            api: self.leases.clone(),
            labels: None,
            name: Some(self.name.clone()),
            access: Access::default(),
        };
        let mut watching = std::pin::pin!(watch.run(to, |told| told, cancel.clone()));
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        let (mut lease, mut free_at, mut shown, mut is_away) = (None, None, String::new(), false);
        loop {
            let news = tokio::select! {
                biased;
                () = cancel.cancelled() => return false,
                () = &mut watching => return false,
                news = told.recv() => news,
                () = passed(free_at.as_ref()) => None,
            };
            if let Some(news) = news {
                lease = match news {
                    Update::Listed(mut all, _) => all.pop(),
                    Update::Applied(lease) => Some(*lease),
                    Update::Deleted(_) => None,
                };
                let left = self.left(lease.as_ref(), &mut shown).await;
                if !left.is_zero() {
                    drop(starting.take());
                }
                free_at = Some(Deadline::after(left));
                continue;
            }
            // The Lease is free or has expired. Read it again, in case the API server was unreachable and the watch missed a renewal.
            let asked = within(REQUEST_TIMEOUT, self.leases.get_opt(&self.name)).await;
            let now = match asked {
                Ok(Ok(now)) => now,
                failed => {
                    if !std::mem::replace(&mut is_away, true) {
                        let why = failed.map_or_else(
                            |late| late.to_string(),
                            |failed| failed.err().map(|e| ErrorChain(&e).to_string()).unwrap_or_default(),
                        );
                        warn!(error = why, "Lease {} cannot be read: trying again", self.name);
                    }
                    free_at = Some(Deadline::after(backoff.next_delay()));
                    continue;
                }
            };
            backoff.reset();
            let is_same = version(now.as_ref()) == version(lease.as_ref());
            lease = now;
            if std::mem::take(&mut is_away) || !is_same {
                free_at = Some(Deadline::after(self.left(lease.as_ref(), &mut shown).await));
                continue;
            }
            match within(REQUEST_TIMEOUT, self.write(lease.as_ref(), &self.pod)).await {
                Ok(Ok(Some(_))) => return true,
                // Another Pod took the Lease first. The watch will report which one.
                Ok(Ok(None)) => free_at = Some(Deadline::after(DURATION)),
                Ok(Err(_)) | Err(_) => (is_away, free_at) = (true, Some(Deadline::after(backoff.next_delay()))),
            }
        }
    }

    /// Returns how long the Lease stays valid if it is not renewed.
    async fn left(&self, lease: Option<&Lease>, shown: &mut String) -> Duration {
        let Holder::Other(name) = holder(lease, &self.pod) else {
            return Duration::ZERO;
        };
        // Do not wait for the Lease to expire if the Pod that holds it no longer exists, as after a forced deletion.
        if matches!(within(REQUEST_TIMEOUT, self.pods.get_metadata_opt(&name)).await, Ok(Ok(None))) {
            return Duration::ZERO;
        }
        if *shown != name {
            info!(active = name, "standing by");
            *shown = name;
        }
        duration(lease)
    }

    /// Renews the Lease. Returns `false` if another Pod holds it.
    async fn renew(&self) -> Result<bool, Error> {
        loop {
            let lease = self.leases.get_opt(&self.name).await?;
            if let Holder::Other(name) = holder(lease.as_ref(), &self.pod) {
                warn!(active = name, "another Pod is active");
                return Ok(false);
            }
            // Try again if the Lease changed since it was read. Another Pod may have taken it.
            if self.write(lease.as_ref(), &self.pod).await?.is_some() {
                return Ok(true);
            }
        }
    }

    /// Moves the active label to this Pod, so that the Service selects only this Pod. Does nothing if another Pod has taken the Lease.
    async fn show(&self) -> Result<(), Error> {
        let marked = |label: Value, cost: Value| json!({"metadata": {"labels": {LABEL: label}, "annotations": {COST: cost}}});
        let change = |pod: String, patch: Value| async move { self.pods.patch(&pod, &PatchParams::default(), &Patch::Merge(patch)).await };
        let labelled = self.pods.list(&ListParams::default().labels(&self.selector())).await?;
        let labelled: Vec<_> = labelled.items.iter().map(ResourceExt::name_any).collect();
        if labelled == [self.pod.as_str()] {
            return Ok(());
        }
        if let Holder::Other(_) = holder(self.leases.get_opt(&self.name).await?.as_ref(), &self.pod) {
            return Ok(());
        }
        // A Pod that was deleted by force can still run. It fails here, before it takes the label from its successor.
        change(self.pod.clone(), marked(json!(self.name), json!("1"))).await?;
        for other in labelled.into_iter().filter(|name| *name != self.pod) {
            match change(other, marked(Value::Null, Value::Null)).await {
                Err(Error::Api(status)) if status.is_not_found() => {}
                done => drop(done?),
            }
        }
        Ok(())
    }

    fn selector(&self) -> String {
        format!("{LABEL}={}", self.name)
    }

    /// Sets the active label, and corrects it whenever a Pod gains or loses it. A late write of the previous Pod can cause either.
    async fn keep_showing(self, cancel: CancellationToken) {
        let (to, mut changes) = mpsc::channel(1);
        let watch = Watch::<Pod> {
            what: "Pod".into(),
            api: self.pods.clone(),
            labels: Some(self.selector()),
            name: None,
            access: Access::default(),
        };
        let correct = async {
            while changes.recv().await.is_some() {
                let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
                while let Err(error) = self.show().await {
                    warn!(error = %ErrorChain(&error), "the label of the active Pod cannot be set: trying again");
                    if !backoff.wait(&cancel).await {
                        return;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = watch.run(to, drop, cancel.clone()) => {}
            () = correct => {}
        }
    }
}

/// Runs `prepare`, and then waits until this Pod is elected as the active one. Responds to the kubelet's probes meanwhile. The inner `Result`
/// is an error if the process was asked to shut down first.
pub(super) async fn stand_by<T>(
    candidate: Option<Candidate>,
    diagnostics_address: SocketAddr,
    prepare: impl Future<Output = Result<T>>,
) -> Result<Result<(Active, T), ExitStatus>> {
    let tasks = TaskGroup::new();
    let listener = serve::bind(diagnostics_address)
        .await
        .with_context(|| diagnostics_address.to_string())?;
    let readiness = Readiness::new();
    let starting = readiness.guard("active");
    let router = diagnostics::router(readiness.clone(), new_registry_of(None), PropagationLog::new(1));
    let serving = tasks.clone();
    tasks.spawn("diagnostics", TaskExitPolicy::Shutdown, move |cancel| {
        serve::http(listener, router, ListenerLimits::default(), serving, cancel)
    });
    let turn = async {
        let prepared = prepare.await;
        match &candidate {
            Some(candidate) if prepared.is_ok() => Box::pin(candidate.wait(starting, tasks.cancel_token())).await.then_some(prepared),
            _ => Some(prepared),
        }
    };
    let prepared = tokio::select! {
        biased;
        status = tasks.clone().run(REQUEST_TIMEOUT) => return Ok(Err(status)),
        Some(prepared) = turn => prepared,
    };
    // From now on, the control plane's own diagnostics server says when this Pod is ready.
    readiness.not_ready();
    let prepared = prepared?;
    // The Lease has been running since its write, so do not count it from after the shutdown below.
    let (until, _) = watch::channel(Deadline::after(DURATION));
    // Stop the temporary probe server, so that the control plane's diagnostics server can bind the same port.
    tasks.shutdown(REQUEST_TIMEOUT).await;
    info!("this Pod is active");
    Ok(Ok((Active { candidate, until }, prepared)))
}

impl Active {
    /// Returns the deadline until which this Pod may write. Each renewal extends it. Returns `None` if there is no election, and so no limit.
    pub(super) fn until(&self) -> Option<watch::Receiver<Deadline>> {
        self.candidate.as_ref().map(|_| self.until.subscribe())
    }

    /// Renews the Lease from now on. The process exits if another Pod takes the Lease.
    pub(super) fn keep(&self, host: &ControlPlaneProcess) {
        let Some(candidate) = self.candidate.clone() else { return };
        let until = self.until.clone();
        host.tasks.spawn("kubernetes-lease", TaskExitPolicy::Shutdown, |cancel| async move {
            let mut ticks = heartbeat::every(RENEW, &cancel);
            while ticks.tick().await {
                let asked = Deadline::after(DURATION);
                let error = match within(REQUEST_TIMEOUT, candidate.renew()).await {
                    Ok(Ok(true)) => {
                        until.send_replace(asked);
                        continue;
                    }
                    Ok(Ok(false)) => return,
                    Ok(Err(error)) if is_refused(&error) && until.borrow().has_passed() => {
                        warn!(error = %ErrorChain(&error), "the Lease has expired, and this Pod may not renew it: another Pod takes over");
                        return;
                    }
                    Ok(Err(error)) => ErrorChain(&error).to_string(),
                    Err(late) => late.to_string(),
                };
                warn!(error, "the Lease cannot be renewed: trying again");
            }
        });
    }

    /// Makes the Service select this Pod from now on.
    pub(super) fn show(&self, host: &ControlPlaneProcess) {
        let Some(candidate) = self.candidate.clone() else { return };
        host.tasks
            .spawn("kubernetes-active", TaskExitPolicy::Ignore, |cancel| candidate.keep_showing(cancel));
    }

    /// Releases the Lease, so that another Pod can become active at once.
    pub(super) async fn release(&self) {
        let Some(candidate) = &self.candidate else { return };
        let released = within(REQUEST_TIMEOUT, async {
            let lease = candidate.leases.get_opt(&candidate.name).await?;
            if holder(lease.as_ref(), &candidate.pod) == Holder::This {
                candidate.write(lease.as_ref(), "").await?;
            }
            Ok::<_, Error>(())
        });
        let error = match released.await {
            Ok(Ok(())) => return info!("this Pod no longer holds the Lease"),
            Ok(Err(error)) => ErrorChain(&error).to_string(),
            Err(late) => late.to_string(),
        };
        warn!(error, "the Lease could not be released; another Pod takes it when it expires");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::tests::client;

    fn lease(holder: Option<&str>, seconds: Option<i32>) -> Lease {
        Lease {
            spec: Some(LeaseSpec {
                holder_identity: holder.map(str::to_owned),
                lease_duration_seconds: seconds,
                ..LeaseSpec::default()
            }),
            ..Lease::default()
        }
    }

    fn candidate(answers: Vec<(u16, String)>) -> Candidate {
        let client = client(answers);
        Candidate {
            leases: Api::namespaced(client.clone(), "ursa-system"),
            pods: Api::namespaced(client, "ursa-system"),
            name: "ursa-zone-cp".into(),
            pod: "this".into(),
        }
    }

    #[tokio::test]
    async fn pod_that_lost_the_lease_does_not_touch_its_successors_label() {
        let writes = |labelled: &str, holder: &str| {
            let pods = json!({"metadata": {}, "items": [{"metadata": {"name": labelled}}]});
            let lease = json!(lease(Some(holder), None));
            let refusal = json!({"kind": "Status", "status": "Failure", "message": "a write", "code": 400});
            let candidate = candidate(vec![(200, pods.to_string()), (200, lease.to_string()), (400, refusal.to_string())]);
            async move { candidate.show().await.is_err() }
        };
        assert!(!writes("other", "other").await);
        assert!(!writes("this", "this").await, "the label is right");
        assert!(writes("other", "this").await);
    }

    #[test]
    fn lease_holder_is_nobody_this_pod_or_another() {
        let of = |lease: Option<&Lease>| holder(lease, "this");
        assert_eq!(of(None), Holder::Nobody);
        assert_eq!(of(Some(&Lease::default())), Holder::Nobody);
        assert_eq!(of(Some(&lease(Some(""), None))), Holder::Nobody, "it was given up");
        assert_eq!(of(Some(&lease(Some("this"), None))), Holder::This);
        assert_eq!(of(Some(&lease(Some("other"), None))), Holder::Other("other".into()));
    }

    #[tokio::test]
    async fn lease_that_somebody_took_meanwhile_is_not_renewed() {
        let of = |holder: &str, version: &str| {
            let lease = json!({"metadata": {"name": "ursa-zone-cp", "resourceVersion": version}, "spec": {"holderIdentity": holder}});
            (200, lease.to_string())
        };
        let conflict =
            json!({"kind": "Status", "status": "Failure", "reason": "Conflict", "message": "it was changed", "code": 409}).to_string();
        let renewed = |answers| async { candidate(answers).renew().await.unwrap() };
        assert!(!renewed(vec![of("this", "1"), (409, conflict.clone()), of("other", "2")]).await);
        assert!(renewed(vec![of("this", "1"), (409, conflict), of("this", "2"), of("this", "3")]).await);
    }

    #[test]
    fn lease_duration_comes_from_the_lease_or_the_default() {
        assert_eq!(duration(Some(&lease(Some("other"), Some(30)))), Duration::from_secs(30));
        assert_eq!(duration(Some(&lease(Some("other"), Some(-1)))), DURATION);
        assert_eq!(duration(None), DURATION);
    }
}
