//! Runs `ursactl` as a process against a mock control plane that uses real TLS and keeps resources in memory.
#![allow(clippy::unwrap_used, reason = "tests may")]
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use axum::http::StatusCode;
use serde_json::json;

mod bed;
mod envoy_pages;
mod kubectl;
mod migrate;
mod mock;
mod prompts;
mod prune;
mod rollouts;
mod spellings;
mod unchecked;
mod versions;
mod words;

use bed::CtlFixture;
use mock::types;

const TIMEOUTS: &str = "type: MeshTimeout\nname: a\nspec: {idle: 1s}\n---\ntype: MeshTimeout\nname: b\nspec: {idle: 1s}\n---\n\
                        type: MeshTimeout\nname: c\nspec: {idle: 1s}\n---\ntype: Mesh\nname: default\n";

#[test]
fn applied_resources_can_be_read_changed_and_deleted() {
    let bed = CtlFixture::new();
    let file = bed.file("all.yaml", TIMEOUTS);
    let planned = bed.run(&["apply", "-f", &file, "--dry-run"]);
    assert!(
        planned.code == 1 && planned.err.contains("has no dry runs") && planned.out.starts_with("Mesh default would be created\n"),
        "{}",
        planned.out
    );
    assert!(bed.seen("PUT").is_empty());

    let applied = bed.run(&["apply", "-f", &file]);
    assert_eq!(
        (applied.code, applied.out.as_str()),
        (
            0,
            "Mesh default created\nMeshTimeout default/a created\nMeshTimeout default/b created\nMeshTimeout default/c created\n"
        )
    );
    assert!(applied.err.contains("warning: mind this"), "{}", applied.err);
    let again = bed.run(&["apply", "-f", &file]);
    assert_eq!(again.out.matches("unchanged").count(), 4, "{}", again.out);

    let names = bed.run(&["get", "mt", "-o", "name"]);
    assert_eq!(names.out, "meshtimeout/a\nmeshtimeout/b\nmeshtimeout/c\n", "all pages are read");
    let yaml = bed.run(&["get", "meshtimeouts", "-o", "yaml"]);
    let copy = bed.file("copy.yaml", &yaml.out.replace("idle: 1s", "idle: 2s"));
    let changes = bed.run(&["diff", "-f", &copy]);
    assert!(
        changes.code == 1 && changes.out.contains("-   idle: 1s\n+   idle: 2s"),
        "{}{}",
        changes.out,
        changes.err
    );
    assert!(bed.run(&["apply", "-f", &copy]).out.contains("MeshTimeout default/b changed\n"));
    assert_eq!(bed.run(&["diff", "-f", &copy]).code, 0);

    assert_eq!(
        bed.run(&["delete", "meshtimeout/a", "mt/default/b"]).out,
        "MeshTimeout default/a deleted\nMeshTimeout default/b deleted\n"
    );
    for nameless in [&["delete", "meshtimeout"][..], &["delete", "meshtimeout", "--rollout", "rest"]] {
        let refused = bed.run(nameless);
        assert!(refused.code == 2 && refused.err.contains("name what to delete"), "{}", refused.err);
    }
    assert_eq!(bed.run(&["delete", "meshtimeout", "a"]).code, 3);
    assert_eq!(bed.run(&["delete", "meshtimeout", "a", "--ignore-not-found"]).code, 0);
}

#[test]
fn watch_shows_each_change_once_across_reconnects() {
    const FIRST: &str = r#"data: {"event":"item","resource":{"mesh":"default","name":"a"}}

data: {"event":"item","resource":{"mesh":"default","name":"long-name"}}

id: h/3
data: {"event":"mark","id":"h/3","revision":3,"total":2}

id: h/4
data: {"event":"put","id":"h/4","resource":{"mesh":"default","name":"b"}}

event: end
data: {"event":"end","reason":"it is stopping"}

"#;
    const SECOND: &str = r#"data: {"event":"item","resource":{"mesh":"default","name":"a"}}

data: {"event":"item","resource":{"mesh":"default","name":"b","spec":{}}}

data: {"event":"mark","total":2}

data: {"event":"delete","resource":{"mesh":"default","name":"a"}}

"#;
    let bed = CtlFixture::new();
    let watch = |args: &[&str]| {
        bed.api.lock().unwrap().streams = vec![FIRST, SECOND];
        let done = bed.run(&[&["get", "mt", "--watch"], args].concat());
        assert!(done.code == 6 && done.err.contains("no more"), "{} {}", done.code, done.err);
        done.out
    };
    let table = watch(&[]);
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    let wanted = [
        vec!["NAME", "TARGET", "ZONE", "AGE", "TO", "CHANGE"],
        vec!["a", "Mesh"],
        vec!["long-name", "Mesh"],
        vec!["b", "Mesh", "new"],
        vec!["long-name", "Mesh", "deleted"],
        vec!["b", "Mesh", "changed"],
        vec!["a", "Mesh", "deleted"],
    ];
    assert_eq!(rows, wanted, "{table}");
    let names = watch(&["-o", "name"]);
    assert_eq!(names.lines().last(), Some("meshtimeout/a deleted"), "{names}");
}

