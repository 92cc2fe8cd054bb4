//! The part of `ursactl zone deletions` that reaches the zones through the global control plane. It handles the resources that zones hold
//! although the global control plane lacks them.
use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use ursa_api::deletions::{PendingDeletionList, RestoredResources, ZonePendingDeletions};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::listed;
use ursa_questions::survey::ZoneReplies;

use super::GLOBAL;
use crate::kinds::part;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, line, note, print, warn, width};

/// Maximum number of resources in the table.
const MAX_ROWS: usize = 100;

type ZoneAnswers = ZoneReplies<ZonePendingDeletions>;

fn is_global(client: &mut BlockingClient) -> Result<bool> {
    match client.get("/zones/_applied") {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.exit(), FailureExitCode::NotFound | FailureExitCode::Failed) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a decision about `global` goes to the zones. It does not at a zone control plane, or if a zone has that name and lacks resources.
pub(super) fn is_for_zones(client: &mut BlockingClient) -> Result<bool> {
    let own: PendingDeletionList = client.read_as("/held-removals")?;
    Ok(own.items.iter().all(|item| item.peer != GLOBAL) && is_global(client)?)
}

fn path(action: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let given = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", part((*value)?))));
    format!("/zones/_held{action}?{}", Vec::from_iter(given).join("&"))
}

fn post<T: serde::de::DeserializeOwned>(client: &mut BlockingClient, path: &str) -> Result<T> {
    let explain = |error: Error| match error.exit() {
        FailureExitCode::NotFound => Error::failed(
            "only a global control plane of this version reaches the copies in zones: run `ursactl zone deletions global` at each zone",
        ),
        _ => error,
    };
    typed(&client.call(Method::POST, path, None).map_err(explain)?.body)
}

/// Describes the zones that gave no answer.
fn unanswered(held: &ZoneAnswers) -> Option<String> {
    let zones = listed(held.missing.iter().map(|missing| &missing.zone));
    Some(format!("no answer came from {zones} ({})", held.missing.first()?.reason))
}

/// Reads what the zones hold. The result is empty at a zone control plane.
pub(super) fn read(client: &mut BlockingClient, holder: Option<&str>) -> Result<ZoneAnswers> {
    if !is_global(client)? {
        return Ok(ZoneAnswers::default());
    }
    let Some(answer) = client.find(&path("", &[("zone", holder)]))? else {
        note("This release does not know what its zones hold: run `ursactl zone deletions global` at each zone.");
        return Ok(ZoneAnswers::default());
    };
    typed(&answer)
}

/// Prints what the zones hold, and the commands that decide about it. It prints nothing at a zone control plane.
pub(super) fn list(client: &mut BlockingClient, holder: Option<&str>) -> Result<ZoneAnswers> {
    let held = read(client, holder)?;
    if let Some(text) = render(&held, holder, width(), Paint::stdout()) {
        print(&text)?;
    }
    if let Some(zones) = unanswered(&held) {
        note(&format!("What some zones hold is not known: {zones}."));
    }
    Ok(held)
}

fn render(held: &ZoneAnswers, holder: Option<&str>, width: Option<usize>, paint: Paint) -> Option<String> {
    let fullest = held
        .zones
        .iter()
        .filter(|zone| zone.count > 0)
        .min_by_key(|zone| std::cmp::Reverse(zone.count))?;
    let mut holders = BTreeMap::<_, BTreeSet<&str>>::new();
    for zone in &held.zones {
        for item in &zone.items {
            let title = match item.is_secret() {
                true => item.with_change(&format!("{} {}/{}", item.kind, item.mesh, item.name).replace(" /", " ")),
                false => item.title(),
            };
            holders.entry((!item.directs_calls(), title)).or_default().insert(&zone.zone);
        }
    }
    let mut table = Table::new(["THE GLOBAL CONTROL PLANE LACKS", "HELD BY"]).with_text();
    for ((_, title), zones) in holders.iter().take(MAX_ROWS) {
        table.row([Cell::from(title), Cell::from(listed(zones))]);
    }
    let mut lines = Vec::new();
    if holders.len() > MAX_ROWS || fullest.count > fullest.items.len() {
        lines.push(format!(
            "The list is cut short: zone {} holds {} resources.",
            fullest.zone, fullest.count
        ));
    }
    let only = holder.map(|zone| format!(" --in {zone}")).unwrap_or_default();
    let has_backup = held.zones.iter().flat_map(|zone| &zone.items).any(|item| item.in_backup.is_some());
    let purpose = if has_backup { "To use the backup:" } else { "To delete them:" };
    lines.push(format!("{purpose:<22}ursactl zone deletions global --confirm{only}"));
    lines.push(format!(
        "To store them again:  ursactl zone deletions global --restore --in {}",
        fullest.zone
    ));
    let drains = held
        .zones
        .iter()
        .flat_map(|zone| &zone.items)
        .filter_map(|item| item.drain.as_ref());
    let drained: BTreeSet<&str> = drains.filter(|drain| drain.shift.percent > 0).map(|drain| &*drain.zone).collect();
    lines.extend(
        drained
            .iter()
            .take(MAX_ROWS)
            .map(|zone| format!("To end the drain:     ursactl zone undrain {zone}")),
    );
    let lines: Vec<String> = lines.iter().map(|text| line(text)).collect();
    Some(format!("{}\n{}\n", table.render(width, paint), lines.join("\n")))
}

/// Confirms the pending deletions in one zone or in all. If `confirms` is false, it lets the zones keep their copies.
pub(super) fn decide(client: &mut BlockingClient, holder: Option<&str>, confirms: bool, kind: Option<&str>, force: bool) -> Result<()> {
    let action = if confirms { "/_confirm" } else { "/_keep" };
    let held: ZoneAnswers = post(
        client,
        &path(action, &[("zone", holder), ("type", kind), ("force", force.then_some("true"))]),
    )?;
    let count = |zone: &ZonePendingDeletions| if confirms { zone.confirmed } else { zone.count };
    let zones = listed(held.zones.iter().filter(|zone| count(zone) > 0).map(|zone| &zone.zone));
    let total: usize = held.zones.iter().map(count).sum();
    match (total, confirms) {
        (0, _) if held.missing.is_empty() => return Err(Error::new(FailureExitCode::NotFound, "no such deletion is pending in a zone")),
        (0, _) => {}
        (_, true) => note(&format!("Deleting {total} copies, in {zones}.")),
        (_, false) => note(&format!(
            "Keeping {total} copies in {zones}, until you confirm their deletion or the zone restarts."
        )),
    }
    match unanswered(&held) {
        None => Ok(()),
        Some(zones) => Err(Error::new(
            FailureExitCode::Late,
            format!("{zones}: repeat this command later, or run it at the control plane of each of these zones"),
        )),
    }
}

/// Stores the copies that one zone holds at the global control plane.
pub(super) fn restore(client: &mut BlockingClient, holder: &str, dry_run: bool) -> Result<()> {
    let mode = if dry_run { ("dryRun", Some("true")) } else { ("wait", Some("5s")) };
    let result: RestoredResources = post(client, &path("/_restore", &[("zone", Some(holder)), mode]))?;
    let done = if dry_run { "would be stored" } else { "stored" };
    let restored = result.restored.iter().map(|title| format!("{done}: {title}"));
    let lines = restored.chain(result.left_out.iter().map(|why| format!("left out: {why}")));
    print(&lines.map(|text| line(&text) + "\n").collect::<String>())?;
    result.warnings.iter().for_each(|warning| warn(warning));
    match result.restored.is_empty() {
        true => Err(Error::new(
            FailureExitCode::NotFound,
            format!("zone {holder} holds nothing that can be stored"),
        )),
        false => Ok(()),
    }
}
