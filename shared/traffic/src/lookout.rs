//! Watches a zone's traffic for edges that got worse, and records which edges each configuration change touched.
//!
//! Input: each edge's counts since the last pass, and the changes sent to proxies. Output: [`Findings`], from which [`crate::alarms`] are built.
//! Memory: see [`crate::alarm`] for the cost per edge. At most [`MAX_TOUCHES`] touches of the last ten minutes are kept. Each takes about 50 bytes,
//! because edge names are shared.
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::alarm::{Health, Trouble, Usual, Watch};
use crate::cause::{Others, Revision};
use crate::counts::Counts;
use crate::edge::{Callee, Caller, Edge};

/// Seconds between two passes.
pub const STEP: u64 = 10;
/// How long changes are kept, in seconds. An older change is not considered a cause of new trouble.
const KEPT: u64 = 600;
/// Maximum number of recorded touches. Above it, the oldest changes are dropped.
pub const MAX_TOUCHES: usize = 200_000;
/// How often the mean of a mesh is recomputed, in seconds.
const MEAN: u64 = 300;

/// Tests each edge of a zone for degradation and remembers recent configuration changes. Call [`Lookout::look`] every [`STEP`] seconds.
#[derive(Debug, Default)]
pub struct Lookout {
    watches: HashMap<Arc<Edge>, Watch>,
    means: HashMap<String, Usual>,
    means_at: u64,
    changes: VecDeque<Change>,
    touches: usize,
    looked: u64,
}

#[derive(Debug)]
struct Change {
    revision: Revision,
    began: u64,
    /// Edges whose caller received new configuration, and when.
    edges: HashMap<Arc<Edge>, u64>,
    /// Workloads whose inbounds received new configuration, by mesh and name, and when.
    workloads: BTreeMap<(String, String), u64>,
}

impl Change {
    fn touches(&self) -> usize {
        self.edges.len() + self.workloads.len()
    }
}

/// What a configuration update changed for one proxy.
#[derive(Clone, Debug, Default)]
pub struct Touch {
    pub mesh: String,
    pub workload: Caller,
    /// The services whose outbound configuration changed.
    pub services: Vec<Callee>,
    /// Whether the inbound configuration changed.
    pub inbound: bool,
}

/// A zone's report of degraded edges and of the changes that may explain them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Findings {
    pub edges: Vec<Noticed>,
    #[serde(default)]
    pub changes: Vec<Touched>,
    /// Number of edges that have calls but no baseline yet.
    #[serde(default)]
    pub new_edges: usize,
}

/// A degraded edge.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Noticed {
    #[serde(flatten)]
    pub edge: Edge,
    pub troubles: Vec<Trouble>,
    pub health: Health,
    /// The edge's baseline 95th percentile, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// The counts of the last minute.
    pub counts: Counts,
}

/// A change, and what it touched in a zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Touched {
    #[serde(flatten)]
    pub revision: Revision,
    /// The degraded edges that it touched: index in [`Findings::edges`], and time of the change.
    pub edges: Vec<(usize, u64)>,
    /// Counts of the touched edges that are not degraded.
    pub others: Others,
    /// The zone's services whose inbound configuration changed: mesh, service and time.
    #[serde(default)]
    pub services: Vec<(String, Callee, u64)>,
}

impl Lookout {
    /// Records what a change altered for one proxy.
    pub fn touch(&mut self, now: u64, revision: &Revision, touch: Touch) {
        if !self.changes.iter().any(|change| change.revision == *revision) {
            self.changes.push_back(Change {
                revision: revision.clone(),
                began: now,
                edges: HashMap::new(),
                workloads: BTreeMap::new(),
            });
        }
        let Some(change) = self.changes.iter_mut().rev().find(|change| change.revision == *revision) else {
            return;
        };
        let before = change.touches();
        if touch.inbound {
            change
                .workloads
                .entry((touch.mesh.clone(), touch.workload.workload.clone()))
                .or_insert(now);
        }
        for to in touch.services {
            let edge = Edge {
                mesh: touch.mesh.clone(),
                from: touch.workload.clone(),
                to,
            };
            // An edge without calls cannot get worse.
            if let Some((known, _)) = self.watches.get_key_value(&edge) {
                change.edges.entry(known.clone()).or_insert(now);
            }
        }
        self.touches += change.touches() - before;
        while let Some(oldest) = self
            .changes
            .front()
            .filter(|oldest| self.touches > MAX_TOUCHES || oldest.began + KEPT < now)
        {
            self.touches -= oldest.touches();
            self.changes.pop_front();
        }
    }

