//! A backend in memory, and requests without a network, for tests.

use std::sync::Arc;

use axum::body::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use ursa_model::{Resource, Timestamp, ZoneName, kind::ALL};
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReplyFuture};
use ursa_runtime::TaskGroup;
use ursa_state::{
    ApplyOutcome, Changeset, ControlPlaneRole, HistoryId, ObservedStateStore, ObservedStateView, ResourceCatalog, StoreCommand, StoreState,
    StoreView,
    events::{EventFilter, NewEvent, StoredEvent},
    observed::ObservedStateChange,
};

use ursa_backend::{ApiBackend, BoxFuture, ControlPlaneMode, EventLogReader, ProposeError, ReadFreshness, StoreUnavailable};

/// An in-memory backend: a [`StoreState`] behind a mutex. Every proposal is applied at once. Clones share the state.
#[derive(Clone)]
pub struct MemoryBackend {
    role: ControlPlaneRole,
    inner: Arc<Mutex<Inner>>,
    observed: ObservedStateStore,
    events: Arc<MemoryEvents>,
    views: watch::Sender<StoreView>,
}

/// Events in memory, with consecutive ids.
pub struct MemoryEvents {
    all: Mutex<Vec<StoredEvent>>,
    newest: watch::Sender<u64>,
    tasks: TaskGroup,
}

impl Default for MemoryEvents {
    fn default() -> Self {
        Self {
            all: Mutex::default(),
            newest: watch::Sender::new(0),
            tasks: TaskGroup::new(),
        }
    }
}

impl EventLogReader for MemoryEvents {
    fn older(&self, filter: EventFilter, than: Option<u64>, limit: usize) -> BoxFuture<'_, Result<Vec<StoredEvent>, StoreUnavailable>> {
        let all = self.all.lock();
        let older = all.iter().rev().filter(|event| than.is_none_or(|than| event.id < than));
        let found = older.filter(|event| filter.matches(event)).take(limit).cloned().collect();
        Box::pin(async move { Ok(found) })
    }

    fn newer(&self, filter: EventFilter, than: u64, limit: usize) -> BoxFuture<'_, Result<(Vec<StoredEvent>, u64), StoreUnavailable>> {
        let all = self.all.lock();
        let newer = all.iter().filter(|event| event.id > than && filter.matches(event));
        let found: Vec<StoredEvent> = newer.take(limit).cloned().collect();
        let reached = if found.len() == limit { found.last() } else { all.last() };
        let reached = reached.map_or(than, |event| event.id.max(than));
        Box::pin(async move { Ok((found, reached)) })
    }

    fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    fn tasks(&self) -> &TaskGroup {
        &self.tasks
    }
}

#[derive(Default)]
struct Inner {
    state: StoreState,
    index: u64,
    read_fault: Option<StoreUnavailable>,
    /// The error that proposals return, and whether they are applied despite it.
    write_fault: Option<(ProposeError, bool)>,
    unknown_zones: Vec<ZoneName>,
    proposals: usize,
}

impl MemoryBackend {
    pub fn new(site: &ControlPlaneMode) -> Self {
        let memory = Self {
            role: if site.is_global() {
                ControlPlaneRole::Global
            } else {
                ControlPlaneRole::Zone
            },
            inner: Arc::default(),
            observed: ObservedStateStore::default(),
            events: Arc::default(),
            views: watch::Sender::default(),
        };
        memory.apply(&StoreCommand::Init { history: HistoryId(7) });
        memory
    }

