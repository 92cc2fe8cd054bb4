//! Checks a control plane itself: its nodes, its disk, its certificates and its pending deletions.

use ursa_api::{
    cluster::{ClusterView, MemberView},
    deletions::{PendingDeletionList, PendingDeletionsView, ResourcePendingDeletion, ZonePendingDeletions},
    tokens::TokenInfo,
};
use ursa_model::Timestamp;
use ursa_pki::TrustBundle;

use super::NamedCheckResult;
use crate::{CheckFinding, CheckStatus, FindingSubject, listed};

/// Warn when the store uses this percentage of its limit.
const ALMOST_FULL: u64 = 80;
const MIB: u64 = 1 << 20;
/// A disk with fewer free bytes counts as full. The log preallocates 2 MiB at a time, with the default size of its files.
const FULL_DISK: u64 = 2 * MIB;
/// Warn when a disk has fewer free bytes than this plus twice the size of the store, which leaves room for snapshots.
const LOW_DISK: u64 = 32 * MIB;
/// Warn this many seconds before a certificate expires, which leaves time to get a new one.
pub const CERTIFICATE_NOTICE: i64 = 30 * 86_400;

/// The input of the checks that a control plane runs on itself.
#[derive(Clone, Debug, Default)]
pub struct SelfCheckInput {
    pub cluster: Option<ClusterView>,
    /// At a global control plane: the resources that zones lacked when they reconnected.
    pub deletions: Option<PendingDeletionList>,
    /// In a zone: the resources that the global control plane lacks.
    pub held: Option<ZonePendingDeletions>,
    /// The CA of the control plane's own certificates.
    pub ca_pem: String,
    /// The findings of checks that the program runs itself, such as those of a Kubernetes cluster.
    pub more: Vec<NamedCheckResult>,
    /// In a zone: the tokens that the zone and its connected proxies use.
    pub tokens_in_use: Vec<TokenInfo>,
    pub settings: super::production::ProductionCheckSettings,
}

/// Runs all checks of a control plane.
pub fn of(state: &SelfCheckInput, now: Timestamp) -> Vec<NamedCheckResult> {
    let seconds = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
    let of_nodes = state.cluster.iter().flat_map(|cluster| {
        [
            ("leader", leader(cluster)),
            ("members", members(cluster)),
            ("round-trips", round_trips(cluster)),
            ("disk", disk(cluster)),
            ("certificate", certificate(cluster, seconds)),
        ]
    });
    let pending = state.deletions.iter().map(deletions).chain(state.held.iter().map(held));
    let all = of_nodes
        .chain([("ca", authority(&state.ca_pem, seconds))])
        .chain(pending.map(|found| ("deletions", found)));
    let all = all.flat_map(|(name, findings)| NamedCheckResult::all(name, findings));
    all.chain(state.more.iter().cloned()).collect()
}

/// Checks that the control plane has a leader that commits.
pub fn leader(cluster: &ClusterView) -> Vec<CheckFinding> {
    let size = cluster.members.len();
    if let Some(problem) = cluster.stalled_leader() {
        let advice = "Check the links between the nodes, and their disks. `ursactl cluster transfer` chooses another leader";
        return vec![CheckFinding::new(
            CheckStatus::Failed,
            format!("Nothing can be changed: {problem}"),
            advice,
        )];
    }
    vec![match (cluster.quorum, cluster.leader) {
        (true, Some(leader)) if size > 1 => CheckFinding::ok(format!("Node {leader} leads the {size} nodes of the control plane")),
        (true, Some(_)) if full_disk(cluster).is_some() => CheckFinding::ok("The control plane has one node"),
        (true, Some(_)) => CheckFinding::ok("The control plane accepts writes; it has one node"),
        _ => CheckFinding::new(
            CheckStatus::Failed,
            format!(
                "There is no leader, so nothing can be changed: node {} is in contact with {} of the {size} nodes, itself included",
                cluster.node_id,
                cluster.members.iter().filter(|member| member.healthy).count()
            ),
            "Start the other nodes: more than half of them have to run. Proxies keep their configuration meanwhile. If the nodes of a \
             global control plane are lost for good, `global-cp recover` continues from the data of a remaining node",
        ),
    }]
}

/// Checks that each node responds and is ready.
pub fn members(cluster: &ClusterView) -> Vec<CheckFinding> {
    let advice = match cluster.quorum {
        true => "Start it, or see its log; `ursactl cluster remove` removes a lost node",
        false => "Start it, or see its log",
    };
    let problem = |member: &MemberView| {
        let MemberView { id, address, .. } = member;
        let message = format!("Node {id} at {address} has a problem: {}", member.fault().unwrap_or_default());
        CheckFinding::new(CheckStatus::Warning, message, advice).about(FindingSubject::named("Node", &id.to_string()))
    };
    // The check of the disk reports a full disk of this node.
    let has_problem = |member: &MemberView| member.problem.is_some() && !(member.this_node && cluster.disk_refuses.is_some());
    let unwell = cluster.members.iter().filter(|member| !member.healthy || has_problem(member));
    let unready = |why| CheckFinding::new(CheckStatus::Warning, format!("The node that answers is not ready: {why}"), "");
    unwell.map(problem).chain(cluster.not_ready.iter().map(unready)).collect()
}

