//! Keeps the webhooks of [`super::admission`] registered. The Helm chart defines both webhook configurations without any webhooks. So
//! `kubectl replace` with the chart's manifests removes the webhooks, and new Pods then get no sidecar.
//!
//! Invariants:
//! - After the first write, the configuration is written again only if a webhook is missing or no longer points to this control plane.
//!   Changes to selectors and other settings are left alone, because AKS extends every `namespaceSelector` and would undo each correction
//!   (<https://github.com/Azure/AKS/issues/1771>).
//! - The webhooks lead to all replicas while the chart has a Service for that. Otherwise they lead to the active Pod.
//! - Only the Pod that holds the Lease restores webhooks. It backs off if it has to restore them repeatedly.
//! - A deleted webhook configuration is reported, but never recreated. A recreated one would outlive `helm uninstall`, and block all new
//!   Pods of the mesh.

pub(super) mod probe;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::{
    api::{admissionregistration::v1::ValidatingWebhook, core::v1::Service},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client, Error,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
    core::GroupVersionKind,
};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tracing::warn;
use ursa_model::ZoneName;
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{
    Backoff, CancellationToken, ReadinessGuard,
    error::ErrorChain,
    heartbeat,
    lease::{Deadline, passed, within},
    tasks::TaskExitPolicy,
};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};

use super::{
    MANAGER, admission,
    watch::{Access, Update, Watch},
};
use crate::Config;

/// Interval of the periodic check. A watch is not enough: an open watch does not notice a lost permission.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum wait for one answer of the API server.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A problem with a webhook configuration is reported only after it has lasted this long, because `kubectl replace --force` deletes the
/// configuration for a moment.
const GRACE: Duration = Duration::from_secs(3);
/// Minimum and maximum backoff delay. The backoff applies after a failed check, and when the webhooks must be restored repeatedly.
const DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));
/// If the webhooks did not have to be restored for this long, the backoff for restoring them is reset.
const CALM: Duration = Duration::from_secs(120);

/// Registers the webhooks, and keeps them registered. `lease` is the deadline until which this Pod may write, or `None` for no limit.
pub(super) fn start(
    client: &Client,
    config: &Config,
    ca_pem: &str,
    zone: &ZoneName,
    lease: Option<watch::Receiver<Deadline>>,
    host: &ControlPlaneProcess,
) {
    let has_service = follow_service(client, config, host);
    let [to_active, to_all] = [&config.service, &config.webhook_service()].map(|service| admission::registrations(config, service, ca_pem));
    for ((kind, to_active), (_, to_all)) in to_active.into_iter().zip(to_all) {
        let wanted = Registration {
            to_active,
            to_all,
            has_service: has_service.clone(),
        };
        let keeper = Reconciler::new(client, kind, wanted, zone.as_str(), lease.clone(), host.events.clone());
        // Delay readiness: users create Pods as soon as this Pod is ready, and those need sidecars.
        let starting = host.readiness.guard("webhooks");
        host.tasks.spawn("webhooks-registration", TaskExitPolicy::Ignore, |cancel| {
            keeper.run(starting, cancel)
        });
    }
}

/// Starts the watch for [`Registration::has_service`].
fn follow_service(client: &Client, config: &Config, host: &ControlPlaneProcess) -> watch::Receiver<Option<bool>> {
    let services = Watch::<Service> {
        what: "Service".into(),
        api: Api::namespaced(client.clone(), &config.namespace),
        labels: Some("app.kubernetes.io/name=ursa-zone".into()),
        name: Some(config.webhook_service()),
        access: Access::default(),
    };
    let exists = |update: Update<Service>| match update {
        Update::Listed(all, _) => !all.is_empty(),
        Update::Applied(_) => true,
        Update::Deleted(_) => false,
    };
    let (publisher, has_service) = watch::channel(None);
    host.tasks.spawn("webhooks-service", TaskExitPolicy::Ignore, |cancel| async move {
        let (to, mut updates) = mpsc::channel(8);
        let publish = async {
            while let Some(exists) = updates.recv().await {
                publisher.send_replace(Some(exists));
            }
        };
        futures::future::join(services.run(to, exists, cancel), publish).await;
    });
    has_service
}

