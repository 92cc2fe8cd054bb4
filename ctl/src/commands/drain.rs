//! `ursactl zone drain`, `undrain` and `drain-status`: moves the calls of a zone to other zones and back.
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_model::duration::GoDuration;
use ursa_rollout::drain::{DrainDirection, DrainPeriodStats, DrainPhase, DrainPlan, DrainResult, DrainStatus};

use crate::access::ConnectionArgs;
use crate::kinds::part;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, safe, warn, width};
use crate::wait::duration;

/// Poll interval while a drain is followed.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of consecutive polls that may fail to reach the control plane. Some failures are tolerated, because the drain continues
/// after a new leader is elected.
const MAX_UNREACHABLE: u32 = 30;

#[derive(Args, Clone, Debug)]
pub struct DrainArgs {
    /// Run a drill: keep the zone drained for this time, then undrain it and print a report
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    drill: Option<Duration>,
    /// Only list the calls that would stay in the zone, and the load that the other zones would get
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub steps: DrainStepArgs,
}

/// The arguments that `drain` and `undrain` share.
#[derive(Args, Clone, Debug)]
pub struct DrainStepArgs {
    /// The zone's name
    zone: String,
    /// How long to watch each of the three steps, which move 10%, 50% and 100% of the calls [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    bake: Option<Duration>,
    /// Extra time that a call may take before it counts as slow, to allow for the distance between zones [default: 200ms]
    #[arg(long, value_name = "TIME")]
    extra_latency: Option<GoDuration>,
    /// Turn off these gates (checks that undo the move if more calls than before fail, are refused or are slow)
    #[arg(long, value_name = "GATE,GATE", value_delimiter = ',', value_parser = ["failed", "refused", "slow"])]
    ignore: Option<Vec<String>>,
    /// Move all calls at once, without steps and gates
    #[arg(long)]
    now: bool,
    /// Continue even if a zone is offline, a zone does not support drains (Kuma), no other zone can take a service's
    /// calls, a proxy stays behind, or a step has no calls
    #[arg(long)]
    force: bool,
    /// Return when the first step has begun; the control plane runs the remaining steps
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DrainStatusArgs {
    /// The zone's name
    zone: String,
    /// Wait until the drain or undrain ends or pauses; exit with 0 only if it reached its goal
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

fn path(zone: &str, action: &str) -> String {
    format!("/zones/{}/{action}", part(zone))
}

fn about(zone: &str) -> impl Fn(Error) -> Error {
    move |error| match error.exit() {
        FailureExitCode::NotFound => Error::new(
            FailureExitCode::NotFound,
            format!("there is no zone {zone} to drain: `ursactl zone list` lists them. Drains need a global control plane of this version"),
        ),
        _ => error,
    }
}

impl DrainArgs {
    pub fn run(&self) -> Result<()> {
        let (steps, mut client) = (&self.steps, self.steps.access.open()?);
        steps.output.reserve_stdout();
        let mut request = steps.request();
        (request["for"], request["dryRun"]) = (json!(self.drill.map(GoDuration)), json!(true));
        let plan = steps.post(&mut client, "_drain", &request)?.plan;
        let plan = plan.ok_or_else(|| Error::failed("the control plane has returned no plan"))?;
        print(&describe(&steps.zone, &plan))?;
        plan.warnings.iter().for_each(|warning| warn(warning));
        if self.dry_run || steps.force {
            plan.obstacles.iter().for_each(|obstacle| warn(obstacle));
        }
        if self.dry_run {
            return steps.output.print_result(&json!(plan));
        }
        request["dryRun"] = json!(false);
        steps.start(&mut client, "_drain", &request)
    }
}

impl DrainStepArgs {
    pub fn undrain(&self) -> Result<()> {
        self.output.reserve_stdout();
        self.start(&mut self.access.open()?, "_undrain", &self.request())
    }

    fn request(&self) -> Value {
        json!({"bake": self.bake.map(GoDuration), "extraLatency": self.extra_latency, "ignore": self.ignore, "now": self.now, "force": self.force})
    }

    fn post(&self, client: &mut BlockingClient, action: &str, request: &Value) -> Result<DrainResult> {
        let answer = client.call(Method::POST, &path(&self.zone, action), Some(request));
        typed(&answer.map_err(about(&self.zone))?.body)
    }

    fn start(&self, client: &mut BlockingClient, action: &str, request: &Value) -> Result<()> {
        // With `--now`, the drain has a single step and no progress to follow. So make this request wait until the zones have received the
        // change.
        let wait = if self.now { "?wait=5s" } else { "" };
        let answer = self.post(client, &format!("{action}{wait}"), request)?;
        let zone = &self.zone;
        if answer.status.running && !self.detach {
            note(&format!(
                "The control plane continues if you stop this command. `ursactl zone drain-status {zone}` shows it."
            ));
            return follow(client, answer.status, self.output);
        }
        self.output.print_result(&json!(answer.status))?;
        print(&line(&answer.status))?;
        if answer.status.running {
            note(&format!("Watch it with `ursactl zone drain-status {zone} --follow`."));
        }
        match answer.warnings.as_slice() {
            [] => Ok(()),
            late => Err(Error::new(FailureExitCode::Late, late.join("; "))),
        }
    }
}

impl DrainStatusArgs {
    pub fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let status: DrainStatus = client.read_as(&path(&self.zone, "_drain")).map_err(about(&self.zone))?;
        if self.follow {
            self.output.reserve_stdout();
            return follow(&mut client, status, self.output);
        }
        if self.output.is_data() {
            return self.output.print(&json!(status));
        }
        print(&line(&status))?;
        print_report(&status)?;
        if status.record.phase == DrainPhase::Paused {
            note(&ways_on(&status));
        }
        Ok(())
    }
}

fn line(status: &DrainStatus) -> String {
    safe(&format!("{}: {}\n", status.zone, status.record.message))
}

/// Prints each step until the drain ends or pauses, and then the report.
fn follow(client: &mut BlockingClient, mut status: DrainStatus, output: OutputArgs) -> Result<()> {
    print(&line(&status))?;
    let (goal, is_drill, mut unreachable) = (status.record.goal, status.record.drill.is_some(), 0);
    while status.running {
        std::thread::sleep(PAUSE);
        let next: DrainStatus = match client.read_as(&path(&status.zone, "_drain")) {
            Err(error) if error.exit() == FailureExitCode::Unreachable && unreachable < MAX_UNREACHABLE => {
                unreachable += 1;
                continue;
            }
            read => read?,
        };
        if next.record.message != status.record.message {
            print(&line(&next))?;
        }
        (status, unreachable) = (next, 0);
    }
    print_report(&status)?;
    output.print_result(&json!(status))?;
    let record = &status.record;
    let is_same = record.drill.is_some() == is_drill && (is_drill || record.goal == goal);
    match record.phase {
        DrainPhase::Paused => Err(Error::new(FailureExitCode::Late, format!("it is paused. {}", ways_on(&status)))),
        DrainPhase::RolledBack => Err(Error::failed("calls got worse, so they were rolled back")),
        _ if !is_same => Err(Error::failed("another request has changed the drain")),
        _ if record.problem.is_some() => Err(Error::failed("the drill has failed")),
        _ => Ok(()),
    }
}

fn ways_on(status: &DrainStatus) -> String {
    let (on, back) = match status.record.goal {
        DrainDirection::Drain => ("drain", "undrain"),
        DrainDirection::Undrain => ("undrain", "drain"),
    };
    let zone = &status.zone;
    format!("Continue with `ursactl zone {on} {zone}`, finish with `--now` added, or go back with `ursactl zone {back} {zone}`.")
}

fn print_report(status: &DrainStatus) -> Result<()> {
    if !status.record.report.is_empty() {
        print(&format!("\n{}", report(&status.record.report).render(width(), Paint::stdout())))?;
    }
    status.not_following.iter().for_each(|text| warn(text));
    Ok(())
}

fn report(periods: &[DrainPeriodStats]) -> Table {
    let mut table = Table::new(["STEP", "MOVED", "SECONDS", "CALLS", "FAILED", "P99", "SERVED BY"]).with_text();
    for period in periods {
        let all = period.zones.values().sum::<u64>().max(1);
        let zones = period
            .zones
            .iter()
            .map(|(zone, calls)| format!("{zone} {} %", (calls * 100 + all / 2) / all));
        let cells = [
            period.name.clone(),
            format!("{} %", period.percent),
            period.seconds.to_string(),
            period.calls.to_string(),
            period.failed.to_string(),
            period.p99.map(|p99| format!("{p99} ms")).unwrap_or_default(),
            zones.collect::<Vec<_>>().join(", "),
        ];
        table.row(cells.map(Cell::from));
    }
    table
}

/// Formats the plan of a drain.
fn describe(zone: &str, plan: &DrainPlan) -> String {
    let rate = |calls: f64| format!("{calls:.1}");
    let mut stays = Table::new(["MESH", "NAME", "CALLS/S", "WHY"]).with_text();
    for one in &plan.stays {
        stays.row([one.mesh.clone(), one.name.clone(), rate(one.calls_per_second), one.why.clone()].map(Cell::from));
    }
    let mut moves = Table::new(["MESH", "SERVICE", "TO ZONE", "INSTANCES", "CALLS/S NOW", "CALLS/S AFTER"]);
    for service in &plan.moves {
        for taker in &service.takers {
            let names = [&service.mesh, &service.name, &taker.zone].map(String::clone);
            let numbers = [
                taker.instances.to_string(),
                rate(taker.calls_per_second),
                rate(taker.calls_per_second_after),
            ];
            moves.row(names.into_iter().chain(numbers).map(Cell::from));
        }
    }
    let zone = safe(zone);
    let mut parts = vec![
        match plan.stays.is_empty() {
            true => format!("Nothing stays in {zone}.\n"),
            false => format!(
                "These stay in {zone}, and fail if you stop it:\n{}",
                stays.render(width(), Paint::stdout())
            ),
        },
        match plan.moves.is_empty() {
            true => format!("No service of {zone} can move to another zone.\n"),
            false => format!("The other zones would carry:\n{}", moves.render(width(), Paint::stdout())),
        },
    ];
    if plan.unlisted > 0 {
        parts.push(format!("{} more with fewer calls are not listed.\n", plan.unlisted));
    }
    if !plan.gateways.is_empty() {
        let gateways = safe(&plan.gateways.join(", "));
        parts.push(format!("In the last step, these gateways report \"not ready\": {gateways}\n"));
    }
    parts.join("\n") + "\n"
}
