//! Tests that a zone reports its events to the global.

use parking_lot::Mutex;
use ursa_proto::peer::{EventReport, EventReports, events_client::EventsClient};
use ursa_sync::events::ZoneEventListener;

use super::*;

/// Records which zone reported which events.
#[derive(Default)]
struct Kept(Mutex<Vec<(String, String)>>);

impl ZoneEventListener for Kept {
    fn record(&self, report: ursa_state::events::NewEvent) {
        self.0.lock().push((report.zone, report.message));
    }

    fn told(&self, reports: EventReports) -> BoxFuture<'static, ()> {
        let told = reports.reports.into_iter().map(|report| (reports.zone.clone(), report.message));
        self.0.lock().extend(told);
        futures::future::ready(()).boxed()
    }
}

fn report(message: &str) -> Vec<EventReport> {
    vec![EventReport {
        message: message.into(),
        ..EventReport::default()
    }]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_events_are_attributed_by_token_and_wait_for_a_session() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    west.connected().await;
    let mut events = west.events.clone();
    assert!(
        wait::within("an answer", events.send(report("nobody listens"))).await,
        "it is told once"
    );

    let kept = Arc::new(Kept::default());
    global.server.keep_events(kept.clone());
    assert!(wait::within("an answer", events.send(report("one"))).await);
    let mut stranger = EventsClient::new(global.channel().await);
    let mut as_west = Request::new(EventReports {
        zone: "east".into(),
        reports: report("forged"),
    });
    as_west.metadata_mut().insert("client-id", "west".parse().unwrap());
    assert_eq!(stranger.tell(as_west).await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(*kept.0.lock(), [("west".to_owned(), "one".to_owned())]);

    global.stop().await;
    wait::until("the zone knows", async || west.status.borrow().connected.is_none()).await;
    let mut telling = std::pin::pin!(events.send(report("two")));
    assert!(futures::poll!(&mut telling).is_pending(), "it is kept until somebody can be told");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_emits_an_event_when_it_rejects_a_zone_resource() {
    let (global, kept) = (Global::start().await, Arc::new(Kept::default()));
    global.server.keep_events(kept.clone());
    let west = Zone::start(&global, "west", 0xa1);
    let invalid = serde_json::json!({"address": "127.0.0.1", "port": 0});
    let site = ursa_model::labels::WritingControlPlane::Zone("west");
    west.memory.put(site, Kind::MeshZoneAddress, "default", "ingress", invalid);
    wait::until("the event", async || !kept.0.lock().is_empty()).await;
    let (zone, message) = kept.0.lock().remove(0);
    assert!(zone == "west" && message.contains("MeshZoneAddress ingress-"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_insight_lists_a_refused_resource_until_it_is_corrected() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    west.caught_up(&global).await;
    let refused_after = async |spec: Value| {
        global.memory.put(
            ursa_model::labels::WritingControlPlane::Global,
            Kind::MeshTrafficPermission,
            "default",
            "p",
            spec,
        );
        let revision = global.memory.view().revision().to_string();
        let progress = || global.insight("west").ursa_progress.unwrap_or_default();
        wait::until("the zone has the revision", async || progress().stored.as_ref() == Some(&revision)).await;
        Vec::from_iter(progress().refused.into_iter().map(|one| (one.name, one.revision == revision)))
    };
    assert_eq!(refused_after(serde_json::json!({"rules": "none"})).await, [("p".to_owned(), true)]);
    assert_eq!(refused_after(permission()).await, []);
}
