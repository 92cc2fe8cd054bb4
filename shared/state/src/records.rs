//! The records that control planes keep for themselves. Each is the text of a Config resource, because every release can store that kind.
//!
//! Invariants: Names and texts are stored data, so they never change. An [`UnreadableRecord`] record is not an absent one, and stops only the work
//! that needs it.

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin,
    drain::TrafficShift,
    hash::hashed,
    kind::config::Config,
    labels::{WritingControlPlane, computed},
};

use crate::{PutOp, StoreView, WritePrecondition};

/// The rules for one kind of record.
#[derive(Clone, Copy, Debug)]
pub struct InternalRecordRules {
    /// The name of the Config. If it ends with `-`, it is the prefix of several names.
    pub name: &'static str,
    /// Whether the global control plane sends the record to zones.
    pub synced: bool,
    /// Whether the history lists a revision that changes only this record. It never shows the record itself.
    pub in_history: bool,
    /// Whether a restore, and a recovery of a lost majority, keep the record.
    pub restored: bool,
    /// The effect of an unreadable record. It is empty if only the record's modification time is read.
    pub effect: &'static str,
    /// The way out for a user who has no version that reads the record.
    way_out: &'static str,
}

macro_rules! records {
    ($($kind:ident $name:literal $synced:literal $in_history:literal $restored:literal $effect:literal $way_out:literal;)*) => {
        /// A kind of internal record.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum InternalRecordKind { $($kind,)* }

        impl InternalRecordKind {
            const ALL: &[Self] = &[$(Self::$kind,)*];

            pub const fn rules(self) -> InternalRecordRules {
                match self {
                    $(Self::$kind => InternalRecordRules {
                        name: $name, synced: $synced, in_history: $in_history, restored: $restored, effect: $effect, way_out: $way_out,
                    },)*
                }
            }
        }
    };
}

records! {
    //               name                    synced history restored
    Alarms           "ursa-alarms"           false  false   true
        "no other alarm is tracked or sent"
        "restore an earlier backup";
    Called           "ursa-called-"          false  true    true
        "the workload's new instances load each service at its first call"
        "wait: the zone deletes the record 30 days after its last change";
    Callers          "ursa-callers-"         false  false   true
        "the zone stores no callers, and suggests permissions only for a window that begins after its last start"
        "wait: the zone deletes the record 8 days after its last change";
    Drain            "ursa-zone-drain-"      true   true    true
        "the drain stands still, and a zone that never read it avoids the zone that it names"
        "replace it with `ursactl zone undrain ZONE --now --force`, or the same with `drain`";
    ForgottenProxy   "ursa-forgotten-proxy-" false  false   true  "" "";
    GatewayListeners "gateway-listeners-"    false  true    true
        "its Gateway serves nothing until it is accepted again"
        "correct the Gateway: `kubectl describe gateways -A` says why it is not accepted";
    LastBackup       "ursa-last-backup"      false  true    true  "" "";
    Members          "ursa-members"          false  true    false
        "no node can join or leave"
        "make a backup and restore it";
    Recovery         "ursa-recovery"         false  true    true
        "the zone neither loads nor saves its recovery kit, and lost root certificates stay trusted"
        "make a backup of the zone and restore it";
    Rollout          "ursa-rollout-"         true   true    true
        "a restored global control plane cannot take resources from this zone"
        "end the rollout. If the zone only holds it, run `ursactl zone deletions global --confirm --type Config`, which also ends held drains";
    Token            "ursa-token-"           false  false   true
        "`ursactl token list` and `revoke --with-issued` may miss a valid token"
        "end all old tokens with `ursactl token rotate-key`. The record stays until its token has expired and another is issued";
}

impl InternalRecordKind {
    /// Returns the kind of record that is stored under a key, or `None` for any other resource.
    pub fn of(key: &ResourceKey) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|kind| key.kind() == Kind::Config && kind.has_name(key.name()))
    }

    /// Whether the Config of this name is a record of this kind.
    pub fn has_name(self, name: &str) -> bool {
        name.strip_prefix(self.name())
            .is_some_and(|rest| rest.is_empty() || self.name().ends_with('-'))
    }

    /// Returns the name of the only record of this kind, or the prefix of all names.
    pub const fn name(self) -> &'static str {
        self.rules().name
    }

    /// Returns the name of the record whose prefix is followed by `suffix`.
    pub fn named(self, suffix: &str) -> String {
        format!("{}{suffix}", self.name())
    }

    /// Returns the name of the record whose prefix is followed by a hash of `mesh` and `parts`.
    pub fn hashed(self, mesh: &str, parts: &[&str]) -> String {
        hashed(mesh, self.name().trim_end_matches('-'), parts)
    }

    /// Lists the records of this kind in the order of their names, without parsing them.
    pub fn list(self, view: &StoreView) -> impl Iterator<Item = &Arc<Resource>> {
        view.list(Kind::Config).filter(move |config| self.has_name(config.name()))
    }
}

/// A record that is stored, and that this version cannot parse. The message never quotes the record, because all users may see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The stored record {name} cannot be read, so {}", .kind.rules().effect)]
pub struct UnreadableRecord {
    pub kind: InternalRecordKind,
    pub name: String,
}

impl UnreadableRecord {
    /// Tells the user the ways out.
    pub fn advice(&self) -> String {
        format!(
            "If a newer version wrote it, run that version. Otherwise {}",
            self.kind.rules().way_out
        )
    }

