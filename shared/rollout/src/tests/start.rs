//! Tests which requests start a rollout.

use serde_json::json;
use ursa_model::Kind;
use ursa_state::WriteOp;

use super::mesh::{Mesh, USUAL, put, request, timeout};
use crate::{
    RolloutStep,
    start::{Error, KEPT, MAX_ACTIVE, NewRollout},
    waves::{describe, parse},
};

#[test]
fn wave_specs_parse_and_invalid_ones_are_explained() {
    let view = Mesh::new(1, USUAL).catalog().durable;
    let read = |text| match parse(text, &view) {
        Ok(waves) => waves.iter().map(describe).collect::<Vec<_>>().join("; "),
        Err(why) => why.to_string(),
    };
    for (text, wanted) in [
        ("east; west,north; rest", "east; north, west; rest"),
        (" East 10 % ;;\r\n east,  WEST ; ", "east 10%; east, west; rest"),
        ("tier=4 5%; Rest 50%", "east, west 5%; rest 50%; rest"),
        ("rest", "rest"),
        ("east 10%, east, rest", "separate waves by semicolons"),
        ("east 10%, west", "separate waves by semicolons"),
        ("east -> west -> rest", "separate waves by semicolons"),
        ("eest, rest", "separate waves by semicolons"),
        ("rest except west 5%", "separate waves by semicolons"),
        ("tier=4,region=eu", "has different labels"),
        ("tier=4,tier=5", "east, north, west; rest"),
        (" ; ", "name at least one wave"),
        ("10%", "wave \"10%\" has no zone"),
        ("east 0%", "from 1% to 100%"),
        ("east 2.5%", "from 1% to 100%"),
        ("nort", "there is no zone \"nort\", did you mean \"north\"?"),
        ("tier=9", "no zone has the label \"tier=9\""),
        ("east; east 50%", "wave \"east 50%\" adds nothing"),
        ("rest; east", "wave \"east\" adds nothing"),
    ] {
        assert!(read(text).contains(wanted), "{text}: {}", read(text));
    }
    let many: String = (1..=32).map(|percent| format!("east {percent}%;")).collect();
    assert_eq!(read(&many), "there are more than 32 waves");
}

fn refusal(mesh: &mut Mesh, request: &NewRollout, writes: &[WriteOp]) -> String {
    match mesh.start(request, writes).unwrap_err() {
        Error::Invalid(found) => format!("{:?}", found.0),
        Error::Conflict(why) => why,
    }
}

fn named(name: &str) -> NewRollout {
    let name = name.to_owned();
    NewRollout { name, ..request("east") }
}

#[test]
fn rejected_rollout_start_suggests_a_remedy() {
    let mut mesh = Mesh::new(1, USUAL);
    mesh.apply(vec![timeout("same", 1)]);
    let external = put(Kind::MeshExternalService, "db", json!({}));
    let many: Vec<WriteOp> = (0..201).map(|n| timeout(&format!("t{n}"), 1)).collect();
    let hasty = NewRollout {
        bake: Default::default(),
        ..request("east")
    };
    for (request, writes, wanted) in [
        (request("east"), vec![timeout("same", 1)], "nothing to roll out"),
        (request("east"), vec![put(Kind::Secret, "key", json!({}))], "cannot change a Secret"),
        (request("east 10%"), vec![external], "only policies can go to a share"),
        (request("east"), many, "at most 200"),
        (hasty, vec![timeout("t", 1)], "from 5s to 12h"),
        (named("No Name"), vec![timeout("t", 1)], "name"),
    ] {
        let refusal = refusal(&mut mesh, &request, &writes);
        assert!(refusal.contains(wanted), "{refusal}");
    }
    for name in (0..MAX_ACTIVE).map(|n| format!("t{n}")) {
        mesh.start(&named(""), &[timeout(&name, 1)]).unwrap();
    }
    assert!(refusal(&mut mesh, &named("x"), &[timeout("t3", 2)]).contains("`ursactl rollout abort t3 --mesh default`"));
    assert!(refusal(&mut mesh, &named("t3"), &[timeout("x", 2)]).contains("choose another name"));
    assert!(refusal(&mut mesh, &named("x"), &[timeout("x", 2)]).contains("8 rollouts run already"));
}

#[test]
fn oldest_finished_rollouts_are_pruned() {
    let mut mesh = Mesh::new(1, USUAL);
    for n in (0..2 * KEPT).chain([2 * KEPT - 1]) {
        mesh.start(&named(&format!("r{n}")), &[timeout("t", 1)]).unwrap();
        mesh.take(&RolloutStep::Abort(String::new()));
    }
    assert_eq!(mesh.catalog().list(Kind::Rollout).len(), KEPT);
    assert!(mesh.get(Kind::Rollout, "r0").is_none());
}
