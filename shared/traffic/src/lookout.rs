//! What a zone notices of its traffic: edges that got worse, and which edges each change of configuration touched.
//!
//! In: what every edge counted since the last look, and the changes that proxies were sent. Out: [`Findings`], of which [`crate::alarms`] are made.
//! Memory: see [`crate::alarm`] for an edge; at most [`MAX_TOUCHES`] touches of the last ten minutes, each of some 50 bytes,
//! since they share the names of their edges.
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::alarm::{Health, Trouble, Usual, Watch};
use crate::cause::{Others, Revision};
use crate::counts::Counts;
use crate::edge::{Callee, Caller, Edge};

/// Seconds between two looks.
pub const STEP: u64 = 10;
/// Seconds for which changes are kept. What came earlier is no reason for trouble that begins now.
const KEPT: u64 = 600;
/// Most touches. Of more, the oldest changes are forgotten.
pub const MAX_TOUCHES: usize = 200_000;
/// How often the mean of a mesh is worked out anew, in seconds.
const MEAN: u64 = 300;

/// See the module's text.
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
    /// Calls whose sender got another configuration, and when.
    edges: HashMap<Arc<Edge>, u64>,
    /// Workloads whose inbounds got one, by mesh.
    workloads: BTreeMap<(String, String), u64>,
}

impl Change {
    fn touches(&self) -> usize {
        self.edges.len() + self.workloads.len()
    }
}

/// What one proxy was sent.
#[derive(Clone, Debug, Default)]
pub struct Touch {
    pub mesh: String,
    pub workload: Caller,
    /// Services that it calls in another way now.
    pub services: Vec<Callee>,
    /// It takes calls in another way now.
    pub inbound: bool,
}

/// What a zone tells of its trouble.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Findings {
    pub edges: Vec<Noticed>,
    #[serde(default)]
    pub changes: Vec<Touched>,
    /// Edges with calls of which nothing is known yet to compare them with.
    #[serde(default)]
    pub new_edges: usize,
}

/// An edge in trouble.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Noticed {
    #[serde(flatten)]
    pub edge: Edge,
    pub troubles: Vec<Trouble>,
    pub health: Health,
    /// Milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// Of the last minute.
    pub counts: Counts,
}

/// A change, and what it touched in a zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Touched {
    #[serde(flatten)]
    pub revision: Revision,
    /// Edges in trouble, by their place in [`Findings::edges`], and when.
    pub edges: Vec<(usize, u64)>,
    /// Those that are not in trouble.
    pub others: Others,
    /// Services of the zone whose proxies take calls in another way, and since when.
    #[serde(default)]
    pub services: Vec<(String, Callee, u64)>,
}

impl Lookout {
    /// Notes what a proxy was sent because of a change.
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
            // Where nobody calls, nothing can get worse.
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

    /// Takes what the edges counted since the last look. An edge that is missing is forgotten.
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

    /// Takes what is usual for an edge from before this process was started ([`Watch::recall`]).
    pub fn recall(&mut self, edge: Arc<Edge>, watch: Watch) {
        self.watches.insert(edge, watch);
    }

    /// Whether some edge is in trouble.
    pub fn is_troubled(&self) -> bool {
        self.watches.values().any(|watch| watch.troubles().next().is_some())
    }

    /// What is to be told. `minute`: what an edge counted in the last minute; `services`: those that a workload of a mesh takes calls for.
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
            // Without trouble here, only others can want to know it, whose trouble it may be: that of callers in their zones.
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
