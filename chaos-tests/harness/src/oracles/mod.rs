//! Test oracles, one per file. An oracle takes observations and returns the violations in them. Each oracle has a name in the reports. The
//! read/write histories come from [`crate::traffic::registers`], and the findings about logs from [`crate::processes::logs`].
pub mod applied;
pub mod cluster_status;
pub mod compaction;
pub mod damage;
pub mod leadership;
pub mod registers;
pub mod replicas;
pub mod resource_limits;
pub mod streams;

/// The names of the oracles in reports, each with a description.
pub const NAMES: [(&str, &str); 12] = [
    (
        REGISTERS,
        "every read of a key lies between the last acknowledged and the last attempted write, none goes back",
    ),
    (ACKNOWLEDGED, "every write that is sent until it is acknowledged is acknowledged"),
    (
        STREAMS,
        "each change stream reaches the end without gaps, repeats or reordering, is equal at all nodes, and contains every acknowledged \
         write",
    ),
    (REPLICAS, "all nodes have equal content at equal revisions"),
    (
        LEADERSHIP,
        "a leader in time wherever a majority is connected both ways; no election while a minority is disturbed",
    ),
    (APPLIED, "what `?wait` says is stored in every zone is stored there"),
    (TRAFFIC, "no request between workloads fails"),
    (CRASHES, "no panic, no crash, no unexpected exit"),
    (LOGS, "no WARN or ERROR that the faults do not explain"),
    (CAPS, "memory and disk stay below their caps"),
    (COMPACTION, "snapshots are written regularly, and the log before them is deleted"),
    (
        DAMAGE,
        "a node whose files are damaged repairs what it can, and refuses to start if it lacks acknowledged entries",
    ),
];

/// Report name of the linearizability check in [`registers`].
pub const REGISTERS: &str = "linearizable";
/// Report name of the check that every retried write is acknowledged ([`registers`]).
pub const ACKNOWLEDGED: &str = "acknowledged";
/// Report name of the change stream checks in [`streams`].
pub const STREAMS: &str = "streams";
/// Report name of the `?wait` checks in [`applied`].
pub const APPLIED: &str = "applied";
/// Report name of the replica comparison in [`replicas`].
pub const REPLICAS: &str = "equal replicas";
/// Report name of the leader checks in [`leadership`] and [`cluster_status`].
pub const LEADERSHIP: &str = "leadership";
/// Report name of the check that no call of [`crate::traffic::pairs`] fails.
pub const TRAFFIC: &str = "traffic";
/// Report name of the search for crashes in [`crate::processes::logs`].
pub const CRASHES: &str = "no panic";
/// Report name of the search for unexpected warnings in [`crate::processes::logs`].
pub const LOGS: &str = "quiet logs";
/// Report name of the memory and disk limits in [`resource_limits`].
pub const CAPS: &str = "caps";
/// Report name of the snapshot and log checks in [`compaction`].
pub const COMPACTION: &str = "compaction";
/// Report name of the damaged file checks in [`damage`].
pub const DAMAGE: &str = "damage";
