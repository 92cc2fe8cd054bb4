//! Tests logins that prompt, with a script in place of kubectl and its credential plugin.
use std::os::unix::fs::PermissionsExt;

use ursa_ctl_client::contexts::ContextStore;
use ursa_ctl_client::forward::PortForwardTarget;

use crate::bed::CtlFixture;

/// Behaves as client-go does: each run starts the plugin, which prompts until it has cached a code.
const KUBECTL: &str = r#"#!/bin/sh
case "$*" in
  *get-contexts*) echo east; exit ;;
  *"config view"*) printf %s "$MODE"; exit ;;
esac
[ "$MODE" != Always ] || [ -t 0 ] || { echo 'standard input is not a terminal' >&2; exit 1; }
if [ "$MODE" ] && [ ! -e "$HOME/code" ]; then
  printf 'Enter the code: ' >&2
  [ ! -t 0 ] || read -r code
  echo "$code" >"$HOME/code"
fi
case "$*" in
  *version*) [ "$MODE" ] && [ ! "$REFUSED" ] || { echo 'the code is wrong' >&2; exit 1; } ;;
  *port-forward*) echo "Forwarding from $ADDRESS -> 5682"; exec sleep 600 ;;
  *) echo '{"items": []}' ;;
esac
"#;

/// Returns a mock control plane whose context connects through kubectl, and the PATH that has this kubectl.
fn behind_kubectl() -> (CtlFixture, String) {
    let bed = CtlFixture::new();
    std::fs::set_permissions(bed.file("kubectl", KUBECTL), PermissionsExt::from_mode(0o755)).unwrap();
    let mut saved = ContextStore::read(Some(&bed.folder.path().join(".config/ursa/config.yaml"))).unwrap();
    let mut context = saved.named("test").unwrap().clone();
    context.forward = Some(PortForwardTarget {
        context: "east".to_owned(),
        namespace: "ursa-system".to_owned(),
        object: "service/ursa-global".to_owned(),
        port: 5682,
    });
    saved.put(context).unwrap();
    let path = format!("{}:/usr/bin:/bin", bed.path(""));
    (bed, path)
}

#[test]
fn login_without_a_terminal_shows_its_prompt_or_fails() {
    for (command, code) in [(["login", "east"], 3), (["get", "mt"], 0)] {
        let (bed, path) = behind_kubectl();
        let run = |mode, refused| {
            bed.run_with(
                &command,
                &[("PATH", &path), ("ADDRESS", &bed.address), ("MODE", mode), ("REFUSED", refused)],
            )
        };
        // A context without a plugin gets no extra request.
        assert_eq!(run("", "").code, code);
        let done = run("IfAvailable", "");
        assert!(done.code == code && done.err.contains("Enter the code: "), "{}", done.err);
        for (done, reason) in [
            (run("Always", ""), "there is no terminal"),
            (run("Never", "yes"), "the code is wrong"),
        ] {
            assert!(done.code != code && done.err.contains(reason), "{}", done.err);
        }
    }
}

/// The program `script` of util-linux provides the terminal.
#[cfg(target_os = "linux")]
#[test]
fn interactive_login_gets_the_terminal_in_every_call() {
    use std::io::Write;
    use std::process::{Command, Stdio};

    for (command, code) in [("login east", 3), ("get mt </dev/null", 0)] {
        let (bed, path) = behind_kubectl();
        let mut terminal = Command::new("script")
            .args(["-qec", &format!("'{}' {command}", env!("CARGO_BIN_EXE_ursactl")), "/dev/null"])
            .env_clear()
            .envs([("HOME", bed.path("")), ("PATH", path), ("ADDRESS", bed.address.clone())])
            .env("MODE", "Always")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut keyboard = terminal.stdin.take().unwrap();
        keyboard.write_all(b"1234\n").unwrap();
        let ended = terminal.wait_with_output().unwrap();
        let screen = String::from_utf8_lossy(&ended.stdout);
        assert!(ended.status.code() == Some(code) && screen.contains("Enter the code: "), "{screen}");
        assert_eq!(std::fs::read_to_string(bed.path("code")).unwrap(), "1234\n");
    }
}
