//! Checks that the table of labels and annotations has every key that the programs name.
use std::fs;

use super::{NONE, root, sources};

/// Names in our domains that are no labels or annotations of Ursa.
const OTHER_NAMES: [&str; 5] = [
    // Types, controllers and options in Kubernetes.
    "kuma.io/v1alpha1 system.kuma.io/secret system.kuma.io/global-secret gateways.kuma.io/controller ursa.io/gateway-controller ursa.io/http3",
    // Messages of zone sync.
    "ursa.io/progress ursa.io/resumed ursa.io/full-set",
    // Metadata in Envoy, and tags in certificates.
    "ursa.io/instance ursa.io/advertised-port ursa.io/cut ursa.io/proxy ursa.io/proxy-only kuma.io/unified-name kuma.io/instance k8s.kuma.io/service-port",
    "ursa.io/started-from-stored-config ursa.io/stored-config-written ursa.io/module ursa.io/tunnel-calls-over-tcp",
    // Annotations that only Kuma reads, and the start of a misspelt one.
    "kuma.io/init-first kuma.io/wait-for-dataplane-ready kuma.io/transparent-proxying kuma.io/virtual-probes ursa.io/roll",
];

/// Returns the keys of the table's lines that contain `text`.
fn keys(text: &str) -> Vec<String> {
    let table = fs::read_to_string(root().join("shared/model/src/labels/table.txt")).unwrap();
    let lines = table.lines().filter(|line| !line.starts_with('#') && line.contains(text));
    lines.map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn every_label_and_annotation_is_in_the_table() {
    let mut known = keys("|");
    known.extend(OTHER_NAMES.iter().flat_map(|names| names.split(' ')).map(str::to_owned));
    let is_unknown = |text: &str| {
        let is_key = text.contains("a.io/") && !text.ends_with('/') && text.chars().all(|c| c.is_ascii_alphanumeric() || "./-".contains(c));
        let fits = |(start, end): (&str, &str)| text.starts_with(start) && text.ends_with(end);
        is_key && !known.iter().any(|key| key == text || key.split_once('*').is_some_and(fits))
    };
    assert!(is_unknown("ursa.io/new") && !is_unknown("ursa.io/instances-2"));
    let of_programs = sources().into_iter().filter(|source| !source.path.starts_with("chaos-tests"));
    let mut lines = Vec::from_iter(of_programs.flat_map(|source| source.naming(&["ursa.io/", "kuma.io/"])));
    lines.retain(|line| line.split('"').any(is_unknown));
    assert_eq!(lines, NONE, "add the keys to shared/model/src/labels/table.txt");
}

#[test]
fn gui_knows_the_computed_labels() {
    let names = keys("| computed |").join("|").replace("kuma.io/", "");
    let script = fs::read_to_string(root().join("shared/gui/files/yaml.js")).unwrap();
    assert!(script.contains(&format!("({names})")), "COMPUTED must have {names}");
}
