//! Runs a zone in a Kubernetes cluster. The cluster's API stores the zone's resources, so `kubectl`, GitOps and cluster backups work on them, and no
//! volume is needed. The chart is `deploy/charts/ursa-zone`; users start at `docs/start/install-kubernetes.md`.
//!
//! The rest of the control plane still reads the zone's own store, so a change can reach the proxies before the API server has it. That
//! store is a local copy of the cluster's objects, in a folder that is deleted with the Pod. [`mirror`] fills the store from the cluster,
//! and keeps the two in sync.
//!
//! - [`objects`] converts between resources and Kubernetes objects.
//! - [`sides`] finds the differences between the zone's store and the cluster, and decides which of the two is updated.
//! - [`watch`] lists and watches objects.
//! - [`mirror`] reads and writes the Kubernetes objects, to keep them in sync with the zone's store.
//! - [`zone_objects`] writes the status of the [`user_objects`] ([`progress`]).
//! - [`global_objects`] sends objects to the global control plane.
//! - [`admission`] rejects invalid objects, in every replica; [`webhooks`] keeps its webhooks registered, and probes them.
//! - [`crds`] defines the CRDs.
//! - [`beside_kuma`] keeps the zone away from the objects of a Kuma in the same cluster.
//! - [`authority`] stores the CA that proxies trust.
//! - [`active`] elects the one control plane Pod that runs these tasks and serves requests.
//! - [`inject`] adds sidecars to Pods, with the changes from [`patches`]; [`identity`] gives sidecars their tokens.
//! - [`pods`] and [`services`] turn Pods and Services into Dataplanes and MeshServices; [`protocols`] decides the protocols of their ports.
//! - [`export`] and [`multi_cluster`] implement ServiceExport and ServiceImport.
//! - [`cert_manager`] asks cert-manager to sign the zone's CAs.
//! - [`scale`] starts a Deployment that has no replicas.
//! - [`restarts`] restarts workloads whose sidecars are outdated.
//! - [`checks`] has the health checks of the cluster.
//! - [`events`] posts warnings as Kubernetes events.
//! - [`gateway_api`] has the types of the Gateway API.
//! - [`service_routes`] and [`routes`] apply the Gateway API's HTTPRoutes and GRPCRoutes to the mesh.
//! - [`gateways`] runs the Gateway API's Gateways.
//!
//! In a zone control plane, only this crate talks to Kubernetes.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod active;
mod admission;
mod authority;
mod beside_kuma;
mod cert_manager;
mod checks;
mod config;
pub mod crds;
mod events;
mod export;
mod gateway_api;
mod gateways;
mod generated;
mod global_objects;
mod identity;
mod inject;
mod mirror;
mod multi_cluster;
mod objects;
mod patches;
mod pod_state;
mod pods;
mod progress;
mod protocols;
mod reachable;
mod restarts;
mod routes;
mod scale;
mod service_routes;
mod services;
mod sides;
mod user_objects;
mod watch;
mod webhooks;
mod zone_objects;

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use kube::{Client, Config as ClientConfig};
use ursa_model::ZoneName;
use ursa_plane::{ControlPlaneProcess, ProcessConfig};
use ursa_runtime::{tasks::ExitStatus, tls::ServerTls};

use self::active::{Active, Candidate};
pub use self::{
    cert_manager::{CertManager, CertManagerSignError},
    checks::overlap,
    config::Config,
    restarts::WorkloadRestarter,
    scale::DeploymentScaler,
};

/// The field manager of this program's writes.
const MANAGER: &str = "ursa-zone-cp";
/// Timeout for responses of the API server. A healthy watch never times out, because it gets a bookmark every minute.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Name of the Service that sidecars call. It does not depend on the Helm release, because Pods outlive a reinstall under another release name.
const SERVICE: &str = "ursa-zone-cp";

/// A handle to the Kubernetes cluster in which this program runs. It exists only while this Pod is the active control plane.
pub struct KubeCluster {
    client: Client,
    config: Config,
    active: Active,
    restarts: WorkloadRestarter,
    server: admission::Server,
    replica: Replica,
}

/// The settings that every replica works out before the election.
struct Replica {
    place: objects::Installation,
    sidecar: inject::Sidecar,
    /// The certificate of the webhooks.
    tls: ServerTls,
}

/// Returns the URL at which sidecars call the control plane through a Service.
fn url(config: &Config, service: &str) -> String {
    format!("https://{}:5678", config.host(service))
}

impl Replica {
    async fn new(client: &Client, config: &Config, host: &ProcessConfig) -> Result<Self> {
        let names = [config.host(&config.webhook_service()), config.host(&config.service)];
        let dir = host.data_dir.join("tls");
        if !authority::is_in(&dir) {
            Box::pin(beside_kuma::admit(client, config)).await?;
        }
        let tls = authority::establish(client, &config.namespace, &dir, &names).await?;
        let of_proxies = match (&host.tls.cert_file, &host.tls.key_file) {
            (Some(cert), Some(key)) => ServerTls::from_files(cert, key, host.tls.ca_file.as_deref())?,
            _ => tls.clone(),
        };
        let place = objects::Installation {
            namespace: config.namespace.clone(),
            zone: host.zone.clone().unwrap_or_default(),
            group: config.group(),
        };
        let sidecar = inject::Sidecar {
            image: config.sidecar_image.clone(),
            pull_secrets: config.sidecar_pull_secrets.clone(),
            user: inject::platform::DEFAULT_USER,
            control_plane_ip: None,
            control_plane: url(config, SERVICE),
            zone: place.zone.clone(),
            spire: config.spire,
            virtual_ips: config.virtual_ips,
            cni: config.cni,
            resources: config.sidecar_resources.clone(),
            init_resources: config.init_resources.clone(),
            store_config: config.store_config,
            ca_pem: of_proxies.ca_pem().to_owned(),
        };
        Ok(Self { place, sidecar, tls })
    }
}