/// The two forms of one webhook configuration, which differ in their Service.
struct Registration {
    to_active: Value,
    to_all: Value,
    /// Whether the Service of all replicas exists. `None` until that is known.
    has_service: watch::Receiver<Option<bool>>,
}

/// Keeps one webhook configuration registered.
struct Reconciler {
    api: Api<DynamicObject>,
    kind: &'static str,
    name: String,
    wanted: Registration,
    zone: EventSubject,
    lease: Option<watch::Receiver<Deadline>>,
    events: EventRecorder,
    /// Whether this process has written the webhook configuration at least once.
    is_registered: bool,
}

/// The result of checking a webhook configuration once.
enum Outcome {
    Intact,
    Restored,
    /// The webhooks may be missing, and this Pod cannot change that. The text is for users.
    Failed(String),
    /// The API server did not answer, or this Pod's Lease has expired.
    Unknown,
}

/// The fields that both kinds of webhook configuration have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Configuration {
    metadata: ObjectMeta,
    webhooks: Option<Vec<ValidatingWebhook>>,
}

impl Configuration {
    fn of(object: &Value) -> Self {
        Self::deserialize(object).unwrap_or_default()
    }
}

/// Whether every wanted webhook exists, has rules, and calls this control plane.
fn is_intact(found: &Value, wanted: &Value) -> bool {
    let [found, wanted] = [found, wanted].map(|object| Configuration::of(object).webhooks.unwrap_or_default());
    wanted.iter().all(|ours| {
        found.iter().any(|webhook| {
            let has_rules = webhook.rules.as_ref().is_some_and(|rules| !rules.is_empty());
            webhook.name == ours.name && webhook.client_config == ours.client_config && has_rules
        })
    })
}

/// Whether the API server refused a request, so that a retry alone will not help.
fn is_refused(error: &Error) -> bool {
    matches!(error, Error::Api(status) if matches!(status.code, 400 | 401 | 403 | 404 | 422))
}

