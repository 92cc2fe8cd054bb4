//! `ursactl rollout`: starts, shows and controls changes that go to the zones in waves.
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::history::TypedResourceName;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_model::kind::rollout::{RolloutPhase, RolloutStatus};
use ursa_rollout::{RolloutProgress, waves};

use super::apply::warnings;
use crate::access::MeshArgs;
use crate::documents::{Document, ROLLOUT_ANNOTATIONS};
use crate::durations::age;
use crate::kinds::part;
use crate::output::{OutputArgs, WriteOutputArgs};
use crate::resource::{meta, status};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, Progress, note, print, safe, warn, width};
use crate::views::{StatusText, phase};
use crate::wait::duration;

mod wave_table;

/// Poll interval of `--follow`.
const PAUSE: Duration = Duration::from_secs(1);
/// The gates that `--ignore` can turn off.
pub(crate) const GATES: [&str; 6] = ["failed", "refused", "slow", "volume", "config", "proxies"];

/// Flags of `apply` and `delete`.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Rollout")]
pub(crate) struct InWaves {
    /// Roll the change out in waves, such as "east 10%; east; rest", and roll it back if calls get worse. A wave is a share of a zone's
    /// proxies (east 10%), one or more zones (west,north), the zones with a label (env=prod), or all remaining zones (rest)
    #[arg(long, value_name = "WAVES", conflicts_with_all = ["wait", "force"])]
    pub rollout: Option<String>,
    #[command(flatten)]
    watch: Watch,
    /// Write a resource even if a Kubernetes cluster manages it (label `ursa.io/cluster`), or if a rollout is changing it; that rollout is
    /// aborted
    #[arg(long)]
    pub force: bool,
}

/// The flags that say how a rollout is watched. A command that has them also needs a flag `rollout`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Watch {
    /// How long to watch the calls of a wave before the next wave starts [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "rollout")]
    bake: Option<Duration>,
    /// Minimum number of calls per wave; with fewer the rollout pauses [default: 100]
    #[arg(long, value_name = "N", requires = "rollout")]
    min_calls: Option<u64>,
    /// Turn off these gates (checks that stop a rollout). The gates detect: more `failed`, `refused` or `slow` calls; a drop in call
    /// `volume`; an Envoy that rejects its `config`; disconnected `proxies`
    #[arg(long, value_name = "GATE,GATE", value_delimiter = ',', requires = "rollout", ignore_case = true, value_parser = GATES)]
    ignore: Vec<String>,
    /// Name of the rollout [default: the name of the first resource, or upgrade-proxies]
    #[arg(long, value_name = "NAME", requires = "rollout")]
    rollout_name: Option<String>,
    /// Wait until the rollout ends or pauses; exit with 0 only if it succeeded
    #[arg(long, requires = "rollout")]
    follow: bool,
}

impl Watch {
    /// Returns the settings of a rollout that the command follows to its end, and that needs no calls to pass.
    pub(crate) fn following(name: &str, bake: Duration, ignore: Vec<String>) -> Self {
        Self {
            bake: Some(bake),
            min_calls: Some(0),
            ignore,
            rollout_name: Some(name.to_owned()),
            follow: true,
        }
    }

    /// Adds these flags to `request`, and sends it to the route `path`, which starts a rollout.
    pub(crate) fn start(&self, client: &mut BlockingClient, mesh: &str, path: &str, request: Value) -> Result<()> {
        let rollout = self.create(client, path, request)?;
        self.report(client, mesh, &rollout)
    }

    /// Creates the rollout, prints its waves, and returns it.
    fn create(&self, client: &mut BlockingClient, path: &str, mut request: Value) -> Result<Value> {
        request["bake"] = json!(self.bake.map(|bake| format!("{}s", bake.as_secs())));
        request["minCalls"] = json!(self.min_calls);
        request["ignore"] = self.ignore.iter().map(|gate| gate.to_ascii_lowercase()).collect();
        request["name"] = json!(self.rollout_name.as_deref().unwrap_or_default());
        let text = request["waves"].as_str().unwrap_or_default();
        waves::check_form(text).map_err(invalid_waves)?;
        let answer = client.call(Method::POST, path, Some(&request))?.body;
        warnings(&answer);
        if let Err(error) = show_waves(client, text) {
            warn(&format!("the rollout has begun, but its waves cannot be listed: {error}"));
        }
        Ok(answer)
    }

