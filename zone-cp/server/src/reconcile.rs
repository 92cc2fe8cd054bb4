//! Turns each revision of the zone's store into the [`ZoneSnapshot`] snapshot from which proxies are configured, and stores the derived resources.
//! Other inputs are the connected proxies, the reachable zones and certificate renewals. Invariant: the snapshot is published before the
//! derived resources are written, so derived resources never delay a change.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use time::OffsetDateTime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use ursa_backend::fleet;
use ursa_model::{Timestamp, ZoneName};
use ursa_runtime::{backoff::Backoff, lease::Deadline};
use ursa_state::{Changeset, ObservedStateStore, RequestId, StoreView, WriteOp, WriteOpResult, events::EventRecorder, pieces};
use ursa_zone_world::{
    called::day,
    proxy::ProxyId,
    world::{SnapshotInputs, ZoneSnapshot},
};

use crate::{
    absences::Absences,
    aging::CertExpiryWarnings,
    connections::{ConnectedProxies, ProxyRegistry},
    derive::{called, external_sources, pending::Pending},
    dp::zone_acks::ZoneAckSource,
    id_tokens::{self, IdTokenRenewer},
    ingresses::{IngressReachability, ProbeResults},
    issuer::CertificateIssuer,
    key_sets::{JwksFetcher, by_https},
    leases::Leases,
    recovery,
    resolve::DnsResolver,
    signing::{CaSigningJobs, SignCaFn},
    to_store::ChangesetProposer,
};

/// Largest changeset of derived resources, in bytes of its log entry. The store's own limit is higher.
const MAX_ENTRY: usize = 2 * 1024 * 1024;
/// Interval of the check that deletes a service without proxies after its grace period. Other changes are processed immediately, and do not
/// wait for this interval.
const GRACE_CHECK: Duration = Duration::from_secs(60);
/// Interval between two slices of that check, so that it leaves the processor to changes. With 10,000 proxies it takes 25 s.
const SLICE_INTERVAL: Duration = Duration::from_millis(25);

/// The task that builds and publishes a [`ZoneSnapshot`] for each revision, and stores the derived resources.
pub struct ZoneReconciler {
    pub zone: ZoneName,
    pub views: watch::Receiver<StoreView>,
    pub connections: ProxyRegistry,
    pub reachability: IngressReachability,
    pub store: Arc<dyn ChangesetProposer>,
    pub worlds: watch::Sender<Arc<ZoneSnapshot>>,
    /// The in-memory state that holds the Workload resources.
    pub observed: ObservedStateStore,
    pub events: EventRecorder,
    /// The file in which the keys of JWT issuers are saved, so that they survive a restart.
    pub issuer_keys: Option<PathBuf>,
    /// Asks Vault or cert-manager for a CA.
    pub sign: SignCaFn,
    /// Reports whether the other zones have a new root certificate. It is `None` if the zone has no
    /// global control plane.
    pub other_zones: Option<Arc<dyn ZoneAckSource>>,
}

/// Returns the proxies that the changes in `world` affect: each proxy whose Dataplane changed, and every connected proxy of a mesh whose
/// identities changed.
fn concerned(world: &ZoneSnapshot, connected: &ConnectedProxies) -> BTreeSet<ProxyId> {
    let mut concerned = BTreeSet::new();
    for (mesh, changes) in &world.changes {
        let proxy = |name: &Arc<str>| ProxyId {
            mesh: mesh.clone(),
            name: name.clone(),
        };
        concerned.extend(changes.dataplanes().map(proxy));
        if changes.identities {
            concerned.extend(connected.keys().filter(|proxy| proxy.mesh == *mesh).cloned());
        }
    }
    concerned
}

