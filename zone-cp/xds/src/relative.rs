//! A per-client map that is keyed by resource name. To save memory, it stores only its differences from a base: the set of resources that
//! many clients share. If a client has exactly the shared resources, its map is only a reference to the base. The time to find what a
//! client lacks is proportional to the number of differences.
//!
//! Invariant: [`Relative::rebase`] does not change the result of any query (property test below).

use std::{collections::BTreeMap, mem, sync::Arc};

use crate::snapshot::{SharedResourceDiff, SharedXdsResources, XdsName, XdsResource};

/// A value type for a [`Relative`] map. The trait defines the default value that the map has for each resource in its shared base set.
pub(super) trait SharedValue: Clone + PartialEq {
    fn of(resource: &XdsResource) -> Self;

    /// Yields the names of the resources whose value may have changed.
    fn changed(changes: &SharedResourceDiff) -> impl Iterator<Item = &XdsName>;
}

/// A map with `()` values acts as a set: it holds the names that the client has subscribed to.
impl SharedValue for () {
    fn of(_: &XdsResource) -> Self {}

    fn changed(changes: &SharedResourceDiff) -> impl Iterator<Item = &XdsName> {
        changes.came.iter().chain(&changes.gone)
    }
}

/// A map with these values records which version of each resource was sent to the client.
impl SharedValue for Option<Arc<str>> {
    fn of(resource: &XdsResource) -> Self {
        Some(resource.version.clone())
    }

    fn changed(changes: &SharedResourceDiff) -> impl Iterator<Item = &XdsName> {
        changes.newer.names().chain(&changes.gone)
    }
}

/// A map by resource name, stored as its difference from a set of shared resources.
#[derive(Clone, Debug)]
pub(super) struct Relative<V> {
    common: Arc<SharedXdsResources>,
    /// The entries that differ from the shared resources on which this map is based. A value of `None` means that the name is absent from
    /// this map.
    own: BTreeMap<XdsName, Option<V>>,
}

impl<V> Default for Relative<V> {
    fn default() -> Self {
        Self {
            common: Arc::default(),
            own: BTreeMap::new(),
        }
    }
}

impl<V: SharedValue> Relative<V> {
    pub(super) fn get(&self, name: &str) -> Option<V> {
        match self.own.get(name) {
            Some(own) => own.clone(),
            None => self.common.get(name).map(V::of),
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        match self.own.get(name) {
            Some(own) => own.is_some(),
            None => self.common.contains_key(name),
        }
    }

    pub(super) fn len(&self) -> usize {
        let (mut more, mut fewer) = (0, 0);
        for (name, own) in &self.own {
            match (own.is_some(), self.common.contains_key(name)) {
                (true, false) => more += 1,
                (false, true) => fewer += 1,
                _ => {}
            }
        }
        self.common.len() + more - fewer
    }

    /// Returns an upper bound of [`Self::len`], in constant time. It is exact if the map has no base.
    pub(super) fn len_at_most(&self) -> usize {
        self.common.len() + self.own.len()
    }

    pub(super) fn insert(&mut self, name: XdsName, value: V) {
        if self.common.get(&name).map(V::of).as_ref() == Some(&value) {
            self.own.remove(&name);
        } else {
            self.own.insert(name, Some(value));
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.common.contains_key(name) {
            self.own.insert(name.into(), None);
        } else {
            self.own.remove(name);
        }
    }

    /// Returns the shared resources that are the base of the map.
    pub(super) fn common(&self) -> &Arc<SharedXdsResources> {
        &self.common
    }

    /// Yields each name at which the map differs from its base, and whether the map contains that name.
    pub(super) fn differing(&self) -> impl Iterator<Item = (&XdsName, bool)> {
        self.own.iter().map(|(name, own)| (name, own.is_some()))
    }

    /// Makes `common` the shared set against which the map stores its differences. The map's keys and values stay the same.
    pub(super) fn rebase(&mut self, common: &Arc<SharedXdsResources>) {
        let changes = common.since(&self.common);
        let before = mem::replace(&mut self.common, common.clone());
        if changes.is_empty() {
            return;
        }
        for name in V::changed(&changes) {
            self.own.entry(name.clone()).or_insert_with(|| before.get(name).map(V::of));
        }
        self.own.retain(|name, own| common.get(name).map(V::of) != *own);
    }

    /// Makes `common` the shared set against which the map stores its differences. Unlike `rebase`, this updates the map: each new or
    /// changed resource in `changes` gets its value from `common`.
    pub(super) fn catch_up(&mut self, common: &Arc<SharedXdsResources>, changes: &SharedResourceDiff) {
        self.own.retain(|name, _| !changes.newer.contains(name));
        self.common = common.clone();
    }
}

impl<V: SharedValue> FromIterator<(XdsName, V)> for Relative<V> {
    fn from_iter<I: IntoIterator<Item = (XdsName, V)>>(all: I) -> Self {
        Self {
            common: Arc::default(),
            own: all.into_iter().map(|(name, value)| (name, Some(value))).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::snapshot::XdsType;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u8, Option<u8>),
        Remove(u8),
        Rebase(BTreeMap<u8, u8>),
    }

    fn arb_step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..8u8, prop::option::of(0..3u8)).prop_map(|(name, version)| Step::Insert(name, version)),
            (0..8u8).prop_map(Step::Remove),
            prop::collection::btree_map(0..8u8, 0..3u8, 0..8).prop_map(Step::Rebase),
        ]
    }

    proptest! {
        #[test]
        fn relative_map_behaves_like_a_map_on_any_base(steps in prop::collection::vec(arb_step(), 0..40)) {
            let mut map = BTreeMap::new();
            let mut relative = Relative::default();
            for step in steps {
                match step {
                    Step::Insert(name, version) => {
                        let version: Option<Arc<str>> = version.map(|version| version.to_string().into());
                        map.insert(name.to_string(), version.clone());
                        relative.insert(name.to_string().into(), version);
                    }
                    Step::Remove(name) => {
                        map.remove(&name.to_string());
                        relative.remove(&name.to_string());
                    }
                    Step::Rebase(common) => {
                        let resource = |version: u8| XdsResource::new(XdsType::Cluster, "", version.to_string().into(), Vec::new());
                        let common = common.into_iter().map(|(name, version)| (name.to_string().into(), resource(version)));
                        relative.rebase(&Arc::new(common.collect::<BTreeMap<_, _>>().into()));
                    }
                }
                prop_assert_eq!(relative.len(), map.len());
                for name in (0..8u8).map(|name| name.to_string()) {
                    prop_assert_eq!(relative.get(&name), map.get(&name).cloned());
                    prop_assert_eq!(relative.contains(&name), map.contains_key(&name));
                    // A name that is not listed as differing has its value from the shared set.
                    if relative.differing().all(|(other, _)| **other != *name) {
                        prop_assert_eq!(relative.get(&name), relative.common.get(name.as_str()).map(SharedValue::of));
                    }
                }
            }
        }
    }
}
