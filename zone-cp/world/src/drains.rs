//! Reads the zone drains that the global control plane has stored. A drain moves some or all of a zone's incoming calls to other zones.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::drain::{DRAINED, TrafficShift};
use ursa_state::{
    StoreView,
    records::{self, StoredRecord},
};

/// The current step of each stored drain or undrain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneDrains {
    shifts: BTreeMap<String, TrafficShift>,
    /// An error message for each stored drain that cannot be parsed. Such a drain stays at the last step that this process has read.
    /// Without such a step, its zone counts as drained: it then gets only the calls that no other zone can take.
    pub problems: Vec<String>,
}

impl ZoneDrains {
    /// Reads the zone drains in `view`. If nothing changed, returns a clone of the same `Arc`, so that callers can compare by pointer.
    pub(crate) fn next(self: &Arc<Self>, view: &StoreView) -> Arc<Self> {
        let mut next = Self::default();
        for stored in TrafficShift::KIND.list(view) {
            let Some(zone) = records::drained_zone(stored) else { continue };
            let shift = TrafficShift::parse(stored).unwrap_or_else(|why| {
                next.problems.push(why.explained());
                self.shifts.get(zone).cloned().unwrap_or_else(|| TrafficShift {
                    percent: DRAINED,
                    ..TrafficShift::default()
                })
            });
            next.shifts.insert(zone.to_owned(), shift);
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

#[cfg(test)]
mod tests {
    use ursa_model::labels::WritingControlPlane;
    use ursa_state::WriteOp;

    use super::*;

    #[test]
    fn unreadable_record_sends_no_calls_back_to_a_drained_zone() {
        let mut drains = Arc::<ZoneDrains>::default();
        let (half, newer) = (r#"{"percent":50}"#, r#"{"percent":99.5}"#);
        for (texts, percents, problems) in [
            ([half, newer], [50, 100], 1),
            ([newer, half], [50, 50], 1),
            (["{}", half], [0, 50], 0),
            ([newer, half], [0, 50], 1),
        ] {
            let put = |(zone, text)| records::put(WritingControlPlane::Global, &TrafficShift::KIND.named(zone), text).map(WriteOp::Put);
            let ops = ["east", "west"].into_iter().zip(texts).filter_map(put).collect();
            drains = drains.next(&StoreView::default().preview(ops).unwrap().0);
            assert_eq!(["east", "west"].map(|zone| drains.percent(zone)), percents);
            assert_eq!(drains.problems.len(), problems);
        }
    }
}
