//! Pending deletions: resources that a zone no longer sent after it reconnected, and that are not deleted yet.
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{Kind, Labels, drain::TrafficShift};
use ursa_questions::question::{self, DiagnosticQuery, DiagnosticReply};

/// The response of `GET /held-removals`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "DeletionList")]
pub struct PendingDeletionList {
    pub total: usize,
    pub items: Vec<PendingDeletionsView>,
    /// Nodes that did not respond. Their pending deletions are missing from this list.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<u64>,
}

/// The pending deletions of one resource kind from one peer, as the REST API returns them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "DeletionsView")]
pub struct PendingDeletionsView {
    /// The peer whose initial full sync lacked the resources. It is a zone's name or, at a zone control plane, `global`.
    pub peer: String,
    pub kind: String,
    pub count: usize,
    /// At most 100 of the missing resources, as `mesh/name`.
    pub names: Vec<String>,
    /// At a zone control plane, the resources of `names` in words, such as `the drain of zone shop (100 %)`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub titles: Vec<String>,
    /// The time at which the earliest of these resources went missing.
    pub since: String,
    /// The trigger for the deletion: `time` if the resources are deleted automatically at the time in `ends`, or `operator` if an
    /// administrator must confirm it.
    pub waits_for: String,
    /// The time at which the earliest of the missing resources will be deleted, unless the peer sends that resource again. Absent if an
    /// administrator must decide, the deletion was cancelled, or the peer is not connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends: Option<String>,
    /// Whether the peer is connected. While it is not, the countdown is paused and the deletions cannot be confirmed.
    pub connected: bool,
    pub kept: bool,
    /// The node to which the peer is connected.
    pub node: u64,
}

/// The resources that one zone holds although the global control plane lacks them, as after a restore. `GET /zones/_held` returns one for
/// each zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "HeldResources")]
pub struct ZonePendingDeletions {
    pub zone: String,
    pub count: usize,
    /// The first of the resources. Drains and policies come first.
    pub items: Vec<ResourcePendingDeletion>,
    /// Whether a resource stays until an administrator decides. Otherwise the zone deletes all of them when their grace period ends.
    pub needs_decision: bool,
    /// Number of deletions that this request has confirmed.
    pub confirmed: usize,
    /// The other zones whose resources are among the held ones.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub of_zones: BTreeSet<String>,
}

impl DiagnosticReply for ZonePendingDeletions {
    type To = question::PendingDeletionsQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Held;
}

/// How a restored backup differs from a zone's state of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "InBackup")]
pub enum BackupDifference {
    /// The backup has an older version.
    Older,
    /// The backup has the resource, which was deleted later.
    DeletedSince,
}

/// One resource that a zone holds although the global control plane lacks it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "HeldResource")]
pub struct ResourcePendingDeletion {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// The display name. Empty if the caller may not read the resource.
    pub name: String,
    /// The zone that has created the resource. Empty if the global control plane has created it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The name of the rollout that has sent the resource. The name is empty if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<String>,
    /// Set if the resource stores a drain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<HeldDrain>,
    /// Set if the global control plane has the resource from a backup. A confirmation then gives the zone that version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_backup: Option<BackupDifference>,
    /// The labels and the spec. A zone sends them only for a restore, and the API never returns them.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub content: Option<(Labels, Value)>,
}

/// A drain that a zone still follows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct HeldDrain {
    /// The drained zone.
    pub zone: String,
    #[serde(flatten)]
    pub shift: TrafficShift,
}

/// The response of `POST /zones/_held/_restore`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Restored")]
pub struct RestoredResources {
    /// The resources that the global control plane has stored, in words. After a dry run, those that it would store.
    pub restored: Vec<String>,
    /// The other resources, each with the reason.
    pub left_out: Vec<String>,
    pub warnings: Vec<String>,
}

impl ResourcePendingDeletion {
    /// Describes the resource in words. The text never has the name of a resource that only administrators may read.
    pub fn title(&self) -> String {
        self.with_change(&self.subject())
    }

    /// Completes the name of the resource with what has happened to it since the backup.
    pub fn with_change(&self, subject: &str) -> String {
        match self.in_backup {
            Some(BackupDifference::Older) if self.drain.is_none() => format!("the newer version of {subject}"),
            Some(BackupDifference::DeletedSince) => format!("the deletion of {subject}"),
            _ => subject.to_owned(),
        }
    }

    fn subject(&self) -> String {
        let Self { kind, name, .. } = self;
        let rollout = self.rollout.as_deref().map(|name| match name {
            "" => "a rollout".to_owned(),
            name => format!("rollout {name}"),
        });
        let in_mesh = match self.mesh.as_str() {
            "" | "default" => String::new(),
            mesh => format!(" in mesh {mesh}"),
        };
        match (&self.drain, rollout) {
            (Some(HeldDrain { zone, shift }), _) if shift.percent > 0 => format!("the drain of zone {zone} ({} %)", shift.percent),
            (Some(HeldDrain { zone, .. }), _) => format!("the record of an ended drain of zone {zone}"),
            (_, Some(rollout)) if kind == Kind::Config.name() => format!("the record of {rollout}"),
            (_, Some(rollout)) => format!("{kind} {name} of {rollout}{in_mesh}"),
            _ if self.is_secret() => format!("one {kind}{in_mesh}"),
            _ if !self.zone.is_empty() => format!("{kind} {name} of zone {}{in_mesh}", self.zone),
            _ => format!("{kind} {name}{in_mesh}"),
        }
    }

    /// Whether only administrators may read resources of this kind.
    pub fn is_secret(&self) -> bool {
        self.kind.parse::<Kind>().is_ok_and(|kind| kind.descriptor().admin_only)
    }

    /// Whether the resource is a policy, or a drain that moves calls.
    pub fn directs_calls(&self) -> bool {
        let is_policy = self.kind.parse::<Kind>().is_ok_and(|kind| kind.descriptor().policy.is_some());
        is_policy || self.drain.as_ref().is_some_and(|drain| drain.shift.percent > 0)
    }
}

/// The response of a request that confirms or cancels pending deletions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct DeletionResult {
    /// Number of pending deletions that this request confirmed.
    pub confirmed: u64,
    pub kept: bool,
}
