use tokio::time::Instant;

use super::*;

fn from(port: u16, instance: Option<&str>) -> NewProxyStream {
    NewProxyStream {
        peer: SidecarProcessIdentity {
            address: Some(([127, 0, 0, 1], port).into()),
            instance: instance.map(Into::into),
        },
        ..NewProxyStream::default()
    }
}

#[tokio::test]
async fn newer_stream_stays_registered_when_the_older_closes() {
    let connections = ProxyRegistry::default();
    let proxy = ProxyId::new("default", "dp-1");
    let first = connections.register(proxy.clone(), from(1, None)).unwrap();
    let second = connections.register(proxy.clone(), from(2, None)).unwrap();
    first.replaced().await;
    drop(first);
    assert_eq!(connections.now().get(&proxy).map(|c| c.stream), Some(second.stream()));
    drop(second);
    assert!(connections.now().is_empty());
}

#[tokio::test]
async fn only_a_connected_proxys_own_address_may_act_for_it() {
    let connections = ProxyRegistry::default();
    let proxy = ProxyId::new("default", "dp-1");
    let (own, other) = (Some([127, 0, 0, 1].into()), Some([127, 0, 0, 2].into()));
    assert!(connections.is_of_host(&proxy, other), "nobody is connected");
    let _stream = connections.register(proxy.clone(), from(1, None)).unwrap();
    assert!(connections.is_of_host(&proxy, own));
    assert!(!connections.is_of_host(&proxy, other) && !connections.is_of_host(&proxy, None));
}

#[tokio::test(start_paused = true)]
async fn duplicate_proxy_name_is_throttled_but_a_reconnect_is_not() {
    let connections = ProxyRegistry::default();
    let proxy = ProxyId::new("default", "dp-1");
    let mut held = Vec::new();
    for _ in 0..10 {
        held.push(connections.register(proxy.clone(), from(1, Some("a"))).unwrap());
    }
    for (port, instance) in [(2, "b"), (1, "a"), (2, "b")] {
        held.push(connections.register(proxy.clone(), from(port, Some(instance))).unwrap());
    }
    let refused = connections.register(proxy.clone(), from(1, Some("a"))).unwrap_err();
    let text = refused.to_string();
    assert!(
        text.contains("127.0.0.1:2 (instance b)") && text.contains("127.0.0.1:1 (instance a)"),
        "{text}"
    );
    assert_eq!(
        connections
            .check(&proxy, &from(1, None).peer)
            .unwrap_err()
            .incumbent
            .instance
            .as_deref(),
        Some("b")
    );
    assert!(!held.last().unwrap().state.replaced.is_cancelled(), "the incumbent stays");
    assert!(connections.register(ProxyId::new("default", "dp-2"), from(1, Some("a"))).is_ok());
    held.clear();
    let alone = connections.register(proxy.clone(), from(1, Some("a"))).unwrap();
    assert!(
        connections.register(proxy.clone(), from(2, Some("b"))).is_err(),
        "within the minute"
    );
    tokio::time::advance(SWAP_WINDOW).await;
    connections.register(proxy, from(2, Some("b"))).unwrap();
    assert!(alone.state.replaced.is_cancelled());
}

/// Publishes a revision that affects these proxies.
fn publish(connections: &ProxyRegistry, revision: u64, concerned: &[&StreamRegistration]) {
    for registration in concerned {
        registration.state.concern(revision, Stale::All);
    }
    connections.0.published.send_replace((revision, None));
}

#[tokio::test(start_paused = true)]
async fn wait_ends_when_all_connected_proxies_run_the_revision() {
    let connections = ProxyRegistry::default();
    let streams: Vec<_> = ["a", "b", "c"]
        .iter()
        .map(|name| connections.register(ProxyId::new("default", name), from(1, None)).unwrap())
        .collect();
    let [a, b, c] = <[StreamRegistration; 3]>::try_from(streams).unwrap();
    let limit = Duration::from_secs(5);
    publish(&connections, 7, &[&a, &b, &c]);
    a.answered(7, None);
    b.answered(6, None);
    let late = connections.applied(7, limit).await;
    assert_eq!((late.done, late.behind.len()), (1, 2), "{late:?}");
    let (done, ()) = tokio::join!(connections.applied(7, limit), async {
        b.answered(9, None);
        drop(c);
    });
    assert_eq!((done.done, done.behind.len(), done.refused.len()), (2, 0, 0), "{done:?}");
    publish(&connections, 10, &[&b]);
    let done = connections.applied(9, limit).await;
    assert_eq!(done.done, 2, "what comes later is not waited for: {done:?}");
    let late = connections.applied(10, limit).await;
    assert_eq!((late.done, late.behind.len()), (1, 1), "the other is not concerned: {late:?}");
    let early = connections.applied(11, limit).await;
    assert_eq!(early.behind.len(), 2, "nobody knows yet whom it concerns: {early:?}");
}

#[tokio::test(start_paused = true)]
async fn proxy_that_rejects_the_revision_is_named_and_not_awaited() {
    let connections = ProxyRegistry::default();
    let [a, b] = ["a", "b"].map(|name| connections.register(ProxyId::new("default", name), from(1, None)).unwrap());
    let limit = Duration::from_secs(5);
    b.answered(6, Some("an older one".into()));
    publish(&connections, 7, &[&a, &b]);
    a.answered(7, None);
    let began = Instant::now();
    let late = connections.applied(7, limit).await;
    assert_eq!(
        (began.elapsed(), late.behind.len()),
        (limit, 1),
        "an older refusal says nothing: {late:?}"
    );
    let (done, ()) = tokio::join!(connections.applied(7, limit), async {
        b.answered(7, Some("the port is in use".into()));
    });
    assert_eq!(began.elapsed(), limit, "it does not wait");
    assert_eq!((done.done, done.behind), (1, vec![]));
    let [(proxy, why)] = done.refused.as_slice() else {
        panic!("{:?}", done.refused)
    };
    assert_eq!((proxy.name.as_ref(), why.as_ref()), ("b", "the port is in use"));
    b.answered(7, None);
    assert_eq!(connections.applied(7, limit).await.done, 2, "it changed its mind");
}