/// Checks that Raft's timeouts suit the round trips between the nodes.
pub fn round_trips(cluster: &ClusterView) -> Vec<CheckFinding> {
    if let Some(problem) = &cluster.timings_problem {
        let message = format!("The leader may change often: {problem}");
        return vec![CheckFinding::new(CheckStatus::Warning, message, "")];
    }
    let is_measured = cluster.members.iter().any(|member| member.round_trip_ms.is_some());
    let longest = is_measured.then_some(cluster.longest_round_trip_ms);
    Vec::from_iter(longest.map(|longest| CheckFinding::ok(format!("The longest round trip between two nodes is {longest} ms"))))
}

/// The advice for two clocks that differ.
pub const CLOCK_ADVICE: &str =
    "Synchronise both with NTP (`timedatectl set-ntp true`): from five minutes on, new certificates and tokens are rejected";

/// Finds the nodes whose clocks differ from that of the responding node. `error` describes a difference in milliseconds, if it matters.
pub fn clocks<E: std::fmt::Display>(cluster: &ClusterView, error: fn(i64) -> Option<E>) -> Vec<CheckFinding> {
    let finding = |member: &MemberView| {
        let error = error(member.clock_ahead_ms?)?;
        let message = format!("The clock of node {} is {error} that of node {}", member.id, cluster.node_id);
        Some(CheckFinding::new(CheckStatus::Warning, message, CLOCK_ADVICE))
    };
    cluster.members.iter().filter_map(finding).collect()
}

fn full_disk(cluster: &ClusterView) -> Option<String> {
    let refuses = cluster.disk_refuses.as_ref().map(|why| format!("refuses writes: {why}"));
    let free = cluster.disk_free_bytes.filter(|free| *free < FULL_DISK);
    refuses.or(free.map(|free| format!("is full: {} KiB are free, so writes will soon fail", free / 1024)))
}

/// Checks the free space of the responding node's disk, and the size of the store.
pub fn disk(cluster: &ClusterView) -> Vec<CheckFinding> {
    let advice = "Free some disk space; no restart is needed";
    if let Some(problem) = full_disk(cluster) {
        let message = format!("The disk of the control plane {problem}");
        return vec![CheckFinding::new(CheckStatus::Failed, message, advice)];
    }
    let needed = cluster.store_bytes.saturating_mul(2).saturating_add(LOW_DISK);
    let low = cluster.disk_free_bytes.filter(|free| *free < needed).map(|free| {
        let message = format!("The disk of the control plane is almost full: {} MiB are free", free / MIB);
        CheckFinding::new(CheckStatus::Warning, message, advice)
    });
    let used = cluster.store_bytes.saturating_mul(100).checked_div(cluster.store_max_bytes);
    let store = used.map(|percent| match percent < ALMOST_FULL {
        true => CheckFinding::ok(format!("The store uses {percent} % of its limit")),
        false => CheckFinding::new(
            CheckStatus::Warning,
            format!("The store uses {percent} % of its limit; a full store accepts no new resources"),
            "Delete what is not needed, or raise the limit",
        ),
    });
    low.into_iter().chain(store).collect()
}

/// Returns the finding for a token or certificate that expires in `left` seconds. It warns from `notice` seconds before. `what` is the
/// subject of the message.
pub fn expiry(what: &str, left: i64, notice: i64, advice: &str) -> CheckFinding {
    let time = match left.unsigned_abs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ 120..10_800 => format!("{}m", seconds / 60),
        seconds @ 10_800..172_800 => format!("{}h", seconds / 3600),
        seconds @ 172_800..63_072_000 => format!("{}d", seconds / 86_400),
        seconds => format!("{}y", seconds / (365 * 86_400)),
    };
    match left {
        ..=0 => CheckFinding::new(CheckStatus::Failed, format!("{what} expired {time} ago"), advice),
        _ if left < notice => CheckFinding::new(CheckStatus::Warning, format!("{what} expires in {time}"), advice),
        _ => CheckFinding::ok(format!("{what} expires in {time}")),
    }
}

/// Checks when the certificate of the responding node expires. `now` is in seconds since 1970.
pub fn certificate(cluster: &ClusterView, now: i64) -> Vec<CheckFinding> {
    let advice = "Make a new one with `global-cp pki node`, and replace the old one";
    let what = format!("The certificate of node {}", cluster.node_id);
    let judge = |ends: i64| expiry(&what, ends.saturating_sub(now), CERTIFICATE_NOTICE, advice);
    Vec::from_iter(cluster.certificate_ends.map(judge))
}

/// Finds the CAs of the control plane's own certificates that expire soon.
pub fn authority(pem: &str, now: i64) -> Vec<CheckFinding> {
    let Ok(bundle) = TrustBundle::parse(pem) else { return Vec::new() };
    let what = "The CA of the control plane's certificates";
    let advice = "Give the control plane a new CA, then `ursactl login`";
    let ends = bundle.certificates().iter().map(|ca| ca.validity().1.unix_timestamp());
    let judged = ends.map(|ends| expiry(what, ends.saturating_sub(now), CERTIFICATE_NOTICE, advice));
    judged.filter(|finding| finding.verdict > CheckStatus::Ok).collect()
}

