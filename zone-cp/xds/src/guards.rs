//! Finds the filter chains at which a change of configuration takes a caller's access away.
//!
//! A guard is a resource whose version lists the callers of a chain ([`crate::admission`]). That is the filter whose name ends in
//! [`names::GUARD`], and at an HTTP port also the route configuration, which has the permissions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use envoy_types::pb::envoy::{
    config::listener::v3::{Filter, FilterChain, Listener, filter::ConfigType},
    extensions::filters::network::http_connection_manager::v3::{HttpConnectionManager, http_connection_manager::RouteSpecifier},
};
use prost::{Message, Name as _};

use crate::{
    admission::{Loss, loss},
    names::{self, is_guard},
    snapshot::{ProxySnapshot, XdsName, XdsResource, XdsType},
};

/// The resource types that can be guards.
pub(crate) const GUARD_TYPES: [XdsType; 2] = [XdsType::Filter, XdsType::Route];

/// The version of each guard of one proxy.
#[derive(Debug, Default)]
pub struct GuardVersions(BTreeMap<(XdsType, XdsName), Arc<str>>);

impl GuardVersions {
    pub fn of(snapshot: &ProxySnapshot) -> Self {
        let all = GUARD_TYPES
            .into_iter()
            .flat_map(|kind| snapshot.of(kind).own().values().map(move |resource| (kind, resource)));
        let guards = all.filter(|(_, resource)| is_guard(&resource.name, &resource.version));
        Self(
            guards
                .map(|(kind, guard)| ((kind, guard.name.clone()), guard.version.clone()))
                .collect(),
        )
    }

    /// Replaces the guards of one type with those among the versions that a client reports.
    pub(crate) fn replace<'a>(&mut self, kind: XdsType, versions: impl Iterator<Item = (&'a String, &'a String)>) {
        self.0.retain(|(of, _), _| *of != kind);
        let guards = versions.filter(|(name, version)| is_guard(name, version));
        self.0
            .extend(guards.map(|(name, version)| ((kind, name.as_str().into()), version.as_str().into())));
    }

    /// Adds the chains at which `next` admits fewer callers than these guards do, with this kind of loss.
    pub fn find_narrowed(&self, next: &ProxySnapshot, wanted: Loss, narrowed: &mut RestrictedFilterChains) {
        for ((kind, name), before) in &self.0 {
            let now = next.of(*kind).get(name).filter(|now| is_guard(name, &now.version));
            if now.and_then(|now| loss(before, &now.version)) != Some(wanted) {
                continue;
            }
            if *kind == XdsType::Filter {
                narrowed.add(names::listener_of(name), names::chain_of(name));
                continue;
            }
            // Several listeners may use these routes. `RestrictedFilterChains::indexes` finds out which ones do.
            let checks_callers = |listener: &&XdsName| [names::INBOUND, names::ZONE_EGRESS].iter().any(|start| listener.starts_with(start));
            for listener in next.of(XdsType::Listener).keys().filter(checks_callers) {
                narrowed.add(listener, name);
            }
        }
    }
}

/// The filter chains that have lost a caller, by listener. A chain is named by its routes, or as by [`names::chain_of`].
#[derive(Debug, Default)]
pub struct RestrictedFilterChains(pub(crate) BTreeMap<XdsName, BTreeSet<XdsName>>);

impl RestrictedFilterChains {
    fn add(&mut self, listener: &str, chain: &str) {
        self.0.entry(listener.into()).or_default().insert(chain.into());
    }

    /// Returns the positions of a listener's chains that have lost a caller.
    pub fn indexes(&self, listener: &XdsResource) -> Vec<usize> {
        let Some(narrowed) = self.0.get(&listener.name) else {
            return Vec::new();
        };
        let names_one = |filter: &Filter| {
            narrowed.contains(names::chain_of(&filter.name)) || routes_of(filter).is_some_and(|routes| narrowed.contains(routes.as_str()))
        };
        let is_narrowed = |(_, chain): &(usize, &FilterChain)| chain.filters.iter().any(names_one);
        let chains = Listener::decode(listener.bytes.clone()).unwrap_or_default().filter_chains;
        chains.iter().enumerate().filter(is_narrowed).map(|(index, _)| index).collect()
    }
}

/// Returns the name of the routes of an HTTP connection manager. A manager that travels apart has the routes of its default.
fn routes_of(filter: &Filter) -> Option<String> {
    let config = match filter.config_type.as_ref()? {
        ConfigType::TypedConfig(config) => config,
        ConfigType::ConfigDiscovery(source) => source.default_config.as_ref()?,
        _ => return None,
    };
    let manager = (config.type_url == HttpConnectionManager::type_url()).then_some(config.value.as_slice())?;
    match HttpConnectionManager::decode(manager).ok()?.route_specifier? {
        RouteSpecifier::Rds(source) => Some(source.route_config_name),
        _ => None,
    }
}