    /// Adds each edge's counts since the last pass. Edges missing from `counted` are dropped.
    pub fn look(&mut self, now: u64, counted: Vec<(Arc<Edge>, Counts)>) {
        let seconds = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        if now >= self.means_at + MEAN {
            self.means_at = now;
            let mut meshes: HashMap<&str, Vec<&Watch>> = HashMap::new();
            for (edge, watch) in &self.watches {
                meshes.entry(&edge.mesh).or_default().push(watch);
            }
            self.means = meshes
                .into_iter()
                .map(|(mesh, watches)| (mesh.to_owned(), Usual::of(watches)))
                .collect();
        }
        let mut before = std::mem::take(&mut self.watches);
        for (edge, counts) in counted {
            let mut watch = before.remove(&edge).unwrap_or_default();
            let mean = self.means.get(&edge.mesh).copied().unwrap_or_default();
            watch.count(now, seconds, &counts, &mean);
            self.watches.insert(edge, watch);
        }
    }

    /// Restores an edge's baseline from before this process started (see [`Watch::recall`]).
    pub fn recall(&mut self, edge: Arc<Edge>, watch: Watch) {
        self.watches.insert(edge, watch);
    }

    /// Whether any edge is degraded.
    pub fn is_troubled(&self) -> bool {
        self.watches.values().any(|watch| watch.troubles().next().is_some())
    }

    /// Builds the zone's findings. `minute` returns an edge's counts of the last minute. `services` returns the services of a workload in a mesh.
    pub fn findings(
        &self,
        wanted: impl Fn(&Edge) -> bool,
        minute: impl Fn(&Edge) -> Counts,
        services: impl Fn(&str, &str) -> Vec<Callee>,
    ) -> Findings {
        let troubled = self.watches.iter().filter(|(_, watch)| watch.troubles().next().is_some());
        let mut troubled: Vec<_> = troubled.filter(|(edge, _)| wanted(edge)).collect();
        troubled.sort_by(|a, b| a.0.cmp(b.0));
        let places: HashMap<&Edge, usize> = troubled.iter().enumerate().map(|(at, (edge, _))| (edge.as_ref(), at)).collect();
        let changes = self.changes.iter().map(|change| {
            let mut touched = Touched {
                revision: change.revision.clone(),
                edges: Vec::new(),
                others: Others::default(),
                services: Vec::new(),
            };
            // Without degraded edges here, only the services matter: their callers in other zones may be affected.
            for (edge, at) in change.edges.iter().filter(|_| !places.is_empty()) {
                match places.get(edge.as_ref()) {
                    Some(place) => touched.edges.push((*place, *at)),
                    None => self
                        .watches
                        .get(edge)
                        .into_iter()
                        .for_each(|watch| touched.others.count(&watch.health(), *at)),
                }
            }
            touched.edges.sort_unstable();
            for ((mesh, workload), at) in &change.workloads {
                touched
                    .services
                    .extend(services(mesh, workload).into_iter().map(|service| (mesh.clone(), service, *at)));
            }
            touched
        });
        let changes = changes
            .filter(|change| !change.edges.is_empty() || !change.services.is_empty())
            .collect();
        let edges = troubled.into_iter().map(|(edge, watch)| Noticed {
            edge: Edge::clone(edge),
            troubles: watch.troubles().collect(),
            health: watch.health(),
            usual_p95: watch.usual_p95(),
            counts: minute(edge),
        });
        Findings {
            edges: edges.collect(),
            changes,
            new_edges: self.watches.iter().filter(|(edge, watch)| watch.is_new() && wanted(edge)).count(),
        }
    }
}
