//! Checks the control plane's nodes and its zones.
use ursa_api::{applied::ZoneState, cluster::MemberView, deletions::DeletionsView};
use ursa_diagnosis::{Finding, Verdict, check, listed};

use super::Facts;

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
    let Some(cluster) = &facts.cluster else { return Vec::new() };
    let size = cluster.members.len();
    if let Some(problem) = cluster.stalled_leader() {
        let advice = "Check the links between the nodes, and their disks. `ursactl cluster transfer` chooses another leader";
        return vec![Finding::new(Verdict::Failed, format!("Nothing can be changed: {problem}"), advice)];
    }
    vec![match (cluster.quorum, cluster.leader) {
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
    let Some(cluster) = &facts.cluster else { return Vec::new() };
    if let Some(problem) = &cluster.timings_problem {
        return vec![Finding::new(
            Verdict::Warning,
            format!("The leader may change often: {problem}"),
            "",
        )];
    }
    let is_measured = cluster.members.iter().any(|member| member.round_trip_ms.is_some());
    let longest = is_measured.then_some(cluster.longest_round_trip_ms);
    Vec::from_iter(longest.map(|longest| Finding::ok(format!("The longest round trip between two nodes is {longest} ms"))))
}

pub(super) fn zone_round_trips(facts: &Facts) -> Vec<Finding> {
    let connected = facts
        .overviews("/zones/_overview")
        .filter(|(_, zone)| zone.connection().open_since.is_some());
    let measured = connected.filter_map(|(name, zone)| Some((zone.zone_insight?.ursa_round_trip_ms?, name)));
    let describe = |(millis, zone)| Finding::ok(format!("The longest round trip to a zone is {millis} ms, to {zone}"));
    Vec::from_iter(measured.max().map(describe))
}

pub(super) fn members(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = &facts.cluster else { return Vec::new() };
    let problem = |member: &MemberView| {
        let message = format!(
            "Node {} at {} has a problem: {}",
            member.id,
            member.address,
            member.fault().unwrap_or_default()
        );
        Finding::new(
            Verdict::Warning,
            message,
            "Start it, or see its log; `ursactl cluster remove` removes a lost node",
        )
    };
    let unwell = cluster.members.iter().filter(|member| !member.healthy || member.problem.is_some());
    let mut found: Vec<Finding> = unwell.map(problem).collect();
    let unready = cluster.not_ready.iter();
    found.extend(unready.map(|why| Finding::new(Verdict::Warning, format!("The node that answers is not ready: {why}"), "")));
    found
}

pub(super) fn disk(facts: &Facts) -> Vec<Finding> {
    let Some(cluster) = &facts.cluster else { return Vec::new() };
    if let Some(refuses) = &cluster.disk_refuses {
        let message = format!("The disk of the control plane refuses writes: {refuses}");
        return vec![Finding::new(Verdict::Failed, message, "Free some disk space; no restart is needed")];
    }
    let Some(percent) = cluster.store_bytes.saturating_mul(100).checked_div(cluster.store_max_bytes) else {
        return Vec::new();
    };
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
    if facts.applied.is_none() {
        return Vec::new();
    }
    check::zones(&facts.healths("/zones/_overview"))
}

pub(super) fn changes(facts: &Facts) -> Vec<Finding> {
    let Some(applied) = &facts.applied else {
        return Vec::new();
    };
    let online = applied.zones.iter().filter(|zone| zone.online && zone.reports);
    let (behind, current): (Vec<&ZoneState>, Vec<&ZoneState>) = online.partition(|zone| !zone.applied);
    if behind.is_empty() {
        return match current.is_empty() {
            true => Vec::new(),
            false => vec![Finding::ok(format!(
                "Every connected zone has revision {}, the newest",
                applied.revision
            ))],
        };
    }
    let shown = behind.iter().map(|zone| format!("{} has {}", zone.name, zone.stored.unwrap_or(0)));
    let shown: Vec<String> = shown.collect();
    let message = format!("Not every zone has revision {}: {}", applied.revision, listed(&shown));
    let advice = "Wait a moment and check again; `ursactl events --warnings` says if a zone refuses something";
    vec![Finding::new(Verdict::Warning, message, advice)]
}

pub(super) fn deletions(facts: &Facts) -> Vec<Finding> {
    let Some(pending) = &facts.deletions else {
        return Vec::new();
    };
    let finding = |DeletionsView { peer, kind, count, .. }: &DeletionsView| {
        let message = format!("{count} {kind} were missing when {peer} reconnected, and are not deleted yet");
        Finding::new(
            Verdict::Warning,
            message,
            format!("Confirm or cancel the deletion: `ursactl zone deletions {peer}`"),
        )
    };
    match &pending.items[..] {
        [] => vec![Finding::ok("No deletion is pending")],
        items => items.iter().map(finding).collect(),
    }
}
