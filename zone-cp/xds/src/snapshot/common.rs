//! Resources that many proxies share. Their changes are computed once for all of these proxies.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{Arc, LazyLock, Weak},
};

use parking_lot::Mutex;

use super::{Name, XdsResource};

/// A set of resources that many proxies share. It caches its differences from an earlier set.
#[derive(Debug, Default)]
pub struct Common {
    resources: BTreeMap<Name, XdsResource>,
    /// A cache that holds the argument and the result of the last call to [`Self::since`].
    changes: Mutex<Option<(Weak<Self>, Arc<Changes>)>>,
    /// A cache that holds the argument and the result of the last call to [`Self::among`].
    named: Mutex<Option<(Weak<Batch>, Arc<Batch>)>>,
}

/// The differences between two sets of shared resources.
#[derive(Debug, Default)]
pub struct Changes {
    /// The resources that are new or have a new version.
    pub newer: Arc<Batch>,
    /// Names of the new resources.
    pub came: Vec<Name>,
    /// Names of the removed resources.
    pub gone: Vec<Name>,
}

/// A list of xDS resources, sorted by name. It is built once and shared by all proxies that are sent these resources.
#[derive(Debug, Default)]
pub struct Batch(Vec<(Name, XdsResource)>);

impl Common {
    /// Returns the changes from `earlier` to this set.
    pub fn since(&self, earlier: &Arc<Self>) -> Arc<Changes> {
        static NOTHING: LazyLock<Arc<Common>> = LazyLock::new(Arc::default);
        static UNCHANGED: LazyLock<Arc<Changes>> = LazyLock::new(Arc::default);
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

    fn compare(&self, earlier: &Self) -> Changes {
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
        Changes {
            newer: Arc::new(Batch(newer)),
            came,
            gone,
        }
    }

    /// Returns the resources whose names also occur in `others`.
    pub fn among(&self, others: &Arc<Batch>) -> Arc<Batch> {
        let mut last = self.named.lock();
        if let Some((named, batch)) = last.as_ref()
            && std::ptr::eq(named.as_ptr(), Arc::as_ptr(others))
        {
            return batch.clone();
        }
        let named = self.iter().filter(|(name, _)| others.contains(name));
        let batch = Arc::new(Batch(named.map(|(name, resource)| (name.clone(), resource.clone())).collect()));
        *last = Some((Arc::downgrade(others), batch.clone()));
        batch
    }
}

impl Deref for Common {
    type Target = BTreeMap<Name, XdsResource>;

    fn deref(&self) -> &Self::Target {
        &self.resources
    }
}

impl From<BTreeMap<Name, XdsResource>> for Common {
    fn from(resources: BTreeMap<Name, XdsResource>) -> Self {
        Self {
            resources,
            ..Self::default()
        }
    }
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.gone.is_empty()
    }
}

impl Batch {
    pub fn contains(&self, name: &str) -> bool {
        self.0.binary_search_by(|(other, _)| (**other).cmp(name)).is_ok()
    }

    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.0.iter().map(|(name, _)| name)
    }
}

impl Deref for Batch {
    type Target = [(Name, XdsResource)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::XdsType;

    fn common(versions: &[(&str, &str)]) -> Arc<Common> {
        let resource = |(name, version): &(&str, &str)| {
            let resource = XdsResource::new(XdsType::Cluster, name, (*version).into(), Vec::new());
            ((*name).into(), resource)
        };
        Arc::new(versions.iter().map(resource).collect::<BTreeMap<_, _>>().into())
    }

    fn names(batch: &Batch) -> Vec<&str> {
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