    /// Returns the message together with the advice.
    pub fn explained(&self) -> String {
        format!("{self}. {}", self.advice())
    }
}

/// The content of a record, which is stored as JSON.
pub trait StoredRecord: DeserializeOwned {
    const KIND: InternalRecordKind;

    /// Parses a Config that holds a record of this kind.
    fn parse(config: &Resource) -> Result<Self, UnreadableRecord> {
        let parsed = config.spec::<Config>().and_then(|spec| serde_json::from_str(&spec.config));
        parsed.map_err(|_| UnreadableRecord {
            kind: Self::KIND,
            name: config.name().to_owned(),
        })
    }

    /// Reads the record of this name. Returns `None` only if there is none.
    fn load(view: &StoreView, name: &str) -> Result<Option<Self>, UnreadableRecord> {
        get(view, name).map(|config| Self::parse(config)).transpose()
    }

    /// Lists the records of this kind that cannot be read.
    fn unreadable(view: &StoreView) -> Vec<UnreadableRecord> {
        Self::KIND.list(view).filter_map(|config| Self::parse(config).err()).collect()
    }

    /// Builds the write of this record. The write fails if the stored record has changed since `view`.
    fn save(&self, site: WritingControlPlane<'_>, name: &str, view: &StoreView) -> Option<PutOp>
    where
        Self: Serialize,
    {
        let expect = get(view, name).map_or(WritePrecondition::Absent, |stored| WritePrecondition::Version(stored.version));
        put(site, name, &serde_json::to_string(self).ok()?).map(|put| PutOp { expect, ..put })
    }
}

impl StoredRecord for TrafficShift {
    const KIND: InternalRecordKind = InternalRecordKind::Drain;
}

/// Returns the key of a record, or `None` if the name is invalid.
pub fn key(name: &str) -> Option<ResourceKey> {
    ResourceKey::new(Kind::Config, "", name).ok()
}

/// Returns the Config of a record, without parsing it.
pub fn get<'a>(view: &'a StoreView, name: &str) -> Option<&'a Arc<Resource>> {
    view.get(&key(name)?)
}

/// Builds a write that stores `text` whether or not the record exists. Returns `None` if the name is invalid.
pub fn put(site: WritingControlPlane<'_>, name: &str, text: &str) -> Option<PutOp> {
    Some(PutOp {
        key: key(name)?,
        labels: computed(site, Kind::Config, "", name, Labels::new(), None),
        spec: serde_json::json!({"config": text}),
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    })
}

/// Returns the zone whose drain a resource stores, or `None` for any other resource.
pub fn drained_zone(resource: &Resource) -> Option<&str> {
    let is_of_global = resource.kind() == Kind::Config && resource.origin() == Some(ResourceOrigin::Global);
    resource
        .name()
        .strip_prefix(InternalRecordKind::Drain.name())
        .filter(|_| is_of_global)
}

#[cfg(test)]
mod tests {
    use super::{InternalRecordKind::*, *};
    use crate::WriteOp;

    #[test]
    fn stored_record_names_are_unchanged() {
        let names = [
            (Alarms.named(""), "ursa-alarms"),
            (Called.hashed("m", &["x"]), "ursa-called-87596d2z58bb4bvf"),
            (Callers.named("0"), "ursa-callers-0"),
            (Drain.named("east"), "ursa-zone-drain-east"),
            (ForgottenProxy.hashed("m", &["x"]), "ursa-forgotten-proxy-9w7f4d8455848w4c"),
            (GatewayListeners.hashed("", &["x"]), "gateway-listeners-99f9ffbcb4649f94"),
            (LastBackup.named(""), "ursa-last-backup"),
            (Members.named(""), "ursa-members"),
            (Recovery.named(""), "ursa-recovery"),
            (Rollout.hashed("m", &["x"]), "ursa-rollout-68585wcd7w4565z5"),
            (Token.named("user-1"), "ursa-token-user-1"),
        ];
        let kinds = names.map(|(name, stored)| {
            assert_eq!(name, stored);
            InternalRecordKind::of(&key(stored).unwrap()).unwrap()
        });
        assert_eq!(kinds, InternalRecordKind::ALL);
        for other in [key("ursa-members-2"), ResourceKey::mesh_itself("ursa-members").ok()] {
            assert_eq!(InternalRecordKind::of(&other.unwrap()), None);
        }
    }

    #[test]
    fn unreadable_record_is_not_absent_and_an_older_reader_cannot_overwrite_it() {
        let (name, empty) = ("ursa-zone-drain-east", StoreView::default());
        assert_eq!(TrafficShift::load(&empty, name), Ok(None));
        for (text, is_readable) in [(r#"{"percent":1,"newer":1}"#, true), (r#"{"percent":0.5}"#, false), ("", false)] {
            let (view, _) = empty
                .preview(vec![WriteOp::Put(put(WritingControlPlane::Global, name, text).unwrap())])
                .unwrap();
            assert_eq!(
                [TrafficShift::load(&view, name).is_ok(), TrafficShift::unreadable(&view).is_empty()],
                [is_readable; 2]
            );
            let stale = TrafficShift::default().save(WritingControlPlane::Global, name, &empty).unwrap();
            assert!(view.preview(vec![WriteOp::Put(stale)]).is_err());
        }
    }
}
