//! Posts the warnings of [`ursa_state::events`] as Kubernetes events on the Pod, Service or policy, where `kubectl describe` shows them. Other events
//! are not posted: the Pod's readiness already shows that a proxy is connected.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Event as KubernetesEvent, Pod, Service};
use kube::{
    Api, Client, Error,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
};
use serde_json::json;
use tracing::debug;
use ursa_backend::{ApiBackend, EventLogReader};
use ursa_model::{Kind, ResourceKey};
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{Backoff, CancellationToken, error::ErrorChain, tasks::TaskExitPolicy};
use ursa_state::{
    StoreView,
    events::{EventFilter, EventReason, EventSeverity, EventSubject, StoredEvent},
};

use super::{
    MANAGER,
    generated::is_ours,
    objects::{self, Installation},
    services,
};

/// Number of events to read at once.
const PAGE: usize = 100;
/// Namespace for events on cluster-scoped objects, as is usual in Kubernetes.
const DEFAULT: &str = "default";

/// The Kubernetes object that an event is about.
#[derive(Debug, PartialEq)]
struct InvolvedObject {
    resource: ApiResource,
    namespace: Option<String>,
    name: String,
    /// Whether the object is a Pod or Service from which Ursa generates the event's resource, as opposed to the resource's own custom
    /// object.
    is_source: bool,
}

impl InvolvedObject {
    fn new(resource: ApiResource, namespace: &str, name: &str) -> Self {
        Self {
            resource,
            namespace: Some(namespace.to_owned()),
            name: name.to_owned(),
            is_source: false,
        }
    }
}

fn about(subject: &EventSubject, view: &StoreView, place: &Installation) -> Option<InvolvedObject> {
    let kind: Kind = subject.kind.parse().ok()?;
    // A subject name of the form `namespace/name` means that the event is about a Kubernetes object that could not be parsed as a resource.
    if let Some((namespace, name)) = subject.name.split_once('/') {
        return Some(InvolvedObject::new(place.group.resource(kind), namespace, name));
    }
    let key = ResourceKey::new(kind, &subject.mesh, &subject.name).ok()?;
    let stored = view.get(&key);
    let made_of = match kind {
        // If the Dataplane is not stored, it was rejected. Post the event on its Pod in that case too.
        Kind::Dataplane if stored.is_none_or(|r| r.zone() == Some(&place.zone)) => Some(ApiResource::erase::<Pod>(&())),
        Kind::MeshService if stored.is_some_and(|r| is_ours(r, place)) => Some(ApiResource::erase::<Service>(&())),
        _ => None,
    };
    if let Some(resource) = made_of {
        let (name, namespace) = subject.name.rsplit_once('.')?;
        // Take the Service's name from the label, because the MeshServices of a headless Service are named after its Pods.
        let name = stored
            .filter(|_| kind == Kind::MeshService)
            .and_then(|r| r.label(services::NAME))
            .unwrap_or(name);
        return Some(InvolvedObject {
            is_source: true,
            ..InvolvedObject::new(resource, namespace, name)
        });
    }
    let at = objects::address(stored?, place);
    Some(InvolvedObject {
        resource: place.group.resource(kind),
        namespace: at.namespace,
        name: at.name,
        is_source: false,
    })
}

/// Returns the control plane's Service as the involved object, if the event is about the zone's webhooks, a whole kind, or an object with
/// global scope. Those objects cannot be used themselves, because they may have been deleted.
fn about_zone(event: &StoredEvent, place: &Installation, service: &str) -> Option<InvolvedObject> {
    let reasons = [
        EventReason::WebhooksRestored,
        EventReason::WebhooksMissing,
        EventReason::WebhooksUnreachable,
        EventReason::GlobalObjectsFailed,
        EventReason::GlobalResourcesKept,
        EventReason::ObjectsUnreadable,
    ]
    .map(EventReason::name);
    let about = || InvolvedObject::new(ApiResource::erase::<Service>(&()), &place.namespace, service);
    reasons.contains(&event.reason.as_str()).then(about)
}

/// Returns the Service of an event that says how its calls differ. That Service may have no MeshService.
fn about_service(event: &StoredEvent) -> Option<InvolvedObject> {
    let (name, namespace) = event
        .subject
        .name
        .rsplit_once('.')
        .filter(|_| event.reason == EventReason::ServiceDiffers.name())?;
    Some(InvolvedObject::new(ApiResource::erase::<Service>(&()), namespace, name))
}

