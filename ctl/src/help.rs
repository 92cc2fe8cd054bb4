//! Arranges the help: the commands in groups, and the examples of each command. The texts of commands and flags are their doc comments.
use clap::builder::StyledStr;
use clap::{Command, CommandFactory};
use ursa_ctl_client::error::{Error, Result};

use crate::Cli;
use crate::terminal::print;

/// The groups of the help, each with its commands. The commands of the first two groups are the daily ones, and have examples.
const GROUPS: [(&str, &str); 5] = [
    ("See what happens", "get describe check why traffic tap alarms events gui"),
    ("Change the mesh", "apply diff edit delete allow deny rollout history rollback"),
    ("Set up a mesh", "install add lock suggest vm migrate run uninstall"),
    ("Operate control planes", "zone cluster upgrade token ca auth support-bundle"),
    ("Use ursactl", "login context types explain completion version help"),
];
/// Commands that do what a command of [`GROUPS`] does. Only `--help` names them, after the groups.
const OTHER_SPELLINGS: (&str, &str) = ("Other spellings", "inspect move proxies top zones");
/// Pairs of a comment and a command line. An example belongs to the command that it runs.
const EXAMPLES: &str = include_str!("help/examples.txt");

/// The layout of `ursactl --help`. clap cannot group commands, so their list takes the place of `{before-help}`.
const LAYOUT: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}";

/// Returns the definition of the command line, with its help arranged.
pub(crate) fn command() -> Command {
    let root = Cli::command().mut_subcommands(|command| match examples(command.get_name()) {
        text if text.is_empty() => command,
        text => {
            let style = *command.get_styles().get_header();
            command.after_help(format!("{style}Examples:{style:#}\n{text}"))
        }
    });
    let (short, long) = (list(&root, &GROUPS), list(&root, &[&GROUPS[..], &[OTHER_SPELLINGS]].concat()));
    root.help_template(LAYOUT).before_help(short).before_long_help(long)
}

/// Formats the list of commands.
fn list(root: &Command, groups: &[(&str, &str)]) -> StyledStr {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root.get_subcommands().map(|one| one.get_name().len()).max().unwrap_or(0);
    let row = |name: &str| {
        let about = root.find_subcommand(name)?.get_about()?;
        Some(format!("\n  {literal}{name:width$}{literal:#}  {about}"))
    };
    let group =
        |(title, names): &(&str, &str)| format!(" {header}{title}{header:#}{}", String::from_iter(names.split(' ').filter_map(row)));
    // Scripts read this list up to the first empty line, so the line between two groups has a space.
    let groups = Vec::from_iter(groups.iter().map(group)).join("\n \n");
    format!("{header}Commands:{header:#}\n{groups}").into()
}

/// Formats the examples of a command. Empty if it has none.
fn examples(command: &str) -> String {
    let all = EXAMPLES.split("\n\n").filter_map(|example| example.trim().split_once('\n'));
    let own = all.filter(|(_, line)| line.split(' ').nth(1) == Some(command));
    Vec::from_iter(own.map(|(comment, line)| format!("  {comment}\n  {line}"))).join("\n\n")
}

