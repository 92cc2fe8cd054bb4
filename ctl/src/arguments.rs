//! Parses the command line, including two forms of `-n` that clap cannot express: before the command, and with a number.
use std::ffi::OsString;

use clap::{ArgMatches, Command, FromArgMatches};

use crate::{Cli, help};

/// Parses `words`, the first of which is the program's name.
pub(crate) fn parse(words: Vec<OsString>) -> Result<Cli, clap::Error> {
    Cli::from_arg_matches_mut(&mut matches(words)?)
}

fn matches(mut words: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let root = help::command();
    let first = root.clone().try_get_matches_from(&words)?;
    // As in kubectl, the namespace may come before the command. Repeat it where the command reads it.
    if let Some(namespace) = text(&first, "early_namespace") {
        let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
        words.insert(end, format!("--namespace={namespace}").into());
        return root.try_get_matches_from(words);
    }
    // In the commands with `--limit`, scripts write `-n 5` for it. `--namespace 5` is still a namespace.
    let has = |name: &str, id: &str| {
        let mut flags = root.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
        flags.any(|flag| flag.get_id() == id)
    };
    let has_number = |own: &ArgMatches| text(own, "namespace").is_some_and(|value| value.parse::<u128>().is_ok());
    if let Some((name, _)) = first.subcommand().filter(|(name, own)| has(name, "limit") && has_number(own)) {
        return root.mut_subcommand(name, with_n_as_limit).try_get_matches_from(words);
    }
    Ok(first)
}

fn text<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a String> {
    matches.try_get_one(id).ok().flatten()
}

fn with_n_as_limit(command: Command) -> Command {
    command.mut_args(|flag| match flag.get_id().as_str() {
        "namespace" => flag.short(None),
        "limit" => flag.short('n'),
        _ => flag,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the namespace and the limit of a command line.
    fn values(line: &str) -> Result<[String; 2], clap::Error> {
        let all = matches(format!("ursactl {line}").split(' ').map(Into::into).collect())?;
        let (_, own) = all.subcommand().unwrap();
        let value = |id| Some(own.try_get_raw(id).ok()??.next()?.to_str()?.to_owned());
        Ok(["namespace", "limit"].map(|id| value(id).unwrap_or_default()))
    }

    #[test]
    fn flag_n_with_a_number_is_still_the_limit() {
        for line in [
            "traffic -n 5",
            "top web -n5",
            "tap web -n=5",
            "events -wn 5",
            "-m shop history -n 5",
        ] {
            assert_eq!(values(line).unwrap(), ["", "5"], "{line}");
        }
        for refused in ["traffic -n 0", "traffic -n 1001", "events -n 5 --limit 6"] {
            assert!(values(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn flag_n_is_the_namespace_before_and_after_the_command() {
        for (line, expected) in [
            ("traffic web -n shop --limit 5", ["shop", "5"]),
            ("traffic web --namespace 5", ["5", "20"]),
            ("get proxies -n 5", ["5", ""]),
            ("-n shop get proxies", ["shop", ""]),
            ("-n shop why -- web orders", ["shop", ""]),
        ] {
            assert_eq!(values(line).unwrap(), expected, "{line}");
        }
        for refused in ["-n shop check", "-n shop get proxies -n other", "get proxies -n a,b"] {
            assert!(values(refused).is_err(), "{refused}");
        }
    }
}
