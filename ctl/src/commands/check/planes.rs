//! Checks the control plane's nodes and its zones.
use serde_json::Value;

use super::{Facts, listed};
use crate::health::{State, connection, of_zone};
use crate::report::{Finding, Verdict};
use crate::resource::{items, text};

/// Warn when the store uses this percentage of its limit.
const ALMOST_FULL: u64 = 80;

pub(super) fn nodes(facts: &Facts) -> Vec<Finding> {
    let finding = |(address, silent): &(String, Option<String>)| match silent {
        None => Finding::ok(format!("{address} answers")),
        Some(why) => Finding::new(
            Verdict::Warning,
            format!("{address} does not answer: {why}"),
            "Start the node again, or take its address out of the context: `ursactl login`",
        ),
    };
    facts.nodes.iter().map(finding).collect()
}

pub(super) fn leader(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = facts.get("/cluster") else { return Vec::new() };
    let size = items(cluster, "/members").len();
    if let Some(problem) = crate::commands::cluster::stalled_leader(cluster) {
        let advice = "Check the links between the nodes, and their disks. `ursactl cluster transfer` chooses another leader";
        return vec![Finding::new(Verdict::Failed, format!("Nothing can be changed: {problem}"), advice)];
    }
    vec![match (cluster["quorum"] == true, cluster["leader"].as_u64()) {
        (true, Some(leader)) if size > 1 => Finding::ok(format!("Node {leader} leads the {size} nodes of the control plane")),
        (true, Some(_)) => Finding::ok("The control plane accepts writes; it has one node"),
        _ => Finding::new(
            Verdict::Failed,
            "There is no leader, so nothing can be changed",
            "Start the other nodes: more than half of them have to run. `ursactl cluster status` shows which are unreachable",
        ),
    }]
}

pub(super) fn round_trips(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = facts.get("/cluster") else { return Vec::new() };
    let problem = text(cluster, "/timingsProblem");
    if !problem.is_empty() {
        return vec![Finding::new(
            Verdict::Warning,
            format!("The leader may change often: {problem}"),
            "",
        )];
    }
    let is_measured = items(cluster, "/members").iter().any(|member| member["roundTripMs"].is_u64());
    let longest = cluster["longestRoundTripMs"].as_u64().filter(|_| is_measured);
    Vec::from_iter(longest.map(|longest| Finding::ok(format!("The longest round trip between two nodes is {longest} ms"))))
}

pub(super) fn zone_round_trips(facts: &Facts) -> Vec<Finding> {
    let connected = facts
        .items("/zones/_overview")
        .iter()
        .filter(|zone| of_zone(zone).state == State::Online);
    let measured = connected.filter_map(|zone| Some((zone["zoneInsight"]["ursaRoundTripMs"].as_u64()?, text(zone, "/name"))));
    let describe = |(millis, zone)| Finding::ok(format!("The longest round trip to a zone is {millis} ms, to {zone}"));
    Vec::from_iter(measured.max().map(describe))
}

pub(super) fn members(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = facts.get("/cluster") else { return Vec::new() };
    let problem = |member: &Value| {
        let why = ["/problem", "/unreachable"].map(|field| text(member, field));
        let why = why.into_iter().find(|why| !why.is_empty()).unwrap_or("it does not respond");
        let message = format!("Node {} at {} has a problem: {why}", member["id"], text(member, "/address"));
        Finding::new(
            Verdict::Warning,
            message,
            "Start it, or see its log; `ursactl cluster remove` removes a lost node",
        )
    };
    let unwell = items(cluster, "/members")
        .iter()
        .filter(|member| member["healthy"] != true || !text(member, "/problem").is_empty());
    let mut found: Vec<Finding> = unwell.map(problem).collect();
    let unready = items(cluster, "/notReady").iter().filter_map(Value::as_str);
    found.extend(unready.map(|why| Finding::new(Verdict::Warning, format!("The node that answers is not ready: {why}"), "")));
    found
}

