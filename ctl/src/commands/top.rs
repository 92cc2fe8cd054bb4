//! The live views of `ursactl traffic` and `top`: `--watch` refreshes the table, and `--by` sums up the calls of a tap.
use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::time::Duration;

use clap::Args;
use ursa_ctl_client::error::{Error, Result};
use ursa_traffic::tap::TapUpdate;

use super::tap::{CallFilter, watch};
use super::traffic::{CLEAR, FIGURES, TrafficArgs, figures, more};
use crate::durations::in_words;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, print, width};

/// How long `--by` taps if the output is no terminal.
const ONCE: Duration = Duration::from_secs(10);
/// Maximum number of characters of a group's name in the table.
const MAX_NAME: usize = 70;

#[derive(Args, Clone, Debug)]
pub struct TrafficViewArgs {
    /// On a terminal, keep refreshing the table until Ctrl-C
    #[arg(short, long)]
    watch: bool,
    /// Tap the service, and sum up its next calls: for 10 seconds, unless you watch them; --from, --path, --failed and --for need this
    #[arg(long, value_name = "WHAT", value_parser = ["path", "instance", "caller"], requires = "service", conflicts_with_all = ["zone", "step"])]
    by: Option<String>,
    #[command(flatten)]
    filter: CallFilter,
    #[command(flatten)]
    pub traffic: TrafficArgs,
}

impl TrafficViewArgs {
    /// Runs the command as if it had `--watch`.
    pub fn watch(&self) -> Result<()> {
        Self {
            watch: true,
            ..self.clone()
        }
        .run()
    }

    pub fn run(&self) -> Result<()> {
        let traffic = &self.traffic.qualified()?;
        let is_live = self.watch && !traffic.output.is_data() && std::io::stdout().is_terminal();
        let Some((by, service)) = self.by.as_deref().zip(traffic.service.as_deref()) else {
            return match self.filter == CallFilter::default() {
                true if is_live => traffic.refresh(),
                true => traffic.run(),
                false => Err(Error::usage(
                    "--from, --path, --failed and --for need --by path, --by instance or --by caller",
                )),
            };
        };
        let (mut filter, mut last) = (self.filter.clone(), TapUpdate::default());
        filter.time = filter.time.or((!is_live).then_some(ONCE));
        watch(
            &traffic.place,
            service,
            &filter,
            &format!("&by={by}&{}", traffic.view()),
            |update| {
                if is_live {
                    let notes: String = update.notes.iter().map(|note| line(note) + "\n").collect();
                    print(&format!("{CLEAR}{notes}{}", table(by, &update)))?;
                }
                last = update;
                Ok(ControlFlow::Continue(()))
            },
        )?;
        match is_live {
            true => Ok(()),
            false if traffic.output.is_data() => traffic.output.print_record(&serde_json::json!(last)),
            false => print(&table(by, &last)),
        }
    }
}

fn shortened(name: &str) -> String {
    name.char_indices()
        .nth(MAX_NAME)
        .map_or_else(|| name.to_owned(), |(end, _)| format!("{}…", &name[..end]))
}

fn table(by: &str, update: &TapUpdate) -> String {
    let top = update.top.clone().unwrap_or_default();
    if top.groups.is_empty() && update.proxies == 0 {
        return "No proxy is tapped, so the calls are unknown.\n".to_owned();
    }
    if top.groups.is_empty() {
        return format!("The tap has seen no such call in the last {}.\n", in_words(top.seconds));
    }
    let heading = ["PATH", "INSTANCE", "CALLER"]
        .into_iter()
        .filter(|heading| heading.eq_ignore_ascii_case(by));
    let mut table = Table::new(heading.chain(["CALLS"]).chain(FIGURES)).with_text();
    for group in &top.groups {
        let [cells @ .., _] = figures(&group.figures);
        let first = [Cell::from(shortened(&group.name)), Cell::from(group.figures.calls.to_string())];
        table.row(first.into_iter().chain(cells).chain([Cell::from(&group.reason)]));
    }
    let rows = table.without_empty().render(width(), Paint::stdout());
    format!(
        "In the last {}:\n\n{rows}{}",
        in_words(top.seconds),
        more(top.group_count, top.groups.len())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_tapped_proxy_the_calls_are_unknown() {
        let shown = |proxies| {
            table(
                "path",
                &TapUpdate {
                    proxies,
                    ..TapUpdate::default()
                },
            )
        };
        assert!(shown(0).contains("unknown"));
        assert!(shown(1).contains("no such call"));
    }
}