impl ZoneReconciler {
    pub fn run(mut self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut issuer = CertificateIssuer::default();
            let mut leases = Leases::new(self.events.clone(), self.connections.clone());
            let mut absences = Absences::default();
            let mut aging = CertExpiryWarnings::default();
            let mut pending = Pending::default();
            let mut connected = self.connections.subscribe();
            let mut probed = self.reachability.subscribe();
            let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
            let mut known_problems: Vec<String> = Vec::new();
            let mut resolver = DnsResolver::default();
            let mut given = external_sources::ExternalSourceReader::default();
            let mut key_sets = JwksFetcher::new(by_https(), self.issuer_keys.clone());
            let mut id_tokens = IdTokenRenewer::new(id_tokens::by_https());
            let mut signing = CaSigningJobs::new(self.sign.clone()).waiting_for(self.other_zones.clone());
            let mut places_checked = self.views.borrow().revision();
            let (mut all_due, mut slice_due) = (Deadline::after(GRACE_CHECK), Deadline::after(Duration::ZERO));
            loop {
                // Read the connections before the store view. A proxy's Dataplane is stored before the proxy counts as connected, so this
                // order guarantees that the view contains the Dataplane.
                let (now_connected, seen, mut touched) = self.connections.take_changes(&mut connected);
                let view = self.views.borrow_and_update().clone();
                let found = given.of(&view).await;
                let mut problems = Vec::new();
                let ProbeResults { silent, distances } = probed.borrow_and_update().clone();
                let inputs = SnapshotInputs {
                    seen,
                    names: resolver.names(),
                    silent,
                    distances,
                    given: found,
                    key_sets: key_sets.sets(),
                    id_tokens: id_tokens.tokens(),
                    unsigned: signing.failures(),
                };
                let before = self.worlds.borrow().clone();
                let mut world = before.next(&view, inputs, issuer.svids(), &mut problems);
                if !world.changes.is_empty() {
                    resolver.want(&world);
                    key_sets.want(&world);
                    id_tokens.want(&world);
                }
                problems.extend(resolver.problems());
                problems.extend(key_sets.problems());
                problems.extend(id_tokens.problems());
                let moved = touched.clone();
                touched.extend(concerned(&world, &now_connected));
                let checks_all = all_due.has_passed();
                if checks_all {
                    all_due.renew(GRACE_CHECK);
                    pending.begin_check(&world, &now_connected);
                }
                let is_connected = |proxy: &ProxyId| now_connected.contains_key(proxy);
                if pending.is_checking() && slice_due.has_passed() {
                    slice_due.renew(SLICE_INTERVAL);
                    touched.extend(pending.continue_check().into_iter().filter(is_connected));
                }
                let certified = issuer.update_due(&world, touched.clone(), is_connected, OffsetDateTime::now_utc(), &mut problems);
                world.svids = issuer.svids();
                let world = Arc::new(world);
                self.publish(&world);
                self.connections.publish(&world, moved.into_iter().chain(certified));

                aging
                    .due_warnings(&world, OffsetDateTime::now_utc())
                    .into_iter()
                    .for_each(|report| self.events.record(report));
                pending.note(&world, &touched);
                self.observed.apply(Timestamp::now(), pending.observations(&world, &now_connected));
                let mut ops = pending.ops(&world, &view, &now_connected, &mut problems);
                ops.extend(signing.run_pass(&world, &view, OffsetDateTime::now_utc()));
                ops.extend(leases.expired(&world, &view, &now_connected, &touched));
                let mut labelled = absences.ops(&view, &now_connected, &touched);
                // A second write of the same Dataplane would be refused. The first one causes another pass.
                labelled.retain(|op| ops.iter().all(|other| other.key() != op.key()));
                ops.extend(labelled);
                if checks_all || fleet::has_revoked_since(&view, places_checked) {
                    ops.extend(fleet::upkeep(&view, Timestamp::now()));
                }
                places_checked = view.revision();
                if checks_all {
                    ops.extend(recovery::expired_roots(&world, &view, Timestamp::now()));
                }
                let calls = self.connections.take_calls();
                ops.extend(called::ops(&world, &calls, day(Timestamp::now()), checks_all));
                self.tell_new(problems, &mut known_problems);
                if ops.is_empty() && !pending.tls_switches.is_waiting() {
                    self.connections.derived(world.zone_revision);
                }
                let failed = !ops.is_empty() && !self.store_derived(ops).await;
                if failed {
                    self.connections.return_calls(calls);
                } else {
                    backoff.reset();
                }
                let renewal = issuer
                    .next_renewal(OffsetDateTime::now_utc())
                    .unwrap_or(GRACE_CHECK)
                    .min(GRACE_CHECK);
                let wake = Deadline::after(leases.next().into_iter().chain(absences.next()).fold(renewal, Duration::min));
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    _ = backoff.wait(&cancel), if failed => {}
                    () = wake.passed() => {}
                    changed = self.views.changed() => if changed.is_err() { return },
                    changed = connected.changed() => if changed.is_err() { return },
                    changed = probed.changed() => if changed.is_err() { return },
                    () = resolver.changed() => {}
                    () = given.changed() => {}
                    () = key_sets.changed() => {}
                    () = id_tokens.changed() => {}
                    () = signing.changed() => {}
                    () = pending.tls_switches.changed() => {}
                    () = self.connections.served() => {}
                    () = slice_due.passed(), if pending.is_checking() && !failed => {}
                }
            }
        })
    }

    /// Publishes the snapshot only if it has changed, so that the periodic check of leases and grace periods wakes no proxy's stream.
    fn publish(&self, world: &Arc<ZoneSnapshot>) {
        self.worlds.send_if_modified(|published| {
            let changed = !published.same(world);
            if changed {
                *published = world.clone();
            }
            changed
        });
    }

    /// Logs the problems that are not in `known`, and replaces `known` with the current ones.
    fn tell_new(&self, mut problems: Vec<String>, known: &mut Vec<String>) {
        problems.sort();
        problems.dedup();
        for problem in problems.iter().filter(|p| !known.contains(p)) {
            warn!(zone = %self.zone, "{problem}");
        }
        *known = problems;
    }

    /// Stores derived resources, in several changesets if they are large. Returns whether all of them are stored.
    async fn store_derived(&self, ops: Vec<WriteOp>) -> bool {
        for part in pieces(ops, MAX_ENTRY) {
            let count = part.len();
            let set = Changeset::each(RequestId(rand::random()), Timestamp::now(), part);
            match self.store.propose(set).await {
                Ok(applied) => {
                    // An operation that the store rejected is not retried here. If it is still needed, the next run of the reconciler
                    // derives it again.
                    for result in &applied.results {
                        if let WriteOpResult::Refused(why) = result {
                            warn!(zone = %self.zone, %why, "a derived resource was refused");
                        }
                    }
                    info!(zone = %self.zone, revision = applied.revision, ops = count, "derived resources stored");
                }
                Err(error) => {
                    warn!(zone = %self.zone, %error, "derived resources could not be stored, trying again");
                    return false;
                }
            }
        }
        true
    }
}
