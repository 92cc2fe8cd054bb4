//! Turns the watch events of Ursa's objects into resources. An invalid object gives its last valid version ([`super::last_valid`]), and is
//! reported until somebody corrects or deletes it. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kube::api::DynamicObject;
use tracing::warn;
use ursa_model::{Kind, ResourceKey, ownership::can_be_owned};
use ursa_state::{
    StoreView,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
};

use super::{last_valid::LastValid, stand_in};
use crate::{
    global_objects::desired::Desired,
    objects::{self, ClusterResource, Installation},
    sides::News,
    watch::Update,
};

/// Maximum number of invalid objects whose events are repeated. More would only delay other events.
const MAX_REPEATED: usize = 100;

/// Reads the objects of the cluster.
pub(super) struct Reader {
    place: Installation,
    events: EventRecorder,
    pub(super) last_valid: LastValid,
    /// The subject and the message of the event for each invalid object, by its kind and `namespace/name`.
    invalid: BTreeMap<(Kind, String), (EventSubject, String)>,
    /// The meshes in the last list. At the start, the store does not have them yet.
    listed_meshes: BTreeSet<ResourceKey>,
}

impl Reader {
    pub(super) fn new(place: Installation, events: EventRecorder) -> Self {
        Self {
            place,
            events,
            last_valid: LastValid::default(),
            invalid: BTreeMap::new(),
            listed_meshes: BTreeSet::new(),
        }
    }

    /// Returns what a watch event means for the zone's store, which has the content `view`. At the start, pass the list of
    /// [`Kind::Secret`] first, because it has the last valid versions, and then that of [`Kind::Mesh`].
    pub(super) fn news(&mut self, kind: Kind, update: &Update<DynamicObject>, view: &StoreView) -> Option<News> {
        if kind == Kind::Secret {
            self.last_valid.apply_secrets(update);
        }
        match update {
            Update::Listed(listed, _) => Some(self.read_list(kind, listed, view)),
            Update::Applied(object) => self.read(kind, object, view).map(|resource| News::There(Box::new(resource))),
            Update::Deleted(object) => {
                // An invalid version may name another mesh than the version that applies.
                let key = self.read_quietly(kind, object, view).0.map(|resource| resource.put.key);
                self.last_valid.forget(kind, object);
                self.clear(&(kind, objects::path(object)));
                let key = key.or_else(|| self.key(kind, object))?;
                self.listed_meshes.remove(&key);
                Some(News::Gone {
                    key,
                    version: objects::version(object),
                })
            }
        }
    }

    /// Repeats the events of the invalid objects, so that `ursactl check` knows that they are still invalid.
    pub(super) fn repeat_events(&self) {
        for (subject, message) in self.invalid.values().take(MAX_REPEATED) {
            self.events
                .record(NewEvent::new(EventReason::ObjectInvalid, subject.clone(), message));
        }
    }

    fn key(&self, kind: Kind, object: &DynamicObject) -> Option<ResourceKey> {
        objects::key(kind, object, &self.place).ok().flatten()
    }

    fn read_list(&mut self, kind: Kind, listed: &[DynamicObject], view: &StoreView) -> News {
        self.last_valid.keep_only(kind, listed);
        if kind == Kind::Mesh {
            self.listed_meshes = listed.iter().filter_map(|mesh| self.key(kind, mesh)).collect();
        }
        let paths: BTreeSet<String> = listed.iter().map(objects::path).collect();
        let gone = self.invalid.keys().filter(|(of, path)| *of == kind && !paths.contains(path));
        for id in Vec::from_iter(gone.cloned()) {
            self.clear(&id);
        }
        let (mut usable, mut unusable) = (Vec::new(), Vec::new());
        for object in listed {
            match self.read(kind, object, view) {
                Some(resource) => usable.push(resource),
                None => unusable.extend(self.key(kind, object)),
            }
        }
        News::All {
            kind,
            objects: usable,
            unusable,
            version: listed.iter().map(objects::version).max().unwrap_or(0),
        }
    }

