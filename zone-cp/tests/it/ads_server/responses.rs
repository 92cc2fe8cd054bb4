//! Tests how responses are encoded: in chunks, which a client reads as one message.
use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};
use http_body_util::{BodyExt as _, Empty};
use prost::Message as _;
use tonic::{Code, Request, Status, body::Body};
use tower::Service as _;
use ursa_proto::discovery::{DeltaDiscoveryResponse, Resource};
use ursa_zone_xds::{
    server::{AdsGrpcService, AdsRequestStream, DeltaAds, LazyAdsResponse},
    snapshot::{XdsResource, XdsType},
};

/// The parts of a response.
#[derive(Clone)]
struct Parts {
    head: DeltaDiscoveryResponse,
    resources: Vec<XdsResource>,
}

impl LazyAdsResponse for Parts {
    fn head(&self) -> &DeltaDiscoveryResponse {
        &self.head
    }

    fn resource(&self, at: usize) -> Option<&[u8]> {
        self.resources.get(at).map(XdsResource::as_sent)
    }
}

type Answer = Result<Parts, Status>;

/// A test service that sends the contained responses on each stream.
struct Answers(Vec<Answer>);

impl DeltaAds for Answers {
    type Response = Parts;
    type Responses = futures::stream::Iter<std::vec::IntoIter<Answer>>;

    fn serve(&self, _: Request<AdsRequestStream>) -> Result<Self::Responses, Status> {
        Ok(futures::stream::iter(self.0.clone()))
    }
}

fn request() -> hyper::Request<Body> {
    hyper::Request::post("/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources")
        .body(Body::new(Empty::<Bytes>::new().map_err(|never: Infallible| match never {})))
        .unwrap()
}

/// Returns the body chunks that a client receives, and the final status.
async fn sent(answers: Vec<Answer>) -> (Vec<Bytes>, Code) {
    let mut body = AdsGrpcService::new(Answers(answers)).call(request()).await.unwrap().into_body();
    let mut pieces = Vec::new();
    loop {
        match body.frame().await.unwrap().unwrap().into_data() {
            Ok(piece) => pieces.push(piece),
            Err(trailers) => {
                let status = Status::from_header_map(trailers.trailers_ref().unwrap()).unwrap();
                assert!(body.frame().await.is_none());
                return (pieces, status.code());
            }
        }
    }
}

fn response(sizes: &[usize]) -> Parts {
    let resource = |(number, size): (usize, &usize)| XdsResource::new(XdsType::Cluster, &number.to_string(), "1".into(), vec![7; *size]);
    Parts {
        head: DeltaDiscoveryResponse {
            system_version_info: "3".into(),
            type_url: "type".into(),
            nonce: "1".into(),
            removed_resources: vec!["gone".into()],
            ..DeltaDiscoveryResponse::default()
        },
        resources: sizes.iter().enumerate().map(resource).collect(),
    }
}

#[tokio::test]
async fn large_response_is_sent_complete_in_bounded_frames() {
    const FRAME: usize = 16 * 1024;
    for sizes in [vec![], vec![10], vec![1_000; 100], vec![10, 100_000, 10, 10], vec![FRAME; 3]] {
        let response = response(&sizes);
        let (pieces, code) = sent(vec![Ok(response.clone())]).await;
        assert_eq!(code, Code::Ok);
        let (last, full) = pieces.split_last().unwrap();
        assert!(full.iter().all(|piece| piece.len() == FRAME), "{sizes:?}");
        assert!((1..=FRAME).contains(&last.len()), "{sizes:?}");
        let all = pieces.concat();
        let (prefix, message) = all.split_first_chunk::<5>().unwrap();
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        assert_eq!(*prefix, [0, length[0], length[1], length[2], length[3]]);
        let sent = DeltaDiscoveryResponse::decode(message).unwrap();
        let contents =
            |resources: &[Resource]| -> Vec<Bytes> { resources.iter().map(|r| r.resource.as_ref().unwrap().value.clone()).collect() };
        let bytes: Vec<Bytes> = response.resources.iter().map(|resource| resource.bytes.clone()).collect();
        assert_eq!(contents(&sent.resources), bytes);
        assert_eq!(
            DeltaDiscoveryResponse {
                resources: Vec::new(),
                ..sent
            },
            response.head
        );
    }
}

#[tokio::test]
async fn error_status_follows_the_earlier_responses() {
    let (pieces, code) = sent(vec![Ok(response(&[10])), Err(Status::unavailable("stopping")), Ok(response(&[]))]).await;
    assert_eq!((pieces.len(), code), (1, Code::Unavailable));
}

/// The status message must stay readable, because Envoy logs it without decoding it.
#[tokio::test]
async fn grpc_status_message_stays_human_readable() {
    let reason = Status::unauthenticated("the token is for \"a\", not \"ü\": 100 % sure");
    let mut body = AdsGrpcService::new(Answers(vec![Err(reason.clone())]))
        .call(request())
        .await
        .unwrap()
        .into_body();
    let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!(trailers["grpc-message"], r#"the token is for "a", not "%C3%BC": 100 %25 sure"#);
    assert_eq!(Status::from_header_map(&trailers).unwrap().message(), reason.message());
}

/// A response that lets the test see whether it is still in memory.
struct Kept {
    _counted: Arc<()>,
    head: DeltaDiscoveryResponse,
}

impl LazyAdsResponse for Kept {
    fn head(&self) -> &DeltaDiscoveryResponse {
        &self.head
    }

    fn resource(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

/// Sends one response, and then nothing more.
struct Silent(Arc<()>);

impl DeltaAds for Silent {
    type Response = Kept;
    type Responses = BoxStream<'static, Result<Kept, Status>>;

    fn serve(&self, _: Request<AdsRequestStream>) -> Result<Self::Responses, Status> {
        let one = Kept {
            _counted: self.0.clone(),
            head: response(&[]).head,
        };
        Ok(futures::stream::iter([Ok(one)]).chain(futures::stream::pending()).boxed())
    }
}

#[tokio::test]
async fn idle_stream_releases_the_sent_response() {
    let kept = Arc::new(());
    let mut body = AdsGrpcService::new(Silent(kept.clone())).call(request()).await.unwrap().into_body();
    body.frame().await.unwrap().unwrap();
    assert!(body.frame().now_or_never().is_none(), "nothing more comes");
    assert_eq!(Arc::strong_count(&kept), 1);
}
