//! Resources that many proxies share. Their changes are computed once for all of these proxies.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{Arc, LazyLock, Weak},
};

use parking_lot::Mutex;

use super::{XdsName, XdsResource};

/// A set of resources that many proxies share. It caches its differences from an earlier set.
#[derive(Debug, Default)]
pub struct SharedXdsResources {
    resources: BTreeMap<XdsName, XdsResource>,
    /// A cache that holds the argument and the result of the last call to [`Self::since`].
    changes: Mutex<Option<(Weak<Self>, Arc<SharedResourceDiff>)>>,
    /// A cache that holds the argument and the result of the last call to [`Self::among`].
    named: Mutex<Option<(Weak<XdsResourceBatch>, Arc<XdsResourceBatch>)>>,
}

/// The differences between two sets of shared resources.
#[derive(Debug, Default)]
pub struct SharedResourceDiff {
    /// The resources that are new or have a new version.
    pub newer: Arc<XdsResourceBatch>,
    /// Names of the new resources.
    pub came: Vec<XdsName>,
    /// Names of the removed resources.
    pub gone: Vec<XdsName>,
}

/// A list of xDS resources, sorted by name. It is built once and shared by all proxies that are sent these resources.
#[derive(Debug, Default)]
pub struct XdsResourceBatch(Vec<(XdsName, XdsResource)>);

impl SharedXdsResources {
    /// Returns the changes from `earlier` to this set.
    pub fn since(&self, earlier: &Arc<Self>) -> Arc<SharedResourceDiff> {
        static NOTHING: LazyLock<Arc<SharedXdsResources>> = LazyLock::new(Arc::default);
        static UNCHANGED: LazyLock<Arc<SharedResourceDiff>> = LazyLock::new(Arc::default);
        if std::ptr::eq(self, earlier.as_ref()) || (self.is_empty() && earlier.is_empty()) {
            return UNCHANGED.clone();
        }
        let earlier = if earlier.is_empty() { &NOTHING } else { earlier };
        let mut last = self.changes.lock();
        if let Some((since, changes)) = last.as_ref()
            && std::ptr::eq(since.as_ptr(), Arc::as_ptr(earlier))
        {
            return changes.clone();
        }
        let changes = Arc::new(self.compare(earlier));
        *last = Some((Arc::downgrade(earlier), changes.clone()));
        changes
    }

    fn compare(&self, earlier: &Self) -> SharedResourceDiff {
        let (mut newer, mut came, mut gone) = (Vec::new(), Vec::new(), Vec::new());
        // Both maps are sorted by name, so one pass compares them.
        let mut earlier = earlier.iter().peekable();
        for (name, resource) in self.iter() {
            while let Some((other, _)) = earlier.next_if(|(other, _)| *other < name) {
                gone.push(other.clone());
            }
            let was = earlier.next_if(|(other, _)| *other == name);
            if was.is_none() {
                came.push(name.clone());
            }
            if was.is_none_or(|(_, was)| was.version != resource.version) {
                newer.push((name.clone(), resource.clone()));
            }
        }
        gone.extend(earlier.map(|(name, _)| name.clone()));
        SharedResourceDiff {
            newer: Arc::new(XdsResourceBatch(newer)),
            came,
            gone,
        }
    }

    /// Returns the resources whose names also occur in `others`.
    pub fn among(&self, others: &Arc<XdsResourceBatch>) -> Arc<XdsResourceBatch> {
        let mut last = self.named.lock();
        if let Some((named, batch)) = last.as_ref()
            && std::ptr::eq(named.as_ptr(), Arc::as_ptr(others))
        {
            return batch.clone();
        }
        let named = self.iter().filter(|(name, _)| others.contains(name));
        let batch = Arc::new(XdsResourceBatch(
            named.map(|(name, resource)| (name.clone(), resource.clone())).collect(),
        ));
        *last = Some((Arc::downgrade(others), batch.clone()));
        batch
    }
}

impl Deref for SharedXdsResources {
    type Target = BTreeMap<XdsName, XdsResource>;

    fn deref(&self) -> &Self::Target {
        &self.resources
    }
}

impl From<BTreeMap<XdsName, XdsResource>> for SharedXdsResources {
    fn from(resources: BTreeMap<XdsName, XdsResource>) -> Self {
        Self {
            resources,
            ..Self::default()
        }
    }
}

impl SharedResourceDiff {
    pub fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.gone.is_empty()
    }
}

impl XdsResourceBatch {
    pub fn contains(&self, name: &str) -> bool {
        self.0.binary_search_by(|(other, _)| (**other).cmp(name)).is_ok()
    }

    pub fn names(&self) -> impl Iterator<Item = &XdsName> {
        self.0.iter().map(|(name, _)| name)
    }
}

impl Deref for XdsResourceBatch {
    type Target = [(XdsName, XdsResource)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::XdsType;

    fn common(versions: &[(&str, &str)]) -> Arc<SharedXdsResources> {
        let resource = |(name, version): &(&str, &str)| {
            let resource = XdsResource::new(XdsType::Cluster, name, (*version).into(), Vec::new());
            ((*name).into(), resource)
        };
        Arc::new(versions.iter().map(resource).collect::<BTreeMap<_, _>>().into())
    }

    fn names(batch: &XdsResourceBatch) -> Vec<&str> {
        batch.names().map(|name| &**name).collect()
    }

    #[test]
    fn diff_between_shared_snapshots_is_cached() {
        let nothing = Arc::default();
        let earlier = common(&[("a", "1"), ("b", "1"), ("c", "1")]);
        let now = common(&[("b", "1"), ("c", "2"), ("d", "1")]);
        let changes = now.since(&earlier);
        assert_eq!(names(&changes.newer), ["c", "d"]);
        assert_eq!(
            (changes.came.as_slice(), changes.gone.as_slice()),
            (&["d".into()][..], &["a".into()][..])
        );
        assert!(Arc::ptr_eq(&changes, &now.since(&earlier)));
        assert_eq!(now.since(&nothing).newer.len(), 3);
        assert!(
            Arc::ptr_eq(&now.since(&nothing), &now.since(&Arc::default())),
            "nothing is always the same"
        );
        assert_eq!(names(&now.since(&earlier).newer), ["c", "d"]);
        for unchanged in [now.since(&now), common(&[("a", "1")]).since(&common(&[("a", "1")]))] {
            assert!(unchanged.is_empty());
        }
    }

    #[test]
    fn endpoints_are_found_by_the_names_of_their_clusters() {
        let clusters = common(&[("a", "2"), ("b", "2")]).since(&Arc::default()).newer.clone();
        let endpoints = common(&[("b", "1"), ("c", "1")]);
        assert_eq!(names(&endpoints.among(&clusters)), ["b"]);
        assert!(Arc::ptr_eq(&endpoints.among(&clusters), &endpoints.among(&clusters)));
        let other = common(&[("c", "2")]).since(&Arc::default()).newer.clone();
        assert_eq!(names(&endpoints.among(&other)), ["c"]);
    }
}