#[test]
fn several_resources_are_written_together_or_not_at_all() {
    let bed = CtlFixture::new();
    bed.api.lock().unwrap().has_changesets = true;
    let bad = bed.file("bad.yaml", &TIMEOUTS.replacen("idle", "bad", 2).replacen("1s", "true", 2));
    for args in [&["apply", "-f", &bad][..], &["apply", "-f", &bad, "--dry-run"]] {
        let refused = bed.run(args);
        assert!(
            refused.code == 1 && refused.err.contains("MeshTimeout/default/b: spec.bad"),
            "{}",
            refused.err
        );
    }
    let good = bed.file("all.yaml", TIMEOUTS);
    assert!(bed.run(&["apply", "-f", &good, "--dry-run"]).out.contains("would be created"));
    assert!(bed.api.lock().unwrap().resources.is_empty(), "nothing of it was written");
    let applied = bed.run(&["apply", "-f", &good]);
    assert_eq!((applied.code, applied.out.matches(" created").count()), (0, 4), "{}", applied.err);
    assert!(bed.seen("PUT").is_empty() && applied.err.contains("mind this"), "{}", applied.err);
}

#[test]
fn equivalent_spec_is_reported_as_unchanged() {
    let bed = CtlFixture::new();
    bed.api.lock().unwrap().has_changesets = true;
    let file = bed.file("all.yaml", &TIMEOUTS.replace("1s", "60s"));
    assert_eq!(bed.run(&["apply", "-f", &file]).out.matches(" created").count(), 4);
    let revision = bed.api.lock().unwrap().revision;
    let again = bed.run(&["apply", "-f", &file]);
    assert_eq!((again.code, again.out.matches(" unchanged\n").count()), (0, 4), "{}", again.out);
    assert_eq!(bed.api.lock().unwrap().revision, revision, "nothing was written");
    let planned = bed.run(&["apply", "-f", &file, "--dry-run"]);
    assert_eq!(planned.out.matches(" unchanged\n").count(), 4, "{}", planned.out);
    let diff = bed.run(&["diff", "-f", &file]);
    assert_eq!((diff.code, diff.out.as_str()), (0, ""), "{}", diff.err);
    let other = bed.file("other.yaml", &TIMEOUTS.replace("1s", "5s"));
    let diff = bed.run(&["diff", "-f", &other]);
    assert!(diff.code == 1 && diff.out.contains("-   idle: 1m0s\n+   idle: 5s"), "{}", diff.out);
}

#[test]
fn mesh_deletion_warns_that_it_deletes_its_resources() {
    let bed = CtlFixture::new();
    bed.api.lock().unwrap().has_changesets = true;
    let file = bed.file("all.yaml", TIMEOUTS);
    bed.run(&["apply", "-f", &file]);
    // Without a terminal there is no prompt, so that existing scripts keep working.
    let deleted = bed.run(&["delete", "mesh", "default"]);
    assert!(
        deleted.code == 0 && deleted.err.contains("deleting Mesh default also deletes 3 MeshTimeout"),
        "{}",
        deleted.err
    );
    bed.run(&["apply", "-f", &file]);
    let meant = bed.run(&["delete", "mesh", "default", "--yes"]);
    assert_eq!((meant.code, meant.err.as_str()), (0, ""));
}

