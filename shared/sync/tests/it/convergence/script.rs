//! The steps of a script, and the resources that they change.

use super::*;

pub const SOURCE_HISTORY: u128 = 0xa;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncDirection {
    Down,
    Up,
}

/// One step of a script.
#[derive(Clone, Debug)]
pub enum ScriptStep {
    /// Writes a resource in the sender's store. The values are the index of the resource and the variant of its content. The receiver must
    /// reject variant 3.
    Put(usize, u8),
    Delete(usize),
    /// Starts a rollout, begins its next wave, or commits it.
    Advance,
    Abort,
    /// Enables or disables another zone.
    Switch(bool),
    /// Writes a resource that belongs to the receiver.
    Local(u8),
    /// Gives the newest content to the sender.
    Feed,
    /// Delivers this many messages to the receiver.
    Down(usize),
    Up(usize),
    /// The store completes the current batch.
    Stored,
    /// The batch could not be stored.
    Failed,
    Retry,
    /// The grace period of the pending deletions ends.
    Grace,
    /// The sender repeats the digests.
    Heartbeat,
    /// Deletes or changes a synced resource directly in the receiver's store.
    Corrupt(usize, bool),
    /// The link breaks; the batch that was being stored is either stored or lost.
    Break {
        stored: bool,
    },
}

pub fn step() -> impl Strategy<Value = ScriptStep> {
    prop_oneof![
        6 => (0..SLOTS, 0..4_u8).prop_map(|(slot, variant)| ScriptStep::Put(slot, variant)),
        3 => (0..SLOTS).prop_map(ScriptStep::Delete),
        5 => Just(ScriptStep::Advance),
        1 => Just(ScriptStep::Abort),
        1 => any::<bool>().prop_map(ScriptStep::Switch),
        1 => (0..3_u8).prop_map(ScriptStep::Local),
        5 => Just(ScriptStep::Feed),
        5 => (1..12_usize).prop_map(ScriptStep::Down),
        5 => (1..12_usize).prop_map(ScriptStep::Up),
        4 => Just(ScriptStep::Stored),
        1 => Just(ScriptStep::Failed),
        1 => Just(ScriptStep::Retry),
        1 => Just(ScriptStep::Grace),
        1 => Just(ScriptStep::Heartbeat),
        1 => (0..SLOTS, any::<bool>()).prop_map(|(n, gone)| ScriptStep::Corrupt(n, gone)),
        1 => any::<bool>().prop_map(|stored| ScriptStep::Break { stored }),
    ]
}

pub const SLOTS: usize = 14;

/// Returns the key, labels and spec of the test resource with the index `slot`. The receiver rejects variant 3, if the kind has an invalid
/// form.
pub fn slot(way: SyncDirection, slot: usize, variant: u8) -> (ResourceKey, Labels, Value) {
    let global = |kind, mesh, name: &str, spec| (key(kind, mesh, name), labels_of(&[(ORIGIN, "global"), (DISPLAY_NAME, name)]), spec);
    let of_zone = |zone: &str, kind, name: &str, spec| {
        let labels = labels_of(&[(ORIGIN, "zone"), (ZONE, zone), (DISPLAY_NAME, name)]);
        (key(kind, "default", name), labels, spec)
    };
    let address = if variant == 3 {
        json!({"address": "", "port": 0})
    } else {
        json!({"address": "127.0.0.1", "port": 100 + u32::from(variant)})
    };
    let data = ["YQ==", "Yg==", "Yw==", ""][usize::from(variant)];
    let secret = if variant == 3 { json!({}) } else { json!({ "data": data }) };
    let mesh = json!({"skipCreatingInitialPolicies": [format!("v{variant}")]});
    let rule = json!({"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": format!("spiffe://d/v{variant}")}}]}}]});
    let pem = format!("-----BEGIN CERTIFICATE-----\n{variant}\n-----END CERTIFICATE-----");
    let trust = json!({"trustDomain": "west.local", "caBundles": [{"type": "Pem", "pem": {"value": pem}}]});
    let dataplane = json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80 + u32::from(variant)}]}});
    match (way, slot) {
        (SyncDirection::Down, 0) => global(Kind::Mesh, "", "m0", mesh),
        (SyncDirection::Down, 1) => global(Kind::Mesh, "", "m1", mesh),
        (SyncDirection::Down, 2) => global(Kind::Secret, "default", "s0", secret),
        (SyncDirection::Down, 3) => global(Kind::Config, "", "kuma-cluster-id", json!({"config": format!("v{variant}")})),
        (SyncDirection::Down, 4) => global(Kind::GlobalSecret, "", "g0", secret),
        (SyncDirection::Down, 5) => global(Kind::MeshTrafficPermission, "default", "p0", rule),
        (SyncDirection::Down, 6) => global(Kind::MeshTrafficPermission, "default", "p1", rule),
        (SyncDirection::Down, 7) => of_zone("west", Kind::MeshZoneAddress, "a0", address),
        (SyncDirection::Down, 8) => of_zone("west", Kind::MeshZoneAddress, "a1", address),
        (SyncDirection::Down, 9) => of_zone("west", Kind::MeshTrust, "t0", trust),
        (SyncDirection::Down, 10) => of_zone("north", Kind::MeshTrust, "t1", trust),
        (SyncDirection::Down, 11) => of_zone("east", Kind::MeshZoneAddress, "own", address),
        (SyncDirection::Down, 12) => global(Kind::Config, "", "not-for-zones", json!({"config": format!("v{variant}")})),
        (SyncDirection::Down, _) => of_zone("north", Kind::MeshZoneAddress, "a2", address),
        (SyncDirection::Up, 0 | 1) => of_zone("east", Kind::Dataplane, ["d0", "d1"][slot], dataplane),
        (SyncDirection::Up, 2..=5) => of_zone("east", Kind::MeshZoneAddress, ["a0", "a1", "a2", "a3"][slot - 2], address),
        (SyncDirection::Up, 6) => of_zone("east", Kind::MeshTrust, "t0", trust),
        (SyncDirection::Up, 7 | 8) => of_zone("east", Kind::MeshTrafficPermission, ["p0", "p1"][slot - 7], rule),
        (SyncDirection::Up, 9) => global(Kind::MeshTrafficPermission, "default", "from-global", rule),
        (SyncDirection::Up, 10 | 11) => (
            key(Kind::DataplaneInsight, "default", ["d0", "d1"][slot - 10]),
            Labels::new(),
            json!({"metadata": {"v": variant}}),
        ),
        (SyncDirection::Up, _) => of_zone(
            "east",
            Kind::MeshService,
            ["s0", "s1"][slot % 2],
            json!({"ports": [{"port": 80 + u32::from(variant)}]}),
        ),
    }
}
