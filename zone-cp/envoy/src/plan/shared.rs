//! A part of a plan that several proxies share, so that it is built and encoded only once.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use serde::{Serialize, Serializer};

use crate::snapshot::XdsResource;

/// A part of a plan that several proxies share, encoded once. It compares and serialises as its content.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Inner<T>>);

#[derive(Debug, Default)]
struct Inner<T> {
    value: T,
    encoded: OnceLock<XdsResource>,
}

impl<T> Shared<T> {
    /// Returns the encoded resource. Only the first call runs `encode`. Reusing its result is safe, because a shared resource has the same
    /// name in every proxy's plan.
    pub(crate) fn encoded(&self, encode: impl FnOnce(&T) -> XdsResource) -> XdsResource {
        self.0.encoded.get_or_init(|| encode(&self.0.value)).clone()
    }
}

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(Inner {
            value,
            encoded: OnceLock::new(),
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
