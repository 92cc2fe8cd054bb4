//! Tests of what the relay stores, and of when it passes on Envoy's frames.
use futures::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use ursa_test_kit::wait;

use super::*;
use crate::ads_relay::relay_requests;
use crate::ads_relay::wire::ErrorDetail;
use crate::stored::tests::{StoreFixture, response};

const FILTER: &str = "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig";

fn frame(kind: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, 0], &stream.to_be_bytes(), payload].concat()
}

fn request(nonce: &str) -> DeltaRequest {
    DeltaRequest {
        type_url: FILTER.into(),
        nonce: nonce.into(),
        ..DeltaRequest::default()
    }
}

/// A recorder, and the file that it writes.
struct Fixture(StreamRecorder, StoreFixture);

impl Fixture {
    async fn new() -> Self {
        let store = StoreFixture::new();
        let mut this = Self(StreamRecorder::new(store.store.clone(), Arc::default()), store);
        this.connect(None).await;
        this
    }

    /// Begins a stream of an Envoy that has this version of the guard.
    async fn connect(&mut self, version: Option<&str>) {
        self.0.read_from_envoy(&frame(wire::HEADERS, 1, &[]));
        let versions = version.map(|version| ("guard".to_owned(), version.to_owned()));
        self.request(DeltaRequest {
            versions: versions.into_iter().collect(),
            ..request("")
        })
        .await;
    }

    /// Sends a version of the guard to Envoy, in frames of one byte.
    fn respond(&mut self, version: &str) {
        for byte in wire::encode(&response(FILTER, "guard", version, b"rules")) {
            self.0.sent_to_envoy(&frame(wire::DATA, 1, &[byte]));
        }
    }

    async fn request(&mut self, request: DeltaRequest) {
        futures::future::join_all(self.0.read_from_envoy(&frame(wire::DATA, 1, &wire::encode(&request)))).await;
    }

    async fn stored(&self) -> Vec<String> {
        self.1.store.append_durably(Record::Complete(true)).await;
        self.1.next_start(FILTER).unwrap()
    }
}

#[tokio::test]
async fn recorder_stores_what_envoy_accepts_and_still_uses() {
    let mut fixture = Fixture::new().await;
    fixture.respond("1");
    fixture.request(request("1")).await;
    assert_eq!(fixture.1.next_start(FILTER).unwrap(), ["1"], "when the acknowledgement passes");
    fixture.respond("2");
    let error = Some(ErrorDetail::default());
    fixture.request(DeltaRequest { error, ..request("2") }).await;
    assert_eq!(fixture.1.next_start(FILTER).unwrap(), ["1"], "when the rejection passes");
    let unsubscribe = vec!["guard".to_owned()];
    fixture
        .request(DeltaRequest {
            unsubscribe,
            ..request("")
        })
        .await;
    assert!(fixture.stored().await.is_empty());
}

#[tokio::test]
async fn recorder_learns_from_the_next_stream_whether_a_response_has_arrived() {
    let mut fixture = Fixture::new().await;
    for (sent, envoy_has) in [("1", Some("1")), ("2", Some("1")), ("3", Some("3")), ("4", None)] {
        fixture.respond(sent);
        fixture.connect(envoy_has).await;
        assert_eq!(fixture.stored().await, Vec::from_iter(envoy_has));
    }
}

#[tokio::test]
async fn acknowledgement_waits_for_the_disk_and_only_pings_overtake_it() {
    let mut fixture = Fixture::new().await;
    fixture.respond("1");
    let (disk, synced) = tokio::sync::oneshot::channel::<()>();
    fixture.0.unanswered[0].stored = Some(Box::pin(async { drop(synced.await) }));
    let ((mut envoy, from_envoy), (mut to_zone, mut zone)) = (tokio::io::duplex(4096), tokio::io::duplex(4096));
    let [acknowledgement, later] = ["1", ""].map(|nonce| frame(wire::DATA, 1, &wire::encode(&request(nonce))));
    let ping = frame(wire::PING, 0, &[0; 8]);
    let all = [&[0; wire::PREFACE_BYTES][..], &acknowledgement, &later, &ping].concat();
    envoy.write_all(&all).await.unwrap();
    drop(envoy);
    let recorder = fixture.0.into();
    let read = async {
        zone.read_exact(&mut [0; wire::PREFACE_BYTES]).await.unwrap();
        let mut frames = wire::frames(zone).map(|frame| frame.unwrap().to_vec());
        assert_eq!(frames.next().await, Some(ping));
        drop(disk);
        assert_eq!(frames.collect::<Vec<_>>().await, [acknowledgement, later]);
    };
    let both = async { tokio::join!(relay_requests(from_envoy, &mut to_zone, &recorder), read) };
    wait::within("the frames", Box::pin(both)).await.0.unwrap();
}
