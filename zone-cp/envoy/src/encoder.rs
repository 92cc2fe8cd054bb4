//! Puts a proxy's snapshot together: encodes its plan, applies MeshProxyPatch, and adds the parts that it shares with other proxies.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
};

use parking_lot::Mutex;
use ursa_zone_world::world::ZoneSnapshot;

use crate::{
    closed,
    encode::{self, EncodingCache},
    outbound::{MeshCache, SharedProxyConfig},
    plan::ProxyConfigPlan,
    policy::proxy_patch,
    snapshot::{ProxySnapshot, XdsResourceSet},
};

/// Builds and encodes proxy configurations, with caches that all proxies of a zone share. The
/// caches only save work and never change a snapshot's versions or content.
#[derive(Default)]
pub struct ProxyConfigEncoder {
    cache: EncodingCache,
    meshes: Mutex<HashMap<Arc<str>, Arc<MeshCache>>>,
}

impl fmt::Debug for ProxyConfigEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProxyConfigEncoder({:?})", self.cache)
    }
}

impl ProxyConfigEncoder {
    /// Returns the cache of endpoints and outbounds that the proxies of a mesh share. Creates it on first use.
    pub(super) fn for_all(&self, world: &ZoneSnapshot, mesh: &Arc<str>) -> Arc<MeshCache> {
        let mut meshes = self.meshes.lock();
        if let Some(known) = meshes.get(mesh) {
            return known.clone();
        }
        meshes.retain(|name, _| world.meshes.contains_key(name));
        meshes.entry(mesh.clone()).or_default().clone()
    }

    /// Encodes a plan, and reuses unchanged resources from the proxy's previous snapshot. The reuse
    /// matters because the shared cache cannot hold all proxies of a large zone.
    pub(super) fn snapshot(
        &self,
        world: &ZoneSnapshot,
        plan: ProxyConfigPlan,
        shared: &SharedProxyConfig,
        before: Option<&ProxySnapshot>,
    ) -> ProxySnapshot {
        let ports = shared.ports.iter().flat_map(|port| port.encoded(&self.cache));
        let mut own = self.cache.resources_after(&plan, ports, before);
        let (mut fallbacks, problems) = proxy_patch::apply(&plan, &mut own);
        let closed = closed::fallbacks(&self.cache, &plan, &own);
        for (key, plain) in self.cache.without_logs(&plan).into_iter().chain(closed) {
            fallbacks.entry(key).or_default().extend(plain);
        }
        let mut resources = BTreeMap::new();
        let mut warnings = plan.warnings;
        let failed_patch = problems.split_first().map(|(first, others)| match others.len() {
            0 => first.as_str().into(),
            more => format!("{first}; and {more} more").into(),
        });
        warnings.extend(problems);
        if let Some(outbounds) = &shared.outbounds {
            for (kind, common) in outbounds.encoded(&self.cache) {
                resources.insert(kind, XdsResourceSet::new(own.remove(&kind).unwrap_or_default(), common.clone()));
            }
            warnings.extend(outbounds.warnings().cloned());
            fallbacks.extend(outbounds.fallbacks(&self.cache).clone());
        }
        resources.extend(own.into_iter().map(|(kind, own)| (kind, XdsResourceSet::new(own, Arc::default()))));
        ProxySnapshot {
            zone_revision: world.zone_revision,
            global: world.global,
            resources,
            fallbacks,
            names: plan.names,
            chosen: plan.chosen,
            ingress: plan.ingress,
            metrics: plan.metrics.map(|metrics| metrics.settings).unwrap_or_default(),
            tunnels: plan.tunnels.unwrap_or_default(),
            warnings,
            failed_patch,
            endpoint_source: None,
        }
    }
}

/// Adds a listener that serves the snapshot's hostnames and metrics settings, if it has any. `workdir` is the work directory of `kuma-dp`.
pub fn add_dynamic_config_listener(encoder: &ProxyConfigEncoder, snapshot: &mut ProxySnapshot, workdir: &str) {
    encode::add_documents(&encoder.cache, snapshot, workdir);
}
