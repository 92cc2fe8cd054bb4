//! Collects what a control plane knows about itself for its health checks. In a zone, it also answers the global control plane's questions
//! about these checks and about pending deletions.

use std::sync::Arc;

use parking_lot::Mutex;
use ursa_api::tokens::{TokenInfo, ZoneTokenUsage};
use ursa_backend::revocations;
use ursa_diagnosis::{
    CheckFinding,
    check::{
        NamedCheckResult, of_record,
        plane::{self, SelfCheckInput},
        production, tokens,
    },
};
use ursa_model::{Resource, ZoneName};
use ursa_questions::question::{self, DiagnosticQuery, DiagnosticQueryHandler, DiagnosticReply, PendingDeletionAction};
use ursa_rest::SelfCheckSource;
use ursa_runtime::{SharedMetricsRegistry, clock::ClockSkew};
use ursa_state::{ControlPlaneRole, records::StoredRecord};
use ursa_traffic::TrafficQuery;

use super::{ControlPlaneProcess, ProcessConfig};
use crate::{ControlPlane, backup, pending_deletions::PendingDeletions, tokens::WatchedTokens};

/// The checks that the program has added, with their names.
pub(super) type AddedChecks = Arc<Mutex<Vec<(&'static str, Box<dyn Fn() -> Vec<CheckFinding> + Send>)>>>;

pub(super) fn production_settings(config: &ProcessConfig) -> production::ProductionCheckSettings {
    let encryption = &config.encryption;
    let has_file = encryption.key_file.as_ref().is_some_and(|file| !file.starts_with(&config.data_dir));
    production::ProductionCheckSettings {
        anonymous_reads: config.login.anonymous_reads,
        has_own_key: encryption.enabled && (has_file || encryption.key.is_some()),
        ..production::ProductionCheckSettings::default()
    }
}

/// Registers the metrics about the expiry of tokens, and returns their source.
pub(super) fn watch_tokens(plane: &ControlPlane, registry: &SharedMetricsRegistry) -> WatchedTokens {
    let tokens = WatchedTokens {
        plane: plane.clone(),
        in_use: Arc::default(),
    };
    registry.lock().register_collector(Box::new(tokens.clone()));
    tokens
}

impl ControlPlaneProcess {
    /// Sets the source of the tokens that the zone and its proxies use. Only the first call has an effect.
    pub fn set_token_source(&self, in_use: impl Fn() -> Vec<TokenInfo> + Send + Sync + 'static) {
        let _is_first = self.tokens.in_use.set(Box::new(in_use)).is_ok();
    }

    /// Adds a check to `GET /_health`. In a zone, the global control plane shows its findings too. `check` must not block.
    pub fn add_check(&self, name: &'static str, check: impl Fn() -> Vec<CheckFinding> + Send + 'static) {
        self.added_checks.lock().push((name, Box::new(check)));
    }

    /// Adds a check for the unreadable records of one kind. The log names one of them at once, and when the check finds another.
    pub fn check_records<T: StoredRecord + 'static>(&self) {
        let (store, logged) = (self.plane.store.clone(), Mutex::new(None));
        let check = move || {
            let (found, mut logged) = (T::unreadable(&store.view()), logged.lock());
            if let Some(why) = found.first().filter(|why| logged.as_ref() != Some(*why)) {
                tracing::error!(records = found.len(), "{}", why.explained());
            }
            *logged = found.first().cloned();
            Vec::from_iter(found.iter().map(of_record))
        };
        check();
        self.add_check("records", check);
    }

    /// Adds the checks for the records that the shared crates read.
    pub(super) fn check_shared_records(&self) {
        self.check_records::<TokenInfo>();
        self.check_records::<ursa_store::MembershipLedger>();
        self.check_records::<ursa_sync::rollout_record::RolloutRecord>();
        match self.plane.role {
            ControlPlaneRole::Global => self.check_records::<ursa_rollout::drain::DrainRecord>(),
            ControlPlaneRole::Zone => self.check_records::<ursa_model::drain::TrafficShift>(),
        }
    }

    /// Returns the function that collects what this node knows about itself.
    pub fn self_check_source(&self) -> SelfCheckSource {
        let (status, pending, added) = (self.shown.clone(), self.pending_deletions.clone(), self.added_checks.clone());
        let (role, ca_pem) = (self.plane.role, self.tls.ca_pem().to_owned());
        let (watched, settings) = (self.tokens.clone(), self.production.clone());
        Arc::new(move || {
            let catalog = watched.plane.source().peek();
            let mut state = SelfCheckInput {
                cluster: status.view(),
                ca_pem: ca_pem.clone(),
                more: added
                    .lock()
                    .iter()
                    .flat_map(|(name, check)| NamedCheckResult::all(name, check()))
                    .collect(),
                tokens_in_use: watched.in_use(),
                settings: production::ProductionCheckSettings {
                    last_backup: backup::last(&watched.plane.store.view()),
                    last_revocation: revocations::last_change(&catalog.durable, role == ControlPlaneRole::Global),
                    ..settings.clone()
                },
                ..SelfCheckInput::default()
            };
            let now = time::OffsetDateTime::now_utc().unix_timestamp();
            let expiring = [&state.tokens_in_use, &watched.of_users()].map(|watched| tokens::findings(watched, now));
            state.more.extend(NamedCheckResult::all("tokens", expiring.concat()));
            let leaked = revocations::with_leaked_keys(&catalog, role == ControlPlaneRole::Global);
            let leaked = leaked.iter().map(|(kind, mesh)| tokens::leaked_key(*kind, mesh));
            state.more.extend(NamedCheckResult::all("tokens", leaked.collect()));
            if role == ControlPlaneRole::Global {
                let absent = ursa_rest::absent_zones(&catalog).into_iter().map(|zone| tokens::absent_zone(&zone));
                state.more.extend(NamedCheckResult::all("zones", absent.collect()));
            }
            let clocks = state.cluster.iter().flat_map(|cluster| plane::clocks(cluster, ClockSkew::new));
            state.more.extend(NamedCheckResult::all("clocks", clocks.collect()));
            let pending = pending.clone();
            Box::pin(async move {
                match role {
                    ControlPlaneRole::Global => state.deletions = pending.list().await.ok(),
                    ControlPlaneRole::Zone => state.held = Some(pending.held("", PendingDeletionAction::List)),
                }
                state
            })
        })
    }

    /// Returns the respondent for the questions of the global control plane. It passes the questions about proxies on to `proxies`.
    pub fn global_query_handler(&self, zone: &ZoneName, proxies: Arc<dyn DiagnosticQueryHandler>) -> Arc<dyn DiagnosticQueryHandler> {
        Arc::new(ZoneAnswers {
            zone: zone.to_string(),
            plane: self.plane.clone(),
            state: self.self_check_source(),
            pending: self.pending_deletions.clone(),
            proxies,
        })
    }
}

