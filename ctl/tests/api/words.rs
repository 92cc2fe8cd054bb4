//! Tests that each word of a command or a file is used, refused, or named in a warning.
use crate::{TIMEOUTS, bed::CtlFixture};

#[track_caller]
fn expect(bed: &CtlFixture, args: &[&str], code: i32, message: &str) {
    let done = bed.run(args);
    assert!(
        done.code == code && done.err.contains(message),
        "{args:?}: {} {}",
        done.code,
        done.err
    );
}

#[test]
fn waves_are_checked_before_they_are_sent_and_a_dry_run_lists_them() {
    let bed = CtlFixture::new();
    bed.api.lock().unwrap().has_changesets = true;
    let file = bed.file("all.yaml", TIMEOUTS);
    for command in ["apply", "delete"] {
        expect(&bed, &[command, "-f", &file, "--rollout", "east 10%, east, rest"], 1, "semicolons");
        expect(
            &bed,
            &[command, "-f", &file, "--dry-run", "--rollout", "eest"],
            1,
            "there is no zone",
        );
    }
    assert_eq!(bed.seen("POST"), []);
    let waves = "Wave 1: 10% of east\nWave 2: east\nWave 3: rest (north, west)\n";
    expect(
        &bed,
        &["apply", "-f", &file, "--dry-run", "--rollout", "env=test 10%; east"],
        0,
        waves,
    );
}

#[test]
fn folder_is_refused_if_its_kustomization_gives_other_resources() {
    let bed = CtlFixture::new();
    let folder = bed.path("mesh");
    std::fs::create_dir(&folder).unwrap();
    bed.file("mesh/all.yaml", TIMEOUTS);
    for (text, message) in [
        ("resources: []", "leaves out"),
        ("{namespace: team, resources: [all.yaml]}", "has `namespace`"),
    ] {
        bed.file("mesh/kustomization.yaml", text);
        for command in ["apply", "diff", "delete"] {
            expect(&bed, &[command, "-f", &folder], 2, message);
        }
    }
    bed.file("mesh/kustomization.yaml", "resources: [all.yaml]");
    let other = bed.file("other.yaml", "type: MeshTimeout\nname: other\n");
    expect(&bed, &["apply", "-f", &folder, "-f", &other], 0, "");
}

#[test]
fn kind_of_kuma_2_is_named_with_its_replacement() {
    let bed = CtlFixture::new();
    let file = bed.file("old.yaml", "type: Timeout\nname: a\n");
    for command in ["apply", "delete"] {
        expect(
            &bed,
            &[command, "-f", &file],
            2,
            "Kuma 2 that was replaced by MeshTimeout; `ursactl migrate`",
        );
    }
    expect(&bed, &["get", "ZoneIngress"], 2, "a Dataplane with a ZoneIngress listener");
    expect(&bed, &["get", "timeouts"], 0, "");
}

#[test]
fn names_selectors_and_variables_are_never_silently_ignored() {
    let bed = CtlFixture::new();
    let file = bed.file("a.yaml", "type: MeshTimeout\nname: {{ name }}\n");
    expect(&bed, &["apply", "-f", &file, "-v", "name=b,name=a"], 0, "the last one applies");
    expect(
        &bed,
        &["apply", "-f", &file, "-v", "name=a,mesh=shop"],
        0,
        "--var mesh has no effect",
    );
    expect(&bed, &["get", "meshtimeouts", "-l", "team!=a"], 2, "is not LABEL=VALUE");
    expect(&bed, &["get", "meshtimeout", "a", "-l", "team=a"], 2, "filters a list");
    expect(&bed, &["get", "meshtimeout", "a", "-A"], 0, "only mesh default is read");
    expect(&bed, &["delete", "zone/shop/east"], 2, "belongs to none");
}