pub(super) fn disk(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = facts.get("/cluster") else { return Vec::new() };
    let refuses = text(cluster, "/diskRefuses");
    if !refuses.is_empty() {
        let message = format!("The disk of the control plane refuses writes: {refuses}");
        return vec![Finding::new(Verdict::Failed, message, "Free some disk space; no restart is needed")];
    }
    let (used, most) = (cluster["storeBytes"].as_u64(), cluster["storeMaxBytes"].as_u64());
    let (Some(used), Some(most @ 1..)) = (used, most) else {
        return Vec::new();
    };
    let percent = used.saturating_mul(100) / most;
    if percent < ALMOST_FULL {
        return vec![Finding::ok(format!("The store uses {percent} % of its limit"))];
    }
    let message = format!("The store uses {percent} % of its limit; a full store accepts no new resources");
    vec![Finding::new(
        Verdict::Warning,
        message,
        "Delete what is not needed, or raise the limit",
    )]
}

pub(super) fn zones(facts: &Facts) -> Vec<Finding> {
    // A zone control plane does not know the other zones.
    if facts.get("/zones/_applied").is_none() {
        return Vec::new();
    }
    let zones = facts.items("/zones/_overview");
    let finding = |zone: &Value| {
        let (name, health) = (text(zone, "/name"), of_zone(zone));
        match health.state {
            State::Online => Finding::ok(format!("Zone {name} is connected")),
            _ if zone.pointer("/zone/enabled") == Some(&Value::Bool(false)) => {
                Finding::new(Verdict::Warning, format!("Zone {name} is disabled"), "Enable it, or delete it")
            }
            _ => {
                let why = match connection(&zone["zoneInsight"]) {
                    Some(_) => health.reason,
                    None => "it was never connected".to_owned(),
                };
                let message = format!("Zone {name} is not connected: {why}; its proxies keep their last configuration");
                Finding::new(
                    Verdict::Failed,
                    message,
                    format!("Start its control plane; `ursactl events zone {name}` says what happened"),
                )
            }
        }
    };
    match zones {
        [] => vec![Finding::new(
            Verdict::Warning,
            "There are no zones",
            "`ursactl zone enroll NAME` creates a token for a new zone",
        )],
        zones => zones.iter().map(finding).collect(),
    }
}

pub(super) fn changes(facts: &Facts) -> Vec<Finding> {
    let Some(applied) = facts.get("/zones/_applied") else {
        return Vec::new();
    };
    let online = items(applied, "/zones")
        .iter()
        .filter(|zone| zone["online"] == true && zone["reports"] == true);
    let (behind, current): (Vec<&Value>, Vec<&Value>) = online.partition(|zone| zone["applied"] != true);
    if behind.is_empty() {
        return match current.is_empty() {
            true => Vec::new(),
            false => vec![Finding::ok(format!(
                "Every connected zone has revision {}, the newest",
                applied["revision"]
            ))],
        };
    }
    let shown = behind.iter().map(|zone| format!("{} has {}", text(zone, "/name"), zone["stored"]));
    let shown: Vec<String> = shown.collect();
    let message = format!("Not every zone has revision {}: {}", applied["revision"], listed(&shown));
    let advice = "Wait a moment and check again; `ursactl events --warnings` says if a zone refuses something";
    vec![Finding::new(Verdict::Warning, message, advice)]
}

pub(super) fn deletions(facts: &Facts) -> Vec<Finding> {
    let Some(pending) = facts.get("/held-removals") else {
        return Vec::new();
    };
    let finding = |item: &Value| {
        let (peer, kind) = (text(item, "/peer"), text(item, "/kind"));
        let message = format!(
            "{} {kind} were missing when {peer} reconnected, and are not deleted yet",
            item["count"]
        );
        Finding::new(
            Verdict::Warning,
            message,
            format!("Confirm or cancel the deletion: `ursactl zone deletions {peer}`"),
        )
    };
    match items(pending, "/items") {
        [] => vec![Finding::ok("No deletion is pending")],
        items => items.iter().map(finding).collect(),
    }
}
