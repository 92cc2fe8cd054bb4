//! Tests how requests are decoded: split at any position, several in one chunk, and invalid ones.
use std::convert::Infallible;

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, body::Body};
use tower::Service as _;
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_zone_xds::{
    response::AdsResponse,
    server::{AdsGrpcService, AdsRequestStream, DeltaAds},
};

/// A test service that passes the request stream of each client on to the test.
struct Reader(mpsc::UnboundedSender<AdsRequestStream>);

impl DeltaAds for Reader {
    type Response = AdsResponse;
    type Responses = ReceiverStream<Result<AdsResponse, Status>>;

    fn serve(&self, request: Request<AdsRequestStream>) -> Result<Self::Responses, Status> {
        self.0
            .send(request.into_inner())
            .map_err(|_| Status::internal("the test is over"))?;
        Ok(ReceiverStream::new(mpsc::channel(1).1))
    }
}

/// Returns the request stream of a client that sends these body chunks.
async fn requests(pieces: Vec<Bytes>) -> AdsRequestStream {
    let (sender, mut streams) = mpsc::unbounded_channel();
    let pieces = pieces.into_iter().map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
    let request = hyper::Request::post("/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources")
        .body(Body::new(StreamBody::new(futures::stream::iter(pieces))))
        .unwrap();
    AdsGrpcService::new(Reader(sender)).call(request).await.unwrap();
    streams.recv().await.unwrap()
}

fn on_the_wire(request: &DeltaDiscoveryRequest) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(request.encoded_len()).unwrap());
    request.encode(&mut bytes).unwrap();
    bytes.to_vec()
}

fn asking_for(names: usize) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest {
        resource_names_subscribe: (0..names).map(|n| format!("service-{n}")).collect(),
        ..DeltaDiscoveryRequest::default()
    }
}

#[tokio::test]
async fn requests_are_reassembled_from_any_chunk_size() {
    let sent = [asking_for(3), asking_for(0), asking_for(200)];
    let bytes: Vec<u8> = sent.iter().flat_map(on_the_wire).collect();
    for size in [1, 2, 7, 64, 1000, bytes.len()] {
        let mut requests = requests(bytes.chunks(size).map(Bytes::copy_from_slice).collect()).await;
        for request in &sent {
            assert_eq!(requests.message().await.unwrap().as_ref(), Some(request), "in pieces of {size}");
        }
        assert_eq!(requests.message().await.unwrap(), None);
    }
}

#[tokio::test]
async fn malformed_grpc_frames_are_rejected() {
    let whole = on_the_wire(&asking_for(3));
    let mut compressed = whole.clone();
    compressed[0] = 1;
    let cases = [
        (whole[..whole.len() - 1].to_vec(), Code::Internal),
        (compressed, Code::Unimplemented),
        (vec![0, 0xff, 0, 0, 0], Code::OutOfRange),
        (vec![0, 0, 0, 0, 1, 0xff], Code::Internal),
    ];
    for (bytes, code) in cases {
        let refused = requests(vec![bytes.clone().into()]).await.message().await.unwrap_err();
        assert_eq!(refused.code(), code, "{bytes:?}: {refused}");
    }
}

#[tokio::test]
async fn only_a_request_after_the_first_may_be_large() {
    let large = DeltaDiscoveryRequest {
        resource_names_subscribe: vec!["a".repeat(200); 100_000],
        ..DeltaDiscoveryRequest::default()
    };
    let [small, large] = [asking_for(1), large].map(|request| Bytes::from(on_the_wire(&request)));
    let refused = requests(vec![large.clone()]).await.message().await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    let mut both = requests(vec![small, large]).await;
    for names in [1, 100_000] {
        assert_eq!(both.message().await.unwrap().unwrap().resource_names_subscribe.len(), names);
    }
}