/// Starts the task that posts events. `service` is the name of the control plane's Service.
pub(super) fn start(client: &Client, place: Installation, service: String, host: &ControlPlaneProcess) {
    let Some(events) = host.plane.events() else { return };
    let (client, plane) = (client.clone(), host.plane.clone());
    let object = move |event: &StoredEvent| {
        let of_subject = || about(&event.subject, &plane.store.view(), &place);
        about_zone(event, &place, &service)
            .or_else(|| about_service(event))
            .or_else(of_subject)
    };
    host.tasks.spawn("kubernetes-events", TaskExitPolicy::Ignore, |cancel| {
        post_events(events, object, client, cancel)
    });
}

fn post_events(
    events: Arc<dyn EventLogReader>,
    about: impl Fn(&StoredEvent) -> Option<InvolvedObject> + Send + 'static,
    client: Client,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let filter = EventFilter {
        severity: Some(EventSeverity::Warning),
        ..EventFilter::default()
    };
    Box::pin(async move {
        let mut newest = events.newest();
        let mut told = *newest.borrow_and_update();
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        loop {
            let Ok((page, through)) = events.newer(filter.clone(), told, PAGE).await else {
                if !backoff.wait(&cancel).await {
                    return;
                }
                continue;
            };
            for event in page {
                let Some(about) = about(&event) else { continue };
                // Post one event at a time, to protect the API server. If a warning repeats while a post is in progress, its repetitions
                // are merged into one event.
                let posted = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    posted = post(&client, &about, &event) => posted,
                };
                if let Err(error) = posted {
                    debug!(error = %ErrorChain(&error), name = about.name, "a Kubernetes event could not be posted");
                }
            }
            if through > told {
                told = through;
                continue;
            }
            backoff.reset();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = newest.changed() => if changed.is_err() { return },
            }
        }
    })
}

/// Creates an event, or updates its count.
async fn post(client: &Client, about: &InvolvedObject, event: &StoredEvent) -> Result<(), Error> {
    let objects: Api<DynamicObject> = match &about.namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &about.resource),
        None => Api::all_with(client.clone(), &about.resource),
    };
    // Look up the object's uid, because `kubectl describe` selects events by it.
    let uid = match objects.get_opt(&about.name).await? {
        Some(object) => object.metadata.uid,
        // The API server rejected the object, so it has no uid. Post the event anyway, so that `kubectl events` shows the reason.
        None if event.reason == EventReason::ResourceNotStored.name() && !about.is_source => None,
        None => return Ok(()),
    };
    let namespace = about.namespace.as_deref().unwrap_or(DEFAULT);
    let short: String = about.name.chars().take(200).collect();
    let name = format!("{short}.{:016x}", event.dedup_hash());
    let written = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": namespace},
        "involvedObject": {"apiVersion": about.resource.api_version, "kind": about.resource.kind, "namespace": about.namespace,
            "name": about.name, "uid": uid},
        "type": "Warning",
        "reason": event.reason,
        "message": event.message,
        "count": event.count,
        "firstTimestamp": event.first.rfc3339(),
        "lastTimestamp": event.time.rfc3339(),
        "source": {"component": MANAGER},
        "reportingComponent": MANAGER,
        "reportingInstance": MANAGER,
    });
    let events: Api<KubernetesEvent> = Api::namespaced(client.clone(), namespace);
    events
        .patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(written))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use ursa_state::StoreState;

    use super::*;

    #[test]
    fn dataplane_events_are_attached_to_its_pod() {
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
            group: Default::default(),
        };
        let state = StoreState::default();
        let of = |kind, name| about(&EventSubject::named(kind, "default", name), state.view(), &place);
        let pod = InvolvedObject {
            is_source: true,
            ..InvolvedObject::new(ApiResource::erase::<Pod>(&()), "shop", "web.1")
        };
        assert_eq!(of(Kind::Dataplane, "web.1.shop"), Some(pod));
        let timeout = place.group.resource(Kind::MeshTimeout);
        assert_eq!(
            of(Kind::MeshTimeout, "shop/slow"),
            Some(InvolvedObject::new(timeout, "shop", "slow"))
        );
        assert_eq!(of(Kind::MeshTimeout, "gone"), None);
    }
}