    /// Returns the version of an object that applies, and reports an invalid object. With `None`, the stored resource stays.
    fn read(&mut self, kind: Kind, object: &DynamicObject, view: &StoreView) -> Option<ClusterResource> {
        let (resource, violations) = self.read_quietly(kind, object, view);
        let id = (kind, objects::path(object));
        let Some(violations) = violations else {
            self.clear(&id);
            return resource;
        };
        let is_stored = |key: ResourceKey| view.get(&key).is_some_and(|stored| !stand_in::is_stand_in(stored));
        let has_version = resource.is_some() || self.key(kind, object).is_some_and(is_stored);
        let closing = if has_version {
            None
        } else {
            stand_in::of(kind, object, &self.place)
        };
        // An object that no longer denies keeps closing its ports until it is valid.
        let still_closes = !has_version && self.key(kind, object).is_some_and(|key| view.get(&key).is_some());
        let effect = match &resource {
            None if closing.is_some() || still_closes => "the ports that it selects refuse everybody",
            Some(resource) if !resource.defects.is_empty() => "it applies, because no valid version is known",
            None if objects::is_global(object) => "it is not sent to the global control plane",
            None if !has_version => "it is not applied",
            _ => "its last valid version applies",
        };
        let subject = EventSubject::named(kind, objects::mesh(kind, object), &id.1);
        let event = (subject, format!("{kind} {} is invalid, and {effect}: {violations}", id.1));
        if self.invalid.get(&id) != Some(&event) {
            if self.invalid.get(&id).is_some_and(|(subject, _)| *subject != event.0) {
                self.clear(&id);
            }
            warn!("{}", event.1);
            for reason in [EventReason::ResourceRefused, EventReason::ObjectInvalid] {
                self.events.record(NewEvent::new(reason, event.0.clone(), &event.1));
            }
            self.invalid.insert(id, event);
        }
        resource.or(closing)
    }

    /// Returns the version of an object that applies, and the object's violations if it is invalid.
    fn read_quietly(&mut self, kind: Kind, object: &DynamicObject, view: &StoreView) -> (Option<ClusterResource>, Option<String>) {
        let (as_written, violations) = match objects::read(kind, object, &self.place) {
            Ok(Some(resource)) if resource.defects.is_empty() => {
                // A misspelt mesh must not take a policy out of the mesh that it was in.
                let mesh = resource.put.key.mesh();
                let is_missing = |key: ResourceKey| !self.listed_meshes.contains(&key) && view.get(&key).is_none();
                if !mesh.is_empty()
                    && ResourceKey::mesh_itself(mesh).is_ok_and(is_missing)
                    && let Some(earlier) = self.last_valid.recall(kind, object, &self.place)
                    && earlier.put.key.mesh() != mesh
                {
                    return (Some(earlier), Some(objects::missing_mesh(mesh)));
                }
                self.last_valid.remember(object, &resource);
                return (Some(resource), None);
            }
            Ok(None) => {
                self.last_valid.forget(kind, object);
                let global = (can_be_owned(kind) && objects::is_global(object)).then(|| Desired::read(kind, object, &self.place));
                return (None, global.and_then(Result::err).map(|found| found.to_string()));
            }
            Ok(Some(resource)) => {
                let defects = resource.defects.to_string();
                (Some(resource), defects)
            }
            Err(found) => (None, found.to_string()),
        };
        (self.last_valid.recall(kind, object, &self.place).or(as_written), Some(violations))
    }

    /// Reports that an object is no longer invalid, if it was.
    fn clear(&mut self, id: &(Kind, String)) {
        if let Some((subject, _)) = self.invalid.remove(id) {
            let message = format!("{} {} was corrected or deleted", id.0, id.1);
            self.events.record(NewEvent::new(EventReason::ObjectCorrected, subject, message));
        }
    }
}
