//! Replaces a resource that a client rejected with its fallback, if the snapshot has one ([`ProxySnapshot::fallbacks`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::snapshot::{ProxySnapshot, Resources, XdsResource, XdsType};

/// The type, name and version of each resource that the client rejected while it was the only resource in a response.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeSet<(XdsType, String, Arc<str>)>);

impl Refusals {
    /// Records a rejection. Returns whether there is a fallback to send.
    pub(super) fn note(&mut self, newest: &ProxySnapshot, kind: XdsType, name: &str, version: &Arc<str>) -> bool {
        let others = newest.fallbacks.get(&(kind, name.to_owned()));
        others.is_some() && self.0.insert((kind, name.to_owned(), version.clone()))
    }

    /// Whether the client has rejected a resource of `newest`, and gets a fallback in its place.
    pub(super) fn replaces_any(&self, newest: &ProxySnapshot) -> bool {
        let is_newest =
            |(kind, name, version): &(XdsType, String, Arc<str>)| newest.of(*kind).get(name).is_some_and(|r| r.version == *version);
        self.0.iter().any(is_newest)
    }

    /// Returns the snapshot with fallbacks in place of the rejected resources.
    pub(super) fn served(&mut self, newest: &Arc<ProxySnapshot>) -> Arc<ProxySnapshot> {
        self.0
            .retain(|(kind, name, _)| newest.fallbacks.contains_key(&(*kind, name.clone())));
        if self.0.is_empty() {
            return newest.clone();
        }
        let mut replaced: BTreeMap<XdsType, Vec<(&String, &XdsResource)>> = BTreeMap::new();
        for ((kind, name), others) in &newest.fallbacks {
            let first = newest.of(*kind).get(name);
            let is_refused = |resource: &&XdsResource| self.0.contains(&(*kind, name.clone(), resource.version.clone()));
            if !first.as_ref().is_some_and(is_refused) {
                continue;
            }
            // If all fallbacks were rejected, the client keeps its current version.
            let other = others.iter().find(|other| !is_refused(other));
            replaced.entry(*kind).or_default().extend(other.map(|other| (name, other)));
        }
        let mut served = newest.as_ref().clone();
        for (kind, others) in replaced {
            let of_kind: &mut Resources = served.resources.entry(kind).or_default();
            others
                .into_iter()
                .for_each(|(name, other)| of_kind.insert(name.clone(), other.clone()));
        }
        Arc::new(served)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(version: &str) -> XdsResource {
        XdsResource::new(XdsType::Listener, "a", version.into(), Vec::new())
    }

    #[test]
    fn one_after_the_other_takes_the_place_of_what_was_refused() {
        let kind = XdsType::Listener;
        let snapshot = Arc::new(ProxySnapshot {
            resources: [(
                kind,
                [("a".to_owned(), resource("1")), ("b".to_owned(), resource("1"))]
                    .into_iter()
                    .collect(),
            )]
            .into(),
            fallbacks: [((kind, "a".to_owned()), vec![resource("2"), resource("3")])].into(),
            ..ProxySnapshot::default()
        });
        let mut refusals = Refusals::default();
        let served = |refusals: &mut Refusals| refusals.served(&snapshot).of(kind)["a"].version.to_string();
        assert_eq!(served(&mut refusals), "1");
        assert!(!refusals.note(&snapshot, kind, "b", &"1".into()), "there is nothing else");
        for (refused, next) in [("1", "2"), ("2", "3"), ("3", "1")] {
            assert!(refusals.note(&snapshot, kind, "a", &refused.into()));
            assert_eq!(served(&mut refusals), next);
        }
        assert!(!refusals.note(&snapshot, kind, "a", &"1".into()), "it is known");
        assert!(refusals.served(&Arc::default()).resources.is_empty());
        assert_eq!(served(&mut refusals), "1", "it was forgotten with what it was about");
    }
}