/// Simulates `ursactl … | head -1`, where the reader closes the output early.
#[test]
fn command_finishes_when_stdout_is_closed() {
    let bed = CtlFixture::new();
    let file = bed.file("all.yaml", TIMEOUTS);
    let closed = |args: &[&str]| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let status = Command::new(env!("CARGO_BIN_EXE_ursactl"))
            .args(args)
            .env_clear()
            .env("HOME", bed.folder.path())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .stdout(writer)
            .status();
        status.unwrap().code().unwrap()
    };
    assert_eq!(closed(&["apply", "-f", &file]), 0);
    assert_eq!(bed.api.lock().unwrap().resources.len(), 4, "all were written");
    let plan = json!({"to": 1, "history": "h", "changes": [{"type": "Mesh", "name": "default", "operation": "delete"}]});
    bed.api.lock().unwrap().first = vec![(StatusCode::OK, plan), (StatusCode::OK, json!({"revision": 9}))];
    assert_eq!(closed(&["rollback", "1", "--yes"]), 0);
    let rollbacks = bed.seen("POST").iter().filter(|(path, _)| path == "/_rollback").count();
    assert_eq!(rollbacks, 2, "the plan was made and carried out");
    assert_eq!(closed(&["delete", "-f", &file]), 0);
    assert!(bed.api.lock().unwrap().resources.is_empty());
}

