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
pub struct Shared<T>(Arc<Inner<T>>);

#[derive(Debug, Default)]
struct Inner<T> {
    value: T,
    /// The encoding under the first name that was asked for. Most values have only one name, and this field needs no lock.
    first: OnceLock<XdsResource>,
    /// The encodings under other names.
    others: Mutex<Vec<XdsResource>>,
}

impl<T> Shared<T> {
    /// Returns the value, encoded as the resource `name`. `encode` runs once for each name. One value can have several names: an outbound
    /// and an authorization check that call the same service share its endpoints, but each has a cluster of its own.
    pub(crate) fn encoded(&self, name: &str, encode: impl Fn(&T) -> XdsResource) -> XdsResource {
        let first = self.0.first.get_or_init(|| encode(&self.0.value));
        if *first.name == *name {
            return first.clone();
        }
        let mut others = self.0.others.lock();
        let known = others.iter().find(|known| *known.name == *name).cloned();
        known.unwrap_or_else(|| {
            let resource = encode(&self.0.value);
            others.push(resource.clone());
            resource
        })
    }
}

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(Inner {
            value,
            first: OnceLock::new(),
            others: Mutex::default(),
        }))
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}
