//! Uses a token on every stream and route of the ports for proxies and for zones.
use std::collections::BTreeSet;

use http_body_util::BodyExt as _;
use prost::Message as _;
use prost_types::{Struct, value::Kind};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tower::Service as _;
use ursa_bench::scale::grpc;
use ursa_harness::builder::port;
use ursa_model::labels::{LISTENER_ZONE_EGRESS, WORKLOAD};
use ursa_model::relay::TUNNELS;
use ursa_proto::discovery::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node};
use ursa_proto::kds::kds_sync_service_client::KdsSyncServiceClient;
use ursa_test_kit::wait;

use super::findings;
use super::site::{LeakTestMesh, OTHER_PROXY, ZONES};

const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const SECRETS: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";
/// The name under which a proxy gets its certificate.
const CERTIFICATE: &str = "kri_mid_default___identity_";

/// The results of using a credential.
#[derive(Default)]
pub struct CredentialUseResults {
    pub gains: BTreeSet<String>,
    /// The answers, which may have further credentials.
    pub answers: Vec<Vec<u8>>,
}

/// A gRPC client with a token.
struct Client<'a> {
    channel: Channel,
    token: &'a str,
    zone: &'a str,
}

impl<'a> Client<'a> {
    async fn new(site: &LeakTestMesh, plane: &str, port: u16, token: &'a str, zone: &'a str) -> Self {
        let (address, trust) = (site.address(plane, port), site.trust(plane).of_many("h2"));
        let channel = grpc::connect(&grpc::endpoint(address).unwrap(), address, &trust).await.unwrap();
        Self { channel, token, zone }
    }

    /// Sends one message. Returns the answer, or `None` if the server refuses the token or lacks the method.
    async fn call(&self, method: &str, message: &[u8]) -> Option<Vec<u8>> {
        let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
        let request = http::Request::post(format!("/{method}")).header("content-type", "application/grpc");
        let request = request.header("authorization", self.token).header("client-id", self.zone);
        let request = request.body(tonic::body::Body::new(axum::body::Body::from(frame))).unwrap();
        let mut channel = self.channel.clone();
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let (head, body) = wait::within(method, channel.call(request)).await.unwrap().into_parts();
        let body = wait::within(method, body.collect()).await.unwrap_or_default();
        let code = tonic::Status::from_header_map(body.trailers().unwrap_or(&head.headers))
            .expect(method)
            .code();
        let refusals = [
            tonic::Code::Unauthenticated,
            tonic::Code::PermissionDenied,
            tonic::Code::Unimplemented,
        ];
        (!refusals.contains(&code)).then(|| body.to_bytes().to_vec())
    }

    fn stream(
        &self,
    ) -> (
        mpsc::Sender<DeltaDiscoveryRequest>,
        tonic::Request<ReceiverStream<DeltaDiscoveryRequest>>,
    ) {
        let (sender, receiver) = mpsc::channel(64);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("authorization", self.token.parse().unwrap());
        request.metadata_mut().insert("client-id", self.zone.parse().unwrap());
        (sender, request)
    }

    /// Connects as the proxy of a Dataplane, and takes its clusters and their secrets. Returns `None` if it is refused.
    async fn join(&self, site: &LeakTestMesh, dataplane: &Value, results: &mut CredentialUseResults) -> Option<()> {
        let (name, (sender, request)) = (dataplane["name"].as_str().unwrap(), self.stream());
        let node = node(&format!("default.{name}"), "dataplane.resource", &dataplane.to_string());
        sender.send(subscription(&node, CLUSTERS, Vec::new())).await.unwrap();
        let mut client = AggregatedDiscoveryServiceClient::new(self.channel.clone());
        let mut responses = client.delta_aggregated_resources(request).await.unwrap().into_inner();
        let first = wait::within("clusters", responses.message()).await;
        let mut response = first
            .inspect_err(|status| assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status}"))
            .ok()??;
        let mut names = secret_names(&response.encode_to_vec());
        names.insert(CERTIFICATE.to_owned());
        sender
            .send(subscription(&node, SECRETS, names.iter().cloned().collect()))
            .await
            .ok()?;
        loop {
            results.answers.push(response.encode_to_vec());
            for secret in response
                .resources
                .iter()
                .filter(|one| response.type_url == SECRETS && one.resource.is_some())
            {
                names.remove(&secret.name);
                results
                    .gains
                    .extend(findings::spiffe_id(&secret.encode_to_vec()).filter(|_| secret.name == CERTIFICATE));
            }
            if names.is_empty() {
                break;
            }
            sender.send(ack(&response)).await.ok()?;
            response = wait::within(&format!("the secrets {names:?}"), responses.message()).await.ok()??;
        }
        let stored = site
            .api(self.zone)
            .get_json(&format!("/meshes/default/dataplanes/{name}"))
            .await
            .unwrap();
        for (label, role) in [(WORKLOAD, "proxy"), (TUNNELS, "ingress"), (LISTENER_ZONE_EGRESS, "egress")] {
            results
                .gains
                .extend(stored["labels"].get(label).map(|_| format!("{}: {role}", self.zone)));
        }
        drop(sender);
        wait::within("the stream ends", async { while let Ok(Some(_)) = responses.message().await {} }).await;
        Some(())
    }

