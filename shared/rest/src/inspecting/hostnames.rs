//! `_hostnames`: the host names of a service, and the zones in which each is valid.
//!
//! A zone control plane reports only the host names in its own zone. The global control plane reports what the global HostnameGenerators
//! produce in each zone; it does not know the generators that were created in a zone.

use std::collections::{BTreeMap, BTreeSet};

use ursa_api::inspect::{HostnameList, HostnameZone, ServiceHostname};
use ursa_model::{Kind, Resource, kind::hostname_generator::HostnameGenerator, labels};

use super::selection::{NO_SERVICE, resource};
use crate::base::{HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

/// Maps each host name to the zones that have it.
type Names = BTreeMap<String, BTreeSet<String>>;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", lenient: true]
        /// The host names of a service
        GET "/meshes/{mesh}/meshservices/{name}/_hostnames" => (Kind::MeshService, get), Reader;
        /// The host names of an external service
        GET "/meshes/{mesh}/meshexternalservices/{name}/_hostnames" => (Kind::MeshExternalService, get), Reader;
        /// The host names of a multi-zone service
        GET "/meshes/{mesh}/meshmultizoneservices/{name}/_hostnames" => (Kind::MeshMultiZoneService, get), Reader;
    }
}

async fn get(kind: Kind, call: RequestContext) -> HandlerResult<HostnameList> {
    let service = resource(&call, kind, NO_SERVICE)?;
    let names = match call.api().site.zone() {
        Some(zone) => in_zone(&call.api().with_status(&service), zone.as_str()),
        None => in_other_zones(&call, &service),
    };
    let total = names.len();
    let items = names.into_iter().map(|(hostname, zones)| {
        let zones = zones.into_iter().map(|name| HostnameZone { name }).collect();
        ServiceHostname { hostname, zones }
    });
    let items = (total > 0).then(|| items.collect());
    ok(&HostnameList { total, items })
}

fn in_zone(service: &Resource, zone: &str) -> Names {
    let status = service.status_value().unwrap_or_default();
    let addresses = status["addresses"].as_array().into_iter().flatten();
    let hostnames = addresses.filter_map(|address| address["hostname"].as_str());
    hostnames.map(|name| (name.to_owned(), [zone.to_owned()].into())).collect()
}

fn in_other_zones(call: &RequestContext, service: &Resource) -> Names {
    let generators = call.catalog.list(Kind::HostnameGenerator);
    let generators: Vec<HostnameGenerator> = generators.iter().filter_map(|generator| generator.spec().ok()).collect();
    // Give the copy the origin label that the service has in other zones. Those zones receive it from the global control plane, so its
    // origin there is `global`, wherever it was created.
    let mut there = service.clone();
    there.labels.insert(labels::ORIGIN.into(), "global".into());
    let mut names = Names::new();
    for zone in call.catalog.list(Kind::Zone) {
        let zone = zone.name();
        if service.zone() == Some(zone) {
            continue;
        }
        for generator in generators.iter().filter(|generator| generator.selects(&there)) {
            if let Ok(name) = generator.hostname(&there, zone) {
                names.entry(name).or_default().insert(zone.to_owned());
            }
        }
    }
    names
}