    /// Follows a new rollout, or says how to do that.
    fn report(&self, client: &mut BlockingClient, mesh: &str, rollout: &Value) -> Result<()> {
        let name = meta(rollout).name;
        if self.follow {
            return follow(client, mesh, name, OutputArgs::default());
        }
        print(&line(name, &StatusText::of(rollout).message))?;
        note(&format!("Watch it with `ursactl rollout status {name} --mesh {mesh} --follow`."));
        Ok(())
    }
}

fn invalid_waves(why: waves::Error) -> Error {
    Error::failed(format!("--rollout: {why}"))
}

/// Prints each wave with its zones.
fn show_waves(client: &mut BlockingClient, text: &str) -> Result<()> {
    let listed = client
        .list("/zones", usize::MAX)
        .map_err(|error| error.about("the zones of --rollout"))?;
    let mut zones = waves::LabelsByZone::new();
    for zone in &listed {
        zones.insert(meta(zone).name.to_owned(), typed(&zone["labels"]).unwrap_or_default());
    }
    for line in waves::list(&waves::parse_among(text, &zones).map_err(invalid_waves)?, &zones) {
        note(&safe(&line));
    }
    Ok(())
}

impl InWaves {
    /// Checks and prints the waves of `--rollout`, for a dry run or a plan.
    pub(crate) fn preview(&self, client: &mut BlockingClient) -> Result<()> {
        self.rollout.as_ref().map_or(Ok(()), |text| show_waves(client, text))
    }

    /// Returns the query string for a direct write, which does not use a rollout: `?force=true` with `--force`, and otherwise empty.
    pub(crate) fn query(&self) -> &'static str {
        if self.force { "?force=true" } else { "" }
    }

    /// Compares the flags with the rollout annotations of a resource that changes. Warns if a flag has another value than its annotation.
    ///
    /// # Errors
    /// An annotation has no flag, so the change would reach the zones in another way than its author asked for.
    pub(crate) fn check_annotations(&self, document: &Document) -> Result<()> {
        let annotation = |name: &str| document.rollout.get(name).map(|text| text.trim());
        let [waves, bake, min_calls, ignore] = ROLLOUT_ANNOTATIONS.map(|(name, _)| annotation(name).unwrap_or_default());
        let is_equal = [
            self.rollout.as_ref().map(|flag| flag.trim() == waves),
            self.watch.bake.map(|flag| duration(bake) == Ok(flag)),
            self.watch.min_calls.map(|flag| min_calls.parse() == Ok(flag)),
            (!self.watch.ignore.is_empty()).then(|| self.watch.ignore.join(",").eq_ignore_ascii_case(&ignore.replace(' ', ""))),
        ];
        let title = document.kind.title(&document.mesh, &document.name);
        let mut missing = Vec::new();
        for ((name, flag), is_equal) in ROLLOUT_ANNOTATIONS.into_iter().zip(is_equal) {
            match (annotation(name), is_equal) {
                (Some(text), None) => missing.push(format!("{flag} {text:?}")),
                (Some(text), Some(false)) => warn(&format!("{title} has the annotation `{name}: {text}`, but {flag} applies")),
                _ => {}
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "{title} ({}) asks for a rollout in its annotations, but ursactl follows only flags: add {}, or remove the annotations",
            document.origin,
            missing.join(" ")
        )))
    }

    /// Starts the rollout. `request` is an object with the field `put`, `delete` or both.
    pub(crate) fn start(&self, client: &mut BlockingClient, mesh: &str, mut request: Value, output: &WriteOutputArgs) -> Result<()> {
        request["waves"] = json!(self.rollout);
        let rollout = self.watch.create(client, &collection(mesh), request)?;
        output.print(std::slice::from_ref(&rollout))?;
        self.watch.report(client, mesh, &rollout)
    }
}

#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// List the rollouts, or show one with its call statistics. `apply --rollout` starts one
    Status(RolloutStatusArgs),
    /// Start no further wave; the rollout is still rolled back if calls get worse
    Pause(RolloutNameArgs),
    /// Watch the current wave again, then continue
    Resume(RolloutNameArgs),
    /// Start the next wave now, without waiting for the checks (gates) of the current wave
    Promote(RolloutPromoteArgs),
    /// Roll the changes back in all zones
    Abort(RolloutNameArgs),
}

