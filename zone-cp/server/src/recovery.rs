//! Brings a zone back that has lost its data, while its proxies keep serving calls.
//!
//! The zone keeps a recovery kit at the global control plane ([`kit`]). A new or restored store takes the kit before it syncs. Running
//! proxies then keep their configuration ([`RecoveryConfigFreeze`]) through these steps:
//!
//! 1. They reconnect. Until all have, the zone's services would lack endpoints, so the zone sends nothing to the global control plane.
//! 2. They get the new root certificate beside the old ones, and so do the other zones.
//! 3. They get their whole configuration, with certificates from the new CA.
//!
//! The old roots stay trusted until their certificates have expired ([`expired_roots`]).

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_diagnosis::{CheckFinding, CheckStatus};
use ursa_model::{Kind, Timestamp, ZoneName};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_proto::peer::RecoveryKit;
use ursa_runtime::{
    Backoff,
    lease::{Deadline, within},
    tasks::{TaskExitPolicy, TaskGroup},
    tls::ServerCa,
};
use ursa_state::{Changeset, RequestId, StoreView, WriteOp, WriteOpResult};
use ursa_sync::{
    KdsClient, KdsClientStatus,
    client::{RecoveryKitHandler, RecoveryKitUploader, ZoneAcks},
};
use ursa_zone_world::{authority::CaState, world::ZoneSnapshot};

use self::{kit::Kit, record::Record};
use crate::{
    config::Config,
    hold::{Phase, RecoveryConfigFreeze},
    standby,
};

mod kit;
mod record;

pub(crate) use record::expired_roots;

/// All proxies count as reconnected when no further one has come for this long. Envoy tries to connect every two seconds.
const QUIET: Duration = Duration::from_secs(10);
/// The time in which other zones pass a stored root certificate on to their proxies.
const SPREAD: Duration = Duration::from_secs(2);
/// Maximum time for which proxies are held.
const LIMIT: Duration = Duration::from_secs(300);
/// Timeout of one wait for the other zones.
const ASKING: Duration = Duration::from_secs(10);
/// After saving the kit, the zone pauses for one second, and for one more for each so many bytes.
const BYTES_PER_SECOND: usize = 10_000;
/// Minimum interval at which a zone checks whether the kit has room again for what it has left out. Each check reads the whole zone.
const ROOM_CHECK: Duration = Duration::from_secs(60);

/// The recovery of one zone.
struct Recovering {
    zone: ZoneName,
    plane: ControlPlane,
    tasks: TaskGroup,
    hold: RecoveryConfigFreeze,
    /// Whether the zone loads and saves its kit.
    has_kit: bool,
    /// The CA of this node's servers, if it was generated here.
    server_ca: Option<ServerCa>,
    /// The TLS folder, if this node serves with the CA in it.
    tls_dir: Option<PathBuf>,
    /// Whether the store has taken its kit, or needs none.
    has_taken: watch::Sender<bool>,
    is_kit_too_large: AtomicBool,
}

/// A zone's connection to its global control plane.
struct Global {
    status: watch::Receiver<KdsClientStatus>,
    acks: ZoneAcks,
}

/// Starts the recovery if the store needs one, and keeps the kit up to date. Returns the hold for the proxies' streams.
pub(crate) fn start(
    host: &ControlPlaneProcess,
    config: &Config,
    worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    client: Option<(&KdsClient, watch::Receiver<KdsClientStatus>)>,
) -> RecoveryConfigFreeze {
    let (hold, view, zone) = (
        RecoveryConfigFreeze::default(),
        host.plane.store.view(),
        worlds.borrow().zone.clone(),
    );
    // Kubernetes has all data of such a zone.
    if config.kubernetes.enabled {
        return hold;
    }
    host.check_records::<Record>();
    // Without the record, nobody knows whether the store or the kit is complete. So neither may replace the other.
    let Ok(record) = Record::of(&view) else { return hold };
    let record = record.filter(|record| record.history == view.history_id().to_string());
    let is_restored = record.is_none() && view.origin().is_some();
    let is_new = record
        .as_ref()
        .map_or_else(|| view.list(Kind::Mesh).next().is_none(), |record| record.is_partial);
    if is_restored || record.is_some_and(|record| !record.has_settled) {
        hold.set(Phase::Silent);
    }
    let recovering = Arc::new(Recovering {
        zone,
        plane: host.plane.clone(),
        tasks: host.tasks.clone(),
        hold: hold.clone(),
        has_kit: config.global.recovery_kit,
        server_ca: host.server_ca(),
        tls_dir: (config.cluster.is_none() && config.tls.cert_file.is_none()).then(|| config.data_dir.join("tls")),
        has_taken: watch::Sender::new(!(client.is_some() && config.global.recovery_kit && (is_restored || is_new))),
        is_kit_too_large: AtomicBool::new(false),
    });
    let global = client.map(|(client, status)| {
        let (saving, kits) = (recovering.clone(), client.recover_with(recovering.clone()));
        host.tasks.spawn("recovery-kit", TaskExitPolicy::Ignore, |cancel| async move {
            cancel.run_until_cancelled(saving.save_kits(kits)).await;
        });
        let acks = client.zone_acks();
        Global { status, acks }
    });
    let checked = recovering.clone();
    host.add_check("recovery", move || checked.findings());
    host.tasks.spawn("recovery", TaskExitPolicy::Ignore, |cancel| async move {
        cancel.run_until_cancelled(Box::pin(recovering.run(worlds, global))).await;
    });
    hold
}