    /// The stored state, for [`Self::from_snapshot`].
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.inner.lock().state.write_snapshot(&mut bytes).unwrap();
        bytes
    }

    /// A backend with the state of a [`Self::snapshot`].
    pub fn from_snapshot(site: &ControlPlaneMode, snapshot: &[u8]) -> Self {
        let (memory, state) = (Self::new(site), StoreState::read_snapshot(snapshot).unwrap());
        memory.views.send_replace(state.view().clone());
        *memory.inner.lock() = Inner {
            index: state.applied_index(),
            state,
            ..Inner::default()
        };
        memory
    }

    /// Returns an independent copy of the backend, without injected faults.
    pub fn fork(&self) -> Self {
        let inner = self.inner.lock();
        let copy = Inner {
            state: inner.state.clone(),
            index: inner.index,
            ..Inner::default()
        };
        let observed = ObservedStateStore::default();
        let view = self.observed.view();
        let all = ALL.iter().flat_map(|kind| view.list(*kind)).map(|r| ObservedStateChange::Put {
            key: r.key.clone(),
            labels: r.labels.clone(),
            spec: r.spec.clone(),
            status: r.status_value(),
            owner: r.owner.clone(),
        });
        observed.apply(Timestamp(1), all);
        Self {
            views: watch::Sender::new(copy.state.view().clone()),
            role: self.role,
            inner: Arc::new(Mutex::new(copy)),
            observed,
            events: Arc::default(),
        }
    }

    /// Applies a command directly.
    pub fn apply(&self, command: &StoreCommand) -> ApplyOutcome {
        let mut inner = self.inner.lock();
        inner.index += 1;
        let index = inner.index;
        let applied = inner.state.apply(index, command);
        self.views.send_replace(inner.state.view().clone());
        applied
    }

    /// Records an event with the next id.
    pub fn happened(&self, report: NewEvent) -> u64 {
        let mut all = self.events.all.lock();
        let id = all.len() as u64 + 1;
        all.push(StoredEvent::new(id, 1, report));
        self.events.newest.send_replace(id);
        id
    }

    /// Applies observations to the in-memory state that is not written to the Raft log, such as insights.
    pub fn observe(&self, batch: impl IntoIterator<Item = ObservedStateChange>) {
        self.observed.apply(Timestamp(1), batch);
    }

    /// The present view, regardless of any faults.
    pub fn now(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable: self.inner.lock().state.view().clone(),
            observed: self.observed.view(),
        }
    }

    /// The revision and all stored resources as bytes. Equal bytes mean that nothing changed.
    pub fn fingerprint(&self) -> Vec<u8> {
        let catalog = self.now();
        let all: Vec<_> = catalog.durable.iter().collect();
        serde_json::to_vec(&(catalog.durable.revision(), all)).unwrap_or_default()
    }

    /// Proposals received so far.
    pub fn proposals(&self) -> usize {
        self.inner.lock().proposals
    }

    /// From now on linearizable reads fail; stale ones still work.
    pub fn fail_reads(&self, fault: Option<StoreUnavailable>) {
        self.inner.lock().read_fault = fault;
    }

    /// From now on proposals fail; `applied` tells whether they take effect nevertheless.
    pub fn fail_writes(&self, fault: Option<(ProposeError, bool)>) {
        self.inner.lock().write_fault = fault;
    }

    pub fn set_unknown_zones(&self, zones: Vec<ZoneName>) {
        self.inner.lock().unknown_zones = zones;
    }
}

/// A fake for queries to proxies. It responds with the query itself, as JSON. Queries about a proxy named `offline` fail.
struct Echo;

impl DiagnosticQueryHandler for Echo {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture {
        let answer: Result<Bytes, _> = match dataplane.name() {
            "offline" => Err(DiagnosticQueryError::unanswered("it is offline")),
            _ => Ok(serde_json::to_vec(&question).unwrap_or_default().into()),
        };
        Box::pin(std::future::ready(answer))
    }
}

impl ApiBackend for MemoryBackend {
    fn catalog(&self, freshness: ReadFreshness) -> BoxFuture<'_, Result<ResourceCatalog, StoreUnavailable>> {
        let fault = self.inner.lock().read_fault.clone();
        let answer = match fault {
            Some(fault) if freshness == ReadFreshness::Linearizable => Err(fault),
            _ => Ok(self.now()),
        };
        Box::pin(async move { answer })
    }

    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        let fault = {
            let mut inner = self.inner.lock();
            inner.proposals += 1;
            inner.write_fault.clone()
        };
        let answer = match fault {
            Some((fault, applied)) => {
                if applied {
                    self.apply(&StoreCommand::Change(set));
                }
                Err(fault)
            }
            None => Ok(self.apply(&StoreCommand::Change(set))),
        };
        Box::pin(async move { answer })
    }

    fn observed(&self) -> watch::Receiver<ObservedStateView> {
        self.observed.subscribe()
    }

    fn views(&self) -> Option<(watch::Receiver<StoreView>, TaskGroup)> {
        Some((self.views.subscribe(), self.events.tasks.clone()))
    }

    fn events(&self) -> Option<Arc<dyn EventLogReader>> {
        Some(self.events.clone())
    }

    fn respondent(&self) -> Option<Arc<dyn DiagnosticQueryHandler>> {
        Some(Arc::new(Echo))
    }

    fn unknown_zones(&self) -> Vec<ZoneName> {
        self.inner.lock().unknown_zones.clone()
    }
}
