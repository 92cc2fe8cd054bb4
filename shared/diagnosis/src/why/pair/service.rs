//! Reads the name of the service in `ursactl allow` and `deny`, and finds the proxies that take its calls.

use std::{collections::BTreeSet, fmt, sync::Arc};

use ursa_model::{
    Labels,
    kind::mesh_service::{MeshService, MeshServicePort, is_behind},
    labels::{K8S_NAMESPACE, LISTENER_ZONE_EGRESS, ZONE},
    sni::sni,
};
use ursa_policy::{ParsedResource, ServiceDestination};
use ursa_rollout::splits::route_splits;

use super::{MeshDiagnosisState, Proxy, Selection, complete, guess, listed, split_zone, title, zones};
use crate::why::targets;

/// A service as `[ZONE/]NAME[.NAMESPACE][:PORT]`.
pub(crate) struct ServiceName<'a> {
    zone: Option<&'a str>,
    /// The name with its namespace.
    pub(super) full: String,
    port: Option<&'a str>,
}

impl fmt::Display for ServiceName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zone = self.zone.map(|zone| format!("{zone}/")).unwrap_or_default();
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        write!(f, "{zone}{}{port}", self.full)
    }
}

fn proxies_of<'a>(state: &'a MeshDiagnosisState<'_>, service: &ParsedResource<MeshService>) -> Vec<&'a Proxy> {
    let all = state.proxies.iter().map(Arc::as_ref);
    all.filter(|proxy| is_behind(&service.resource, &service.spec.selector, &proxy.resource))
        .collect()
}

/// Returns the names of the inbounds behind a port.
fn sections(proxies: &[&Proxy], port: &MeshServicePort) -> BTreeSet<String> {
    let inbounds = proxies.iter().flat_map(|proxy| &proxy.spec.networking.inbound);
    inbounds.filter(|one| one.serves(&port.target())).map(|one| one.section()).collect()
}

/// Returns the values of `sectionName` by which policies select the inbounds behind a port.
fn written_sections(
    state: &MeshDiagnosisState<'_>,
    service: &ParsedResource<MeshService>,
    proxies: &[&Proxy],
    port: &MeshServicePort,
) -> BTreeSet<String> {
    let of_service = targets::section_of(state, service, port, proxies.iter().map(|proxy| &*proxy.resource));
    of_service.map_or_else(|| sections(proxies, port), |section| [section].into())
}

impl<'a> ServiceName<'a> {
    /// Completes a name, or says what is wrong with it.
    pub(crate) fn read(state: &MeshDiagnosisState<'_>, text: &'a str) -> Result<Self, String> {
        let (zone, rest) = split_zone(text);
        zones(state, zone)?;
        let (name, port) = rest.rsplit_once(':').map_or((rest, None), |(name, port)| (name, Some(port)));
        let known: BTreeSet<String> = state.picture.destinations.iter().map(|one| title(one.resource())).collect();
        let Some(full) = complete(name, &known)? else {
            let advice = guess(name, &known, "`ursactl get services` lists them");
            return Err(format!("there is no service {name:?} in mesh {}. {advice}", state.mesh));
        };
        Ok(Self { zone, full, port })
    }

    pub(crate) fn has_port(&self, own: &MeshServicePort) -> bool {
        self.port
            .is_none_or(|port| own.port.to_string() == port || (own.name == port && !port.is_empty()))
    }

    fn destinations<'s>(&self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = &'s ServiceDestination> {
        state.picture.destinations.iter().filter(|one| title(one.resource()) == self.full)
    }

    fn is_in_zone(&self, state: &MeshDiagnosisState<'_>, service: &ParsedResource<MeshService>) -> bool {
        let own = state.zone(&service.resource);
        self.zone.is_none_or(|zone| zone == own) && state.knows_proxies_of(own)
    }

    /// Yields the MeshServices of this name whose proxies are known here.
    pub(crate) fn services<'s>(&self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = &'s ParsedResource<MeshService>> {
        let members = self.destinations(state).flat_map(ServiceDestination::members).map(Arc::as_ref);
        members.filter(move |one| self.is_in_zone(state, one))
    }

