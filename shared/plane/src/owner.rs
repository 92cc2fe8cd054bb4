//! Records in `control-plane.json` which control plane a data folder belongs to: a global one, or the zone of that name. The id of a node is checked by the
//! store.
//!
//! A zone's folder cannot be used under another zone name, because its certificates and its state at the global control plane depend on the name. A program
//! that starts on another control plane's folder fails before it reads anything else there, and says what to do.

use std::{fmt, io::ErrorKind, path::Path};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use ursa_model::{Kind, ResourceOrigin};
use ursa_pki::token::{TokenSecretFamily, stored::TokenSecretPurpose};
use ursa_runtime::fs;
use ursa_state::{ControlPlaneRole, StoreView};

/// The file that records the owner.
const FILE: &str = "control-plane.json";
const MAX_FILE: u64 = 4096;

/// The control plane to which a data folder belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Owner {
    Global,
    Zone(String),
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("a global control plane"),
            Self::Zone(name) => write!(f, "zone {name:?}"),
        }
    }
}

impl Owner {
    pub(crate) fn new(role: ControlPlaneRole, zone: Option<&str>) -> Self {
        match role {
            ControlPlaneRole::Global => Self::Global,
            ControlPlaneRole::Zone => Self::Zone(zone.unwrap_or_default().to_owned()),
        }
    }

    /// Checks the owner of the folder, before anything else in it is read. Returns `false` if no owner is recorded yet.
    ///
    /// # Errors
    /// The folder belongs to another control plane.
    pub(crate) fn check(&self, dir: &Path) -> Result<bool> {
        let path = dir.join(FILE);
        let bytes = match fs::read_bounded(&path, MAX_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let found: Option<Self> = serde_json::from_slice(&bytes).ok();
        let found = found.with_context(|| format!("{} is damaged: remove it, and it is rebuilt from the stored data", path.display()))?;
        self.compare(found, dir).map(|()| true)
    }

    /// Records the owner of the folder, unless the stored resources are those of another control plane.
    ///
    /// # Errors
    /// The resources belong to another control plane, or the file cannot be written.
    pub(crate) fn claim(&self, dir: &Path, view: &StoreView) -> Result<()> {
        if let Some(found) = self.other_owner(view) {
            self.compare(found, dir)?;
        }
        let path = dir.join(FILE);
        let text = serde_json::to_string(self)? + "\n";
        fs::write_atomic(&path, text.as_bytes(), fs::PRIVATE).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the control plane that the stored resources belong to, or `None` if that is `self` or unknown. Two kinds of resource
    /// identify the owner: the Zone that a zone control plane creates for itself, and the user token keys, which are never synced.
    pub(crate) fn other_owner(&self, view: &StoreView) -> Option<Self> {
        let zones = view
            .list(Kind::Zone)
            .filter(|zone| ResourceOrigin::of(&zone.labels) == Some(ResourceOrigin::Zone));
        let zones: Vec<Self> = zones.map(|zone| Self::Zone(zone.name().to_owned())).collect();
        if zones.contains(self) {
            return None;
        }
        let users = TokenSecretFamily::user();
        let mut keys = view
            .list(Kind::GlobalSecret)
            .filter(|secret| matches!(users.purpose(secret.name()), Some(TokenSecretPurpose::Key { .. })));
        let by_global = keys.any(|key| ResourceOrigin::of(&key.labels) == Some(ResourceOrigin::Global));
        zones
            .into_iter()
            .next()
            .or_else(|| by_global.then_some(Self::Global).filter(|found| found != self))
    }

    fn compare(&self, found: Self, dir: &Path) -> Result<()> {
        let way = match (self, &found) {
            (this, found) if this == found => return Ok(()),
            (Self::Zone(_), Self::Zone(name)) => {
                format!("set `zone: {name}`, or name an empty folder in `data_dir`: a zone under a new name is a new zone")
            }
            _ => "name another folder in `data_dir`".to_owned(),
        };
        bail!("{} is the data folder of {found}, and this is {self}: {way}", dir.display())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Labels, ResourceKey, labels};
    use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

    use super::*;

    fn zone(name: &str) -> Owner {
        Owner::new(ControlPlaneRole::Zone, Some(name))
    }

    /// Builds the store content of the control plane `site` after its first start, with a Zone resource for each name in `zones`.
    fn stored(site: labels::WritingControlPlane<'_>, zones: &[&str]) -> StoreView {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        let put = |kind: Kind, name: &str, spec: serde_json::Value| {
            WriteOp::Put(PutOp {
                key: ResourceKey::new(kind, "", name).unwrap(),
                labels: labels::computed(site, kind, "", name, Labels::new(), None),
                spec,
                status: None,
                owner: None,
                expect: WritePrecondition::Any,
            })
        };
        let mut ops = vec![put(Kind::GlobalSecret, "user-token-signing-key-1", json!({ "data": "YQ==" }))];
        ops.extend(zones.iter().map(|name| put(Kind::Zone, name, json!({}))));
        let set = Changeset::atomic(RequestId(1), ursa_model::Timestamp(1), ops);
        assert!(state.apply(2, &StoreCommand::Change(set)).rejected.is_none());
        state.view().clone()
    }

    #[test]
    fn data_folder_of_another_control_plane_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let alpha = zone("alpha");
        assert!(!alpha.check(dir).unwrap());
        alpha.claim(dir, &StoreView::default()).unwrap();
        assert!(alpha.check(dir).unwrap());
        let told = zone("beta").check(dir).unwrap_err().to_string();
        for part in [
            dir.to_str().unwrap(),
            "zone \"alpha\", and this is zone \"beta\"",
            "set `zone: alpha`",
            "`data_dir`",
        ] {
            assert!(told.contains(part), "{told}");
        }
        let told = Owner::Global.check(dir).unwrap_err().to_string();
        assert!(told.contains("zone \"alpha\", and this is a global control plane"), "{told}");
        std::fs::write(dir.join(FILE), "{").unwrap();
        assert!(alpha.check(dir).unwrap_err().to_string().contains("remove it"));
    }

    /// Older versions did not write `control-plane.json`. In that case, the stored resources determine the owner of the folder.
    #[test]
    fn owner_is_inferred_without_control_plane_json() {
        let (of_alpha, of_global) = (
            stored(labels::WritingControlPlane::Zone("alpha"), &["alpha"]),
            stored(labels::WritingControlPlane::Global, &["alpha"]),
        );
        for (owner, view, other_owner) in [
            (zone("alpha"), &of_alpha, None),
            (zone("beta"), &of_alpha, Some(zone("alpha"))),
            (Owner::Global, &of_alpha, Some(zone("alpha"))),
            (Owner::Global, &of_global, None),
            (zone("alpha"), &of_global, Some(Owner::Global)),
            (zone("alpha"), &StoreView::default(), None),
        ] {
            assert_eq!(owner.other_owner(view), other_owner, "{owner}");
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(owner.claim(dir.path(), view).is_ok(), other_owner.is_none());
            assert_eq!(
                owner.check(dir.path()).unwrap(),
                other_owner.is_none(),
                "a refused folder is not changed"
            );
        }
        // A data folder that was used with two zone names can be opened with either name.
        assert_eq!(
            zone("beta").other_owner(&stored(labels::WritingControlPlane::Zone("alpha"), &["alpha", "beta"])),
            None
        );
    }
}