/// Answers the questions about a zone's control plane.
struct ZoneAnswers {
    zone: String,
    plane: ControlPlane,
    state: SelfCheckSource,
    pending: PendingDeletions,
    proxies: Arc<dyn DiagnosticQueryHandler>,
}

impl DiagnosticQueryHandler for ZoneAnswers {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> question::DiagnosticReplyFuture {
        self.proxies.ask(dataplane, question)
    }

    fn traffic(&self, query: TrafficQuery) -> question::ZoneTrafficFuture {
        self.proxies.traffic(query)
    }

    fn survey(&self, question: DiagnosticQuery) -> question::ZoneRepliesFuture {
        let zone = self.zone.clone();
        match question {
            DiagnosticQuery::Checks(asked) => {
                let (plane, state) = (self.plane.clone(), self.state.clone());
                Box::pin(async move {
                    let checks = ursa_rest::zone_checks(&plane, &state, &zone, asked.mesh.as_deref()).await;
                    vec![(zone, checks.reply_to(&asked))]
                })
            }
            DiagnosticQuery::Tokens(asked) => {
                let state = (self.state)();
                Box::pin(async move {
                    let mut tokens = state.await.tokens_in_use;
                    // Proxies of different zones often have the same name.
                    let of_proxies = tokens
                        .iter_mut()
                        .filter(|token| token.kind == ursa_api::tokens::TokenKind::Dataplane);
                    for name in of_proxies.flat_map(|token| &mut token.used_by.names) {
                        *name = format!("{name} in {zone}");
                    }
                    vec![(zone, ZoneTokenUsage(tokens).reply_to(&asked))]
                })
            }
            DiagnosticQuery::Held(asked) => {
                let action = asked.action;
                let held = self.pending.held(&zone, action);
                if matches!(action, PendingDeletionAction::Confirm(_) | PendingDeletionAction::Keep) && held.count > 0 {
                    tracing::info!(
                        ?action,
                        held.confirmed,
                        "the global control plane has decided about the pending deletions"
                    );
                }
                Box::pin(std::future::ready(vec![(zone, held.reply_to(&asked))]))
            }
            other => self.proxies.survey(other),
        }
    }
}
