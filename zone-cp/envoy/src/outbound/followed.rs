//! Rebuilds the endpoints that a proxy does not share with others, and only those of the services that have changed.
//! Invariant: the result equals that of a whole build (property test in `tests/it/build_worlds.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::kind::mesh_service::ServiceState;
use ursa_zone_world::{changes::ConfigDependencyKey, world::MeshSnapshot};

use super::{eds::EdsCluster, shared::MeshCache};
use crate::{
    Builder, ProxyConfigPlan,
    encode::{self, tables},
    plan::{LoadAssignmentPlan, SharedPlanPart},
    snapshot::{ProxyEndpointBuilder, ProxySnapshot, XdsResourceSet, XdsType},
};

/// The parts of a plan that follow the instances of services.
#[derive(Default)]
pub(crate) struct Followed {
    parts: Vec<Part>,
    tables: Vec<Arc<TableRows>>,
    /// The services on whose state other parts of the plan depend, each with that state.
    pub(crate) states: BTreeMap<Arc<str>, ServiceState>,
}

/// The endpoints of a cluster, or a row of a table.
struct Part {
    cluster: Arc<EdsCluster>,
    warnings: Vec<String>,
    row: Option<Box<Row>>,
}

/// The position of a row, and its text before the addresses.
struct Row {
    table: usize,
    index: usize,
    head: String,
}

#[derive(Clone)]
struct TableRows {
    listener: String,
    chain: String,
    rows: Vec<Arc<str>>,
}

impl Builder<'_> {
    /// Adds the endpoints of these clusters to the plan.
    pub(crate) fn add_endpoints(&mut self, clusters: impl IntoIterator<Item = Arc<EdsCluster>>) {
        for cluster in clusters {
            // The routes of several outbounds may lead to this cluster.
            if !self.plan.endpoints.contains_key(&cluster.name) {
                let (name, endpoints) = (cluster.name.clone(), self.follow(cluster, None));
                self.plan.endpoints.insert(name, endpoints);
            }
        }
    }

    /// Returns the text of a chain's table. Each port comes with the head of its row.
    pub(crate) fn add_table(&mut self, listener: &str, chain: &str, ports: Vec<(String, Arc<EdsCluster>)>) -> String {
        let (table, mut rows) = (self.followed.tables.len(), Vec::<Arc<str>>::new());
        for (index, (head, cluster)) in ports.into_iter().enumerate() {
            let row = Row {
                table,
                index,
                head: head.clone(),
            };
            rows.push(tables::row(&head, &self.follow(cluster, Some(Box::new(row)))).into());
        }
        let (text, listener, chain) = (rows.concat(), listener.to_owned(), chain.to_owned());
        self.followed.tables.push(Arc::new(TableRows { listener, chain, rows }));
        text
    }

    fn follow(&mut self, cluster: Arc<EdsCluster>, row: Option<Box<Row>>) -> SharedPlanPart<LoadAssignmentPlan> {
        let (endpoints, warnings) = cluster.endpoints(self.mesh, &self.for_all.endpoints);
        warnings.iter().for_each(|warning| self.plan.warn(warning.clone()));
        cluster.topics.iter().for_each(|topic| self.reads.add(topic));
        self.followed.parts.push(Part { cluster, warnings, row });
        endpoints
    }

    /// Returns the handle that rebuilds the plan's endpoints. A plan with both shared and own endpoints has none.
    pub(crate) fn take_endpoint_source(&mut self) -> Option<Arc<dyn ProxyEndpointBuilder>> {
        let Followed { parts, tables, states } = std::mem::take(&mut self.followed);
        if let Some(outbounds) = &self.shared.outbounds {
            return parts.is_empty().then(|| outbounds.endpoint_source(self.for_all));
        }
        let mut by_service = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            by_service.extend(part.cluster.topics.iter().filter_map(|topic| match topic {
                ConfigDependencyKey::Behind(service) => Some((service.clone(), index)),
                _ => None,
            }));
        }
        by_service.sort_unstable();
        let fixed = Arc::new(Fixed {
            for_all: self.for_all.clone(),
            parts,
            by_service,
            states,
            has_labels: self.plan.has_endpoint_labels,
        });
        Some(Arc::new(OwnEndpoints {
            fixed,
            tables,
            as_of: self.mesh.as_of.clone(),
        }))
    }
}

