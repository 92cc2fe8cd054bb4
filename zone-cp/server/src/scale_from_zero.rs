//! Scales a Kubernetes Service up from zero Pods when a request for it arrives. The calling proxy pauses the request and sends an external
//! authorization call ([`ScaleFromZeroHold`]) to the control plane. The control plane sets the Deployment to one replica, records events, and responds
//! when the proxies have the new endpoint.
//!
//! Invariant: only one start runs per service, however many requests wait.
//! `deploy/kubernetes/check-docs.sh` tests this in a cluster.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use ursa_model::{ResourceKey, kind::mesh_service::ServiceState, labels};
use ursa_runtime::{
    error::ErrorChain,
    lease::within,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::events::{EventReason, EventRecorder, NewEvent};
use ursa_zone_world::{proxy::ProxyId, services::scaled_deployment, world::ZoneSnapshot};
use ursa_zone_xds::holds::{self, CheckRequest, CheckResponse, HoldService, MAX_HOLD_TIME, ScaleFromZeroHold};

use crate::{connections::ProxyRegistry, dp::ads::DataplaneRegistrar};

/// After a service has scaled up from zero, the maximum wait for all proxies to accept its new endpoint. The limit keeps one slow proxy
/// from delaying the requests that wait at other proxies.
const APPLIED: Duration = Duration::from_secs(2);
/// For this long after a service has failed to scale up from zero, requests to it do not wait for another attempt. They fail immediately.
const PAUSE: Duration = Duration::from_secs(30);

/// Scales the Deployment with this namespace and name to one replica if it has none. Returns whether it was scaled.
pub type ScaleUpFn = Arc<dyn Fn(&str, &str) -> BoxFuture<'static, Result<bool, String>> + Send + Sync>;

/// The gRPC service that proxies call to hold a request while its service starts.
pub struct RequestHoldService {
    pub registrar: DataplaneRegistrar,
    pub starter: ServiceActivator,
}

#[tonic::async_trait]
impl HoldService for RequestHoldService {
    async fn check(&self, request: Request<CheckRequest>) -> Result<Response<CheckResponse>, Status> {
        let token = request.metadata().get("authorization").and_then(|token| token.to_str().ok());
        let hold = ScaleFromZeroHold::of(request.get_ref()).ok_or_else(|| Status::invalid_argument("the request names no service"))?;
        self.registrar
            .tokens
            .is_of_mesh(&ProxyId::new(&hold.mesh, ""), token, OffsetDateTime::now_utc())
            .map_err(|denied| Status::unauthenticated(ErrorChain(&denied).to_string()))?;
        self.starter.hold(&hold).await;
        Ok(Response::new(holds::release()))
    }
}

/// Scales up services that have no Pod. Clones share the list of services that are currently starting.
#[derive(Clone)]
pub struct ServiceActivator {
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub connections: ProxyRegistry,
    pub events: EventRecorder,
    pub tasks: TaskGroup,
    pub scale: ScaleUpFn,
    /// A cancellation token for each service that is starting or has just failed to start. The token is cancelled when the waiting requests
    /// may continue.
    pub starts: Arc<Mutex<HashMap<ResourceKey, CancellationToken>>>,
}

/// A service that can be scaled up from zero.
struct Scaled {
    key: ResourceKey,
    namespace: String,
    deployment: String,
}

impl ServiceActivator {
    /// Waits until each service that `hold` lists is running or has failed to start. Services that do not scale from zero are ignored.
    pub async fn hold(&self, hold: &ScaleFromZeroHold) {
        let world = self.worlds.borrow().clone();
        let scaled = hold.services.iter().filter_map(|name| {
            let service = &world.mesh(&hold.mesh)?.services.get(name.as_str())?.resource;
            Some(Scaled {
                key: service.key.clone(),
                namespace: service.label(labels::K8S_NAMESPACE)?.to_owned(),
                deployment: scaled_deployment(service)?.to_owned(),
            })
        });
        let starts: Vec<_> = scaled.map(|service| self.join(service).cancelled_owned()).collect();
        drop(world);
        join_all(starts).await;
    }

    /// Starts the service, unless it is already starting. Returns a token that is cancelled when waiting requests may continue. The start
    /// continues even if all callers stop waiting.
    fn join(&self, service: Scaled) -> CancellationToken {
        let mut starts = self.starts.lock();
        if let Some(known) = starts.get(&service.key) {
            return known.clone();
        }
        let done = CancellationToken::new();
        starts.insert(service.key.clone(), done.clone());
        drop(starts);
        let (starter, release) = (self.clone(), done.clone());
        self.tasks
            .spawn("scale-from-zero", TaskExitPolicy::Ignore, move |cancel| async move {
                cancel.run_until_cancelled(starter.run(&service, &release)).await;
                starter.starts.lock().remove(&service.key);
                release.cancel();
            });
        done
    }

    async fn run(&self, service: &Scaled, release: &CancellationToken) {
        let late = || {
            let advice =
                "`kubectl describe pods` says why. If there is no Pod, an autoscaler or a GitOps tool has set the replicas back to 0";
            format!("no Pod was ready within {} s: {advice}", MAX_HOLD_TIME.as_secs())
        };
        match within(MAX_HOLD_TIME, self.start(service)).await.unwrap_or_else(|_| Err(late())) {
            Ok(revision) => drop(self.connections.applied(revision, APPLIED).await),
            Err(why) => {
                let message = format!("requests fail, because the Deployment {} did not start: {why}", service.deployment);
                self.record_event(service, EventReason::ScaleFromZeroFailed, message);
                release.cancel();
                let _late = within(PAUSE, self.available(&service.key)).await;
            }
        }
    }

    /// Scales the service up from zero, and waits until it is available. Returns the zone revision at which it is available.
    async fn start(&self, service: &Scaled) -> Result<u64, String> {
        // The service may already be available, because the proxy's route can be slightly out of date.
        let is_needed = !is_available(&self.worlds.borrow(), &service.key);
        if is_needed && (self.scale)(&service.namespace, &service.deployment).await? {
            let message = format!("a request scaled the Deployment {} from 0 to 1", service.deployment);
            self.record_event(service, EventReason::ScaledFromZero, message);
        }
        self.available(&service.key).await
    }

    async fn available(&self, key: &ResourceKey) -> Result<u64, String> {
        let mut worlds = self.worlds.clone();
        let found = worlds.wait_for(|world| is_available(world, key)).await;
        found
            .map(|world| world.zone_revision)
            .map_err(|_| "the control plane is stopping".into())
    }

    fn record_event(&self, service: &Scaled, reason: EventReason, message: String) {
        self.events.record(NewEvent::new(reason, (&service.key).into(), message));
    }
}

fn is_available(world: &ZoneSnapshot, key: &ResourceKey) -> bool {
    let service = world.mesh(key.mesh()).and_then(|mesh| mesh.services.get(key.name()));
    service.is_some_and(|service| service.spec.state == ServiceState::Available)
}
