//! Tests when the zone lets a new proxy become ready (`POST /acceptance`).

use serde_json::Value;
use ursa_proto::discovery::ErrorDetail;
use ursa_zone_world::phase;

use super::*;
use crate::common::{backend, put};

/// A proxy whose Envoy the test plays.
struct Proxy<'a> {
    zone: &'a TestZone,
    question: Value,
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl<'a> Proxy<'a> {
    async fn connect(zone: &'a TestZone, name: &str, workload: &str, networking: &Value) -> Self {
        let is_egress = networking.get("listeners").is_some();
        let tags = is_egress.then(|| ("kuma.io/listener-zoneegress".to_owned(), vec!["enabled".to_owned()]));
        let token = zone.token(&DataplaneClaims {
            name: name.into(),
            mesh: MESH.into(),
            workload: workload.into(),
            tags: tags.into_iter().collect(),
            ..DataplaneClaims::default()
        });
        let dataplane =
            json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": workload}, "networking": networking});
        let first = first_request(&format!("default.{name}"), Some(&dataplane.to_string()));
        let (requests, responses) = zone.stream(Some(&token), first).await;
        let question = json!({"mesh": MESH, "name": name, "dataplaneToken": token});
        Self {
            zone,
            question,
            requests,
            responses,
        }
    }

    async fn next(&mut self) -> DeltaDiscoveryResponse {
        wait::within("a response", self.responses.message()).await.unwrap().unwrap()
    }

    async fn subscribe(&self, url: &str, names: Vec<String>) {
        let request = DeltaDiscoveryRequest {
            type_url: url.into(),
            resource_names_subscribe: names,
            ..DeltaDiscoveryRequest::default()
        };
        self.requests.send(request).await.unwrap();
    }

    /// Waits until the zone's answer has this version, which is `READY-REFUSES`.
    async fn is_told(&self, version: &str) {
        let ask = async || self.zone.post("/acceptance", self.question.to_string()).await.1;
        wait::for_state(version, ask, |answer| answer.contains(version)).await;
    }

    /// Accepts all responses, or refuses all that have resources, until the zone's answer has this version.
    async fn answer_until(&mut self, refuses: bool, version: &str) {
        let Self {
            zone,
            question,
            requests,
            responses,
        } = self;
        let answer = async {
            while let Some(response) = responses.message().await.unwrap() {
                let mut request = ack(&response);
                request.error_detail = (refuses && !response.resources.is_empty()).then(|| ErrorDetail {
                    message: "no".into(),
                    ..ErrorDetail::default()
                });
                requests.send(request).await.unwrap();
            }
        };
        let ask = async || zone.post("/acceptance", question.to_string()).await.1;
        tokio::select! {
            () = answer => panic!("the stream has ended"),
            _ = wait::for_state(version, ask, |answer| answer.contains(version)) => {}
        }
    }
}

#[tokio::test]
async fn sidecar_is_ready_only_with_its_routes() {
    let zone = TestZone::start().await;
    let dataplane: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    let mut sidecar = Proxy::connect(&zone, "dp-1", "backend", &dataplane["networking"]).await;
    sidecar.answer_until(false, "false-false").await;
    sidecar.subscribe(LISTENERS, Vec::new()).await;
    let routes = loop {
        let response = sidecar.next().await;
        match response.type_url.as_str() {
            ROUTES => break response,
            LISTENERS => {
                sidecar
                    .subscribe(ROUTES, response.resources.iter().map(|r| r.name.clone()).collect())
                    .await
            }
            _ => {}
        }
        sidecar.requests.send(ack(&response)).await.unwrap();
    };
    sidecar.is_told("false-false").await;
    sidecar.requests.send(ack(&routes)).await.unwrap();
    sidecar.answer_until(false, "true-false").await;
}

#[tokio::test]
async fn nacking_egress_is_withheld_beside_a_good_one_unlike_a_sidecar() {
    let zone = TestZone::start().await;
    // The inbound gives each proxy something to refuse.
    let sidecar = json!({"address": "127.0.2.10", "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]});
    let mut egress = sidecar.clone();
    egress["listeners"] = json!([{"type": "ZoneEgress", "address": "127.0.2.10", "port": 10002, "name": "egress"}]);
    for (workload, networking, beside_good) in [("backend", sidecar, "true-true"), ("egress", egress, "false-true")] {
        let name = format!("{workload}-1");
        let mut good = Proxy::connect(&zone, &name, workload, &networking).await;
        take_all(&good.requests, &mut good.responses).await;
        zone.wait("the good one serves", |view| is_ready(view, &name)).await;
        let mut bad = Proxy::connect(&zone, &format!("{workload}-2"), workload, &networking).await;
        bad.subscribe(LISTENERS, Vec::new()).await;
        bad.answer_until(true, beside_good).await;
        let view = zone.store.view();
        let stored = view.list(Kind::Dataplane).find(|dataplane| dataplane.name() == name).unwrap();
        zone.store.put(vec![phase::drain(stored, None).unwrap()]);
        bad.answer_until(true, "true-true").await;
    }
}

#[tokio::test]
async fn callers_begin_with_tls_only_when_the_running_instance_has_accepted_it() {
    let zone = TestZone::start().await;
    let first = first_request("default.dp-1", Some(&backend("dp-1")));
    let (requests, mut responses) = zone.stream(Some(&zone.token_for("dp-1", "backend")), first).await;
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |view| is_ready(view, "dp-1")).await;

    let began = tokio::time::Instant::now();
    let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}});
    zone.store.put(vec![put(Kind::MeshIdentity, MESH, "identity", &[], identity)]);
    let mut worlds = zone.worlds.clone();
    let issued = wait::within("a certificate", worlds.wait_for(|world| !world.svids.is_empty()));
    drop(issued.await.unwrap());
    // Once a later proxy has its service, the zone has judged the first service again.
    let _later = Proxy::connect(
        &zone,
        "dp-2",
        "later",
        &json!({"address": "127.0.2.11", "inbound": [{"port": 8080}]}),
    )
    .await;
    zone.wait("the later service", |view| view.list(Kind::MeshService).count() == 2)
        .await;
    let takes_tls = |view: &StoreView| {
        let service = view.list(Kind::MeshService).find(|service| service.name() == "backend");
        service.unwrap().status.as_ref().unwrap()["tls"]["status"] == "Ready"
    };
    // The zone waits for a silent proxy for ten seconds.
    assert!(!takes_tls(&zone.store.view()) || began.elapsed().as_secs() >= 10);

    let accept = async {
        while let Some(response) = responses.message().await.unwrap() {
            requests.send(ack(&response)).await.unwrap();
        }
    };
    tokio::select! {
        () = accept => panic!("the stream has ended"),
        () = zone.wait("TLS", takes_tls) => {}
    }
}
