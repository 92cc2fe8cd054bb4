//! Hints for users who type a command of kubectl, kumactl or istioctl that has another name in ursactl.
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of other tools, each with a hint about its equivalent.
const HINTS: [(&[&str], &str); 12] = [
    (
        &["logs", "log"],
        "the log of a proxy is where it runs: `journalctl`, or `kubectl logs POD -c kuma-sidecar`. `ursactl events proxy NAME` says what the \
         control plane knows, `ursactl inspect proxy NAME --log-level debug` makes Envoy log more",
    ),
    (
        &["metrics", "stats"],
        "`ursactl inspect proxy NAME --type stats` shows the statistics of a proxy",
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
        "`ursactl history` shows what was changed, and `ursactl rollback REVISION` rolls it back",
    ),
    (
        &["proxy-config", "pc"],
        "`ursactl inspect proxy NAME --type config-dump`, `clusters` or `certs` shows what its Envoy has",
    ),
    (
        &["authz", "x", "experimental"],
        "`ursactl why CALLER SERVICE` says whether a call is allowed",
    ),
    (
        &["exec", "port-forward", "proxy"],
        "ursactl talks only to control planes; `ursactl why CALLER SERVICE` says whether a call works",
    ),
    (&["cluster-info"], "`ursactl cluster status` shows the nodes of the control plane"),
    (&["export"], "`ursactl get TYPE -o yaml` writes what `apply` takes"),
];

/// Returns the hint for an unknown subcommand that another tool has.
pub(crate) fn of(error: &clap::Error) -> Option<&'static str> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return None;
    };
    let known = HINTS.iter().find(|(words, _)| words.contains(&word.as_str()));
    known.map(|(_, hint)| *hint)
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
}
