//! Reads the zone drains that the global control plane has stored. A drain moves some or all of a zone's incoming calls to other zones.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind,
    drain::{self, DRAINED, Shift},
};
use ursa_state::View;

/// The zones that are drained in part or fully.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drains {
    shifts: BTreeMap<String, Shift>,
    /// An error message for each stored drain that cannot be parsed. Such a drain is ignored, so its zone keeps receiving traffic.
    pub problems: Vec<String>,
}

impl Drains {
    /// Reads the zone drains in `view`. If nothing changed, returns a clone of the same `Arc`, so that callers can compare by pointer.
    pub(crate) fn next(self: &Arc<Self>, view: &View) -> Arc<Self> {
        let mut next = Self::default();
        for stored in view.list(Kind::Config) {
            let Some(zone) = drain::zone_of(stored) else { continue };
            match drain::read::<Shift>(stored) {
                Ok(shift) if shift.percent > 0 => drop(next.shifts.insert(zone.to_owned(), shift)),
                Ok(_) => {}
                Err(why) => next.problems.push(format!("the drain of zone {zone} is left out: {why}")),
            }
        }
        if next == **self { self.clone() } else { Arc::new(next) }
    }

    /// Returns the percentage of the calls to `zone` that its drain moves to other zones.
    pub fn percent(&self, zone: &str) -> u8 {
        self.shifts.get(zone).map_or(0, |shift| shift.percent.min(DRAINED))
    }

    /// Whether this gateway workload is drained together with its zone. Its proxies then report "not ready" to their load balancers.
    pub fn has_gateway(&self, zone: &str, mesh: &str, workload: &str) -> bool {
        let drained = self.shifts.get(zone).filter(|shift| shift.percent >= DRAINED);
        drained.is_some_and(|shift| shift.gateways.contains(&(mesh.to_owned(), workload.to_owned())))
    }
}
