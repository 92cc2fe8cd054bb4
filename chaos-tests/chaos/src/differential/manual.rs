//! The rows of `docs/reference/what-the-mesh-changes.md`, which are the only excuses for a difference.
use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;

use super::testbed::Route;

const GATEWAY_SECTION: &str = "\n## At a gateway\n";

/// The second cell of each row by its first cell.
type Rows = BTreeMap<String, String>;

/// The page of the manual that lists the differences.
pub(super) struct Manual {
    general: Rows,
    /// The rows that apply only at a gateway.
    gateway: Rows,
}

impl Manual {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let page = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self::parse(&page))
    }

    pub(super) fn parse(page: &str) -> Self {
        let row = |line: &str| {
            let mut cells = line.strip_prefix("| ")?.split(" |").map(|cell| cell.trim().to_owned());
            Some((cells.next()?, cells.next()?))
        };
        let (general, gateway) = page.split_once(GATEWAY_SECTION).unwrap_or((page, ""));
        Self {
            general: general.lines().filter_map(row).collect(),
            gateway: gateway.lines().filter_map(row).collect(),
        }
    }

    /// Returns the row that was written for this route, and not for all.
    pub(super) fn own_row(&self, name: &str, route: Route) -> Option<&String> {
        if route == Route::Gateway { &self.gateway } else { &self.general }.get(name)
    }

    /// Whether a row with this name says that the mesh makes this difference.
    pub(super) fn explains(&self, name: &str, route: Route, difference: &str) -> bool {
        let mut rows = self.general.get(name).into_iter().chain(self.own_row(name, route));
        rows.any(|row| row.contains(difference))
    }
}
