//! Holds the policies and other objects that users have written. The tasks that report their status read them here.

use std::{collections::BTreeMap, sync::Arc};

use kube::{ResourceExt, api::DynamicObject};
use ursa_model::{Kind, ownership::can_be_owned};

use super::{
    objects::{self, Installation},
    watch::Update,
};

/// The users' objects of the kinds that have conditions, by kind, namespace and name.
#[derive(Clone, Default)]
pub(super) struct UserObjects {
    all: BTreeMap<(Kind, String, String), Arc<DynamicObject>>,
    /// A counter that increases when a user creates, deletes or edits an object that is meant for the global control plane. Status changes
    /// do not count.
    pub(super) global_changes: u64,
}

impl UserObjects {
    /// Applies a watch event. Returns whether it concerned a user's object.
    pub(super) fn apply(&mut self, kind: Kind, update: Update<DynamicObject>, place: &Installation) -> bool {
        if !can_be_owned(kind) {
            return false;
        }
        match update {
            Update::Listed(objects, _) => {
                self.all.retain(|(of, ..), _| *of != kind);
                self.global_changes += 1;
                for object in objects {
                    self.replace(kind, object, true, place);
                }
                true
            }
            Update::Applied(object) => self.replace(kind, *object, true, place),
            Update::Deleted(object) => self.replace(kind, *object, false, place),
        }
    }

    fn replace(&mut self, kind: Kind, mut object: DynamicObject, exists: bool, place: &Installation) -> bool {
        let key = (kind, object.namespace().unwrap_or_default(), object.name_any());
        object.metadata.managed_fields = None;
        let after = (exists && !objects::is_copy(kind, &object, place)).then(|| Arc::new(object));
        let before = match after.clone() {
            Some(object) => self.all.insert(key, object),
            None => self.all.remove(&key),
        };
        let content = |object: &Option<Arc<DynamicObject>>| {
            let object = object.as_ref().filter(|object| objects::is_global(object))?;
            Some((object.labels().clone(), object.annotations().clone(), object.data["spec"].clone()))
        };
        self.global_changes += u64::from(content(&before) != content(&after));
        before.is_some() || after.is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Kind, &DynamicObject)> {
        self.all.iter().map(|((kind, ..), object)| (*kind, &**object))
    }
}