#[derive(Args, Clone, Debug)]
pub struct RolloutNameArgs {
    /// The rollout [default: the only one that is running or paused]
    name: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RolloutPromoteArgs {
    /// Skip all remaining waves, and apply the change to all zones now
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    one: RolloutNameArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RolloutStatusArgs {
    /// Only this rollout, with details
    name: Option<String>,
    /// Wait until the rollout ends or pauses; exit with 0 only if it succeeded
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: MeshArgs,
}

fn collection(mesh: &str) -> String {
    format!("/meshes/{}/rollouts", part(mesh))
}

fn progress(client: &mut BlockingClient, mesh: &str, name: &str) -> Result<RolloutProgress> {
    let answer = client.read_as(&format!("{}/{}/_progress", collection(mesh), part(name)));
    answer.map_err(|error| error.about(format!("rollout {name} in mesh {mesh}")))
}

fn line(name: &str, message: &str) -> String {
    safe(&format!("{name}: {message}\n"))
}

fn is_active(rollout: &Value) -> bool {
    status(rollout).is_some_and(|status: RolloutStatus| status.phase.is_active())
}

/// The running and paused rollouts of a mesh. Empty if the control plane has no rollouts.
pub(crate) fn active(client: &mut BlockingClient, mesh: &str) -> Result<Vec<Value>> {
    match client.list(&collection(mesh), usize::MAX) {
        Ok(all) => Ok(all.into_iter().filter(is_active).collect()),
        Err(error) if error.exit() == FailureExitCode::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.about(format!("the rollouts of mesh {mesh}"))),
    }
}

/// Returns the name of the rollout that changes a resource. Pass the rollouts of the resource's mesh.
pub(crate) fn changing(rollouts: &[Value], kind: &str, name: &str) -> Option<String> {
    // The model's `RolloutChange` would refuse a kind that only a later version knows.
    let changes = |rollout: &Value| typed::<Vec<TypedResourceName>>(&rollout["spec"]["changes"]).unwrap_or_default();
    let is_meant = |change: &TypedResourceName| change.kind == kind && change.name == name;
    let found = rollouts.iter().find(|rollout| changes(rollout).iter().any(is_meant));
    found.map(|rollout| safe(meta(rollout).name))
}

/// Returns the given rollout name, or else the name of the only active rollout.
fn chosen(client: &mut BlockingClient, mesh: &str, name: Option<&String>) -> Result<String> {
    if let Some(name) = name {
        return Ok(name.clone());
    }
    let all = client.list(&collection(mesh), usize::MAX)?;
    match Vec::from_iter(all.iter().filter(|one| is_active(one)).map(|one| meta(one).name)).as_slice() {
        [] => Err(Error::new(
            FailureExitCode::NotFound,
            format!("no rollout is running in mesh {mesh}; `ursactl rollout status` shows those that have ended"),
        )),
        [name] => Ok((*name).to_owned()),
        names => Err(Error::usage(format!("name the rollout: {}", names.join(", ")))),
    }
}

/// Prints each step until the rollout ends or pauses. As data, it prints only the last one.
fn follow(client: &mut BlockingClient, mesh: &str, name: &str, output: OutputArgs) -> Result<()> {
    let (mut printed, mut shown) = (String::new(), Progress::default());
    loop {
        let now = progress(client, mesh, name)?;
        let message = now.message.as_str();
        if message != printed {
            shown = Progress::default();
            print(&line(name, message))?;
            message.clone_into(&mut printed);
        }
        if let Some(result) = outcome(&now, name, mesh) {
            output.print_result(&json!(now))?;
            return result;
        }
        shown.show(match now.phase {
            RolloutPhase::Running => &now.summary,
            _ => "the machines of this wave go back",
        });
        std::thread::sleep(PAUSE);
    }
}

/// Returns the result of a rollout that has ended or paused, and `None` while it goes on.
fn outcome(now: &RolloutProgress, name: &str, mesh: &str) -> Option<Result<()>> {
    Some(match now.phase {
        RolloutPhase::Running => return None,
        RolloutPhase::Succeeded => Ok(()),
        RolloutPhase::Paused => Err(Error::new(
            FailureExitCode::Late,
            format!("the rollout is paused. {}", ways_on(name, mesh)),
        )),
        _ if now.going_back => return None,
        _ if now.is_upgrade => Err(Error::failed("the upgrade was stopped; earlier waves keep the new version")),
        _ => Err(Error::failed("the rollout has ended, and no zone has its changes")),
    })
}

fn ways_on(name: &str, mesh: &str) -> String {
    format!("Continue with `ursactl rollout resume {name} --mesh {mesh}`, or with `promote` or `abort` in place of `resume`.")
}

impl RolloutCommand {
    pub fn place(&mut self) -> &mut MeshArgs {
        match self {
            Self::Status(status) => &mut status.place,
            Self::Pause(one) | Self::Resume(one) | Self::Abort(one) | Self::Promote(RolloutPromoteArgs { one, .. }) => &mut one.place,
        }
    }