    /// Asks for all secrets as a zone that announces no feature, as an old version would.
    async fn sync(&self, results: &mut CredentialUseResults) -> Option<()> {
        let (sender, request) = self.stream();
        let node = Node {
            id: self.zone.to_owned(),
            ..Node::default()
        };
        let mut kinds = vec!["Mesh", "Secret", "GlobalSecret"];
        for kind in &kinds {
            sender.send(subscription(&node, kind, vec!["*".to_owned()])).await.unwrap();
        }
        let mut client = KdsSyncServiceClient::new(self.channel.clone());
        let mut responses = client.global_to_zone_sync(request).await.ok()?.into_inner();
        while !kinds.is_empty() {
            let response = wait::within("the secrets of a zone", responses.message()).await.ok()??;
            kinds.retain(|kind| *kind != response.type_url);
            results.gains.insert(format!("global: zone {}", self.zone));
            results.answers.push(response.encode_to_vec());
            sender.send(ack(&response)).await.ok()?;
        }
        Some(())
    }
}

fn node(id: &str, key: &str, text: &str) -> Node {
    let fields = [(
        key.to_owned(),
        prost_types::Value {
            kind: Some(Kind::StringValue(text.to_owned())),
        },
    )]
    .into();
    Node {
        id: id.to_owned(),
        metadata: Some(Struct { fields }),
        ..Node::default()
    }
}

fn subscription(node: &Node, kind: &str, names: Vec<String>) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest {
        node: Some(node.clone()),
        type_url: kind.to_owned(),
        resource_names_subscribe: names,
        ..Default::default()
    }
}

fn ack(response: &DeltaDiscoveryResponse) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest {
        type_url: response.type_url.clone(),
        response_nonce: response.nonce.clone(),
        ..Default::default()
    }
}

/// Returns the names in all encoded `SdsSecretConfig`s: field 1 is the name, and field 2 begins with an empty `ads`.
fn secret_names(bytes: &[u8]) -> BTreeSet<String> {
    let name_at = |at: usize| {
        let [0x0a, length, rest @ ..] = &bytes[at..] else { return None };
        let (name, [0x12, _, 0x1a, 0, ..]) = rest.split_at_checked(usize::from(*length))? else {
            return None;
        };
        name.iter()
            .all(u8::is_ascii_graphic)
            .then(|| String::from_utf8_lossy(name).into_owned())
    };
    (0..bytes.len()).filter_map(name_at).collect()
}

/// Encodes a protobuf message whose field 1 has these bytes.
fn first_field(content: &[u8]) -> Vec<u8> {
    content.to_vec().encode_to_vec()
}

/// Returns the Dataplanes that a token tries: sidecars of `shop` and `cart`, and an ingress with an egress.
fn dataplanes(token: &str) -> [Value; 3] {
    let claims = findings::payload(token).unwrap();
    // A user's token has a name too, which may be none that a proxy can have.
    let claim = |name: &str| claims[name].as_str().filter(|value| !value.is_empty() && !value.contains(':'));
    let mut all = ["shop", "cart", claim("Workload").unwrap_or("shop")].map(|workload| {
        let name = claim("Name").map_or_else(|| format!("proxy-{}", rand::random::<u32>()), str::to_owned);
        json!({"type": "Dataplane", "mesh": "default", "name": name, "labels": {WORKLOAD: workload},
            "networking": {"address": "127.0.0.7", "inbound": [{"port": 80}]}})
    });
    let listener = |kind: &str, port: u16| json!({"type": kind, "address": "127.0.0.7", "port": port, "name": kind.to_lowercase()});
    all[2]["networking"] = json!({"address": "127.0.0.7", "listeners": [listener("ZoneIngress", 10001), listener("ZoneEgress", 10002)]});
    all[2]["labels"][TUNNELS] = json!("direct");
    all
}

