//! `ursactl check`: checks the health of a control plane, its zones and its proxies, and suggests fixes.
//!
//! The command first fetches the [`Facts`], then runs each of the [`CHECKS`] on them. A check does no I/O, so tests can give it
//! prepared responses.
//!
//! The control plane runs the checks, and a global one adds those of its zones. Put a new check into `ursa_diagnosis::check`, where the pages and
//! the notifications get it too. The checks here need the user's context, or call that crate for Kuma.
use std::collections::BTreeMap;
use std::path::Path;

use clap::Args;
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_api::{cluster::ClusterView, events::EventBody};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::check::{self, HealthReport, limits, retries};
use ursa_diagnosis::health::NamedHealth;
use ursa_diagnosis::{CheckFinding, CheckStatus, listed};
use ursa_runtime::clock::{ClockSkew, now_ms};

use crate::access::ConnectionArgs;
use crate::health::Overview;
use crate::output::OutputArgs;
use crate::report::render;
use crate::resource::display_name;
use crate::terminal::{Colour, Paint, print, warn, width};
use crate::unchecked::expected_zones;

mod credentials;
mod mesh;
mod planes;
mod production;

#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Also check the production checklist, as far as a program can
    #[arg(long)]
    production: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

/// One check: its name and its function. The function returns no findings if the check does not apply.
type Row = (&'static str, fn(&Facts) -> Vec<CheckFinding>);

/// The checks in the order of the report.
const CHECKS: [Row; 23] = [
    ("nodes", planes::nodes),
    ("leader", |facts| facts.reported("leader")),
    ("members", |facts| facts.reported("members")),
    ("round-trips", |facts| facts.reported("round-trips")),
    ("clocks", planes::clocks),
    ("disk", |facts| facts.reported("disk")),
    ("token", credentials::token),
    ("certificate", |facts| facts.reported("certificate")),
    ("authorities", |facts| facts.reported_or("authorities", credentials::authorities)),
    ("zones", |facts| facts.reported("zones")),
    ("zone-round-trips", |facts| facts.reported("zone-round-trips")),
    ("changes", |facts| facts.reported("changes")),
    ("deletions", |facts| facts.reported("deletions")),
    ("identities", mesh::identities),
    ("connections", |facts| facts.reported_or("connections", mesh::connections)),
    ("lost-proxies", |facts| facts.reported("lost-proxies")),
    ("configuration", |facts| facts.reported_or("configuration", mesh::configuration)),
    ("versions", |facts| facts.reported_or("versions", mesh::versions)),
    ("webhooks", |facts| facts.reported("webhooks")),
    ("retries", |facts| {
        facts.reported_or("retries", |facts| retries::old_defaults(facts.items("/meshretries")))
    }),
    ("limits", |facts| {
        facts.reported_or("limits", |facts| limits::old_defaults(facts.items(BREAKERS), facts.items(TIMEOUTS)))
    }),
    ("rollouts", |facts| facts.reported("rollouts")),
    ("calls", |facts| facts.reported_or("calls", mesh::unchecked_calls)),
];

const HEALTH: &str = "/_health";
const BREAKERS: &str = "/meshcircuitbreakers?name=mesh-circuit-breaker-all-";
const TIMEOUTS: &str = "/meshtimeouts?name=mesh-timeout-";
const NOT_ISSUED: &str = "/events?type=Warning&reason=CertificateNotIssued&since=1h";
/// The API paths to fetch, once each. Lists are read completely.
const PATHS: [&str; 5] = ["/", HEALTH, "/cluster", "/meshidentities", NOT_ISSUED];
/// The further paths to fetch from Kuma, which has no health report.
const KUMA_PATHS: [&str; 6] = [
    "/zones/_overview",
    "/meshtrusts",
    "/meshretries",
    BREAKERS,
    TIMEOUTS,
    "/dataplanes/_overview",
];

/// Whether Kuma may answer with "bad request" because it lacks the path.
fn may_be_unknown(path: &str, has_report: bool) -> bool {
    (KUMA_PATHS.contains(&path) && path != "/dataplanes/_overview") || (!has_report && path == NOT_ISSUED)
}

/// The input of all checks: API responses and the user's context.
#[derive(Default)]
struct Facts {
    /// Responses by path. A path is missing if the control plane does not serve it or the user may not read it.
    answers: BTreeMap<&'static str, Value>,
    /// The results of the health checks that the control plane runs itself. `None` for Kuma.
    health: Option<HealthReport>,
    cluster: Option<ClusterView>,
    /// The events in the response of [`NOT_ISSUED`].
    not_issued: Vec<EventBody>,
    /// Each node's address, with the error if it does not respond.
    nodes: Vec<(String, Option<String>)>,
    /// The paths that the control plane serves, but that could not be read.
    unread: Vec<(&'static str, Error)>,
    context: SavedContext,
    /// The flags that selected the control plane. Suggested commands include the same flags.
    access: ConnectionArgs,
    now: Option<OffsetDateTime>,
    /// The offset of this machine's clock from the control plane's. `None` if it is unknown or too small to matter.
    own_clock: Option<ClockSkew>,
}

impl Facts {
    fn read(context: SavedContext, access: ConnectionArgs) -> Result<Self> {
        let mut client = BlockingClient::new(&context)?.with_stale_reads(warn);
        let nodes: Vec<(String, Option<String>)> = context
            .addresses
            .iter()
            .map(|address| (address.clone(), client.probe(address).map(|error| error.to_string())))
            .collect();
        let (mut answers, began) = (BTreeMap::<_, Value>::new(), now_ms());
        let mut unread = Vec::new();
        for path in PATHS.into_iter().chain(KUMA_PATHS) {
            if KUMA_PATHS.contains(&path) && answers.contains_key(HEALTH) {
                break;
            }
            let is_list = !matches!(path, "/" | HEALTH | "/cluster");
            let answer = match is_list {
                true => client.list(path, usize::MAX).map(|items| json!({"items": items})),
                false => client.get(path),
            };
            match answer {
                Ok(answer) => drop(answers.insert(path, answer)),
                Err(error) if error.exit() == FailureExitCode::NotFound => {}
                Err(error) if error.exit() == FailureExitCode::Failed && may_be_unknown(path, answers.contains_key(HEALTH)) => {}
                Err(error) if matches!(error.exit(), FailureExitCode::Failed | FailureExitCode::Denied) => unread.push((path, error)),
                Err(error) => return Err(error),
            }
        }
        // Without the control plane's own report, the checks would take each unread list for an empty one.
        if let Some((path, error)) = unread.first().filter(|_| !answers.contains_key(HEALTH)) {
            return Err(error.clone().about(format!("the checks cannot run without {path}")));
        }
        let facts = Self::of(answers)?;
        let theirs = facts.cluster.as_ref().map(|cluster| cluster.clock_ms).filter(|clock| *clock > 0);
        let their_clock = theirs.and_then(|theirs| ClockSkew::of_peer(theirs, began, now_ms()));
        Ok(Self {
            own_clock: their_clock.map(ClockSkew::reversed),
            nodes,
            unread,
            context,
            access,
            now: Some(OffsetDateTime::now_utc()),
            ..facts
        })
    }

    /// Builds `Facts` from the API responses. Responses of routes that only Ursa has are also deserialized into their types.
    fn of(answers: BTreeMap<&'static str, Value>) -> Result<Self> {
        let not_issued = answers.get(NOT_ISSUED).map(|list| typed(&list["items"]));
        Ok(Self {
            health: answers.get(HEALTH).map(typed).transpose()?,
            cluster: answers.get("/cluster").map(typed).transpose()?,
            not_issued: not_issued.transpose()?.unwrap_or_default(),
            answers,
            ..Self::default()
        })
    }

    fn get(&self, path: &str) -> Option<&Value> {
        self.answers.get(path)
    }

    fn items(&self, path: &str) -> &[Value] {
        self.get(path).and_then(|list| list["items"].as_array()).map_or(&[], Vec::as_slice)
    }

    /// Returns the control plane's findings of the check `name`. For Kuma, calls `for_kuma` instead.
    fn reported_or(&self, name: &str, for_kuma: fn(&Self) -> Vec<CheckFinding>) -> Vec<CheckFinding> {
        match self.health {
            Some(_) => self.reported(name),
            None => for_kuma(self),
        }
    }

    fn reported(&self, name: &str) -> Vec<CheckFinding> {
        let all = self.health.iter().flat_map(|report| &report.checks);
        all.filter(|check| check.check == name).map(|check| check.finding.clone()).collect()
    }

    /// Returns the display name and overview of each resource in the list at `path`.
    fn overviews(&self, path: &str) -> impl Iterator<Item = (&str, Overview)> {
        self.items(path)
            .iter()
            .map(|resource| (display_name(resource), Overview::of(resource)))
    }

    /// Returns the name and health of each resource in the overview list at `path`.
    fn healths(&self, path: &str) -> Vec<NamedHealth> {
        let named = |(name, overview): (&str, Overview)| NamedHealth {
            name: name.to_owned(),
            health: overview.health(),
        };
        self.overviews(path).map(named).collect()
    }

    fn now(&self) -> OffsetDateTime {
        self.now.unwrap_or(OffsetDateTime::UNIX_EPOCH)
    }
}

/// Returns all findings, each with the name of its check. Checks of the control plane that are not in [`CHECKS`] come last.
fn findings(facts: &Facts) -> Vec<check::NamedCheckResult> {
    let listed = CHECKS
        .iter()
        .flat_map(|(name, check)| check::NamedCheckResult::all(name, check(facts)));
    let reported = facts.health.iter().flat_map(|report| &report.checks);
    let others = reported.filter(|reported| CHECKS.iter().all(|(name, _)| *name != reported.check));
    let mut all: Vec<check::NamedCheckResult> = listed.chain(others.cloned()).collect();
    for offer in all
        .iter_mut()
        .filter(|check| check.finding.advice.ends_with(ursa_diagnosis::APPLY_COMMAND))
    {
        offer.finding.advice += &flags(&facts.access);
    }
    all
}

/// Returns the flags with which `apply -f -` reaches the control plane that `access` names, each after a space.
fn flags(access: &ConnectionArgs) -> String {
    let path = |path: Option<&Path>| path.map(|path| path.display().to_string());
    let flags = [
        ("--config", path(access.config.as_deref())),
        ("--context", access.context.clone()),
        ("--address", access.address.clone()),
        ("--ca-file", path(access.ca_file.as_deref())),
        // The token cannot come from standard input, because the command reads the policy from there.
        ("--token-file", path(access.token_file.as_deref()).filter(|file| file != "-")),
    ];
    flags
        .iter()
        .filter_map(|(flag, value)| Some(format!(" {flag} {}", ursa_diagnosis::quoted(value.as_ref()?))))
        .collect()
}

fn run_checks(context: SavedContext, access: ConnectionArgs) -> Result<Vec<check::NamedCheckResult>> {
    Facts::read(context, access).map(|facts| findings(&facts))
}

/// Runs all checks, for a support bundle.
pub(super) fn all(access: &ConnectionArgs) -> Result<Vec<check::NamedCheckResult>> {
    run_checks(access.resolve()?, access.clone())
}

/// Runs all checks, and returns the warnings and failures as text. The installer prints this text when it finishes.
pub(crate) fn problems(context: SavedContext) -> Result<String> {
    let mut found = run_checks(context, ConnectionArgs::default())?;
    found.retain(|check| check.finding.verdict > CheckStatus::Ok);
    Ok(text(&found))
}

impl CheckArgs {
    pub fn run(&self) -> Result<()> {
        let context = self.access.resolve()?;
        let facts = Facts::read(context.clone(), self.access.clone())?;
        let mut found = findings(&facts);
        if self.production {
            found.extend(production::checks(&context)?);
        }
        let has_failed = found.iter().any(|check| check.finding.verdict == CheckStatus::Failed);
        let silent = facts.health.filter(|_| !has_failed).map(|report| report.unchecked_zones);
        let unchecked = expected_zones(&mut BlockingClient::new(&context)?, silent.unwrap_or_default())?;
        match self.output.is_data() {
            true => self
                .output
                .print(&json!({"ok": !has_failed && unchecked.is_empty(), "checks": found}))?,
            false => print(&(text(&found) + if self.production { production::BY_HAND } else { "" }))?,
        }
        match has_failed {
            true => Err(Error::new(FailureExitCode::No, "a check has failed")),
            false if !unchecked.is_empty() => Err(Error::failed(format!("the checks of {} have not run", listed(unchecked)))),
            false => Ok(()),
        }
    }
}

fn text(found: &[check::NamedCheckResult]) -> String {
    let (width, paint) = (width(), Paint::stdout());
    // Do not wrap the findings that contain a long shell command, which a line break would split.
    let commands = [ursa_diagnosis::APPLY_COMMAND, ursa_model::port_protocol::FIELD_MANAGER];
    let line = |check: &check::NamedCheckResult| {
        render(
            &check.finding,
            width.filter(|_| !commands.iter().any(|command| check.finding.advice.contains(command))),
            paint,
        )
    };
    let lines: String = found.iter().map(line).collect();
    let count = |verdict: CheckStatus| found.iter().filter(|check| check.finding.verdict == verdict).count();
    let (failed, warnings) = (count(CheckStatus::Failed), count(CheckStatus::Warning));
    let result = match (failed, warnings) {
        (0, 0) if count(CheckStatus::Unknown) > 0 => "Nothing is known to be wrong, but not everything is known.".to_owned(),
        (0, 0) => paint.paint(Colour::Green, "All is well."),
        (0, warnings) => paint.paint(Colour::Yellow, &format!("Warnings: {warnings}.")),
        (failed, warnings) => paint.paint(Colour::Red, &format!("Failed: {failed}, warnings: {warnings}.")),
    };
    format!("{lines}\n{result}\n")
}

#[cfg(test)]
mod tests;
