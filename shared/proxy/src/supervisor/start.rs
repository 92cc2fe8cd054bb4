//! Gets what Envoy starts with: its module, and its bootstrap from a control plane or else from the stored configuration. It also starts
//! the relay that keeps that configuration up to date.
use std::sync::Arc;

use tracing::warn;
use ursa_runtime::CancellationToken;

use super::{EnvoySupervisor, Error};
use crate::admin::EnvoyAdminClient;
use crate::ads_relay::{AdsRelay, RelaySocket, bootstrap};
use crate::control_plane::{self, BootstrapRequest, EnvoyBuild, FetchedBootstrap};
use crate::envoy::module::EnvoyModule;
use crate::stored::StoredContent;

impl EnvoySupervisor {
    /// Returns the dynamic module, unless it is turned off or this Envoy cannot load it.
    pub(super) async fn load_module(&self, envoy: &EnvoyBuild) -> Option<Arc<EnvoyModule>> {
        if !self.config.envoy.module {
            return None;
        }
        let explain = |error: &_| warn!(%error, envoy.version, "this Envoy cannot load Ursa's module, so the proxy runs without it");
        let module = Box::pin(EnvoyModule::prepare(&self.envoy, &self.work_dir)).await;
        module.inspect_err(explain).ok().map(Arc::new)
    }

    /// Returns the bootstrap, and the stored configuration if Envoy must start from it.
    pub(super) async fn bootstrap(
        &self,
        request: &BootstrapRequest,
        cancel: &CancellationToken,
    ) -> Result<(FetchedBootstrap, Option<StoredContent>), Error> {
        let store = self.client.store();
        // Envoy's bootstrap names all nodes of the zone, and the configuration may name only one.
        let nodes = store.with_previous(|stored| FetchedBootstrap::from_yaml(stored.bootstrap.envoy.clone(), None));
        let nodes = nodes.and_then(Result::ok).map(|stored| stored.control_planes);
        let client = self.client.with_nodes(nodes.unwrap_or_default());
        let previous = match client.fetch(request, cancel).await {
            Err(error @ control_plane::Error::Unreachable) => store.take_previous().ok_or(error)?,
            fetched => return Ok((fetched?, None)),
        };
        let written = humantime::format_rfc3339_seconds(previous.written.max(std::time::UNIX_EPOCH));
        warn!(%written, "no control plane answers: starting from the stored configuration");
        client.use_all_for_envoy();
        let bootstrap = bootstrap::from_store(&previous, request).map_err(Error::StoredBootstrap)?;
        Ok((bootstrap, Some(previous.content)))
    }

    /// Starts the relay if the configuration is to be stored. Returns the text of the bootstrap for Envoy.
    pub(super) fn start_relay(
        &self,
        request: BootstrapRequest,
        fetched: &FetchedBootstrap,
        stored: Option<StoredContent>,
        epoch: u32,
    ) -> String {
        let store = self.client.store();
        let socket = store.is_on().then(|| RelaySocket::bind(&self.work_dir, epoch)).and_then(|bound| {
            let explain = |error: &_| warn!(%error, "the configuration is not stored, because the relay has no socket in --work-dir");
            bound.inspect_err(explain).ok()
        });
        let relayed = socket.and_then(|socket| Some((bootstrap::through_relay(&fetched.yaml, socket.path())?, socket)));
        let Some((text, socket)) = relayed else {
            store.discard();
            return fetched.yaml.clone();
        };
        let retired = self.hot_restart.as_ref().map(|hot| hot.retired()).unwrap_or_default();
        match &stored {
            Some(content) => store.begin(content, &self.tasks, retired),
            None => store.begin(&store.first_content(bootstrap::to_store(fetched, &request)), &self.tasks, retired),
        }
        let relay = AdsRelay {
            socket,
            client: self.client.clone(),
            request,
            token: self.token.clone(),
            admin: EnvoyAdminClient::new(fetched.admin.clone()),
            readiness: self.readiness.clone(),
            metrics: self.metrics.clone(),
        };
        relay.start(&self.tasks, stored.map(|content| content.resources));
        text
    }
}
