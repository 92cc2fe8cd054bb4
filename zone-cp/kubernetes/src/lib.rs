//! A zone in a Kubernetes cluster keeps its resources in the cluster's API: `kubectl`, GitOps and backups of the cluster work on them, and there is no
//! volume. The chart is `deploy/charts/ursa-zone`; `docs/start/install-kubernetes.md` is for users.
//!
//! The zone's own store stays what everything here reads, so a change is with the proxies before the API server has heard of it. It lies in a folder
//! that goes with the Pod, and is a copy: [`mirror`] fills it from the cluster, and keeps both the same.
//!
//! - [`objects`]: a resource as an object, and back. - [`sides`]: what differs, and which side follows the other. - [`watch`]: what the cluster has.
//! - [`mirror`]: reads and writes. - [`admission`]: refuses what cannot be used while somebody writes it. - [`crds`]: the kinds. - [`authority`]: the CA
//!   that proxies trust.
//! - [`webhooks`]: keeps the admission webhooks registered.
//! - [`active`]: which of several Pods does all this.
//! - [`inject`]: gives Pods their sidecars, as [`patches`] want them. - [`identity`]: and these their tokens. - [`pods`] and [`services`]: what those are in the mesh.
//! - [`cert_manager`]: has the zone's CAs signed. - [`scale`]: starts a Deployment that has no replicas.
//! - [`events`]: tells what went wrong with them.
//! - [`gateway`] and [`routes`]: what HTTPRoutes and GRPCRoutes of the Gateway API are in the mesh. - [`gateways`]: runs its Gateways.
//!
//! Only this crate talks to Kubernetes.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod active;
mod admission;
mod authority;
mod cert_manager;
mod config;
pub mod crds;
mod events;
mod gateway;
mod gateways;
mod identity;
mod inject;
mod made;
mod mirror;
mod objects;
mod patches;
mod pods;
mod routes;
mod scale;
mod services;
mod sides;
mod watch;
mod webhooks;

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client, Config as ClientConfig};
use ursa_model::ZoneName;
use ursa_plane::Host;
use ursa_runtime::{lease::within, tasks::ExitStatus};

use self::active::{Active, Candidate};
pub use self::{cert_manager::CertManager, config::Config, scale::Scaler};

/// The name under which this program writes fields.
const MANAGER: &str = "ursa-zone-cp";
/// An API server that takes longer to answer does not. A watch is silent for less: there are bookmarks every minute.
const PATIENCE: Duration = Duration::from_secs(300);

/// The Service that sidecars call, whatever the release of Helm is called: Pods stay when the chart is installed anew under another name.
const SERVICE: &str = "ursa-zone-cp";
/// How long a start waits for the answer whether it is there.
const ASKED: Duration = Duration::from_secs(5);

/// The cluster in which this program runs, while this Pod is the active one.
pub struct Cluster {
    client: Client,
    config: Config,
    active: Active,
}

impl Cluster {
    /// Takes address and account from the Pod, waits until it is this Pod's turn, and puts the CA of this control plane into `tls_dir` if the cluster has
    /// one. The error within: it was told to end before its turn came.
    ///
    /// # Errors
    /// This is no Pod, it has no account, the cluster refuses it, or the port of the diagnostics is taken.
    pub fn join<'a>(config: &'a Config, tls_dir: &'a Path, diagnostics: SocketAddr) -> BoxFuture<'a, Result<Result<Self, ExitStatus>>> {
        Box::pin(async move {
            let mut client =
                ClientConfig::incluster().context("kubernetes.enabled: this is no Pod that has a token of a ServiceAccount")?;
            client.read_timeout = Some(PATIENCE);
            let client = Client::try_from(client).context("the client of the Kubernetes API")?;
            let active = match active::stand_by(Candidate::new(&client, config), diagnostics).await? {
                Ok(active) => active,
                Err(ended) => return Ok(Err(ended)),
            };
            authority::restore(&client, &config.namespace, tls_dir).await?;
            Ok(Ok(Self {
                client,
                config: config.clone(),
                active,
            }))
        })
    }

    /// Asks for certificates in the zone's namespace.
    pub fn cert_manager(&self) -> CertManager {
        CertManager::new(&self.client, &self.config.namespace)
    }

    pub fn scaler(&self) -> Scaler {
        Scaler(self.client.clone())
    }

    /// The routes for sidecars, beside those for all proxies.
    pub fn router(&self, host: &Host) -> axum::Router {
        identity::router(&self.client, &self.config.namespace, host.plane.store.subscribe())
    }

    /// Fills the host's store from the cluster, and keeps both the same from now on.
    ///
    /// # Errors
    /// The cluster refuses what must be read.
    pub fn keep<'a>(&'a self, host: &'a Host, zone: &'a ZoneName, is_federated: bool, tls_dir: &'a Path) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.active.keep(host);
            authority::keep(&self.client, &self.config.namespace, tls_dir, host)?;
            let place = objects::Place {
                namespace: self.config.namespace.clone(),
                zone: zone.to_string(),
            };
            mirror::start(&self.client, place.clone(), self.active.until(), host).await?;
            let own = |service: &str| format!("https://{service}.{}.svc:5678", self.config.namespace);
            let addresses = [own(&self.config.service), own(SERVICE)];
            pods::start(&self.client, place.clone(), &addresses, host);
            events::start(&self.client, place.clone(), self.config.service.clone(), host);
            gateway::start(&self.client, place.clone(), host);
            let address = own(if self.has_service().await { SERVICE } else { &self.config.service });
            let sidecar = inject::Sidecar {
                image: self.config.sidecar_image.clone(),
                control_plane: address,
                spire: self.config.spire,
                cni: self.config.cni,
                ca_pem: host.tls.ca_pem().to_owned(),
            };
            gateways::start(&self.client, &self.config.gateway_namespaces, place.clone(), sidecar.clone(), host);
            admission::serve(&self.client, &self.config, sidecar, place, is_federated, host).await?;
            webhooks::start(&self.client, &self.config, zone, self.active.until(), host);
            Ok(())
        })
    }

    /// Whether [`SERVICE`] leads to the active Pod. An older chart has it only if the release is called `ursa`.
    async fn has_service(&self) -> bool {
        let services: Api<Service> = Api::namespaced(self.client.clone(), &self.config.namespace);
        let Ok(Ok(Some(service))) = within(ASKED, services.get_opt(SERVICE)).await else {
            return false;
        };
        let selector = service.spec.and_then(|spec| spec.selector).unwrap_or_default();
        selector.get(active::LABEL) == Some(&self.config.service)
    }

    /// Everything is served: has the Service lead to this Pod.
    pub fn serving(&self, host: &Host) {
        self.active.show(host);
    }

    /// Everything has ended here: another Pod may take over.
    pub fn release(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.active.release())
    }
}
