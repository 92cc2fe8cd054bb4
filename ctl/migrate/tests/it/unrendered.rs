//! Input that another tool turns into resources. `ctl/tests/api/migrate.rs` tests the Kustomizations of folders.
use ursa_migrate::{ConversionStatus, MigrationOptions};

use crate::outcome::{MESH, MigrationOutcome, object};

fn beside_a_mesh(path: &str, text: &str) -> MigrationOutcome {
    MigrationOutcome::of_files(&[("mesh.yaml", MESH), (path, text)], &MigrationOptions::default())
}

fn foreign(version: &str, kind: &str, spec: &str) -> String {
    object(kind, "a", "kuma-system", spec).replace("kuma.io/v1alpha1", version)
}

fn permission(action: &str) -> String {
    let spec = format!("from: [{{targetRef: {{kind: Mesh}}, default: {{action: {action}}}}}]");
    object("MeshTrafficPermission", "p", "kuma-system", &spec)
}

#[test]
fn document_that_chooses_or_patches_files_is_unsafe() {
    for (path, text, advice) in [
        ("prod/kustomization.yaml", "resources: [a.yaml]".into(), "kubectl kustomize"),
        (
            "input.yaml",
            foreign("kustomize.config.k8s.io/v1alpha1", "Component", ""),
            "kubectl kustomize",
        ),
        (
            "sync.yaml",
            foreign("kustomize.toolkit.fluxcd.io/v1", "Kustomization", "path: ./prod"),
            "Flux",
        ),
        ("app.yaml", foreign("argoproj.io/v1alpha1", "ApplicationSet", ""), "Argo CD"),
        ("shop/Chart.yaml", "apiVersion: v2\nname: shop".into(), "helm template"),
        (
            "main.jsonnet",
            "std.parseYaml(importstr 'mesh.yaml') + { name: 'b' }".into(),
            "jsonnet",
        ),
    ] {
        beside_a_mesh(path, &text).reports(ConversionStatus::Unsafe, advice);
    }
}

#[test]
fn document_that_may_create_or_patch_a_protection_is_unsafe() {
    let patch = "postRenderers: [{kustomize: {patches: [{target: {kind: MeshTrafficPermission}}]}}]";
    for (path, text) in [
        ("release.yaml", foreign("helm.toolkit.fluxcd.io/v2", "HelmRelease", patch)),
        ("values.yaml", "extra: [{kind: MeshTrafficPermission}]".into()),
        ("values.yaml", "mtls: {enabledBackend: ca}".into()),
        ("main.tf", "manifest = {\n  kind = \"MeshTLS\"\n}".into()),
        ("ytt.yaml", format!("#@ if data.values.open:\n---\n{}\n#@ end", permission("Allow"))),
        (
            "ytt.yaml",
            "#@overlay/match by=overlay.subset({\"kind\": \"MeshTLS\"})\n---\nspec: {}".into(),
        ),
        ("p.yaml.j2", permission("Deny")),
        (
            "t.yaml",
            "{{ range list \"MeshTrafficPermission\" }}\nkind: {{ . }}\n{{ end }}".into(),
        ),
    ] {
        beside_a_mesh(path, &text).reports(ConversionStatus::Unsafe, "It may create or change a Mesh");
    }
}

#[test]
fn document_that_cannot_change_a_protection_is_safe() {
    let definition = "group: kuma.io, names: {kind: MeshTLS}";
    for (path, text) in [
        ("README.md", permission("Deny")),
        ("flowchart.yaml", "a: b # MeshTLS".into()),
        ("run.sh", "# Needs the MeshTrafficPermission\ncurl web.mesh".into()),
        (
            "crd.yaml",
            foreign("apiextensions.k8s.io/v1", "CustomResourceDefinition", definition),
        ),
        ("rollout.yaml", foreign("argoproj.io/v1alpha1", "Rollout", "")),
        (
            "redis.yaml",
            foreign("helm.toolkit.fluxcd.io/v2", "HelmRelease", "values: {replicas: 1}"),
        ),
    ] {
        assert!(beside_a_mesh(path, &text).0.report.is_safe(), "{path}");
    }
}

#[test]
fn versions_of_a_protection_are_unsafe_unless_an_export_decides() {
    let (open, closed) = (permission("Allow"), permission("Deny"));
    MigrationOutcome::of(&[MESH, &open, &closed]).reports(ConversionStatus::Unsafe, "which version is in force");
    MigrationOutcome::of(&[&MESH.replace("builtin", "builtin, mode: PERMISSIVE"), MESH])
        .reports(ConversionStatus::Unsafe, "which version is in force");
    let exported = closed.replace("name: p", "name: p, creationTimestamp: '2025-01-01T00:00:00Z'");
    MigrationOutcome::of(&[MESH, &open, &exported]).whole();
}

#[test]
fn terminal_names_a_template_that_is_not_read() {
    let report = beside_a_mesh("extra.yaml", "{{- toYaml .Values.extra }}").0.report;
    assert!(report.text(ConversionStatus::Changed).contains("copied   extra.yaml:1"), "{report}");
}
