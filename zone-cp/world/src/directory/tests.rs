use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use ursa_model::{Labels, ResourceKey, labels};
use ursa_policy::DestinationIndex;

use super::*;

fn resource(kind: Kind, mesh: &str, name: &str, created: u64, of: &[(&str, &str)], spec: Value) -> Arc<Resource> {
    Arc::new(Resource {
        created: Timestamp(created),
        modified: Timestamp(created),
        ..Resource::unstored(
            ResourceKey::new(kind, mesh, name).unwrap(),
            of.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<Labels>(),
            spec,
        )
    })
}

fn service(name: &str, created: u64) -> Arc<Resource> {
    let labels = [(labels::DISPLAY_NAME, name), (labels::ORIGIN, "zone"), (labels::ZONE, "east")];
    resource(Kind::MeshService, "default", name, created, &labels, json!({}))
}

fn generator(name: &str, created: u64, selects: &str, template: &str) -> Arc<ParsedResource<HostnameGenerator>> {
    let spec = json!({"selector": {selects: {"matchLabels": {}}}, "template": template});
    let labels = [(labels::ORIGIN, "zone")];
    let resource = resource(Kind::HostnameGenerator, "", name, created, &labels, spec);
    Arc::new(ParsedResource::parse(resource).unwrap())
}

fn directory(generators: Vec<Arc<ParsedResource<HostnameGenerator>>>) -> VipDirectory {
    VipDirectory::default().next("east", ordered(generators), std::iter::empty())
}

fn kri(resource: &Resource) -> Kri {
    Kri::of(resource).unwrap()
}

fn names(directory: &VipDirectory) -> BTreeMap<String, Ipv4Addr> {
    let all = directory.all();
    all.all.iter().map(|(name, address)| (name.to_string(), *address)).collect()
}

/// Returns two service names whose hashes collide.
fn colliding() -> (String, String) {
    let mut homes = BTreeMap::new();
    for n in 0.. {
        let name = format!("service-{n}");
        if let Some(other) = homes.insert(VipDirectory::default().free_virtual_ip(&kri(&service(&name, 0))), name.clone()) {
            return (other, name);
        }
    }
    unreachable!("there are more names than addresses")
}

#[test]
fn virtual_ip_is_stable_while_its_service_exists() {
    let (older, younger) = colliding();
    let (older, younger) = (service(&older, 1), service(&younger, 2));
    let mut directory = directory(Vec::new());
    directory.change(None, Some(&older));
    directory.change(None, Some(&younger));
    let address = |directory: &VipDirectory, of: &Resource| directory.address(&kri(of)).map(u32::from);
    let (first, second) = (address(&directory, &older).unwrap(), address(&directory, &younger).unwrap());
    assert_eq!(second, first + 1);
    assert_eq!(first >> 24, 241);
    let section = kri(&older).with_section("http");
    assert_eq!(directory.address(&section).map(u32::from), Some(first));
    // The younger service keeps its address when the older one is deleted and the generators change.
    directory.change(Some(&older), None);
    directory.release(&kri(&older));
    directory = directory.next("east", ordered(Vec::new()), std::iter::empty());
    assert_eq!((address(&directory, &older), address(&directory, &younger)), (None, Some(second)));
    directory.change(None, Some(&older));
    assert_eq!(address(&directory, &older), Some(first));
}

#[test]
fn contested_hostname_goes_to_the_first_service_and_later_the_other() {
    let generators = vec![
        generator("a-multi", 1, "meshMultiZoneService", "{{ .DisplayName }}.mesh.local"),
        generator("b-services", 2, "meshService", "{{ .DisplayName }}.mesh.local"),
        generator("c-broken", 3, "meshService", "{{ label \"team\" }}.mesh.local"),
    ];
    let mut directory = directory(generators);
    let own = service("backend", 1);
    let multi = resource(
        Kind::MeshMultiZoneService,
        "default",
        "backend-x",
        9,
        &[(labels::DISPLAY_NAME, "backend")],
        json!({}),
    );
    assert_eq!(directory.change(None, Some(&own)), BTreeSet::new());
    assert_eq!(names(&directory)["backend.mesh.local"].octets()[0], 241);
    assert_eq!(
        directory.change(None, Some(&multi)),
        ["backend".to_owned()].into(),
        "the service lost its name"
    );
    assert_eq!(names(&directory)["backend.mesh.local"].octets()[0], 243);
    let status = directory.status(&own, &DestinationIndex::default()).unwrap();
    assert_eq!(status.get("addresses"), None, "{status}");
    let reasons: Vec<&Value> = status["hostnameGenerators"]
        .as_array()
        .unwrap()
        .iter()
        .map(|g| &g["conditions"][0]["reason"])
        .collect();
    assert_eq!(reasons, ["Collision", "TemplateError"], "{status}");
    let status = directory.status(&multi, &DestinationIndex::default()).unwrap();
    assert_eq!(status["addresses"][0]["hostname"], "backend.mesh.local");
    assert_eq!(directory.change(Some(&multi), None), ["backend".to_owned()].into());
    assert_eq!(names(&directory)["backend.mesh.local"].octets()[0], 241);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Equal sets of services get equal hostnames and addresses, regardless of the order of earlier creations and deletions.
    #[test]
    fn hostnames_and_addresses_are_independent_of_creation_order(steps in proptest::collection::vec((0_u8..12, any::<bool>()), 1..40)) {
        let generators = vec![generator("all", 1, "meshService", "{{ .DisplayName }}.svc.mesh.local")];
        let mut directory = directory(generators.clone());
        let mut there = BTreeMap::new();
        for (n, is_there) in steps {
            let next = is_there.then(|| service(&format!("s-{n}"), u64::from(n)));
            let before = match &next {
                Some(next) => there.insert(n, next.clone()),
                None => there.remove(&n),
            };
            directory.change(before.as_deref(), next.as_deref());
            if let (Some(before), None) = (&before, &next) {
                directory.release(&kri(before));
            }
        }
        let mut fresh = VipDirectory::default().next("east", ordered(generators), std::iter::empty());
        for resource in there.values().rev() {
            fresh.change(None, Some(resource));
        }
        prop_assert_eq!(directory.all(), fresh.all());
        prop_assert_eq!(names(&directory).len(), there.len());
        let addresses: BTreeSet<_> = names(&directory).into_values().collect();
        prop_assert_eq!(addresses.len(), there.len());
    }
}

#[test]
fn domain_exists_as_long_as_a_hostname_lies_below_it() {
    let mut directory = directory(vec![generator("local", 1, "meshService", "{{ .DisplayName }}.svc.mesh.local")]);
    let (a, b) = (service("a", 1), service("b", 2));
    for (before, after, exists) in [
        (None, Some(&*a), true),
        (None, Some(&*b), true),
        (Some(&*a), Some(&*a), true),
        (Some(&*a), None, true),
        (Some(&*b), None, false),
    ] {
        directory.change(before, after);
        let found = ["svc.mesh.local", "mesh.local", "vc.mesh.local", "b.svc.mesh.local"].map(|name| directory.has_names_below(name));
        assert_eq!(found, [exists, exists, false, false]);
    }
}
