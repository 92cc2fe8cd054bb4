//! Converts the files of Kuma 2 into those of Ursa, for `ursactl migrate`. The crate does no I/O, and no control plane depends on it.
//!
//! `read` splits the files into documents, and `inventory` builds a [`KumaMeshInput`] from them. `kinds` converts each resource, and [`access`] the
//! permissions. `write` makes the files and the [`MigrationReport`].
//!
//! Invariant: each field of the input is used or reported, and each resource of the output passes Ursa's validation.
use std::collections::{BTreeMap, BTreeSet};

use ursa_model::labels;

pub mod access;
mod cluster;
mod conversion;
mod dataplane;
mod external;
mod fields;
mod gateway;
mod inventory;
mod kinds;
mod legacy;
pub mod mesh;
mod mesh_settings;
pub mod model;
mod namespaces;
mod order;
mod policy;
mod read;
pub mod report;
mod secrets;
mod services;
mod write;

use self::{
    cluster::Cluster,
    mesh::KumaMeshInput,
    model::{ConversionOutput, ConvertedResource, GENERAL, KumaResource, PROTECTING},
    read::{Content, Document},
};
pub use self::{
    model::{ConversionStatus, ManifestFile, MigrationOptions},
    report::MigrationReport,
};

/// Maximum number of versions of one resource. The whole input is converted once for each.
const MAX_VERSIONS: usize = 50;

/// The result of a conversion.
#[derive(Debug)]
pub struct MigrationResult {
    pub files: Vec<ManifestFile>,
    pub report: MigrationReport,
    /// The resources in the files, without the alternatives.
    pub resources: Vec<ConvertedResource>,
    /// The meshes of the input.
    pub meshes: Vec<KumaMeshInput>,
}

/// Converts files of Kuma 2. The report names everything that could not be converted.
pub fn convert(files: &[ManifestFile], options: &MigrationOptions) -> MigrationResult {
    let mut out = ConversionOutput::default();
    let documents = read::documents(files, options, &mut out);
    let cluster = Cluster::of(files, &documents);
    for (id, document) in documents
        .iter()
        .enumerate()
        .filter(|(_, document)| matches!(document.content, Content::Object(_)))
    {
        cluster.convert(id, &document.value, &mut out);
    }
    let versions = versions(&documents, &cluster, &mut out);
    let zones = zones(&versions, &mut out);
    let mut writer = write::Writer::new(&documents);
    writer.add("", out);
    let (mut resources, mut meshes) = (Vec::new(), Vec::new());
    for round in 0..versions.iter().map(Vec::len).max().unwrap_or_default() {
        let mut by_mesh: BTreeMap<&str, Vec<KumaResource>> = BTreeMap::new();
        for old in versions.iter().filter_map(|all| all.get(round).or(all.first())) {
            by_mesh.entry(&old.mesh).or_default().push(old.clone());
        }
        let own: BTreeSet<_> = versions.iter().filter_map(|all| all.get(round)).map(|old| old.id).collect();
        for (name, all) in by_mesh {
            let mesh = KumaMeshInput {
                default_zone: options.zone.clone(),
                ..inventory::mesh(name, all, &cluster, &zones)
            };
            let mut out = kinds::convert(&mesh, &cluster);
            if round == 0 {
                resources.extend(writer.add("", out));
                meshes.push(mesh);
                continue;
            }
            // A version of one permission can change what the others become, so an alternative is a whole mesh.
            if mesh.resources.iter().any(|old| own.contains(&old.id)) {
                out.calls_will_fail = false;
                out.shared.retain(|(id, _)| own.contains(id));
                out.notes
                    .retain(|(id, verdict, _)| own.contains(id) || *verdict == ConversionStatus::Unsafe);
                writer.add(&format!("alternatives/{}/", round + 1), out);
            }
        }
    }
    let (files, report) = writer.finish();
    MigrationResult {
        files,
        report,
        resources,
        meshes,
    }
}

