//! The resources of one type that are served to a proxy. The proxy's own resources are stored here,
//! and shared ones are only referenced.

use std::{collections::BTreeMap, ops::Index, sync::Arc};

use super::{SharedXdsResources, XdsName, XdsResource};
use crate::names::is_guard;

/// Number of own resources that [`XdsResourceSet::compact`] leaves alone.
const FEW: usize = 64;

/// A proxy's resources of one type: its own and the shared ones. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct XdsResourceSet {
    /// The proxy's own resources. They override shared ones of the same name.
    own: Arc<BTreeMap<XdsName, XdsResource>>,
    common: Arc<SharedXdsResources>,
}

impl XdsResourceSet {
    /// Combines a proxy's own resources with shared ones.
    pub fn new(own: BTreeMap<XdsName, XdsResource>, common: Arc<SharedXdsResources>) -> Self {
        Self { own: own.into(), common }
    }

    pub fn insert(&mut self, name: impl Into<XdsName>, resource: XdsResource) {
        Arc::make_mut(&mut self.own).insert(name.into(), resource);
    }

    /// Moves many own resources into the shared set, which changes no content. A stream looks at each own resource at every step, but only at
    /// the changes of the shared ones. Guards stay, because the stream looks for them among the own resources.
    pub fn compact(&mut self) {
        let stays = |resource: &XdsResource| is_guard(&resource.name, &resource.version);
        if self.own.values().filter(|resource| !stays(resource)).nth(FEW).is_some() {
            let all = self.iter().map(|(name, resource)| (name.clone(), resource.clone()));
            let (guards, others): (BTreeMap<_, _>, BTreeMap<_, _>) = all.partition(|(_, resource)| stays(resource));
            *self = Self::new(guards, Arc::new(others.into()));
        }
    }

    pub fn get(&self, name: &str) -> Option<&XdsResource> {
        self.own.get(name).or_else(|| self.common.get(name))
    }

    pub fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Yields the proxy's own resources, then the shared ones.
    pub fn iter(&self) -> impl Iterator<Item = (&XdsName, &XdsResource)> {
        let others = self.common.iter().filter(|(name, _)| !self.own.contains_key(*name));
        self.own.iter().chain(others)
    }

    pub fn keys(&self) -> impl Iterator<Item = &XdsName> {
        self.iter().map(|(name, _)| name)
    }

    pub fn values(&self) -> impl Iterator<Item = &XdsResource> {
        self.iter().map(|(_, resource)| resource)
    }

    pub fn len(&self) -> usize {
        self.iter().count()
    }

    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && self.common.is_empty()
    }

    /// Whether these resources have the same names and versions as `earlier`.
    pub(crate) fn same_versions(&self, earlier: &Self) -> bool {
        if self.common.is_empty() != earlier.common.is_empty() {
            let is_kept = |now: &XdsResource| earlier.get(&now.name).is_some_and(|was| was.version == now.version);
            return self.len() == earlier.len() && self.values().all(is_kept);
        }
        let same = |(a, b): ((&XdsName, &XdsResource), (&XdsName, &XdsResource))| a.0 == b.0 && a.1.version == b.1.version;
        let same_own =
            Arc::ptr_eq(&self.own, &earlier.own) || (self.own.len() == earlier.own.len() && self.own.iter().zip(&*earlier.own).all(same));
        same_own && self.common.since(&earlier.common).is_empty()
    }

    pub(crate) fn own(&self) -> &BTreeMap<XdsName, XdsResource> {
        &self.own
    }

    pub(crate) fn common(&self) -> &Arc<SharedXdsResources> {
        &self.common
    }
}

impl<N: Into<XdsName>> FromIterator<(N, XdsResource)> for XdsResourceSet {
    fn from_iter<I: IntoIterator<Item = (N, XdsResource)>>(all: I) -> Self {
        Self::new(
            all.into_iter().map(|(name, resource)| (name.into(), resource)).collect(),
            Arc::default(),
        )
    }
}

/// Panics if the resource does not exist.
impl<N: AsRef<str> + ?Sized> Index<&N> for XdsResourceSet {
    type Output = XdsResource;

    fn index(&self, name: &N) -> &XdsResource {
        self.get(name.as_ref()).expect("the indexed resource exists")
    }
}
