//! The things that folders have besides plain resources.
use ursa_migrate::{ConversionStatus, MigrationOptions};

use crate::outcome::{MESH, MigrationOutcome, machine, object};

#[test]
fn non_kuma_documents_and_comments_are_preserved() {
    let foreign = "apiVersion: v1 # old\r\nkind: ConfigMap\r\nmetadata: {name:   a}\r\n";
    let text = format!(
        "\u{feff}---\r\n\r\n---\r\n{foreign}---\r\n# alone\r\n--- # marked\r\n{} # beside\r\n...\r\n",
        MESH.replace('\n', "\r\n")
    );
    let got = MigrationOutcome::of_files(
        &[("x/a.yml", &text), ("values.yaml", "replicas:  1"), ("LICENSE", "free")],
        &MigrationOptions::default(),
    )
    .whole();
    assert_eq!(
        (got.file("kubernetes/x/a.yml"), got.file("other/values.yaml")),
        (foreign, "replicas:  1")
    );
    assert!(
        got.file("resources/x/a.yml")
            .starts_with("# alone\n# marked\n# beside\ntype: Mesh\n")
    );
    got.reports(ConversionStatus::Same, "not copied: 1");
}

#[test]
fn unparsable_document_is_reported_and_unsafe_if_a_security_policy() {
    for (kind, verdict) in [
        ("MeshRetry", ConversionStatus::ByHand),
        ("MeshTrafficPermission", ConversionStatus::Unsafe),
    ] {
        MigrationOutcome::of(&[&object(kind, "'{{ .Values.name }}'", "shop", "\n  targetRef: {kind: Mesh}")])
            .reports(verdict, "helm template");
        MigrationOutcome::of(&[MESH, &object(kind, "a", "shop", "[")]).reports(verdict, "Cannot read");
    }
    MigrationOutcome::of_files(
        &[("setup.sh", &format!("kumactl apply -f - <<END\n{MESH}\nEND"))],
        &MigrationOptions::default(),
    )
    .reports(ConversionStatus::Unsafe, "not YAML");
    let page = Vec::from_iter((0..100).map(|n| format!("type: ServiceInsight\nname: s{n}")));
    MigrationOutcome::of(&["# Product: Kuma", &page.join("\n---\n")]).reports(ConversionStatus::Unsafe, "ursactl migrate export");
}

#[test]
fn dataplane_keeps_its_variables() {
    let got = MigrationOutcome::of(&[&machine("{{ name }}", "{{ name }}")
        .replace("8080", "{{ port }}")
        .replace("192.0.2.1", "${IP}")])
    .whole();
    for line in ["port: {{ port }}", "address: ${IP}", "kuma.io/workload: {{ name }}"] {
        assert!(got.file("templates/a.yaml").contains(line), "{line}");
    }
}

#[test]
fn duplicate_mesh_with_mtls_is_preferred() {
    let got = MigrationOutcome::of(&["type: Mesh\nname: default", MESH, MESH]).whole();
    got.has("resources MeshIdentity kuma-2", "/spec/spiffeID/trustDomain", "default");
    assert!(!got.file("alternatives/2/resources/a.yaml").contains("MeshIdentity"));
    got.reports(ConversionStatus::Same, "repeats a.yaml:4");
}

#[test]
fn missing_namespace_comes_from_the_option_or_is_reported() {
    let policy = object("MeshTLS", "a", "null", "rules: [{default: {mode: Permissive}}]");
    let options = MigrationOptions {
        namespace: Some("shop".into()),
        ..MigrationOptions::default()
    };
    let got = MigrationOutcome::of_files(&[("a.yaml", &policy)], &options);
    got.has("kubernetes MeshTLS a", "/metadata/namespace", "shop");
    MigrationOutcome::of(&[&policy]).reports(ConversionStatus::Changed, "`default` is assumed");
}

#[test]
fn output_paths_cannot_escape_the_folder() {
    let got = MigrationOutcome::of(&[&(machine("a", "web, kuma.io/zone: ..") + "\nmesh: ../..")]);
    assert!(got.0.files.iter().all(|file| file.path.split('/').all(|part| part != "..")));
}

#[test]
fn misspelt_security_kind_is_reported_as_unsafe() {
    MigrationOutcome::of(&[&MESH.replace("Mesh", "mesh")]).reports(ConversionStatus::Unsafe, "the kind `mesh`");
    MigrationOutcome::of(&[&object("MeshTrafficPermissions", "a", "shop", "")]).reports(ConversionStatus::Unsafe, "the kind");
}

#[test]
fn kubectl_list_resolves_a_legacy_mesh_hostname() {
    let list = "# web_shop_svc_81.mesh\napiVersion: v1\nkind: List
items: [{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop, resourceVersion: '7'}, spec: {selector: {app: w}, ports: [{port: 81}]}}]";
    MigrationOutcome::of(&[list]).has("other Service web", "/spec/ports/0/port", "81");
    MigrationOutcome::of(&[MESH, list])
        .whole()
        .has("zones MeshService web-shop-svc-81", "/spec/ports/0/port", "80");
}

#[test]
fn duplicate_document_shares_the_result_of_the_first() {
    let lost = "type: VirtualOutbound\nname: a";
    let entries = MigrationOutcome::of(&[MESH, MESH, lost, lost]).0.report.entries;
    assert!(entries[1].results.contains(&"Mesh default".to_owned()));
    assert_eq!(entries[3].verdict, ConversionStatus::ByHand);
}