    pub fn run(&self) -> Result<()> {
        let (one, action) = match self {
            Self::Status(status) => return status.run(),
            Self::Pause(one) => (one, "_pause"),
            Self::Resume(one) => (one, "_resume"),
            Self::Abort(one) => (one, "_abort"),
            Self::Promote(RolloutPromoteArgs { one, all }) => (one, if *all { "_promote?all=true" } else { "_promote" }),
        };
        let (mut client, mesh) = one.place.open()?;
        let name = chosen(&mut client, &mesh, one.name.as_ref())?;
        let answer = client.call(Method::POST, &format!("{}/{}/{action}", collection(&mesh), part(&name)), None)?;
        match one.output.is_data() {
            true => one.output.print(&answer.body),
            false => print(&line(&name, &StatusText::of(&answer.body).message)),
        }
    }
}

impl RolloutStatusArgs {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        if self.follow {
            let name = chosen(&mut client, &mesh, self.name.as_ref())?;
            self.output.reserve_stdout();
            return follow(&mut client, &mesh, &name, self.output);
        }
        let Some(name) = &self.name else {
            return self.list(&mut client, &mesh);
        };
        let now = progress(&mut client, &mesh, name)?;
        if self.output.is_data() {
            return self.output.print(&json!(now));
        }
        let delivery = wave_table::Delivery::read(&mut client, &mesh, name);
        if let Err(error) = &delivery {
            warn(&format!("it is not known which zones have the changes: {error}"));
        }
        print(&format!(
            "{}\n{}",
            line(name, &now.summary),
            wave_table::table(&now, delivery.ok().as_ref()).render(width(), Paint::stdout())
        ))?;
        if let Some(numbers) = &now.calls {
            print(&format!("\n{}", calls(numbers).render(width(), Paint::stdout())))?;
            numbers.findings.iter().for_each(|finding| warn(finding));
            for missing in &numbers.missing {
                note(&format!("Zone {} is missing here: {}", missing.zone, missing.reason));
            }
        }
        if now.phase == RolloutPhase::Paused {
            note(&ways_on(name, &mesh));
        }
        Ok(())
    }

    /// Lists the rollouts: active ones first, then the newest.
    fn list(&self, client: &mut BlockingClient, mesh: &str) -> Result<()> {
        let mut stored = client.list(&collection(mesh), usize::MAX)?;
        stored.sort_by_key(|rollout| std::cmp::Reverse((is_active(rollout), crate::durations::parse(meta(rollout).modification_time))));
        let all = stored
            .iter()
            .map(|rollout| progress(client, mesh, meta(rollout).name))
            .collect::<Result<Vec<_>>>()?;
        if self.output.is_data() {
            return self.output.print(&json!({"items": all}));
        }
        if all.is_empty() {
            note(&format!(
                "There is no rollout in mesh {mesh}. Start one with `ursactl apply -f FILE --rollout \"ZONE; rest\"`."
            ));
            return Ok(());
        }
        let mut table = Table::new(["NAME", "STATUS", "SINCE", "DETAILS"]).with_text();
        for now in &all {
            table.row([
                Cell::from(&now.name),
                phase(now.phase),
                age(&now.since).into(),
                Cell::from(&now.summary),
            ]);
        }
        print(&table.render(width(), Paint::stdout()))
    }
}

fn calls(numbers: &ursa_rollout::RolloutCallStats) -> Table {
    let mut table = Table::new(["CALLS", "COUNT", "FAILED", "REFUSED", "P99"]);
    for (title, figures) in [
        ("with the changes", &numbers.with),
        ("the same, before the wave", &numbers.before),
        ("without the changes", &numbers.without),
    ] {
        let [failed, refused] = [figures.failed_share, figures.refused_share].map(|share| format!("{:.1} %", share * 100.0));
        let p99 = figures.latency.map(|latency| format!("{} ms", latency.p99)).unwrap_or_default();
        table.row([title.to_owned(), figures.calls.to_string(), failed, refused, p99].map(Cell::from));
    }
    table
}
