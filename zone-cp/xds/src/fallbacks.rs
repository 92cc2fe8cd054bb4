//! Replaces a resource that a client rejected with its fallback, if the snapshot has one ([`ProxySnapshot::fallbacks`]).

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    response::SentXdsVersions,
    snapshot::{ProxySnapshot, XdsName, XdsResource, XdsType},
};

/// Text that Envoy's NACK contains if a listener's socket is in use, as in `cannot bind '127.0.0.1:80': Address already in use`. Only such
/// listeners are retried. A listener that was rejected for another reason is not sent again until it changes.
pub(super) const CANNOT_BIND: &str = "cannot bind";

/// The type, name and version of each resource that the client has rejected, and that has a fallback.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeSet<(XdsType, String, Arc<str>)>);

impl Refusals {
    /// Records the resources of a rejected response that are known to be the cause. Returns whether there is a fallback to send.
    ///
    /// The cause of other types is found by sending them again. That does not work for filters: Envoy 1.40 remembers a filter that it has
    /// rejected, and accepts the same content next time without running it. So the filters that contain the file that Envoy's `message`
    /// quotes get their fallbacks, or else all filters do. Source: Envoy, `onConfigUpdate` in `source/common/filter/config_discovery_impl.cc`.
    pub(super) fn note_response(&mut self, newest: &ProxySnapshot, kind: XdsType, sent: &SentXdsVersions, message: &str) -> bool {
        if kind != XdsType::Filter && sent.iter().filter(|(_, version)| version.is_some()).nth(1).is_some() {
            return false;
        }
        let quoted = message.split('\'').nth(1).filter(|quoted| !quoted.is_empty());
        let is_named = |(name, _): &(&XdsName, &Arc<str>)| {
            let both = newest.of(kind).get(name).zip(quoted);
            both.is_some_and(|(resource, quoted)| resource.bytes.windows(quoted.len()).any(|part| part == quoted.as_bytes()))
        };
        let (named, others): (Vec<_>, Vec<_>) = sent.iter().filter_map(|(name, version)| Some((name, version?))).partition(is_named);
        let suspects = if named.is_empty() { others } else { named };
        // A socket in use says nothing about the guards. It may be free a moment later, and Envoy would then accept the closed listener.
        for (name, _) in suspects.iter().filter(|_| message.contains(CANNOT_BIND)) {
            let others = newest.fallbacks.get(&(kind, name.to_string())).into_iter().flatten();
            for closed in others.filter(|other| other.is_closed()) {
                self.note(newest, kind, name, &closed.version);
            }
        }
        let noted = suspects
            .into_iter()
            .filter(|(name, version)| self.note(newest, kind, name, version));
        noted.count() > 0
    }

    /// Records a rejection. Returns whether there is a fallback to send.
    fn note(&mut self, newest: &ProxySnapshot, kind: XdsType, name: &str, version: &Arc<str>) -> bool {
        let others = newest.fallbacks.get(&(kind, name.to_owned()));
        // The version of a listener goes on with a mark while its connections are being closed.
        let marked = version.split_once(' ').filter(|_| kind == XdsType::Listener);
        let version = marked.map_or_else(|| version.clone(), |(own, _)| own.into());
        others.is_some() && self.0.insert((kind, name.to_owned(), version))
    }

    /// Whether the client has rejected a resource of `newest`, and gets a fallback in its place.
    pub(super) fn replaces_any(&self, newest: &ProxySnapshot) -> bool {
        self.0.iter().any(|(kind, name, version)| match kind {
            // Envoy may acknowledge a filter that it has rejected before, without running it.
            XdsType::Filter => newest.of(*kind).get(name).is_some_and(|filter| filter.version == *version),
            _ => self.replacement(newest, *kind, name).is_some(),
        })
    }

    /// Returns the fallback that the client gets for a resource. Returns `None` if it has not rejected the resource, or has rejected all
    /// fallbacks too and keeps its current version.
    fn replacement<'a>(&self, newest: &'a ProxySnapshot, kind: XdsType, name: &str) -> Option<&'a XdsResource> {
        let is_refused = |resource: &&XdsResource| self.0.contains(&(kind, name.to_owned(), resource.version.clone()));
        newest.of(kind).get(name).filter(is_refused)?;
        newest
            .fallbacks
            .get(&(kind, name.to_owned()))?
            .iter()
            .find(|other| !is_refused(other))
    }

    /// Returns the snapshot with fallbacks in place of the rejected resources.
    pub(super) fn served(&mut self, newest: &Arc<ProxySnapshot>) -> Arc<ProxySnapshot> {
        self.0
            .retain(|(kind, name, _)| newest.fallbacks.contains_key(&(*kind, name.clone())));
        if self.0.is_empty() {
            return newest.clone();
        }
        let mut served = newest.as_ref().clone();
        for (kind, name) in newest.fallbacks.keys() {
            if let Some(other) = self.replacement(newest, *kind, name) {
                served.resources.entry(*kind).or_default().insert(name.clone(), other.clone());
            }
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
    fn rejected_filter_gets_its_fallback_without_being_sent_again() {
        let kind = XdsType::Filter;
        let filter = |name: &str, version: &str| XdsResource::new(kind, name, version.into(), format!("/logs/{name}").into_bytes());
        let snapshot = Arc::new(ProxySnapshot {
            resources: [(kind, ["a", "b"].into_iter().map(|name| (name, filter(name, "1"))).collect())].into(),
            fallbacks: ["a", "b"].map(|name| ((kind, name.to_owned()), vec![filter(name, "2")])).into(),
            ..ProxySnapshot::default()
        });
        let sent = SentXdsVersions {
            others: ["a", "b"].map(|name| (name.into(), Some("1".into()))).into(),
            ..SentXdsVersions::default()
        };
        for (message, versions) in [("unable to open file '/logs/b': no such file", "12"), ("invalid", "22")] {
            let mut refusals = Refusals::default();
            assert!(refusals.note_response(&snapshot, kind, &sent, message));
            let served = refusals.served(&snapshot);
            assert_eq!(
                served.of(kind).values().map(|filter| &*filter.version).collect::<String>(),
                versions
            );
        }
    }

    #[test]
    fn rejected_listener_is_closed_unless_its_socket_is_in_use() {
        let kind = XdsType::Listener;
        let snapshot = Arc::new(ProxySnapshot {
            resources: [(kind, [("a", resource("1"))].into_iter().collect())].into(),
            fallbacks: [((kind, "a".to_owned()), vec![resource("1").closed(kind, Vec::new())])].into(),
            ..ProxySnapshot::default()
        });
        for (version, message, is_closed) in [("1", "invalid", true), ("1 marked", "invalid", true), ("1", CANNOT_BIND, false)] {
            let sent = SentXdsVersions {
                others: vec![("a".into(), Some(version.into())), ("removed".into(), None)],
                ..SentXdsVersions::default()
            };
            let mut refusals = Refusals::default();
            refusals.note_response(&snapshot, kind, &sent, message);
            assert_eq!(
                refusals.served(&snapshot).of(kind)["a"].is_closed(),
                is_closed,
                "{version}: {message}"
            );
        }
    }

    #[test]
    fn fallbacks_replace_a_rejected_resource_in_order() {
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
