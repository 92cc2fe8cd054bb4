//! The setting `links`: addresses of the user's logs, traces and dashboards, which the GUI shows beside a service.

use serde::{Deserialize, Serialize};
use ursa_api::index::ExternalLink;
use ursa_runtime::config::ConfigProblems;

/// Maximum number of links.
const MAX_LINKS: usize = 10;

/// The configured links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ExternalLinksConfig(pub Vec<ExternalLink>);

impl ExternalLinksConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check(self.0.len() <= MAX_LINKS, || format!("links must have at most {MAX_LINKS} items"));
        for (index, ExternalLink { title, url }) in self.0.iter().enumerate() {
            problems.check(!title.trim().is_empty(), || format!("links[{index}].title must be set"));
            let is_web = url.starts_with("https://") || url.starts_with("http://");
            problems.check(is_web, || format!("links[{index}].url must begin with https:// or http://"));
        }
    }
}