fn has_published_roots(world: &Arc<ZoneSnapshot>) -> bool {
    let is_published = |authority: &CaState| !matches!(authority, CaState::Missing(_) | CaState::Untrusted(_));
    world
        .meshes
        .values()
        .all(|mesh| mesh.identities.iter().all(|identity| is_published(mesh.authority(identity))))
}

impl Recovering {
    fn findings(&self) -> Vec<CheckFinding> {
        let held = (self.hold.phase() != Phase::Released).then(|| {
            let message = "The zone is recovering from the loss of its data, and its proxies keep their configuration meanwhile";
            CheckFinding::new(
                CheckStatus::Warning,
                message,
                "Wait: it takes about 15 seconds, and at most five minutes",
            )
        });
        let cut = self.is_kit_too_large.load(Ordering::Relaxed).then(|| {
            let message = "Some of the zone's own resources do not fit into its recovery kit, so only a backup can bring them back";
            CheckFinding::new(CheckStatus::Warning, message, "Schedule backups with `ursactl vm backup`")
        });
        held.into_iter().chain(cut).collect()
    }

    async fn store(&self, ops: Vec<WriteOp>) -> Result<(), String> {
        let mut set = Changeset::each(RequestId(rand::random()), Timestamp::now(), ops);
        set.actor = ursa_backend::CONTROL_PLANE.into();
        for result in self.plane.propose_to_store(set).await.map_err(|error| error.to_string())?.results {
            if let WriteOpResult::Refused(why) = result {
                warn!(%why, "a resource of the recovery kit was refused");
            }
        }
        Ok(())
    }

    /// Leads each hold through its phases.
    async fn run(&self, mut worlds: watch::Receiver<Arc<ZoneSnapshot>>, mut global: Option<Global>) {
        loop {
            self.hold.reaches(|phase| phase != Phase::Released).await;
            info!("the zone has lost data: its proxies keep their configuration until all have reconnected");
            if within(LIMIT, Box::pin(self.settle(&mut worlds, global.as_mut()))).await.is_err() {
                warn!(waited = ?LIMIT, phase = ?self.hold.phase(), "the recovery did not finish in time: the proxies get their configuration now");
            }
            self.hold.set(Phase::Released);
            info!("the recovery is over");
            // Without a record, a restored store still asks for its kit after a restart.
            if *self.has_taken.borrow() {
                let view = self.plane.store.view();
                let Ok(record) = Record::of(&view).map(Option::unwrap_or_default) else {
                    continue;
                };
                if let Err(why) = self.store(Vec::from_iter(record.put(&self.zone, &view, true))).await {
                    warn!(why, "the end of the recovery cannot be stored");
                }
            }
        }
    }

    async fn settle(&self, worlds: &mut watch::Receiver<Arc<ZoneSnapshot>>, mut global: Option<&mut Global>) {
        let _ = self.has_taken.subscribe().wait_for(|has_taken| *has_taken).await.is_ok();
        if let Some(global) = &mut global {
            let _ = global.status.wait_for(|status| status.connected.is_some()).await.is_ok();
        }
        self.hold.quiet(QUIET).await;
        let _ = worlds.wait_for(has_published_roots).await.is_ok();
        self.hold.set(Phase::TrustOnly);
        if let Some(global) = global {
            let (own, mut backoff) = (
                self.plane.store.view().at_global(),
                Backoff::new(Duration::from_millis(100), SPREAD),
            );
            while !global.acks.stored(own, ASKING).await.is_ok_and(|zones| zones.behind.is_empty()) && global.status.borrow().progress {
                Deadline::after(backoff.next_delay()).passed().await;
            }
            Deadline::after(SPREAD).passed().await;
        }
        self.hold.all_have_trust().await;
    }

