//! Remembers whose endpoints the last changes of a mesh have touched, so that a proxy with many services rebuilds only those.

use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

use crate::changes::{ConfigDependencyKey, MeshChanges};

/// Number of changes that are remembered.
const LENGTH: u64 = 256;

/// The last changes of a mesh, by number. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct EndpointChangeLog(RedBlackTreeMapSync<u64, Entry>);

#[derive(Debug)]
struct Entry {
    /// The mesh's `as_of` marker before the change.
    before: Arc<()>,
    services: Vec<Arc<str>>,
}

impl EndpointChangeLog {
    pub(super) fn push(&mut self, before: Arc<()>, changes: &MeshChanges) {
        let services = changes.topics.iter().filter_map(|topic| match topic {
            ConfigDependencyKey::Behind(service) => Some(service.clone()),
            _ => None,
        });
        let (number, services) = (self.0.last().map_or(LENGTH, |(last, _)| last + 1), services.collect());
        self.0.insert_mut(number, Entry { before, services });
        self.0.remove_mut(&(number - LENGTH));
    }

    /// Returns the services whose endpoints have changed since the mesh had the earlier marker `as_of`. Returns `None` if that is unknown,
    /// or more than `limit` changes ago.
    pub fn since(&self, as_of: &Arc<()>, limit: usize) -> Option<Vec<&Arc<str>>> {
        let mut services = Vec::new();
        for (_, entry) in self.0.iter().rev().take(limit) {
            services.extend(&entry.services);
            if Arc::ptr_eq(&entry.before, as_of) {
                return Some(services);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_or_foreign_log_marker_gives_no_changes_list() {
        let (mut log, markers) = (EndpointChangeLog::default(), Vec::from_iter((0..300).map(|_| Arc::new(()))));
        for (number, marker) in markers.iter().enumerate() {
            let topics = [
                ConfigDependencyKey::AnyEndpoint,
                ConfigDependencyKey::Behind(number.to_string().into()),
            ]
            .into();
            log.push(
                marker.clone(),
                &MeshChanges {
                    topics,
                    ..MeshChanges::default()
                },
            );
        }
        assert_eq!(log.since(&markers[298], 2), Some(vec![&Arc::from("299"), &Arc::from("298")]));
        assert_eq!(log.since(&markers[44], 300).unwrap().len(), 256);
        for (marker, limit) in [(&markers[43], 300), (&markers[298], 1), (&Arc::default(), 300)] {
            assert_eq!(log.since(marker, limit), None);
        }
    }
}