/// Groups the documents that describe the same resource, as the steps of a workshop or the folders of two environments do.
fn versions(documents: &[Document], cluster: &Cluster, out: &mut ConversionOutput) -> Vec<Vec<KumaResource>> {
    let mut groups: BTreeMap<_, Vec<KumaResource>> = BTreeMap::new();
    for mut old in documents.iter().filter_map(Document::old).cloned() {
        // A machine that has moved is registered at Kuma under another name.
        if old.labels.contains_key(labels::STAND_IN) {
            old.name = old.name.trim_end_matches("-at-ursa").to_owned();
        }
        if old.kind == "MeshGatewayInstance" && !old.labels.contains_key(labels::MESH) {
            let annotated = documents
                .get(old.id)
                .and_then(|own| fields::scalar(&own.value["metadata"]["annotations"][labels::MESH]));
            old.mesh = annotated
                .or_else(|| cluster.meshes.get(old.namespace.as_ref()?).cloned())
                .unwrap_or(old.mesh);
        }
        if old.kind == "Dataplane" {
            old.zone = inventory::of_dataplane(&old).zone;
        }
        groups
            .entry((
                old.mesh.clone(),
                old.kind.clone(),
                old.name.clone(),
                old.namespace.clone(),
                old.zone.clone(),
            ))
            .or_default()
            .push(old);
    }
    let source = |old: &KumaResource| {
        documents
            .get(old.id)
            .map(|own| format!("{}:{}", own.path, own.line))
            .unwrap_or_default()
    };
    let mut all = Vec::new();
    for mut group in groups.into_values() {
        // Prefer what runs in Kuma, and then the Mesh that protects and configures most.
        group.sort_by_key(|old| {
            let size = old.spec.as_object().filter(|_| old.kind == "Mesh").map(|fields| fields.len());
            (
                old.created.is_none(),
                old.labels.contains_key(labels::STAND_IN),
                old.spec["mtls"]["enabledBackend"].is_null(),
                std::cmp::Reverse(size),
            )
        });
        let mut distinct: Vec<KumaResource> = Vec::new();
        for old in group {
            let is_equal = |other: &&KumaResource| {
                (other.spec == old.spec && other.own_labels() == old.own_labels()) || old.labels.contains_key(labels::STAND_IN)
            };
            if let Some(equal) = distinct.iter().find(is_equal) {
                out.shared.push((old.id, equal.id));
                out.note(
                    old.id,
                    ConversionStatus::Same,
                    format!("It repeats {}, and shares its result.", source(equal)),
                );
            } else if distinct.len() == MAX_VERSIONS {
                out.note(
                    old.id,
                    ConversionStatus::of_lost(&old.kind),
                    format!("It has more than {MAX_VERSIONS} versions: convert each environment alone."),
                );
            } else {
                if let Some(first) = distinct.first() {
                    // Only an export says which version is in force. A Mesh without `mtls` loses to one with it.
                    let is_decided = first.created.is_some() || (old.kind == "Mesh" && old.spec["mtls"]["enabledBackend"].is_null());
                    if PROTECTING.contains(&old.kind.as_str()) && !is_decided {
                        let text = "The input does not say which version is in force: convert an export, or each environment alone.";
                        out.note(old.id, ConversionStatus::Unsafe, text);
                    }
                    out.note(
                        old.id,
                        ConversionStatus::Changed,
                        format!(
                            "The result uses the version in {}. The mesh with this version is in alternatives/{}.",
                            source(first),
                            distinct.len() + 1
                        ),
                    );
                }
                distinct.push(old);
            }
        }
        all.push(distinct);
    }
    all.sort_by_key(|group| group.first().map(|old| old.id));
    all
}

/// Returns the zones that the input names, and reports if it may lack some.
fn zones(versions: &[Vec<KumaResource>], out: &mut ConversionOutput) -> BTreeSet<String> {
    let all = || versions.iter().flatten();
    let zone = |old: &KumaResource| match old.kind.as_str() {
        "Zone" => Some(old.name.clone()),
        "ZoneIngress" => fields::scalar(&old.spec["zone"]).or(old.zone.clone()),
        "Dataplane" => old.zone.clone(),
        _ => None,
    };
    let zones: BTreeSet<String> = all().filter_map(zone).collect();
    let with_proxies: BTreeSet<_> = all().filter(|old| old.kind == "Dataplane").map(|old| &old.zone).collect();
    let is_export = all().any(|old| old.kind == "Dataplane" && old.created.is_some());
    if is_export && with_proxies.len() == 1 && zones.len() > 1 && all().filter(|old| old.kind == "Zone").count() < 2 {
        out.note(
            GENERAL,
            ConversionStatus::Unsafe,
            "This is the export of one zone, so it lacks the callers of the others: export from the global control plane.",
        );
    } else if !is_export && zones.len() < 2 && all().any(|old| old.kind.ends_with("Route") || old.kind == "Dataplane") {
        out.note(
            GENERAL,
            ConversionStatus::Changed,
            "One zone is assumed. With several zones, convert an export, so that routes and outbounds reach all of them.",
        );
    }
    zones
}