/// Uses a token at a zone's port for proxies.
pub async fn as_proxy(site: &LeakTestMesh, zone: &str, token: &str, results: &mut CredentialUseResults) {
    let client = Client::new(site, zone, port::DP_SERVER, token, zone).await;
    let mut has_joined = false;
    for dataplane in dataplanes(token) {
        has_joined |= client.join(site, &dataplane, results).await.is_some();
    }
    if client
        .call(
            "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            &first_field(b"default"),
        )
        .await
        .is_some()
    {
        has_joined = true;
        results.gains.insert(format!("{zone}: proxy"));
    }
    let hello = first_field(&node(&format!("default.{OTHER_PROXY}"), "dataplane.admin.socketPath", "admin").encode_to_vec());
    let mut is_accepted = client
        .call("envoy.service.load_stats.v3.LoadReportingService/StreamLoadStats", &hello)
        .await
        .is_some();
    is_accepted |= client
        .call(
            "envoy.service.health.v3.HealthDiscoveryService/StreamHealthCheck",
            &first_field(&hello),
        )
        .await
        .is_some();
    // With a valid token of the mesh, these routes wait until the other proxy connects.
    let polls = ["/names", "/meshmetric", "/tunnels", "/questions"]
        .into_iter()
        .filter(|_| !has_joined);
    let api = site.client(zone, port::DP_SERVER);
    for path in polls.chain(["/names/lookup", "/traffic", "/faults", "/drain"]) {
        let mut body = json!({"mesh": "default", "name": OTHER_PROXY, "dataplaneToken": token});
        match path {
            "/names/lookup" => body["hostname"] = json!("a"),
            "/questions" | "/traffic" | "/faults" | "/drain" => body["instance"] = json!("a"),
            _ => {}
        }
        let answer = api.post(path, &body).await.expect(path);
        assert_ne!(answer.status, 400, "{path}: {:?}", answer.body);
        is_accepted |= answer.status != 401;
    }
    // A bootstrap needs no valid token, as in Kuma. So it must hold no further credential.
    let body = json!({"mesh": "default", "name": OTHER_PROXY, "dataplaneToken": token});
    let bootstrap = api.post("/bootstrap", &body).await.unwrap();
    assert_eq!(bootstrap.status, 200, "{:?}", bootstrap.body);
    results.answers.push(bootstrap.body.to_vec());
    is_accepted |= api.post("/answers/1?status=200", &body).await.unwrap().status != 404;
    results.gains.extend(is_accepted.then(|| format!("{zone}: another proxy")));
}

/// Uses a token at the global control plane's port for zones, under the name of each zone.
pub async fn as_zone(site: &LeakTestMesh, token: &str, results: &mut CredentialUseResults) {
    for zone in ZONES {
        let client = Client::new(site, "global", port::KDS, token, zone).await;
        client.sync(results).await;
        let answer = client
            .call("ursa.peer.v1.RecoveryKits/HandBack", &first_field(token.as_bytes()))
            .await;
        results.answers.extend(answer);
        // The first accepted call ends the loop, because the later ones would change the zone's data.
        for method in ["ursa.peer.v1.RecoveryKits/Load".to_owned()].into_iter().chain(methods()) {
            if let Some(answer) = client.call(&method, &[]).await {
                results.gains.insert(format!("global: zone {zone}"));
                results.answers.push(answer);
                break;
            }
        }
    }
}

/// Returns every method of Ursa's own protobuf files but `HandBack`, which trusts the signature of its content and needs no token.
fn methods() -> Vec<String> {
    let mut all = Vec::new();
    for file in prost_types::FileDescriptorSet::decode(ursa_proto::FILE_DESCRIPTOR_SET)
        .unwrap()
        .file
    {
        for service in &file.service {
            all.extend(
                service
                    .method
                    .iter()
                    .map(|method| format!("{}.{}/{}", file.package(), service.name(), method.name())),
            );
        }
    }
    all.retain(|method| !method.ends_with("/HandBack"));
    all
}
