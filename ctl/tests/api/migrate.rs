//! Tests the files and the exit codes of `ursactl migrate`. The conversions have their tests in `ctl/migrate`.
use std::{fs, os::unix::fs::PermissionsExt};

use crate::bed::CtlFixture;

const MESH: &str = "type: Mesh\nname: default\nmtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";

#[test]
fn migrate_writes_private_files_and_never_over_others() {
    let bed = CtlFixture::new();
    fs::create_dir_all(bed.path("git/mesh")).unwrap();
    let (file, git, to) = (bed.file("git/mesh/all.yaml", MESH), bed.path("git"), bed.path("new"));
    let done = bed.run(&["migrate", "-f", &git, "--to", &to]);
    assert!(
        done.code == 0 && done.out.contains("MeshIdentity kuma-2"),
        "{}{}",
        done.out,
        done.err
    );
    assert_eq!(
        fs::metadata(bed.path("new/resources/mesh/all.yaml")).unwrap().permissions().mode() & 0o077,
        0
    );
    for taken in [&to, &git, &file] {
        assert_eq!(bed.run(&["migrate", "-f", &git, "--to", taken]).code, 2);
    }
    assert_eq!(fs::read_to_string(&file).unwrap(), MESH);
    assert_eq!(
        bed.run(&["migrate", "-f", &bed.file("failed.yaml", ""), "--to", &bed.path("none")])
            .code,
        2
    );
}

#[test]
fn migrate_fails_and_leaves_nothing_to_apply_if_a_protection_is_lost() {
    let bed = CtlFixture::new();
    let file = bed.file(
        "export",
        &[MESH, "constraints: {dataplaneProxy: {requirements: [{tags: {team: a}}]}}"].concat(),
    );
    let done = bed.run(&["migrate", "-f", &file, "--to", &bed.path("new"), "-o", "json"]);
    assert!(
        done.code == 1 && done.out.contains(r#""verdict": "unsafe""#),
        "{}{}",
        done.out,
        done.err
    );
    assert!(fs::exists(bed.path("new/unsafe/resources/export.yaml")).unwrap() && !fs::exists(bed.path("new/resources")).unwrap());
}

#[test]
fn migrate_reads_hidden_folders_and_hides_no_result() {
    let bed = CtlFixture::new();
    for (folder, text) in [(".mesh", MESH), (".git", "type: Mesh\nname: other")] {
        fs::create_dir_all(bed.path(&format!("git/{folder}"))).unwrap();
        bed.file(&format!("git/{folder}/a.yaml"), text);
    }
    let done = bed.run(&["migrate", "-f", &bed.path("git"), "--to", &bed.path("new")]);
    assert!(done.code == 0 && !done.out.contains("Mesh other"), "{}{}", done.out, done.err);
    assert!(fs::exists(bed.path("new/resources/_.mesh/a.yaml")).unwrap());
}

#[test]
fn migrate_refuses_files_that_a_kustomization_leaves_out_or_changes() {
    let (all, patched) = (
        "resources: [mesh.yaml, db.yaml]",
        "resources: [base]\npatches: [{path: patch.yaml}]",
    );
    for (file, text, input, refusal) in [
        ("base/kustomization.yaml", all, "base/", ""),
        ("kustomization.yaml", "resources: [base]", "", ""),
        ("base/kustomization.yaml", all, "", "may not be in force"),
        ("base/kustomization.yaml", "resources: [mesh.yaml]", "", "leaves out"),
        (
            "base/Kustomization",
            "namespace: shop\nresources: [mesh.yaml]",
            "base/mesh.yaml",
            "has `namespace`",
        ),
        (
            "base/kustomization.yaml",
            "patches: [{}]\nresources: [all-db.yaml]",
            "base/db.yaml",
            "",
        ),
        ("base/kustomization.yaml", all, "base/kustomization.yaml", "may leave out"),
        (
            "prod/kustomization.yaml",
            "resources: [../base/mesh.yaml]",
            "",
            "may not be in force",
        ),
        (
            "prod/kustomization.yaml",
            "resources: [../base]\ncomponents: [c]",
            "",
            "has `components`",
        ),
        ("kustomization.yaml", patched, "base", "has `patches`"),
        ("kustomization.yaml", "resources: [base/mesh.yaml]", "base", "leaves out"),
        ("kustomization.yaml", "resources: [base]", "base", ""),
        ("kustomization.yaml", "resources: [database]\nnamespace: shop", "base", ""),
    ] {
        let bed = CtlFixture::new();
        for path in ["git/base", &format!("git/{}", file.rsplit_once('/').unwrap_or_default().0)] {
            fs::create_dir_all(bed.path(path)).unwrap();
        }
        bed.file("git/base/mesh.yaml", MESH);
        bed.file("git/base/db.yaml", "type: Mesh\nname: db");
        bed.file(&format!("git/{file}"), text);
        let done = bed.run(&["migrate", "-f", &bed.path(&format!("git/{input}")), "--to", &bed.path("new")]);
        let (output, converts) = (done.out + &done.err, refusal.is_empty());
        assert!(
            output.contains(refusal) && output.contains("kubectl kustomize") != converts,
            "{text}: {output}"
        );
        assert_eq!(
            [done.code == 0, fs::exists(bed.path("new/resources")).unwrap()],
            [converts; 2],
            "{text}: {output}"
        );
    }
}