impl KubeCluster {
    /// Connects with the Pod's ServiceAccount, puts the control plane's CA into the data folder, and starts to serve the webhooks. Then waits
    /// until this Pod is the active one. The inner error means that the process was asked to shut down while it waited.
    ///
    /// # Errors
    /// The program does not run in a Pod, the Pod has no account, the cluster is Kuma's, the stored CA is damaged, or a port is in use.
    pub fn join<'a>(
        config: &'a Config,
        host: &'a ProcessConfig,
        is_federated: bool,
        diagnostics: SocketAddr,
    ) -> BoxFuture<'a, Result<Result<Self, ExitStatus>>> {
        Box::pin(async move {
            let mut client =
                ClientConfig::incluster().context("kubernetes.enabled: this program does not run in a Pod with a ServiceAccount token")?;
            client.read_timeout = Some(RESPONSE_TIMEOUT);
            let client = Client::try_from(client).context("the client of the Kubernetes API")?;
            let server = admission::Server::default();
            let prepare: BoxFuture<'_, Result<Replica>> = Box::pin(async {
                let replica = Replica::new(&client, config, host).await?;
                let router = admission::router(&client, config, replica.sidecar.clone(), replica.place.clone(), is_federated);
                server.start(config.webhooks.address, router, &replica.tls, &host.listeners).await?;
                Ok(replica)
            });
            let elected = active::stand_by(Candidate::new(&client, config), diagnostics, prepare).await?;
            let (active, replica) = match elected {
                Ok(elected) => elected,
                Err(ended) => {
                    server.stop().await;
                    return Ok(Err(ended));
                }
            };
            Ok(Ok(Self {
                restarts: WorkloadRestarter::new(&client, config),
                client,
                config: config.clone(),
                active,
                server,
                replica,
            }))
        })
    }

    /// Returns a client that requests certificates in the zone's namespace.
    pub fn cert_manager(&self) -> CertManager {
        CertManager::new(&self.client, &self.config.namespace)
    }

    pub fn restarts(&self) -> WorkloadRestarter {
        self.restarts.clone()
    }

    pub fn scaler(&self) -> DeploymentScaler {
        DeploymentScaler(self.client.clone())
    }

    /// Builds the HTTP routes that only sidecars in Kubernetes Pods call.
    pub fn router(&self, host: &ControlPlaneProcess, site: ursa_backend::ControlPlaneMode) -> axum::Router {
        identity::router(&self.client, &self.config.namespace, host.plane.clone(), site)
    }

    /// Fills the host's store from the cluster, and keeps the two in sync from now on.
    ///
    /// # Errors
    /// The cluster denies a required read.
    pub fn keep<'a>(
        &'a self,
        host: &'a ControlPlaneProcess,
        zone: &'a ZoneName,
        is_federated: bool,
        tls_dir: &'a Path,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.active.keep(host);
            // A restarted container must not depend on the API server. Beside Kuma it must ask, because the objects may have moved on.
            if self.config.beside_kuma || host.plane.store.view().is_empty() {
                Box::pin(beside_kuma::take_over(&self.client, &self.config)).await?;
            }
            authority::keep(&self.client, &self.config.namespace, tls_dir, host)?;
            webhooks::start(
                &self.client,
                &self.config,
                self.replica.tls.ca_pem(),
                zone,
                self.active.until(),
                host,
            );
            let Replica { place, sidecar, .. } = &self.replica;
            let access = watch::Access::new(zone.as_str(), host.events.clone());
            let user_objects = mirror::start(&self.client, &access, place.clone(), self.active.until(), host).await?;
            zone_objects::start(&self.client, place.clone(), user_objects.clone(), host);
            global_objects::start(
                &self.client,
                &self.config.global_api,
                place.clone(),
                user_objects,
                self.active.until(),
                host,
            );
            multi_cluster::start(&self.client, &access, place.clone(), is_federated, host);
            let addresses = [url(&self.config, &self.config.service), url(&self.config, SERVICE)];
            let checks = checks::start(&self.client, &access, &self.config, place.zone.clone(), host);
            pods::start(&self.client, &access, place.clone(), &addresses, checks, self.restarts(), host);
            events::start(&self.client, place.clone(), self.config.service.clone(), host);
            service_routes::start(&self.client, &access, place.clone(), host);
            gateways::start(
                &self.client,
                &access,
                &self.config.gateway_namespaces,
                place.clone(),
                sidecar.clone(),
                host,
            );
            Ok(())
        })
    }

    /// Makes the Service select this Pod, and starts to probe the webhooks. Call it once all servers listen.
    pub fn serving(&self, host: &ControlPlaneProcess, zone: &ZoneName) {
        webhooks::probe::start(&self.client, &self.config, zone, host);
        self.active.show(host);
    }

    /// Releases the Lease, so that another Pod can take over, and stops the webhooks. Call it after everything else has stopped.
    pub fn release(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.active.release().await;
            self.server.stop().await;
        })
    }
}
