//! The paths at which a Pod's annotations ask Prometheus to scrape it. The zone writes them into the labels of the Pod's Dataplane.

use serde::{Deserialize, Serialize};

use crate::{
    Resource,
    labels::packed::PackedLabels,
    service_labels::{SCRAPE_PART, is_pod},
};

/// The labels that hold a Dataplane's [`AnnotatedScrapes`]: about 1,400 bytes.
pub const LABELS: PackedLabels = PackedLabels {
    prefix: SCRAPE_PART,
    max_parts: 32,
};

/// The scrapes that the annotations of a Pod and of its Services ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnotatedScrapes {
    /// The Pod's ports, each with a path.
    pub targets: Vec<(u32, String)>,
    /// Whether the sidecar passes these scrapes without a MeshTLS. It does not in a Pod from before 0.8, whose connections would close.
    pub pass: bool,
}

impl AnnotatedScrapes {
    /// Reads the scrapes of a Dataplane. Only that of a Pod has any.
    pub fn of(dataplane: &Resource) -> Self {
        let found = is_pod(dataplane).then(|| LABELS.decode(&dataplane.labels));
        found.flatten().unwrap_or_default()
    }

    /// Yields the scraped paths of one port.
    pub fn paths(&self, port: u32) -> impl Iterator<Item = &str> {
        let own = self.targets.iter().filter(move |(own, _)| *own == port);
        own.map(|(_, path)| path.as_str())
    }
}
