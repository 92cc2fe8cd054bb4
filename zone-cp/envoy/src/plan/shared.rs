//! A part of a plan that several proxies share, so that it is built and encoded only once.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use serde::{Serialize, Serializer};

use crate::snapshot::XdsResource;

/// A part of a plan that several proxies share, encoded once. It compares and serialises as its content.
#[derive(Debug, Default)]
pub struct SharedPlanPart<T>(Arc<Inner<T>>);

#[derive(Debug, Default)]
struct Inner<T> {
    value: T,
    /// The first encoding that was asked for. Most values have only one, and this field needs no lock.
    first: OnceLock<Encoding>,
    others: Mutex<Vec<Encoding>>,
}

#[derive(Debug)]
struct Encoding {
    resource: XdsResource,
    has_labels: bool,
}

impl<T> SharedPlanPart<T> {
    /// Returns the value, encoded as the resource `name`, with or without labels. `encode` runs once for each of these forms. One value can
    /// have several names: an outbound and an authorization check that call the same service share its endpoints, but each has a cluster of its own.
    pub(crate) fn encoded(&self, name: &str, has_labels: bool, encode: impl Fn(&T) -> XdsResource) -> XdsResource {
        let is_wanted = |known: &&Encoding| *known.resource.name == *name && known.has_labels == has_labels;
        let make = || Encoding {
            resource: encode(&self.0.value),
            has_labels,
        };
        if let Some(first) = Some(self.0.first.get_or_init(make)).filter(is_wanted) {
            return first.resource.clone();
        }
        let mut others = self.0.others.lock();
        let known = others.iter().find(is_wanted).map(|known| known.resource.clone());
        known.unwrap_or_else(|| {
            let made = make();
            let resource = made.resource.clone();
            others.push(made);
            resource
        })
    }
}

impl<T> From<T> for SharedPlanPart<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(Inner {
            value,
            first: OnceLock::new(),
            others: Mutex::default(),
        }))
    }
}

impl<T> Clone for SharedPlanPart<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for SharedPlanPart<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: PartialEq> PartialEq for SharedPlanPart<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: Serialize> Serialize for SharedPlanPart<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}
