//! Records where a store's history came from, if a restore or a recovery started it from an earlier history ([`crate::recovery`]).

use serde::{Deserialize, Serialize};
use ursa_model::Timestamp;

use crate::change::{HistoryId, Revision};

/// The operation that started a new history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "OriginKind")]
pub enum HistoryOriginKind {
    /// A restore from a backup.
    Restore,
    /// A recovery from the data of one node, after the majority was lost.
    Recover,
}

impl HistoryOriginKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::Recover => "recover",
        }
    }
}

/// Where a history comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HistoryOrigin {
    pub by: HistoryOriginKind,
    /// The ID of the history before the restore or recovery. The field `revision` is the last revision that was carried over from it.
    #[schemars(with = "String")]
    pub history: HistoryId,
    pub revision: Revision,
    /// The first revision of the new history.
    pub begins: Revision,
    #[schemars(with = "u64")]
    pub at: Timestamp,
}