#[test]
fn gui_does_not_wait_for_a_node_that_hangs() {
    let bed = CtlFixture::new();
    // This listener accepts connections and never responds, like a stopped process.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = format!("{},{}", hanging.local_addr().unwrap(), bed.address);
    bed.api.lock().unwrap().first = vec![(StatusCode::OK, json!({"product": "Kuma", "gui": "/gui"}))];
    let mut gui = Command::new(env!("CARGO_BIN_EXE_ursactl"))
        .args([
            "gui",
            "--address",
            &addresses,
            "--ca-file",
            &bed.path("ca.crt"),
            "--token-file",
            &bed.path("token"),
        ])
        .env_clear()
        .env("HOME", bed.folder.path())
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(gui.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let (address, key) = line.trim().split_once("/gui/#key=").unwrap();
    let address = address.trim_start_matches("http://");
    let ask = |path: &str| {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {key}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    let answers: Vec<String> = ["/who-am-i", "/_resources"].map(ask).to_vec();
    gui.kill().unwrap();
    gui.wait().unwrap();
    assert!(answers.iter().all(|answer| answer.starts_with("HTTP/1.1 200")), "{answers:?}");
}

#[test]
fn global_flags_may_come_first_and_override_the_environment() {
    let bed = CtlFixture::new();
    let ca = bed.path("ca.crt");
    let before = bed.run_with(
        &["--address", &bed.address, "--ca-file", &ca, "--mesh", "shop", "get", "timeouts"],
        &[("URSACTL_ADDRESS", "127.0.0.1:1"), ("URSACTL_MESH", "other")],
    );
    assert_eq!(before.code, 0, "{}", before.err);
    assert!(
        bed.seen("GET")
            .iter()
            .any(|(path, _)| path.starts_with("/meshes/shop/meshtimeouts"))
    );
}

#[test]
fn commands_of_other_tools_get_a_hint() {
    let bed = CtlFixture::new();
    let logs = bed.run(&["logs", "web-1"]);
    assert!(logs.code == 2 && logs.err.contains("ursactl events proxy NAME"), "{}", logs.err);
    let help = bed.run(&["help", "token", "user"]);
    assert!(help.code == 0 && help.out.contains("Usage: ursactl token user"), "{}", help.out);
    assert_eq!(bed.run(&["help", "nothing"]).code, 2);
}

#[test]
fn types_and_names_are_completed() {
    let bed = CtlFixture::new();
    bed.run(&["apply", "-f", &bed.file("all.yaml", TIMEOUTS)]);
    let complete = |words: &[&str]| bed.run(&[&["_complete", "--"], words].concat()).out;
    assert_eq!(complete(&["get", "mesht"]), "meshtimeouts\n");
    assert_eq!(complete(&["get", "mt", ""]), "a\nb\nc\n");
    assert_eq!(complete(&["context", "use", "t"]), "test\n");
    let script = bed.file("complete.sh", &(bed.run(&["completion", "bash"]).out
        + "\nCOMP_WORDS=(ursactl get mt '') COMP_CWORD=3 COMP_LINE='ursactl get mt ' COMP_POINT=15\n_ursactl_with_names ursactl '' mt\necho \"${COMPREPLY[@]}\"\n"));
    let program = PathBuf::from(env!("CARGO_BIN_EXE_ursactl"));
    let path = format!("{}:/usr/bin:/bin", program.parent().unwrap().display());
    let done = Command::new("bash")
        .arg(script)
        .env_clear()
        .env("HOME", bed.folder.path())
        .env("PATH", path)
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8(done.stdout).unwrap(),
        "a b c\n",
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );
}

#[test]
fn each_failure_has_its_exit_code_and_says_what_to_do() {
    let bed = CtlFixture::new();
    let bad = bed.file("bad.yaml", "type: MeshTimeout\nname: x\nspec: {bad: true}\n");
    let cut = bed.file("cut.yaml", "type: MeshTimeout\nname: [\n");
    let ca = bed.path("ca.crt");
    for (args, code, says) in [
        (&["get", "mt", "x"][..], 3, "MeshTimeout default/x"),
        (&["get", "meshtimout"], 2, "did you mean meshtimeouts?"),
        (&["get", "--nonsense"], 2, "unexpected argument"),
        (&["apply", "-f", &bad], 1, "spec.bad: must not be \\u{1b}[31mtrue"),
        (&["apply", "-f", &cut], 2, "cut.yaml: "),
        (&["apply", "-f", "/nowhere"], 2, "cannot read /nowhere"),
        (&["get", "mt", "--context", "other"], 2, "there are: test"),
        (
            &["get", "mt", "--address", "127.0.0.1:1", "--ca-file", &ca],
            5,
            "cannot connect to 127.0.0.1:1",
        ),
        (&["get", "mt", "--address", &bed.address], 2, "--ca-file"),
        (
            &["delete", "mt", "x", "--address", &bed.address, "--ca-file", &ca],
            6,
            "not logged in",
        ),
        (&["rollback", "7"], 3, ""),
    ] {
        let done = bed.run(args);
        assert!(done.code == code && done.err.contains(says), "{args:?}: {} {}", done.code, done.err);
        assert!(done.out.is_empty() && !done.err.contains('\u{1b}'), "{args:?}: {}", done.out);
    }
}

#[test]
fn write_whose_outcome_is_unknown_is_sent_again_with_the_same_id() {
    let bed = CtlFixture::new();
    let file = bed.file("mesh.yaml", "type: Mesh\nname: default\n");
    // The first two responses are for the request that lists the types and the request that reads the stored resource.
    let first = [
        (StatusCode::OK, types()),
        (StatusCode::NOT_FOUND, json!({"title": "none"})),
        (StatusCode::GATEWAY_TIMEOUT, json!({"title": "?"})),
    ];
    bed.api.lock().unwrap().first.extend(first);
    let done = bed.run(&["apply", "-f", &file]);
    assert_eq!(done.code, 0, "{}", done.err);
    let writes = bed.seen("PUT");
    assert!(writes.len() == 2 && writes[0] == writes[1] && writes[0].1.len() == 32, "{writes:?}");
}

#[test]
fn no_leader_error_comes_from_the_reachable_node() {
    let bed = CtlFixture::new();
    let refusal = (
        StatusCode::SERVICE_UNAVAILABLE,
        json!({"title": "Service unavailable", "detail": "no leader is known"}),
    );
    bed.api.lock().unwrap().first.extend(vec![refusal; 9]);
    let addresses = format!("{},127.0.0.1:1", bed.address);
    let done = bed.run(&["get", "mt", "--address", &addresses, "--ca-file", &bed.path("ca.crt")]);
    assert!(
        done.code == 5 && done.err.contains("no leader is known"),
        "{} {}",
        done.code,
        done.err
    );
}

/// Checks that the client accepts a certificate that was issued for another of its addresses. This is needed because a zone's standby node
/// forwards connections to the active node.
#[test]
fn client_accepts_a_certificate_for_another_of_its_addresses() {
    let bed = CtlFixture::new();
    let by_name = bed.address.replace("127.0.0.1", "localhost");
    let get = |addresses: &str| bed.run(&["types", "--address", addresses, "--ca-file", &bed.path("ca.crt")]);
    let alone = get(&by_name);
    assert!(alone.code != 0 && alone.err.contains("certificate"), "{}", alone.err);
    let both = get(&format!("{by_name},{}", bed.address));
    assert!(both.code == 0 && both.out.contains("MeshTimeout"), "{}", both.err);
}

#[test]
fn apply_wait_ends_when_zones_sync_or_on_timeout() {
    let bed = CtlFixture::new();
    let file = bed.file("mesh.yaml", "type: Mesh\nname: default\n");
    let done = bed.run(&["apply", "-f", &file, "--wait"]);
    assert!(done.code == 0 && done.err.contains("Revision 1 is in east."), "{}", done.err);
    let file = bed.file("other.yaml", "type: Mesh\nname: other\n");
    let late = bed.run(&["apply", "-f", &file, "--wait", "zones", "--timeout", "0s"]);
    assert!(late.code == 4 && late.err.contains("not in east yet"), "{} {}", late.code, late.err);
}

#[test]
fn edit_applies_the_editors_changes_or_shows_the_rejection() {
    let bed = CtlFixture::new();
    bed.run(&["apply", "-f", &bed.file("all.yaml", TIMEOUTS)]);
    let edited = bed.run_with(&["edit", "mt", "a"], &[("EDITOR", "sed -i s/1s/3s/")]);
    assert!(
        edited.code == 0 && edited.out.contains("+   idle: 3s"),
        "{}{}",
        edited.out,
        edited.err
    );
    let same = bed.run_with(&["edit", "mt", "a"], &[("EDITOR", "true")]);
    assert!(same.code == 0 && same.err.contains("Nothing was changed"), "{}", same.err);
    assert_eq!(bed.run_with(&["edit", "mt", "a"], &[("EDITOR", "false")]).code, 1);
    // If the user stops editing after the control plane has rejected the edit, the error must show the reason for the rejection.
    let refused = bed.run_with(&["edit", "mt", "a"], &[("EDITOR", "sed -i 's/idle: .*/bad: true/'")]);
    assert!(
        refused.code == 1 && refused.err.contains("spec.bad"),
        "{} {}",
        refused.code,
        refused.err
    );
}

#[test]
fn edit_reports_a_removed_label_that_the_control_plane_keeps() {
    let bed = CtlFixture::new();
    let mesh = json!({"type": "Mesh", "name": "default", "labels": {"team": "a", "ursa.io/load-balancer": "adaptive"}});
    bed.api.lock().unwrap().first = [types(), mesh.clone(), json!({}), mesh.clone()]
        .map(|body| (StatusCode::OK, body))
        .into();
    let edited = bed.run_with(&["edit", "mesh", "default", "--json"], &[("EDITOR", "sed -i /load-balancer/d")]);
    assert_eq!((edited.code, serde_json::from_str(&edited.out).ok()), (0, Some(mesh)));
    for text in ["Mesh default unchanged", "keeps the label ursa.io/load-balancer"] {
        assert!(edited.err.contains(text), "{}", edited.err);
    }
}

#[test]
fn edit_does_not_undo_what_somebody_else_changed() {
    let bed = CtlFixture::new();
    let mesh = |label: &str| json!({"type": "Mesh", "name": "default", "labels": {"team": label}});
    let first = [
        (StatusCode::OK, types()),
        (StatusCode::OK, mesh("a")),
        (StatusCode::PRECONDITION_FAILED, json!({"title": "Precondition failed"})),
        (StatusCode::OK, mesh("b")),
    ];
    bed.api.lock().unwrap().first.extend(first);
    let edited = bed.run_with(&["edit", "mesh", "default"], &[("EDITOR", "sed -i 's/team: a/team: c/'")]);
    assert!(
        edited.code == 1 && edited.err.contains("by somebody else"),
        "{} {}",
        edited.code,
        edited.err
    );
}

#[test]
fn context_commands_and_leading_flags_select_the_target() {
    let bed = CtlFixture::new();
    assert_eq!(bed.run(&["context", "current"]).out, "test\n");
    assert!(bed.run(&["config", "control-planes", "list"]).out.contains("test"));
    assert_eq!(bed.run(&["--context", "nobody", "get", "meshes"]).code, 2);
    bed.run(&["--mesh", "shop", "get", "mt"]);
    assert!(
        bed.seen("GET")
            .iter()
            .any(|(path, _)| path.starts_with("/meshes/shop/meshtimeouts"))
    );
    assert_eq!(bed.run(&["context", "remove", "test"]).code, 0);
    let nobody = bed.run(&["get", "meshes"]);
    assert!(nobody.code == 2 && nobody.err.contains("ursactl login"), "{}", nobody.err);
}

#[test]
fn completion_scripts_exist_for_bash_zsh_and_fish() {
    let bed = CtlFixture::new();
    for shell in ["bash", "zsh", "fish"] {
        assert!(bed.run(&["completion", shell]).out.contains("describe"), "{shell}");
    }
}
