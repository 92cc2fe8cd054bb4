//! Hints for users who type a command, a flag or a type of kubectl, kumactl or istioctl that has another name in ursactl.
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of other tools, each with a hint about its equivalent.
const HINTS: [(&[&str], &str); 15] = [
    (
        &["logs", "log"],
        "the log of a proxy is where it runs: `journalctl`, or `kubectl logs POD -c kuma-sidecar`. `ursactl events proxy NAME` says what the \
         control plane knows, `ursactl describe proxy NAME --log-level debug` makes Envoy log more",
    ),
    (
        &["metrics", "stats"],
        "`ursactl describe proxy NAME --type stats` shows the statistics of a proxy",
    ),
    (
        &["wait"],
        "`--wait` of apply, edit, delete and rollback waits until all zones have a change",
    ),
    (
        &["api-versions"],
        "`ursactl types` lists the types, and `ursactl explain TYPE` describes their fields",
    ),
    (&["create", "replace"], "`ursactl apply -f FILE` creates or updates a resource"),
    (
        &["patch", "set", "label", "annotate", "scale"],
        "`ursactl edit TYPE NAME` changes a resource",
    ),
    (
        &["undo"],
        "`ursactl history` shows what was changed, and `ursactl rollback REVISION` rolls it back. `ursactl rollout abort` rolls back a \
         running rollout",
    ),
    (
        &["proxy-config", "pc"],
        "`ursactl describe proxy NAME --type config-dump`, `clusters` or `certs` shows what its Envoy has",
    ),
    (
        &["authz", "x", "experimental"],
        "`ursactl why CALLER SERVICE` says whether a call is allowed",
    ),
    (
        &["exec", "port-forward", "proxy"],
        "ursactl talks only to control planes; `ursactl why CALLER SERVICE` says whether a call works",
    ),
    (&["status", "health"], "`ursactl check` says whether anything is wrong"),
    (
        &["drain", "cordon", "uncordon"],
        "`ursactl zone drain ZONE` moves the calls out of a zone, and `ursactl zone undrain ZONE` moves them back",
    ),
    (
        &["canary", "split"],
        "a MeshHTTPRoute with weights splits the calls: `ursactl explain meshhttproute`, and \"Release a canary\" in the manual",
    ),
    (&["cluster-info"], "`ursactl cluster status` shows the nodes of the control plane"),
    (&["export"], "`ursactl get TYPE -o yaml` writes what `apply` takes"),
];

/// Flags of kubectl, each with a hint for the commands that lack it.
const FLAG_HINTS: [(&[&str], &str); 2] = [
    (
        &["-n", "--namespace"],
        "this command takes no namespace. Change the resources of a namespace with kubectl; `ursactl get TYPE -n NAMESPACE` lists them",
    ),
    (
        &["-o", "--output", "--json"],
        "this command has one output format. `ursactl get TYPE -o yaml` prints resources",
    ),
];

/// Words that users give to `get` although they are no types, each with the command to use.
const TYPE_HINTS: [(&[&str], &str); 6] = [
    (&["route", "routes"], "`ursactl get meshhttproutes,meshtcproutes` lists the routes"),
    (&["pod", "pods", "po"], "`ursactl get proxies` lists the Pods that have a sidecar"),
    (&["node", "nodes"], "`ursactl cluster status` shows the nodes of the control plane"),
    (&["token", "tokens"], "`ursactl token list` shows the tokens"),
    (&["context", "contexts"], "`ursactl context list` shows the contexts"),
    (&["policy", "policies"], "`ursactl get policies` shows the type of each policy"),
];

fn find(hints: &[(&[&str], &'static str)], word: &str) -> Option<&'static str> {
    hints.iter().find(|(words, _)| words.contains(&word)).map(|(_, hint)| *hint)
}

/// Returns the hint for an unknown subcommand or flag that another tool has.
pub(crate) fn of(error: &clap::Error) -> Option<&'static str> {
    let (hints, context) = match error.kind() {
        ErrorKind::InvalidSubcommand => (&HINTS[..], ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => (&FLAG_HINTS[..], ContextKind::InvalidArg),
        _ => return None,
    };
    match error.get(context)? {
        ContextValue::String(word) => find(hints, word),
        _ => None,
    }
}

/// Returns the hint for a word that is no resource type.
pub(crate) fn of_type(word: &str) -> Option<&'static str> {
    find(&TYPE_HINTS, word)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Cli;

    #[test]
    fn hints_shadow_no_real_command() {
        for word in HINTS.iter().flat_map(|(words, _)| *words) {
            let error = Cli::try_parse_from(["ursactl", word]).err().unwrap();
            assert!(of(&error).is_some(), "{word}: {error}");
        }
        let unknown = Cli::try_parse_from(["ursactl", "gett"]).err().unwrap();
        assert_eq!(of(&unknown), None);
    }

    #[test]
    fn hints_explain_a_missing_flag_of_kubectl() {
        for (flag, text) in [("-n", "no namespace"), ("--output=json", "one output format")] {
            let error = Cli::try_parse_from(["ursactl", "login", "east", flag]).err().unwrap();
            assert!(of(&error).is_some_and(|hint| hint.contains(text)), "{error}");
        }
    }
}
