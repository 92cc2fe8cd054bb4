//! A small state-of-the-world ADS server: serves snapshots to real Envoys and notes every refusal. Independent of the product's
//! own server, so that a failure here is a failure of the configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use envoy_types::pb::{
    envoy::service::discovery::v3::{
        DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
        aggregated_discovery_service_server::{AggregatedDiscoveryService, AggregatedDiscoveryServiceServer},
    },
    google::protobuf::Any,
};
use futures::{StreamExt, stream::BoxStream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use ursa_test_kit::patience;
use ursa_zone_envoy::snapshot::{ProxySnapshot, XdsType};
use ursa_zone_xds::message;

type Snapshots = BTreeMap<String, Arc<ProxySnapshot>>;

#[derive(Clone)]
pub struct TestAdsServer {
    snapshots: Arc<watch::Sender<Snapshots>>,
    pub refusals: Arc<Mutex<Vec<String>>>,
    pub address: SocketAddr,
    progress: Arc<watch::Sender<BTreeMap<String, Progress>>>,
}

/// How far one proxy has received and acknowledged its configuration.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// The newest snapshot that the server has processed for this proxy. It is compared by pointer.
    seen: Option<Arc<ProxySnapshot>>,
    /// The nonce of the newest unanswered response, by type. Envoy may answer several responses at
    /// once with the newest nonce.
    open: BTreeMap<XdsType, String>,
}

impl TestAdsServer {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ads = Self {
            snapshots: Arc::new(watch::channel(Snapshots::new()).0),
            refusals: Arc::default(),
            address: listener.local_addr().unwrap(),
            progress: Arc::new(watch::channel(BTreeMap::new()).0),
        };
        let service = AggregatedDiscoveryServiceServer::new(ads.clone());
        let incoming = tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        ads
    }

    /// Serves this snapshot to the proxy with this node ID from now on.
    pub fn serve(&self, node: &str, snapshot: ProxySnapshot) {
        self.snapshots.send_modify(|all| {
            all.insert(node.to_owned(), Arc::new(snapshot));
        });
    }

    /// Waits until the proxy has acknowledged or rejected every part of its snapshot. Returns the rejections since the last call.
    pub async fn settled(&self, node: &str) -> Vec<String> {
        let wanted = self.snapshots.borrow().get(node).cloned().unwrap();
        let mut progress = self.progress.subscribe();
        let done = progress.wait_for(|all| {
            all.get(node)
                .is_some_and(|p| p.open.is_empty() && p.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, &wanted)))
        });
        let done = tokio::time::timeout(patience::deadline(), done).await.map(drop);
        assert!(
            done.is_ok(),
            "{node} did not answer: {:?}",
            self.progress.borrow().get(node).map(|p| p.open.clone())
        );
        std::mem::take(&mut *self.refusals.lock())
    }
}

/// The state of one resource type on one stream.
#[derive(Default)]
struct Subscription {
    names: BTreeSet<String>,
    sent: BTreeMap<String, Arc<str>>,
    nonce: u64,
    answered: bool,
}

impl Subscription {
    /// Returns a response if the client's resources differ from what it was last sent.
    fn response(&mut self, kind: XdsType, snapshot: &ProxySnapshot) -> Option<DiscoveryResponse> {
        // Envoy does not acknowledge a response if it has requested no resource of that type.
        if !kind.is_wildcard() && self.names.is_empty() {
            self.sent.clear();
            return None;
        }
        let all = snapshot.of(kind);
        let wanted: BTreeMap<String, Arc<str>> = all
            .iter()
            .filter(|(name, _)| kind.is_wildcard() || self.names.contains(&***name))
            .map(|(name, r)| (name.to_string(), r.version.clone()))
            .collect();
        if self.answered && wanted == self.sent {
            return None;
        }
        self.nonce += 1;
        self.answered = true;
        let resources = wanted
            .keys()
            .map(|name| {
                message!(Any {
                    type_url: kind.type_url().into(),
                    value: all[name].bytes.to_vec(),
                })
            })
            .collect();
        self.sent = wanted;
        Some(message!(DiscoveryResponse {
            version_info: self.nonce.to_string(),
            nonce: format!("{}-{}", kind.short(), self.nonce),
            type_url: kind.type_url().into(),
            resources,
        }))
    }
}

#[tonic::async_trait]
impl AggregatedDiscoveryService for TestAdsServer {
    type StreamAggregatedResourcesStream = ReceiverStream<Result<DiscoveryResponse, Status>>;
    type DeltaAggregatedResourcesStream = BoxStream<'static, Result<DeltaDiscoveryResponse, Status>>;

    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        let mut requests = request.into_inner();
        let (send, receive) = mpsc::channel(64);
        let mut snapshots = self.snapshots.subscribe();
        let refusals = self.refusals.clone();
        let progress = self.progress.clone();
        tokio::spawn(async move {
            let mut node = String::new();
            let mut subscriptions: BTreeMap<XdsType, Subscription> = BTreeMap::new();
            loop {
                tokio::select! {
                    request = requests.next() => {
                        let Some(Ok(request)) = request else { return };
                        if let Some(n) = request.node {
                            node = n.id;
                        }
                        let Some(kind) = XdsType::by_type_url(&request.type_url) else { continue };
                        if let Some(error) = request.error_detail {
                            refusals.lock().push(format!("{node} {}: {}", kind.short(), error.message));
                        }
                        let asks = kind.is_wildcard() || !request.resource_names.is_empty();
                        progress.send_modify(|all| {
                            all.entry(node.clone())
                                .or_default()
                                .open
                                .retain(|of, nonce| *nonce != request.response_nonce && (asks || *of != kind));
                        });
                        let subscription = subscriptions.entry(kind).or_default();
                        let names: BTreeSet<String> = request.resource_names.into_iter().collect();
                        if names != subscription.names {
                            subscription.names = names;
                            subscription.answered = false;
                        }
                    }
                    changed = snapshots.changed() => if changed.is_err() { return },
                }
                let Some(snapshot) = snapshots.borrow_and_update().get(&node).cloned() else {
                    continue;
                };
                let mut responses = Vec::new();
                for kind in XdsType::ALL {
                    let subscription = subscriptions.get_mut(&kind);
                    let Some(response) = subscription.and_then(|s| s.response(kind, &snapshot)) else {
                        continue;
                    };
                    responses.push(response);
                    // Envoy does not use a changed cluster until it receives the cluster's endpoints again, even if they are unchanged.
                    if kind == XdsType::Cluster
                        && let Some(endpoints) = subscriptions.get_mut(&XdsType::Endpoint)
                    {
                        endpoints.answered = false;
                    }
                }
                progress.send_modify(|all| {
                    let own = all.entry(node.clone()).or_default();
                    let nonces = responses
                        .iter()
                        .filter_map(|r| Some((XdsType::by_type_url(&r.type_url)?, r.nonce.clone())));
                    own.open.extend(nonces);
                    own.seen = Some(snapshot);
                });
                for response in responses {
                    if send.send(Ok(response)).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receive)))
    }

    async fn delta_aggregated_resources(
        &self,
        _: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaAggregatedResourcesStream>, Status> {
        Err(Status::unimplemented("this test serves the state of the world"))
    }
}
