//! Test support: asserts that a test zone is [at rest](at_rest), whenever the zone or one of its running proxies is dropped.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
};

use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use ursa_questions::{in_effect::ZonePropagation, question, survey::ZoneReplies};
use ursa_test_kit::at_rest::{self, InspectedControlPlane, TeardownAssertions};
use ursa_zone_cp::inspection::ProxyInspector;

use crate::common::MemoryStore;

/// The state that the zone and its proxies share for the assertions at the end of a test.
#[derive(Default)]
pub struct ZoneAtRestAssertions {
    pub ending: TeardownAssertions,
    /// The control plane, while it runs.
    pub(super) plane: Mutex<Option<RunningPlane>>,
}

#[derive(Clone)]
pub(super) struct RunningPlane(pub(super) ProxyInspector, pub(super) MemoryStore);

impl ZoneAtRestAssertions {
    /// Makes the assertions, with the Envoy in `work_dir` if there is one. Then it calls `clean_up`, and tells it whether the test has failed.
    pub(super) fn assert_before(&self, work_dir: Option<&Path>, clean_up: impl FnOnce(bool)) {
        let (plane, sockets) = (self.plane.lock().clone(), Vec::from_iter(work_dir.map(at_rest::admin_socket)));
        let check = async || at_rest::check(plane.as_ref().map(|plane| plane as &dyn InspectedControlPlane).as_slice(), &sockets).await;
        let at_rest = catch_unwind(AssertUnwindSafe(|| self.ending.assert(check)));
        clean_up(at_rest.is_err() || std::thread::panicking());
        at_rest.unwrap_or_else(|panic| resume_unwind(panic));
    }
}

impl InspectedControlPlane for RunningPlane {
    fn revision_in_effect(&self) -> LocalBoxFuture<'_, Result<u64, String>> {
        Box::pin(async {
            let ZoneReplies { zones, missing } =
                ZoneReplies::<ZonePropagation>::ask(&self.0, question::PropagationQuery { change: None, wait_ms: 0 }).await;
            match &zones[..] {
                [zone] if zone.lagging_count == 0 => Ok(self.1.view().revision()),
                _ => Err(format!("{zones:?} {missing:?}")),
            }
        })
    }
}