    /// Returns the proxies that take the service's calls, also by way of its routes. The zones extend a policy that `denies` to more routes.
    pub(super) fn selections(&self, state: &MeshDiagnosisState<'_>, warnings: &mut BTreeSet<String>, denies: bool) -> BTreeSet<Selection> {
        let target = |service, proxies: &[&Proxy]| targets::labels_of(service, proxies.iter().map(|proxy| &*proxy.resource));
        let (name, mut selections) = (&self.full, BTreeSet::new());
        let mut add = |mut labels: Labels, section, sni| {
            labels.extend(self.zone.map(|zone| (ZONE.to_owned(), zone.to_owned())));
            selections.insert(Selection { labels, section, sni });
        };
        for destination in self.destinations(state).filter(|one| one.outside().is_some()) {
            let ports = destination.ports().iter().filter(|port| self.has_port(port));
            for sni in ports.filter_map(|port| sni(destination.resource(), &port.section())) {
                add([(LISTENER_ZONE_EGRESS.to_owned(), "enabled".to_owned())].into(), None, Some(sni));
            }
        }
        let splits = route_splits(state.catalog, state.mesh, &state.picture.destinations);
        for service in self.services(state) {
            let proxies = proxies_of(state, service);
            let Some(labels) = target(service, &proxies) else { continue };
            let ports = Vec::from_iter(service.spec.ports.iter().filter(|port| self.has_port(port)));
            let own = BTreeSet::from_iter(ports.iter().flat_map(|port| sections(&proxies, port)));
            let inbounds = proxies.iter().flat_map(|proxy| &proxy.spec.networking.inbound);
            let others = inbounds.filter(|inbound| !own.contains(&inbound.section()));
            match self.port {
                Some(port) => {
                    // A port that the service lacks is a port of its instances, such as that of their metrics.
                    let unlisted = others.filter(|one| ports.is_empty() && (one.section() == port || one.port.to_string() == port));
                    let listed = ports.iter().flat_map(|port| written_sections(state, service, &proxies, port));
                    for section in listed.chain(unlisted.map(|inbound| inbound.section())) {
                        add(labels.clone(), Some(section), None);
                    }
                }
                None => {
                    add(labels, None, None);
                    let others: BTreeSet<String> = others.map(|inbound| inbound.port.to_string()).collect();
                    warnings.extend((!others.is_empty()).then(|| {
                        let others = listed(others);
                        format!("this also applies to other ports of the instances: {others}. For one port, write {name}:PORT")
                    }));
                }
            }
            for (split, port) in splits.iter().flat_map(|split| ports.iter().map(move |port| (split, *port))) {
                let backends = split.backends.iter().filter(|one| title(one.destination.resource()) != *name);
                for backend in backends.filter(|_| split.parent.kri() == service.kri() && split.covers(port)) {
                    let other = title(backend.destination.resource());
                    let Some(release) = backend.destination.service().filter(|_| split.is_release) else {
                        let is_near = backend.destination.resource().label(K8S_NAMESPACE) == service.resource.label(K8S_NAMESPACE);
                        let Some(covered) = backend.destination.service().filter(|_| denies && split.is_of_owner && is_near) else {
                            warnings.insert(format!("a route sends some calls of {name} to {other}: repeat the command for it"));
                            continue;
                        };
                        warnings.insert(format!(
                            "this also applies to the requests that a route sends from {name} to {other}"
                        ));
                        if let Some(pod) = proxies_of(state, covered).first() {
                            let ports = sections(&[pod], backend.port).into_iter().map(|section| (*pod, section));
                            warnings.extend(super::denial::of_open_ports(state, ports));
                        }
                        continue;
                    };
                    let pods = proxies_of(state, release);
                    // A canary has no Pods between two releases. They will have the ports of the present ones.
                    let known = Some(written_sections(state, release, &pods, backend.port)).filter(|known| !known.is_empty());
                    for section in known.unwrap_or_else(|| sections(&proxies, port)) {
                        if let Some(labels) = target(release, &pods) {
                            add(labels, Some(section), None);
                            warnings.insert(format!("this also applies to {other}, to which a route sends calls of {name}"));
                        }
                    }
                }
            }
        }
        selections
    }
}