impl Reconciler {
    fn new(
        client: &Client,
        kind: &'static str,
        wanted: Registration,
        zone: &str,
        lease: Option<watch::Receiver<Deadline>>,
        events: EventRecorder,
    ) -> Self {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("admissionregistration.k8s.io", "v1", kind));
        Self {
            api: Api::all_with(client.clone(), &resource),
            kind,
            name: Configuration::of(&wanted.to_all).metadata.name.unwrap_or_default(),
            wanted,
            zone: EventSubject::zone(zone),
            lease,
            events,
            is_registered: false,
        }
    }

    /// Keeps the webhooks registered until cancelled. The readiness guard `starting` is dropped after the first attempt to register them,
    /// even if the attempt fails.
    fn run(self, starting: ReadinessGuard, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let watch = Watch {
            what: self.kind.to_owned(),
            api: self.api.clone(),
            labels: None,
            name: Some(self.name.clone()),
            access: Access::default(),
        };
        // Use watch events only to trigger a check. The watch cannot distinguish a deleted webhook configuration from one that this Pod has
        // no permission to list.
        let (to, changes) = mpsc::channel(8);
        Box::pin(async move {
            tokio::select! {
                biased;
                () = watch.run(to, drop, cancel.clone()) => {}
                () = Box::pin(self.keep(changes, starting, &cancel)) => {}
            }
        })
    }

    async fn keep(mut self, mut changes: mpsc::Receiver<()>, starting: ReadinessGuard, cancel: &CancellationToken) {
        let _is_known = within(TIMEOUT, self.wanted.has_service.wait_for(Option::is_some)).await.is_ok();
        let mut starting = Some(starting);
        let mut ticker = heartbeat::every(CHECK_INTERVAL, cancel);
        let (mut retry, mut pause) = (Backoff::new(DELAYS.0, DELAYS.1), Backoff::new(DELAYS.0, DELAYS.1));
        let mut calm = Deadline::after(CALM);
        let mut grace: Option<Deadline> = None;
        loop {
            while changes.try_recv().is_ok() {}
            let outcome = Box::pin(self.check()).await;
            drop(starting.take());
            let is_done = matches!(outcome, Outcome::Intact | Outcome::Restored);
            if is_done {
                grace = None;
                retry.reset();
            }
            match outcome {
                Outcome::Intact | Outcome::Unknown => {}
                Outcome::Restored => {
                    let what = "had lost its webhooks, or they did not lead to this control plane. They are registered again";
                    self.report(EventReason::WebhooksRestored, what);
                    if calm.has_passed() {
                        pause.reset();
                    }
                    calm.renew(CALM);
                    pause.wait(cancel).await;
                }
                Outcome::Failed(why) => {
                    if grace.get_or_insert_with(|| Deadline::after(GRACE)).has_passed() {
                        self.report(EventReason::WebhooksMissing, &why);
                    }
                }
            }
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some(()) = changes.recv() => {}
                Ok(()) = self.wanted.has_service.changed() => {}
                () = passed(grace.as_ref().filter(|grace| !grace.has_passed())) => {}
                _ = retry.wait(cancel), if !is_done => {}
                _ = ticker.tick(), if is_done => {}
            }
        }
    }

    /// Writes the webhooks if this process has not done so yet, or if they are broken.
    async fn check(&mut self) -> Outcome {
        let found = within(TIMEOUT, self.api.get_opt(&self.name)).await;
        let deleted = || Outcome::Failed("does not exist: run `helm upgrade` for the zone's chart".into());
        let has_service = *self.wanted.has_service.borrow_and_update() == Some(true);
        let Registration { to_active, to_all, .. } = &self.wanted;
        let (wanted, other) = if has_service { (to_all, to_active) } else { (to_active, to_all) };
        let only_moves = matches!(&found, Ok(Ok(Some(object))) if is_intact(&object.data, other));
        let is_deleted = matches!(found, Ok(Ok(None)));
        if self.is_registered {
            match found {
                Ok(Ok(Some(object))) if is_intact(&object.data, wanted) => return Outcome::Intact,
                Ok(Ok(Some(_))) if self.lease.as_ref().is_some_and(|lease| lease.borrow().has_passed()) => return Outcome::Unknown,
                Ok(Ok(Some(_))) => {}
                Ok(Ok(None)) => return deleted(),
                Ok(Err(error)) if is_refused(&error) => return Outcome::Failed(format!("cannot be read: {}", ErrorChain(&error))),
                _ => return Outcome::Unknown,
            }
        }
        let (params, patch) = (PatchParams::apply(MANAGER).force(), Patch::Apply(wanted));
        match within(TIMEOUT, self.api.patch(&self.name, &params, &patch)).await {
            Ok(Ok(_)) if std::mem::replace(&mut self.is_registered, true) && !only_moves => Outcome::Restored,
            Ok(Ok(_)) => Outcome::Intact,
            _ if is_deleted => deleted(),
            Ok(Err(error)) if self.is_registered || is_refused(&error) => {
                Outcome::Failed(format!("cannot be written: {}", ErrorChain(&error)))
            }
            Err(_) if self.is_registered => Outcome::Failed("cannot be written: the API server does not respond".into()),
            _ => {
                warn!(kind = self.kind, "the API server did not register the webhooks: trying again");
                Outcome::Unknown
            }
        }
    }

    fn report(&self, reason: EventReason, what: &str) {
        let effect = match (self.kind.starts_with("Mutating"), reason) {
            (true, EventReason::WebhooksRestored) => "Restart the Pods that were created in between: they may have no sidecar",
            (true, _) => "Without its webhooks, new Pods of the mesh are refused, or get no sidecar",
            (false, EventReason::WebhooksRestored) => "Policies that were written in between were not validated on admission",
            (false, _) => "Without its webhooks, the API server accepts invalid policies",
        };
        let message = format!("{} {} {what}. {effect}", self.kind, self.name);
        warn!("{message}");
        self.events.record(NewEvent::new(reason, self.zone.clone(), message));
    }
}
