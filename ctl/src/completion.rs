//! `ursactl completion`: prints a shell completion script. The script contains the commands and flags. Types and names come from the control plane,
//! so the script calls `ursactl _complete` for them.
use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Arg, ArgAction, Args, CommandFactory};
use clap_complete::Shell;
use ursa_ctl_client::client::{BlockingClient, MAX_PAGE_SIZE};
use ursa_ctl_client::contexts::ContextStore;
use ursa_ctl_client::error::Result;

use crate::Cli;
use crate::access::{ConnectionArgs, MeshArgs};
use crate::kinds::{Kinds, part};
use crate::resource::display_name;
use crate::terminal::{line, print};

/// Timeout for fetching completions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Bash code that is appended to the generated script to complete types and names. If `ursactl _complete` prints nothing, the
/// generated completion is used.
const BASH: &str = r#"
_ursactl_with_names() {
    _ursactl "$@"
    local IFS=$'\n'
    local names=($("$1" _complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null))
    [[ ${#names[@]} -eq 0 ]] || COMPREPLY=("${names[@]}")
}
complete -F _ursactl_with_names -o bashdefault -o default ursactl
"#;
const ZSH: &str = r#"
_ursactl_with_names() {
    local -a names
    names=(${(f)"$("$words[1]" _complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)"})
    if (( $#names )); then compadd -a names; else _ursactl "$@"; fi
}
compdef _ursactl_with_names ursactl
"#;
const FISH: &str = r#"
complete -c ursactl -f -a '(ursactl _complete -- (commandline -opc)[2..-1] (commandline -ct) 2>/dev/null)'
"#;

#[derive(Args, Clone, Debug)]
pub struct CompletionArgs {
    /// The shell. For bash, run `source <(ursactl completion bash)`
    shell: Shell,
}

#[derive(Args, Clone, Debug)]
pub struct CompleteArgs {
    /// The command line so far. Its last word, which may be empty, is the one to complete
    #[arg(last = true)]
    words: Vec<String>,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

impl CompletionArgs {
    pub fn run(&self) -> Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "ursactl", &mut script);
        print(&String::from_utf8_lossy(&script))?;
        print(match self.shell {
            Shell::Bash => BASH,
            Shell::Zsh => ZSH,
            Shell::Fish => FISH,
            _ => "",
        })
    }
}

/// The kind of value to complete for the last word of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WordKind {
    /// `ursactl` adds no completions of its own, so the generated script completes the word.
    Nothing,
    Type,
    /// A type, or the path of one of its fields.
    Field,
    Name(String),
    Context,
    /// A name of a proxy or a workload.
    Caller,
}

impl CompleteArgs {
    pub fn run(&self) -> Result<()> {
        let (wanted, flags) = wanted(&self.words);
        let last = self.words.last().map_or("", String::as_str);
        if wanted == WordKind::Nothing {
            return Ok(());
        }
        let flag = |long: &str| flags.iter().find(|(name, _)| name == long).map(|(_, value)| value.clone());
        let mut place = MeshArgs {
            mesh: flag("mesh"),
            access: self.access.clone(),
        };
        let access = &mut place.access;
        access.context = flag("context").or(access.context.take());
        access.address = flag("address").or(access.address.take());
        access.ca_file = flag("ca-file").map(Into::into).or(access.ca_file.take());
        access.token_file = flag("token-file").map(Into::into).or(access.token_file.take());
        access.config = flag("config").map(Into::into).or(access.config.take());
        let found = match wanted {
            WordKind::Context => ContextStore::read(access.config.as_deref())?
                .all()
                .map(|context| context.name.clone())
                .collect(),
            WordKind::Field => crate::commands::explain::completions(last),
            wanted => {
                let (client, mesh) = place.open()?;
                suggestions(&mut client.without_retries(REQUEST_TIMEOUT), &mesh, &wanted, last)?
            }
        };
        let fitting = found.iter().filter(|word| word.starts_with(last));
        print(&fitting.map(|word| line(word) + "\n").collect::<String>())
    }
}

fn suggestions(client: &mut BlockingClient, mesh: &str, wanted: &WordKind, last: &str) -> Result<BTreeSet<String>> {
    let kinds = Kinds::read(client)?;
    let mut names = |word: &str, prefix: &str| -> Result<BTreeSet<String>> {
        let kind = kinds.find(word)?;
        let typed = last.strip_prefix(prefix).unwrap_or_default();
        let all = client.list(&format!("{}?name={}", kind.list(mesh), part(typed)), MAX_PAGE_SIZE)?;
        Ok(all.iter().map(|resource| format!("{prefix}{}", display_name(resource))).collect())
    };
    match wanted {
        // After a slash, complete the name in `TYPE/NAME`.
        WordKind::Type => match last.split_once('/') {
            Some((word, _)) => names(word, &format!("{word}/")),
            None => Ok(kinds.all().iter().map(|kind| kind.path.clone()).collect()),
        },
        WordKind::Name(word) => names(word, ""),
        WordKind::Caller => {
            let mut found = names("dataplanes", "")?;
            found.extend(names("workloads", "").unwrap_or_default());
            Ok(found)
        }
        WordKind::Nothing | WordKind::Field | WordKind::Context => Ok(BTreeSet::new()),
    }
}

/// Flags with their values, by their long names.
type Flags = Vec<(String, String)>;

/// Parses a partial command line: the kind of its last word, and the flags before it.
fn wanted(words: &[String]) -> (WordKind, Flags) {
    let Some((last, before)) = words.split_last() else {
        return (WordKind::Nothing, Flags::new());
    };
    let mut command = Cli::command();
    command.build();
    let (mut path, mut given, mut flags) = (Vec::new(), Vec::new(), Flags::new());
    let mut before = before.iter();
    while let Some(word) = before.next() {
        if word.starts_with('-') {
            let (name, value) = word
                .split_once('=')
                .map_or((word.as_str(), None), |(name, value)| (name, Some(value)));
            let Some(flag) = command
                .get_arguments()
                .find(|arg| is_called(arg, name))
                .filter(|arg| takes_next(arg))
            else {
                continue;
            };
            let long = flag.get_long().unwrap_or_default().to_owned();
            match value.map(str::to_owned).or_else(|| before.next().cloned()) {
                Some(value) => flags.push((long, value)),
                None => return (of_flag(&long), flags),
            }
        } else if let Some(sub) = command.find_subcommand(word).filter(|_| given.is_empty()).cloned() {
            path.push(sub.get_name().to_owned());
            command = sub;
        } else {
            given.push(word.as_str());
        }
    }
    if last.starts_with('-') {
        return (WordKind::Nothing, flags);
    }
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    (of_place(&path, &given), flags)
}

fn is_called(arg: &Arg, word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(long) => arg.get_long() == Some(long) || arg.get_all_aliases().unwrap_or_default().contains(&long),
        None => arg
            .get_short()
            .is_some_and(|short| word.strip_prefix('-') == Some(short.to_string().as_str())),
    }
}

/// Whether a flag takes the next word as its value. A flag with an optional value does not.
fn takes_next(arg: &Arg) -> bool {
    let is_set = matches!(arg.get_action(), ArgAction::Set | ArgAction::Append);
    is_set && arg.get_num_args().is_none_or(|count| count.min_values() > 0)
}

fn of_flag(long: &str) -> WordKind {
    match long {
        "mesh" => WordKind::Name("meshes".to_owned()),
        "zone" => WordKind::Name("zones".to_owned()),
        "context" => WordKind::Context,
        _ => WordKind::Nothing,
    }
}

/// The kind of the next positional argument, given the command and the arguments so far.
fn of_place(path: &[&str], given: &[&str]) -> WordKind {
    let resource = |given: &[&str]| match given {
        [] => WordKind::Type,
        [kind, ..] if kind.contains('/') => WordKind::Type,
        [kind, ..] => WordKind::Name((*kind).to_owned()),
    };
    let names = |kind: &str| WordKind::Name(kind.to_owned());
    match (path, given) {
        (["get" | "describe" | "edit" | "delete" | "inspect" | "events" | "history"], given) => resource(given),
        (["rollback"] | ["auth", "can-i"], [_, given @ ..]) => resource(given),
        (["explain"], []) => WordKind::Field,
        (["proxies"], _) => names("dataplanes"),
        (["zones"] | ["zone", "list"], _) | (["zone", "deletions"], []) => names("zones"),
        (["why" | "allow" | "deny"], []) => WordKind::Caller,
        (["why" | "allow" | "deny"], [_]) | (["tap" | "top" | "traffic"], []) => names("meshservices"),
        (["context", "use" | "remove"], []) => WordKind::Context,
        _ => WordKind::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_depends_on_the_preceding_words() {
        let name = |kind: &str| WordKind::Name(kind.to_owned());
        for (line, expected) in [
            ("get ", WordKind::Type),
            ("get mt", WordKind::Type),
            ("get mt ", name("mt")),
            ("get mt/a ", WordKind::Type),
            ("-m shop get -o yaml mt ", name("mt")),
            ("get --mesh ", name("meshes")),
            ("events --zone=a --zone ", name("zones")),
            ("get --wat", WordKind::Nothing),
            ("proxy-status ", name("dataplanes")),
            ("rollback 7 mt ", name("mt")),
            ("delete mt a --wait ", name("mt")),
            ("why ", WordKind::Caller),
            ("why web ", name("meshservices")),
            ("context use ", WordKind::Context),
            ("vm ", WordKind::Nothing),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(wanted(&words).0, expected, "{line}");
        }
        let words = ["--context", "a", "get", "-m", "shop", ""].map(str::to_owned);
        let flags = [("context", "a"), ("mesh", "shop")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(wanted(&words), (WordKind::Type, flags.to_vec()));
    }
}