    fn kit(&self, view: &StoreView) -> (RecoveryKit, kit::Extent) {
        if !self.has_kit {
            return (RecoveryKit::default(), kit::Extent::All);
        }
        let (resources, extent) = Kit::encode(view);
        self.is_kit_too_large.store(extent > kit::Extent::Unique, Ordering::Relaxed);
        let server_ca = self.server_ca.as_ref().and_then(|ca| serde_json::to_vec(ca).ok());
        let kit = RecoveryKit {
            server_ca: server_ca.unwrap_or_default().into(),
            resources: resources.into(),
            changed_ms: 0,
        };
        (kit, extent)
    }

    /// Saves the kit after each change of it, and at each new connection.
    async fn save_kits(&self, mut kits: RecoveryKitUploader) {
        let _ = self.has_taken.subscribe().wait_for(|has_taken| *has_taken).await.is_ok();
        let (mut views, mut backoff) = (
            self.plane.store.subscribe(),
            Backoff::new(Duration::from_secs(1), Duration::from_secs(60)),
        );
        loop {
            let view = views.borrow_and_update().clone();
            let ((kit, extent), mut seen) = (self.kit(&view), view.revision());
            let pause = Duration::from_secs((1 + kit.resources.len() / BYTES_PER_SECOND) as u64);
            drop(view);
            if let Err(why) = kits.save(kit).await {
                info!(why, "the recovery kit is not saved yet");
                Deadline::after(backoff.next_delay()).passed().await;
                continue;
            }
            backoff.reset();
            let pause = Deadline::after(pause);
            let (mut later, saved) = (views.clone(), seen);
            let may_have_room = async {
                Deadline::after(ROOM_CHECK).passed().await;
                later.wait_for(|view| view.revision() != saved).await.is_ok()
            };
            // A kit without its protections is retried as soon as they change.
            let followed = extent.min(kit::Extent::Protections);
            let has_changed = |view: &StoreView| kit::changed_since(view, std::mem::replace(&mut seen, view.revision()), followed);
            tokio::select! {
                () = kits.reconnected() => continue,
                true = may_have_room, if extent != kit::Extent::All => continue,
                changed = views.wait_for(has_changed) => if changed.is_err() { return },
            }
            pause.passed().await;
        }
    }

    /// Replaces a newly generated server CA with that of the kit, which the proxies trust. Returns whether it has done so.
    fn adopt_ca(&self, saved: &[u8]) -> Result<bool, String> {
        let saved = serde_json::from_slice::<ServerCa>(saved)
            .ok()
            .filter(|saved| Some(saved) != self.server_ca.as_ref());
        let Some((ca, dir)) = saved.zip(self.tls_dir.as_ref()) else {
            return Ok(false);
        };
        ca.write(dir)
            .map(|()| true)
            .map_err(|error| format!("cannot write {}: {error}", dir.display()))
    }
}

impl RecoveryKitHandler for Recovering {
    fn needs_kit(&self) -> bool {
        !*self.has_taken.borrow()
    }

    fn take(&self, saved: RecoveryKit) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let kit = Kit::decode(&saved.resources).map_err(|why| {
                format!("the recovery kit cannot be read ({why}): use a newer version, or set global.recovery_kit: false")
            })?;
            let view = self.plane.store.view();
            if kit.loses_protections() && view.origin().is_none() {
                return Err(
                    "the recovery kit had no room for all policies and revoked tokens: restore a backup of the zone, or set \
                     global.recovery_kit: false to go on without them"
                        .to_owned(),
                );
            }
            let has_new_ca = self.adopt_ca(&saved.server_ca)?;
            if !kit.is_empty() || view.origin().is_some() {
                let (mut ops, lost_roots) = kit.merge(&view, Timestamp(saved.changed_ms));
                info!(resources = ops.len(), "restoring the zone's resources from its recovery kit");
                let site = ursa_backend::ControlPlaneMode::Zone {
                    name: self.zone.clone(),
                    federated: true,
                };
                let catalog = self.plane.source().peek();
                let replaced = Box::pin(ursa_backend::revocations::replace_ended(&site, &catalog, &mut ops)).await;
                replaced.map_err(|why| ursa_runtime::error::ErrorChain(&why).to_string())?;
                ops.extend(Record::begin(lost_roots).put(&self.zone, &view, false));
                self.hold.set(Phase::Silent);
                let batches = kit::batches(ops);
                if batches.len() > 1 {
                    self.store(Vec::from_iter(Record::partial().put(&self.zone, &view, false))).await?;
                }
                for batch in batches {
                    self.store(batch).await?;
                }
            }
            if has_new_ca {
                info!("starting again with the server CA from the recovery kit");
                standby::restart(&self.tasks);
                std::future::pending::<()>().await;
            }
            self.has_taken.send_replace(true);
            Ok(())
        })
    }

    fn gathered(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.hold.reaches(|phase| phase != Phase::Silent))
    }
}
