//! The behaviour towards a stock Kuma zone.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kuma_zone_is_served_like_a_kuma_global_would() {
    let global = Global::start().await;
    let token = global.token("stock");
    let pairs = [
        ("client-id", "stock"),
        ("authorization", token.as_str()),
        ("features", "hash-suffix"),
        ("features", "zone-ping-health"),
    ];
    let (tx, rx) = mpsc::channel(64);
    let mut client = global.raw().await.send_compressed(CompressionEncoding::Gzip);
    let node = {
        let mut node = LocalNodeInfo {
            zone: "stock".into(),
            version: "3.0.0".into(),
            ..LocalNodeInfo::default()
        }
        .full_node();
        let features = node.metadata.as_mut().unwrap().fields.get_mut("features").unwrap();
        if let Some(prost_types::value::Kind::ListValue(list)) = features.kind.as_mut() {
            list.values
                .retain(|v| !matches!(&v.kind, Some(prost_types::value::Kind::StringValue(s)) if s.starts_with("ursa")));
        }
        Some(node)
    };
    for kind in ["MeshTrafficPermission", "TrafficRoute", "Mesh"] {
        tx.send(DeltaDiscoveryRequest {
            node: node.clone(),
            type_url: kind.into(),
            resource_names_subscribe: vec!["*".into()],
            ..Default::default()
        })
        .await
        .unwrap();
    }
    let response = client.global_to_zone_sync(request(ReceiverStream::new(rx), &pairs)).await.unwrap();
    assert_eq!(
        response.metadata().get("grpc-encoding").and_then(|v| v.to_str().ok()),
        Some("gzip"),
        "answered in the encoding of the request"
    );
    let mut stream = response.into_inner();
    let mut first = Vec::new();
    for _ in 0..2 {
        first.push(wait::within("first sets", stream.message()).await.unwrap().unwrap());
    }
    first.sort_by(|a, b| b.type_url.cmp(&a.type_url));
    assert_eq!(
        first.iter().map(|r| (r.type_url.as_str(), r.resources.len())).collect::<Vec<_>>(),
        [("MeshTrafficPermission", 0), ("Mesh", 1)]
    );
    // Until the zone sends an ACK, it gets nothing more of that type. Other types are still sent.
    global.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "second", json!({}));
    global.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "third", json!({}));
    // The changes come in one delta, or in two if the server had not seen the second change when the ACK arrived.
    let (mut names, mut nonce) = (Vec::new(), first[1].nonce.clone());
    while names.len() < 2 {
        tx.send(DeltaDiscoveryRequest {
            node: node.clone(),
            type_url: "Mesh".into(),
            response_nonce: nonce,
            ..Default::default()
        })
        .await
        .unwrap();
        let next = wait::within("the delta", stream.message()).await.unwrap().unwrap();
        assert_eq!(next.type_url, "Mesh", "and no marker of ours");
        names.extend(next.resources.into_iter().map(|r| r.name));
        nonce = next.nonce;
    }
    assert_eq!(names, ["second.", "third."]);
    wait::until("online at once", async || global.insight("stock").is_online()).await;
    // The admin streams stay open.
    let mut admin = GlobalKdsServiceClient::new(global.channel().await);
    let mut held = admin
        .stream_xds_configs(request(tokio_stream::pending(), &pairs))
        .await
        .unwrap()
        .into_inner();
    assert!(tokio::time::timeout(Duration::from_millis(50), held.message()).await.is_err());
    // A newer connection takes over; the old stream ends with a status other than OK.
    let (tx2, rx2) = mpsc::channel(64);
    let mut newer = client
        .global_to_zone_sync(request(ReceiverStream::new(rx2), &pairs))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(end_of(&mut stream).await.code(), Code::Cancelled);
    tx2.send(DeltaDiscoveryRequest {
        node,
        type_url: "Mesh".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    assert_eq!(
        wait::within("the newer one is served", newer.message())
            .await
            .unwrap()
            .unwrap()
            .resources
            .len(),
        3
    );
    // When the server ends, all streams end with a reason.
    let (_tx, mut up) = open_up(&global, "stock", &[]).await;
    global.tasks.cancel_token().cancel();
    for status in [end_of(&mut newer).await, end_of(&mut held).await, end_of(&mut up).await] {
        assert_ne!(status.code(), Code::Ok, "{status:?}");
    }
    wait::within("the server ends", global.tasks.idle()).await;
    assert_eq!(global.tasks.panics(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_of_kuma_2_gets_its_first_mesh_only_after_a_confirmation() {
    let global = Global::start().await;
    let token = global.token("old");
    let pairs = [("client-id", "old"), ("authorization", token.as_str())];
    let connect = async || {
        let identity = LocalNodeInfo {
            zone: "old".into(),
            version: "2.14.3".into(),
            ..LocalNodeInfo::default()
        };
        let first = DeltaDiscoveryRequest {
            node: Some(identity.full_node()),
            type_url: "Mesh".into(),
            resource_names_subscribe: vec!["*".into()],
            ..Default::default()
        };
        let (tx, rx) = mpsc::channel(1);
        tx.send(first).await.unwrap();
        let response = global
            .raw()
            .await
            .global_to_zone_sync(request(ReceiverStream::new(rx), &pairs))
            .await;
        let mut stream = response.unwrap().into_inner();
        wait::within("the first response", stream.message()).await
    };
    for _ in 0..2 {
        let refusal = connect().await.unwrap_err();
        assert!(refusal.message().contains("ursa.io/mesh-mtls: not-needed"), "{refusal}");
    }
    let label = |labels: &[(&str, &str)]| {
        global
            .memory
            .put_with(key(Kind::Zone, "", "old"), labels_of(labels), json!({"enabled": true}))
    };
    label(&[("ursa.io/mesh-mtls", "not-needed")]);
    assert_eq!(connect().await.unwrap().unwrap().resources.len(), 1);
    // A zone that an earlier release has served has no label.
    wait::until("the connection is recorded", async || {
        !global.insight("old").subscriptions.is_empty()
    })
    .await;
    label(&[]);
    assert_eq!(connect().await.unwrap().unwrap().resources.len(), 1);
    global.stop().await;
}
