//! A delta ADS response that the stream keeps until the client answers. It stores only names and
//! versions. The content stays in the shared snapshot.

use std::sync::Arc;

use ursa_proto::discovery::DeltaDiscoveryResponse;

use super::server;
use crate::snapshot::{ProxySnapshot, XdsName, XdsResource, XdsResourceBatch, XdsType};

/// The names and versions of the resources in a response.
#[derive(Debug, Default)]
pub struct SentXdsVersions {
    /// The resources in the response that many proxies share.
    pub(super) batch: Arc<XdsResourceBatch>,
    /// The resources that are not in `batch`, with their versions. The names of removed resources come last, and have no version.
    pub(super) others: Vec<(XdsName, Option<Arc<str>>)>,
}

impl SentXdsVersions {
    /// Yields each name with the version sent, or `None` for a removal. Removals come last.
    pub fn iter(&self) -> impl Iterator<Item = (&XdsName, Option<&Arc<str>>)> {
        let batch = self.batch.iter().map(|(name, resource)| (name, Some(&resource.version)));
        batch.chain(self.others.iter().map(|(name, version)| (name, version.as_ref())))
    }
}

/// A delta ADS response. It holds names and versions, and reads the content from the shared snapshot.
#[derive(Debug)]
pub struct AdsResponse {
    /// The response message without its resources.
    pub head: DeltaDiscoveryResponse,
    pub(super) kind: XdsType,
    pub(super) snapshot: Arc<ProxySnapshot>,
    pub sent: Arc<SentXdsVersions>,
}

impl server::LazyAdsResponse for AdsResponse {
    fn head(&self) -> &DeltaDiscoveryResponse {
        &self.head
    }

    fn resource(&self, at: usize) -> Option<&[u8]> {
        if let Some((_, resource)) = self.sent.batch.get(at) {
            return Some(resource.as_sent());
        }
        let (name, version) = self.sent.others.get(at - self.sent.batch.len())?;
        version.as_ref()?;
        self.snapshot.of(self.kind).get(name).map(XdsResource::as_sent)
    }
}