/// Rebuilds the endpoints of one snapshot.
struct OwnEndpoints {
    fixed: Arc<Fixed>,
    tables: Vec<Arc<TableRows>>,
    /// The marker of the mesh whose endpoints the snapshot has.
    as_of: Arc<()>,
}

/// The inputs that stay the same until the next whole build.
struct Fixed {
    for_all: Arc<MeshCache>,
    parts: Vec<Part>,
    /// The sorted pairs of a service and the index of a part that follows it.
    by_service: Vec<(Arc<str>, usize)>,
    states: BTreeMap<Arc<str>, ServiceState>,
    has_labels: bool,
}

impl Fixed {
    /// Returns the indexes of the parts that may have changed since the mesh had the marker `as_of`, or `None` if a whole build is needed.
    fn changed_parts(&self, mesh: &MeshSnapshot, as_of: &Arc<()>) -> Option<BTreeSet<usize>> {
        let services = match Arc::ptr_eq(as_of, &mesh.as_of) {
            true => Some(Vec::new()),
            false => mesh.endpoint_log.since(as_of, self.parts.len() + self.states.len()),
        };
        let all = || {
            self.by_service
                .iter()
                .map(|(service, _)| service)
                .chain(self.states.keys())
                .collect()
        };
        let mut parts = BTreeSet::new();
        for service in services.unwrap_or_else(all) {
            if let Some(state) = self.states.get(service)
                && mesh.services.get(service)?.spec.state != *state
            {
                return None;
            }
            let from = self
                .by_service
                .iter()
                .skip(self.by_service.partition_point(|(other, _)| other < service));
            parts.extend(from.take_while(|(other, _)| other == service).map(|(_, index)| *index));
        }
        Some(parts)
    }
}

impl ProxyEndpointBuilder for OwnEndpoints {
    fn update(&self, mesh: &MeshSnapshot, snapshot: &mut ProxySnapshot) -> Option<()> {
        let (fixed, mut tables) = (self.fixed.clone(), self.tables.clone());
        let mut plan = ProxyConfigPlan {
            has_endpoint_labels: fixed.has_labels,
            ..ProxyConfigPlan::default()
        };
        for index in fixed.changed_parts(mesh, &self.as_of)? {
            let part = fixed.parts.get(index)?;
            let (endpoints, warnings) = part.cluster.endpoints(mesh, &fixed.for_all.endpoints);
            if warnings != part.warnings {
                return None;
            }
            match &part.row {
                Some(row) => {
                    *Arc::make_mut(tables.get_mut(row.table)?).rows.get_mut(row.index)? = tables::row(&row.head, &endpoints).into()
                }
                None => drop(plan.endpoints.insert(part.cluster.name.clone(), endpoints)),
            }
        }
        let changed = tables.iter().zip(&self.tables).filter(|(now, before)| !Arc::ptr_eq(now, before));
        let filters = changed.map(|(table, _)| (XdsType::Filter, encode::table(&table.listener, &table.chain, table.rows.concat())));
        for (kind, resource) in encode::endpoints(&plan)
            .map(|(_, resource)| (XdsType::Endpoint, resource))
            .chain(filters)
        {
            let all = snapshot.resources.get_mut(&kind)?;
            if all.get(&resource.name)?.version != resource.version {
                all.insert(resource.name.clone(), resource);
            }
        }
        snapshot.resources.values_mut().for_each(XdsResourceSet::compact);
        snapshot.endpoint_source = Some(Arc::new(Self {
            fixed,
            tables,
            as_of: mesh.as_of.clone(),
        }));
        Some(())
    }
}
