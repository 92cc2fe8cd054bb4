//! `_hostnames`: the host names of a service, and the zones in which each is valid.
//!
//! A zone control plane reports only the host names in its own zone. The global control plane reports what the global HostnameGenerators
//! produce in each zone; it does not know the generators that were created in a zone.

use std::collections::{BTreeMap, BTreeSet};

use http::StatusCode;
use serde_json::{Value, json};
use ursa_model::{Kind, Resource, kind::hostname_generator::HostnameGenerator, labels};

use super::{super::Answer, NO_SERVICE, resource};
use crate::call::{Call, json as answer};

/// Kinds whose resources have hostnames.
pub(super) const KINDS: [Kind; 3] = [Kind::MeshService, Kind::MeshExternalService, Kind::MeshMultiZoneService];

/// Maps each host name to the zones that have it.
type Names = BTreeMap<String, BTreeSet<String>>;

pub(super) fn get(kind: Kind, call: &Call) -> Answer {
    let service = resource(call, kind, NO_SERVICE)?;
    let names = match call.api().site.zone() {
        Some(zone) => in_zone(&call.api().with_status(&service), zone.as_str()),
        None => in_other_zones(call, &service),
    };
    let shown = |(hostname, zones): (&String, &BTreeSet<String>)| {
        let zones: Vec<Value> = zones.iter().map(|name| json!({"name": name})).collect();
        json!({"hostname": hostname, "zones": zones})
    };
    let items: Vec<Value> = names.iter().map(shown).collect();
    // Write `null` instead of an empty list, as Kuma does.
    Ok(answer(
        StatusCode::OK,
        &json!({"total": items.len(), "items": Some(items).filter(|items| !items.is_empty())}),
    ))
}

fn in_zone(service: &Resource, zone: &str) -> Names {
    let status = service.status.as_ref().and_then(|status| status["addresses"].as_array());
    let hostnames = status.into_iter().flatten().filter_map(|address| address["hostname"].as_str());
    hostnames.map(|name| (name.to_owned(), [zone.to_owned()].into())).collect()
}

fn in_other_zones(call: &Call, service: &Resource) -> Names {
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
