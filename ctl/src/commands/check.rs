//! `ursactl check`: checks the health of a control plane, its zones and its proxies, and suggests fixes.
//!
//! It first fetches the [`Facts`], then runs each of the [`CHECKS`] on them. A check does no I/O, so tests can give it prepared responses.
use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_ctl_client::client::Client;
use ursa_ctl_client::contexts::Context;
use ursa_ctl_client::error::{Error, Exit, Result};
use ursa_runtime::clock::{ClockError, now_ms};

use super::why::Form;
use crate::access::Access;
use crate::report::{Finding, Verdict};
use crate::resource::json as as_json;
use crate::terminal::{Colour, Paint, print, print_data, width};

mod clocks;
mod credentials;
mod mesh;
mod planes;
mod retries;
mod webhooks;

/// Maximum number of names in one finding.
const NAMES: usize = 5;

#[derive(Args, Clone, Debug)]
pub struct Check {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORM", default_value_t)]
    output: Form,
    #[command(flatten)]
    pub access: Access,
}

/// One check: its name and its function. The function returns no findings if the check does not apply.
type Row = (&'static str, fn(&Facts) -> Vec<Finding>);

const CHECKS: [Row; 19] = [
    ("nodes", planes::nodes),
    ("leader", planes::leader),
    ("members", planes::members),
    ("round-trips", planes::round_trips),
    ("clocks", clocks::differences),
    ("disk", planes::disk),
    ("token", credentials::token),
    ("certificate", credentials::of_node),
    ("authorities", credentials::authorities),
    ("zones", planes::zones),
    ("zone-round-trips", planes::zone_round_trips),
    ("changes", planes::changes),
    ("deletions", planes::deletions),
    ("identities", mesh::identities),
    ("connections", mesh::connections),
    ("configuration", mesh::configuration),
    ("versions", mesh::versions),
    ("webhooks", webhooks::problems),
    (retries::NAME, retries::old_defaults),
];

/// The API paths to fetch, once each. Lists are read completely.
const PATHS: [&str; 14] = [
    "/",
    "/cluster",
    "/zones/_overview",
    "/zones/_applied",
    "/held-removals",
    "/meshidentities",
    "/meshtrusts",
    "/meshretries",
    "/dataplanes/_overview",
    "/events?type=Warning&reason=ProxyRefused&since=1h",
    "/events?type=Warning&reason=CertificateNotIssued&since=1h",
    webhooks::MISSING,
    webhooks::RESTORED,
    clocks::EVENTS,
];

/// The input of all checks: API responses and the user's context.
#[derive(Default)]
struct Facts {
    /// Responses by path. A path is missing if the control plane does not serve it or the user may not read it.
    answers: BTreeMap<&'static str, Value>,
    /// Each node's address, with the error if it does not respond.
    nodes: Vec<(String, Option<String>)>,
    context: Context,
    /// The flags that chose the control plane. A printed command repeats them.
    access: Access,
    now: Option<OffsetDateTime>,
    /// How this machine's clock differs from the control plane's, if that matters.
    own_clock: Option<ClockError>,
}

impl Facts {
    fn read(context: Context, access: Access) -> Result<Self> {
        let mut client = Client::new(&context)?;
        let nodes: Vec<(String, Option<String>)> = context
            .addresses
            .iter()
            .map(|address| (address.clone(), client.probe(address).map(|error| error.to_string())))
            .collect();
        let (mut answers, began) = (BTreeMap::new(), now_ms());
        for path in PATHS {
            let is_list = path != "/" && !matches!(path, "/cluster" | "/zones/_applied" | "/held-removals");
            let answer = match is_list {
                true => client.list(path, usize::MAX).map(|items| json!({"items": items})),
                false => client.get(path),
            };
            match answer {
                Ok(answer) => drop(answers.insert(path, answer)),
                Err(error) if matches!(error.exit(), Exit::NotFound | Exit::Failed | Exit::Denied) => {}
                Err(error) => return Err(error),
            }
        }
        let theirs = answers.get("/cluster").and_then(|cluster| cluster["clockMs"].as_u64());
        let their_clock = theirs.and_then(|theirs| ClockError::of_peer(theirs, began, now_ms()));
        Ok(Self {
            own_clock: their_clock.map(ClockError::reversed),
            answers,
            nodes,
            context,
            access,
            now: Some(OffsetDateTime::now_utc()),
        })
    }

    fn get(&self, path: &str) -> Option<&Value> {
        self.answers.get(path)
    }

    fn items(&self, path: &str) -> &[Value] {
        self.get(path).map_or(&[], |answer| crate::resource::items(answer, "/items"))
    }

    fn now(&self) -> OffsetDateTime {
        self.now.unwrap_or(OffsetDateTime::UNIX_EPOCH)
    }
}

/// All findings, each with the name of its check.
fn look(context: Context, access: Access) -> Result<Vec<(&'static str, Finding)>> {
    let facts = Facts::read(context, access)?;
    let of_row = |(name, check): &Row| {
        let name = *name;
        check(&facts).into_iter().map(move |finding| (name, finding))
    };
    Ok(CHECKS.iter().flat_map(of_row).collect())
}

/// The warnings and failures as text, printed at the end of an installation.
pub(crate) fn problems(context: Context) -> Result<String> {
    let mut found = look(context, Access::default())?;
    found.retain(|(_, finding)| finding.verdict != Verdict::Ok);
    Ok(text(&found))
}

impl Check {
    pub fn run(&self) -> Result<()> {
        let found = look(self.access.resolve()?, self.access.clone())?;
        let has_failed = found.iter().any(|(_, finding)| finding.verdict == Verdict::Failed);
        match self.output {
            Form::Json => {
                let shown = |(name, finding): &(&str, Finding)| {
                    let mut shown = json!(finding);
                    shown["check"] = json!(name);
                    shown
                };
                let all: Vec<Value> = found.iter().map(shown).collect();
                print_data(&as_json(&json!({"ok": !has_failed, "checks": all}))?)?;
            }
            Form::Text => print(&text(&found))?,
        }
        match has_failed {
            true => Err(Error::new(Exit::No, "a check has failed")),
            false => Ok(()),
        }
    }
}

fn text(found: &[(&str, Finding)]) -> String {
    let (width, paint) = (width(), Paint::stdout());
    // A line break would cut a command in two.
    let render = |(name, finding): &(&str, Finding)| finding.render(width.filter(|_| *name != retries::NAME), paint);
    let lines: String = found.iter().map(render).collect();
    let count = |verdict: Verdict| found.iter().filter(|(_, finding)| finding.verdict == verdict).count();
    let (failed, warnings) = (count(Verdict::Failed), count(Verdict::Warning));
    let result = match (failed, warnings) {
        (0, 0) => paint.paint(Colour::Green, "All is well."),
        (0, warnings) => paint.paint(Colour::Yellow, &format!("Warnings: {warnings}.")),
        (failed, warnings) => paint.paint(Colour::Red, &format!("Failed: {failed}, warnings: {warnings}.")),
    };
    format!("{lines}\n{result}\n")
}

/// Joins the first few names and counts the rest.
fn listed<S: AsRef<str>>(names: &[S]) -> String {
    let shown: Vec<&str> = names.iter().take(NAMES).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(NAMES) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests;
