//! Creates the components of the global control plane and runs them.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use tracing::info;
use ursa_backend::ControlPlaneMode;
use ursa_plane::{ControlPlaneProcess, ProcessConfig};
use ursa_rest::{GuiFiles, ServerInfo};
use ursa_runtime::{
    ReadinessGuard,
    config::log_effective,
    tasks::{ExitStatus, TaskExitPolicy},
    tls::TlsVersions,
};
use ursa_state::ControlPlaneRole;
use ursa_sync::{KdsServer, KdsServerDependencies, ServerConfig, SyncMetrics, ZoneTokenAuthenticator};

use crate::{alarms, config::Config, multi_zone};

/// How often zones should send a health report. A report only updates the zone's displayed last-seen time. Dead connections are detected by
/// HTTP/2 keepalive.
const HEALTH_CHECK: Duration = Duration::from_secs(10);

/// Runs the global control plane until it is told to stop. The API serves the files in `gui` to browsers.
///
/// # Errors
/// Fails if the control plane cannot start. The message says what to do.
pub fn run(config: Config, gui: GuiFiles) -> BoxFuture<'static, Result<ExitStatus>> {
    Box::pin(async move {
        log_effective(&config);
        let (host, serving) = open(&config).await?;
        let starting = Box::pin(serve(&host, &config, gui, serving));
        host.run_from(starting, config.shutdown_grace).await
    })
}

/// Opens the store and the diagnostics port.
async fn open(config: &Config) -> Result<(ControlPlaneProcess, ReadinessGuard)> {
    let host_config = ProcessConfig {
        role: ControlPlaneRole::Global,
        zone: None,
        data_dir: config.data_dir.clone(),
        node_id: config.node.id,
        store: config.store.clone(),
        tls: config.tls.clone(),
        encryption: config.encryption.clone(),
        events: config.events.clone(),
        login: config.login.clone(),
        links: config.links.clone(),
        listeners: Default::default(),
        addresses: vec![config.api.address, config.kds.address],
    };
    let (mut host, serving) = ControlPlaneProcess::open_in(host_config, config.cluster.clone(), config.diagnostics.address).await?;
    host.production.accepts_any_zone = !config.kds.require_zone_token;
    host.production.lacks_receiver = config.notifications.lacks_receiver();
    Ok((host, serving))
}

/// Continues the start once the store is open: creates the default resources, then starts the servers.
async fn serve(host: &ControlPlaneProcess, config: &Config, gui: GuiFiles, serving: ReadinessGuard) -> Result<()> {
    host.keep_history(&config.history);
    host.ensure_defaults(&ControlPlaneMode::Global).await?;

    let views = host.plane.store.subscribe();
    let auth = if config.kds.require_zone_token {
        ZoneTokenAuthenticator::required(views)
    } else {
        ZoneTokenAuthenticator::optional(views)
    };
    let metrics = SyncMetrics::default();
    metrics.register(&mut host.registry.lock());
    let group = host.group().context("a global has a group")?;
    let kds = KdsServer::in_group(
        ServerConfig {
            instance_id: host.instance_id.clone(),
            version: ServerInfo::DEFAULT_VERSION.to_owned(),
            health_check_interval: HEALTH_CHECK,
        },
        KdsServerDependencies {
            source: host.plane.source(),
            sink: Arc::new(host.plane.clone()),
            auth: host.watch_refusals(auth),
            stages: host.stages.clone(),
            metrics,
            tasks: host.tasks.clone(),
        },
        group,
    );
    host.show_pending_deletions(kds.deletions());
    host.ask_zones(kds.zone_lines());
    host.supervise_rollouts();
    host.migrate(ControlPlaneMode::Global);
    let links = config.notifications.gui_url(&config.tls.extra_sans, config.api.address);
    alarms::start(host, config.node.id, &config.notifications, &links)?;
    let (plane, events) = (host.plane.clone(), host.events.clone());
    host.tasks.spawn("multi-zone-services", TaskExitPolicy::Shutdown, |cancel| {
        multi_zone::run(plane, events, cancel)
    });
    kds.share_quotas(host.quotas());
    kds.keep_events(host.events_of_zones());
    let draining = kds.clone();
    host.on_stop(move || draining.drain());
    host.serve_https("kds", config.kds.address, kds.router(), &["h2"], TlsVersions::Tls12AndTls13)
        .await?;
    host.tasks
        .spawn("kds-content", TaskExitPolicy::Shutdown, move |cancel| kds.run(cancel));

    let shown = serde_json::to_value(config)?;
    host.serve_api(
        config.api.address,
        config.kds.address.port(),
        ControlPlaneMode::Global,
        &config.reported_version,
        shown,
        gui,
    )
    .await?;
    serving.ready();
    info!(api = %config.api.address, kds = %config.kds.address, "the global control plane serves");
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, ResourceKey, Timestamp};
    use ursa_state::{Changeset, PutOp, RequestId, WriteOp};
    use ursa_test_kit::{network, wait};

    use super::*;

    /// A task that waits with a view keeps all resources and the whole history of that moment in memory.
    #[tokio::test]
    async fn compacted_history_is_freed_by_all_tasks() {
        ursa_runtime::tls::install_provider();
        let folder = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: folder.path().join("data"),
            ..Config::default()
        };
        [config.api.address, config.kds.address, config.diagnostics.address] = std::array::from_fn(|_| network::next_address());
        let (host, serving) = open(&config).await.unwrap();
        let (store, key) = (&host.plane.store, ResourceKey::new(Kind::Secret, "default", "password").unwrap());
        let write = async |data: &str| {
            let put = PutOp {
                key: key.clone(),
                labels: Default::default(),
                spec: json!({"data": data}),
                status: None,
                owner: None,
                expect: Default::default(),
            };
            let set = Changeset::atomic(RequestId::default(), Timestamp::now(), vec![WriteOp::Put(put)]);
            store.propose(set).await.unwrap().revision
        };
        write("b2xk").await;
        let old = Arc::downgrade(store.view().get(&key).unwrap());
        serve(&host, &config, &[], serving).await.unwrap();
        store.compact(write("bmV3").await).await.unwrap();
        wait::until("the old value is freed", async || old.upgrade().is_none()).await;
    }
}