/// Prints the long help of the command that `words` name, as `--help` does.
pub(crate) fn show(words: &[String]) -> Result<()> {
    let mut command = command();
    command.build();
    let mut path = "ursactl".to_owned();
    for word in words {
        let found = command.find_subcommand(word).cloned();
        command = found.ok_or_else(|| Error::usage(format!("there is no command {path} {word}; `ursactl help` lists all")))?;
        path += &format!(" {}", command.get_name());
    }
    print(&command.bin_name(path).render_long_help().to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the commands that a script finds in the first paragraph after `Commands:`.
    fn listed(help: &StyledStr) -> Vec<String> {
        let help = help.to_string();
        let list = help.split("\nCommands:").nth(1).unwrap().split("\n\n").next().unwrap();
        let rows = list.lines().filter_map(|row| row.strip_prefix("  ")?.split_once("  "));
        rows.map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns all commands and subcommands, each with its path.
    fn all_commands() -> Vec<(String, Command)> {
        let mut root = command();
        root.build();
        let (mut all, mut next) = (vec![("ursactl".to_owned(), root)], 0);
        while let Some((path, command)) = all.get(next).cloned() {
            all.extend(
                command
                    .get_subcommands()
                    .map(|one| (format!("{path} {}", one.get_name()), one.clone())),
            );
            next += 1;
        }
        all
    }

    #[test]
    fn long_help_lists_each_command_once() {
        let mut root = command();
        let mut shown = listed(&root.render_long_help());
        let mut all = Vec::from_iter(root.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name));
        shown.sort();
        all.sort_unstable();
        assert_eq!(shown, all);
    }

    #[test]
    fn short_help_has_only_the_groups() {
        let grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.split(' ')));
        assert_eq!(listed(&command().render_help()), grouped);
    }

    #[test]
    fn daily_commands_have_examples() {
        let mut root = command();
        for name in GROUPS[..2].iter().flat_map(|(_, names)| names.split(' ')) {
            let help = root.find_subcommand_mut(name).unwrap().render_help().to_string();
            assert!(help.contains("\nExamples:\n  # "), "{help}");
        }
    }

    #[test]
    fn examples_parse() {
        for example in EXAMPLES.trim().split("\n\n") {
            let (comment, line) = example.split_once('\n').unwrap();
            assert!(comment.starts_with("# ") && !line.contains('\n'), "{example}");
            // Every second part is in single quotes.
            let words = line.split('\'').enumerate().flat_map(|(number, part)| match number % 2 {
                0 => Vec::from_iter(part.split_whitespace()),
                _ => vec![part],
            });
            if let Err(error) = crate::arguments::parse(words.map(Into::into).collect()) {
                panic!("{line}: {error}");
            }
            assert!(examples(line.split(' ').nth(1).unwrap()).contains(line));
        }
    }

    #[test]
    fn json_flag_and_json_format_come_together() {
        for (path, command) in all_commands() {
            let flag = |long| command.get_arguments().find(|flag| flag.get_long() == Some(long));
            let formats = flag("output").map(|output| output.get_possible_values()).unwrap_or_default();
            assert_eq!(flag("json").is_some(), formats.iter().any(|one| one.get_name() == "json"), "{path}");
        }
    }

    /// These commands lead a person through steps, run a program, write a file or change the saved contexts.
    #[test]
    fn only_commands_without_a_result_lack_the_output_flag() {
        let has_no_result = [
            "install",
            "uninstall",
            "add",
            "lock",
            "upgrade clusters",
            "vm",
            "migrate export",
            "migrate withdraw",
            "migrate announce",
            "migrate identities",
            "move export",
            "move withdraw",
            "move announce",
            "move identities",
            "run",
            "gui",
            "login",
            "context use",
            "context add",
            "context remove",
            "context control-planes",
            "completion",
            "_complete",
            "help",
        ];
        for (path, command) in all_commands().iter().filter(|(_, command)| !command.has_subcommands()) {
            let is_exempt = has_no_result
                .iter()
                .any(|words| format!("{path} ").starts_with(&format!("ursactl {words} ")));
            assert!(
                is_exempt || command.get_arguments().any(|flag| flag.get_short() == Some('o')),
                "{path}"
            );
        }
    }

    /// clap checks this only with its debug assertions, which no profile of the workspace has.
    #[test]
    fn flags_are_unique_and_n_is_always_the_namespace() {
        for (path, command) in all_commands() {
            let mut names = BTreeSet::new();
            for flag in command.get_arguments() {
                let (short, long) = (flag.get_short(), flag.get_long());
                let spellings = [short.map(|short| format!("-{short}")), long.map(|long| format!("--{long}"))];
                for name in spellings.into_iter().flatten().chain([flag.get_id().to_string()]) {
                    assert!(names.insert(name.clone()), "{path} has {name} twice");
                }
                assert_eq!(short == Some('n'), long == Some("namespace"), "{path}");
            }
        }
    }

    #[test]
    fn deny_help_shows_the_forms_with_and_without_a_service() {
        let help = command().find_subcommand_mut("deny").unwrap().render_long_help().to_string();
        for text in ["<CALLER> <SERVICE>\n", "<CALLER>\n", "\n  <CALLER>  ", "\n  <SERVICE>  "] {
            assert!(help.contains(text), "{text:?} is missing in:\n{help}");
        }
    }
}