const NO_DELETION: &str = "No deletion is pending at this control plane";

/// Reports the resources that a peer lacked when it reconnected.
pub fn deletions(pending: &PendingDeletionList) -> Vec<CheckFinding> {
    let finding = |PendingDeletionsView { peer, kind, count, .. }: &PendingDeletionsView| {
        CheckFinding::new(
            CheckStatus::Warning,
            format!("{count} {kind} were missing when {peer} reconnected, and are not deleted yet"),
            format!("Confirm or cancel the deletion: `ursactl zone deletions {peer}`"),
        )
    };
    let mut found: Vec<CheckFinding> = pending.items.iter().map(finding).collect();
    if !pending.unreachable_nodes.is_empty() {
        let nodes = listed(pending.unreachable_nodes.iter().map(u64::to_string));
        let message = format!("The pending deletions at nodes {nodes} are not known: these nodes did not respond");
        found.push(CheckFinding::new(CheckStatus::Unknown, message, ""));
    }
    if found.is_empty() {
        found.push(CheckFinding::ok(NO_DELETION));
    }
    found
}

/// Names the first resources that a zone holds, and counts the others.
pub fn held_titles(held: &ZonePendingDeletions) -> String {
    let unnamed = std::iter::repeat_n(String::new(), held.count.saturating_sub(held.items.len()).min(MAX_COUNTED));
    listed(held.items.iter().map(ResourcePendingDeletion::title).chain(unnamed))
}

/// Maximum number of held resources that a message counts.
const MAX_COUNTED: usize = 1_000_000;

/// Reports the resources that a zone still applies although the global control plane lacks them. The text does not name the zone, so the
/// global control plane shows it once for all zones that hold the same resources.
fn held(held: &ZonePendingDeletions) -> Vec<CheckFinding> {
    if held.count == 0 {
        return vec![CheckFinding::ok(NO_DELETION)];
    }
    let verdict = match held.needs_decision && held.items.iter().any(ResourcePendingDeletion::directs_calls) {
        true => CheckStatus::Failed,
        false => CheckStatus::Warning,
    };
    let titles = held_titles(held);
    if held.items.iter().any(|item| item.in_backup.is_some()) {
        let message = format!("Changes that the backup of the global control plane lacks still apply: {titles}");
        let advice = "`ursactl zone deletions` lists them. At the global control plane, `ursactl zone deletions global --restore --in ZONE` \
                      stores them again, and `ursactl zone deletions global --confirm` goes back to the backup";
        return vec![CheckFinding::new(verdict, message, advice)];
    }
    let message = format!("Resources that the global control plane lacks still apply, and their deletion is pending: {titles}");
    let advice = "`ursactl zone deletions` lists them. `ursactl zone deletions global --confirm` deletes them. At the global control plane, \
                  `ursactl zone deletions global --restore --in ZONE` stores them again";
    vec![CheckFinding::new(verdict, message, advice)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(free: u64, store_bytes: u64) -> ClusterView {
        ClusterView {
            quorum: true,
            leader: Some(1),
            disk_free_bytes: Some(free),
            store_bytes,
            store_max_bytes: 2048 * MIB,
            ..ClusterView::default()
        }
    }

    #[test]
    fn disk_check_fails_before_the_first_write_does() {
        for (free, stored, wanted) in [
            (0, MIB, CheckStatus::Failed),
            (20 * MIB, MIB, CheckStatus::Warning),
            (60 * MIB, MIB, CheckStatus::Ok),
            (600 * MIB, 500 * MIB, CheckStatus::Warning),
        ] {
            assert_eq!(disk(&cluster(free, stored))[0].verdict, wanted, "{free} bytes are free");
        }
        assert!(!leader(&cluster(0, MIB))[0].message.contains("accepts writes"));
    }

    #[test]
    fn unreachable_node_makes_pending_deletions_unknown() {
        let pending = PendingDeletionList {
            unreachable_nodes: vec![3],
            ..PendingDeletionList::default()
        };
        assert!(deletions(&pending).iter().map(|found| found.verdict).eq([CheckStatus::Unknown]));
    }

    #[test]
    fn pending_policy_deletion_fails_and_secret_names_stay_hidden() {
        let judged = |kind: &str, needs_decision| {
            let item = ResourcePendingDeletion {
                kind: kind.to_owned(),
                name: "shut".to_owned(),
                ..ResourcePendingDeletion::default()
            };
            let found = held(&ZonePendingDeletions {
                count: 1,
                items: vec![item],
                needs_decision,
                ..ZonePendingDeletions::default()
            });
            (found[0].verdict, found[0].message.contains("shut"))
        };
        assert_eq!(judged("MeshTrafficPermission", true), (CheckStatus::Failed, true));
        assert_eq!(judged("MeshTrafficPermission", false), (CheckStatus::Warning, true));
        assert_eq!(judged("Secret", true), (CheckStatus::Warning, false));
    }
}
