//! Servers and callers: each answer and each fault in each protocol, as the caller sees it and as the server records it.
use bytes::Bytes;
use futures::future::join_all;
use http::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Duration;
use tonic_prost::ProstCodec;
use ursa_test_kit::workloads::{
    CallFailure, CallSpec, Code, HttpBodyProfile, ObservedCall, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer,
};
use ursa_test_kit::{network, wait};

const MS: Duration = Duration::from_millis(1);

async fn workload(protocol: WorkloadProtocol) -> (WorkloadServer, WorkloadClient) {
    let server = WorkloadServer::start("a", protocol, network::next_address()).await;
    let caller = WorkloadClient::start(protocol, server.address()).await;
    (server, caller)
}

/// Runs a check for all protocols at the same time, each with its own server and caller.
async fn in_each_protocol(check: impl AsyncFn(WorkloadProtocol, WorkloadServer, WorkloadClient)) {
    let run = async |protocol| {
        let (server, caller) = workload(protocol).await;
        check(protocol, server, caller).await;
    };
    join_all(WorkloadProtocol::ALL.map(run)).await;
}

async fn requests_arrive(server: &WorkloadServer, count: usize) {
    wait::for_state("requests at the server", async || server.requests().len(), |found| *found >= count).await;
}

#[tokio::test]
async fn caller_and_server_both_record_a_call() {
    in_each_protocol(async |protocol, server, caller| {
        let outcome = caller
            .call(CallSpec::post(HttpBodyProfile::bytes(300_000)).download(HttpBodyProfile::bytes(5_000_000)))
            .await;
        let expected = ObservedCall {
            instance: Some("a".to_owned()),
            status: (!protocol.is_tcp()).then_some(200),
            grpc_status: (protocol == WorkloadProtocol::Grpc).then_some(Code::Ok),
            failure: None,
            bytes: 5_000_000,
            ..outcome.clone()
        };
        assert!(outcome.is_ok(), "{protocol:?}: {outcome:?}");
        assert_eq!(caller.outcomes(), [expected]);
        let requests: Vec<_> = server.requests().into_iter().map(|r| (r.protocol, r.method, r.bytes)).collect();
        assert_eq!(requests, [(protocol, (!protocol.is_tcp()).then_some(Method::POST), 300_000)]);
    })
    .await;
}

#[tokio::test]
async fn get_carries_its_path_and_headers() {
    for protocol in [WorkloadProtocol::Http1, WorkloadProtocol::Http2] {
        let (server, caller) = workload(protocol).await;
        let call = CallSpec::default()
            .path("/cart?id=1")
            .header("x-user", "ann")
            .header("host", "shop");
        assert!(caller.call(call).await.is_ok());
        let request = server.requests().remove(0);
        assert_eq!((request.method, request.path.as_deref()), (Some(Method::GET), Some("/cart?id=1")));
        assert_eq!(request.headers["x-user"], "ann");
        assert!(protocol == WorkloadProtocol::Http2 || request.headers["host"] == "shop");
    }
}

#[tokio::test]
async fn slow_bodies_and_delays_take_their_time() {
    in_each_protocol(async |protocol, server, caller| {
        let slow = HttpBodyProfile::chunks(4, 10, 20 * MS);
        let upload = caller.call(CallSpec::post(slow)).await;
        let download = caller.call(CallSpec::default().download(slow)).await;
        assert_eq!((server.requests()[0].bytes, download.bytes), (40, 40), "{protocol:?}");
        server.fail(ServerFault::Delay(80 * MS));
        for outcome in [upload, download, caller.call(CallSpec::default()).await] {
            assert!(outcome.is_ok() && outcome.duration >= 80 * MS, "{protocol:?}: {outcome:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn caller_sees_how_the_connection_ended() {
    in_each_protocol(async |protocol, server, caller| {
        for (fault, failure) in [(ServerFault::Reset, CallFailure::Reset), (ServerFault::Close, CallFailure::Closed)] {
            server.fail(fault);
            let outcome = caller.call(CallSpec::default()).await;
            assert!(!outcome.is_ok());
            assert_eq!((outcome.failure, outcome.instance), (Some(failure), None), "{protocol:?}");
        }
        assert_eq!(server.requests().len(), 2, "{protocol:?}: callers do not retry");
        server.recover();
        assert!(caller.call(CallSpec::default()).await.is_ok(), "{protocol:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_body_has_its_headers_and_half_of_its_bytes() {
    in_each_protocol(async |protocol, server, caller| {
        server.fail(ServerFault::CutBody);
        // An incomplete gRPC message does not count as payload.
        let half_of_one = if protocol == WorkloadProtocol::Grpc { 0 } else { 50 };
        for (body, bytes) in [
            (HttpBodyProfile::chunks(4, 100, Duration::ZERO), 200),
            (HttpBodyProfile::bytes(100), half_of_one),
        ] {
            let outcome = caller.call(CallSpec::default().download(body)).await;
            let seen = (outcome.failure, outcome.instance.as_deref(), outcome.bytes);
            assert_eq!(seen, (Some(CallFailure::Incomplete), Some("a"), bytes), "{protocol:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn caller_gives_up_on_a_server_that_hangs() {
    in_each_protocol(async |protocol, server, caller| {
        server.fail(ServerFault::Hang);
        let outcome = caller.call(CallSpec::default().deadline(100 * MS)).await;
        assert_eq!(outcome.failure, Some(CallFailure::Timeout), "{protocol:?}");
        assert!(outcome.duration >= 100 * MS);
    })
    .await;
}

#[tokio::test]
async fn error_status_is_a_complete_answer_that_is_not_ok() {
    for (protocol, fault, status, grpc_status, bytes) in [
        (WorkloadProtocol::Http1, ServerFault::Status(500), 500, None, 0),
        (WorkloadProtocol::Http2, ServerFault::Status(503), 503, None, 0),
        (WorkloadProtocol::Grpc, ServerFault::Status(503), 503, None, 0),
        (
            WorkloadProtocol::Grpc,
            ServerFault::GrpcStatus(Code::Internal),
            200,
            Some(Code::Internal),
            0,
        ),
        (
            WorkloadProtocol::Grpc,
            ServerFault::GrpcStatusInTrailers(Code::DataLoss),
            200,
            Some(Code::DataLoss),
            16,
        ),
    ] {
        let (server, caller) = workload(protocol).await;
        server.fail(fault);
        let outcome = caller.call(CallSpec::default()).await;
        assert!(!outcome.is_ok(), "{fault:?}");
        let seen = (outcome.status, outcome.grpc_status, outcome.bytes, outcome.failure);
        assert_eq!(seen, (Some(status), grpc_status, bytes, None), "{fault:?}");
    }
}

#[tokio::test]
#[should_panic(expected = "a server of Tcp cannot fail with Status(500)")]
async fn server_refuses_a_fault_that_its_protocol_lacks() {
    workload(WorkloadProtocol::Tcp).await.0.fail(ServerFault::Status(500));
}

#[tokio::test]
async fn stopped_server_ends_its_calls_and_refuses_new_ones_until_it_starts_again() {
    in_each_protocol(async |protocol, mut server, caller| {
        server.fail(ServerFault::Hang);
        let stop = async {
            requests_arrive(&server, 1).await;
            server.stop().await;
        };
        let (outcome, ()) = tokio::join!(caller.call(CallSpec::default()), stop);
        assert!(
            matches!(outcome.failure, Some(CallFailure::Closed | CallFailure::Reset)),
            "{protocol:?}: {outcome:?}"
        );
        assert_eq!(
            caller.call(CallSpec::default()).await.failure,
            Some(CallFailure::Refused),
            "{protocol:?}"
        );
        server.recover();
        server.start_again().await;
        assert!(caller.call(CallSpec::default()).await.is_ok(), "{protocol:?}");
        assert_eq!(server.requests().len(), 2);
    })
    .await;
}

#[tokio::test]
async fn caller_reuses_connections_only_on_request_and_replaces_closed_ones() {
    in_each_protocol(async |protocol, mut server, caller| {
        let reusing = caller.clone().reuse_connections();
        for caller in [&reusing, &reusing, &caller] {
            assert!(caller.call(CallSpec::default()).await.is_ok(), "{protocol:?}");
        }
        let peers: Vec<_> = server.requests().iter().map(|request| request.peer).collect();
        assert!(peers[0] == peers[1] && peers[1] != peers[2], "{protocol:?}: {peers:?}");
        server.stop().await;
        server.start_again().await;
        wait::for_state(
            "a call on a new connection",
            async || reusing.call(CallSpec::default()).await,
            ObservedCall::is_ok,
        )
        .await;
    })
    .await;
}

#[tokio::test]
async fn instances_have_their_own_names_and_faults() {
    let (sick, sick_caller) = workload(WorkloadProtocol::Http1).await;
    let healthy = WorkloadServer::start("b", WorkloadProtocol::Http1, network::next_address()).await;
    sick.fail(ServerFault::Status(500));
    for (caller, name, status) in [
        (sick_caller, "a", 500),
        (WorkloadClient::start(WorkloadProtocol::Http1, healthy.address()).await, "b", 200),
    ] {
        let outcome = caller.call(CallSpec::default()).await;
        assert_eq!((outcome.instance.as_deref(), outcome.status), (Some(name), Some(status)));
    }
}

#[tokio::test]
async fn server_fails_when_its_dependency_fails() {
    in_each_protocol(async |protocol, server, caller| {
        let (database, database_caller) = workload(WorkloadProtocol::Tcp).await;
        server.depend_on(&database_caller, CallSpec::default());
        assert!(caller.call(CallSpec::default()).await.is_ok(), "{protocol:?}");
        database.fail(ServerFault::Reset);
        let outcome = caller.call(CallSpec::default()).await;
        let expected = match protocol {
            WorkloadProtocol::Http1 | WorkloadProtocol::Http2 => (Some(502), None, None),
            WorkloadProtocol::Grpc => (Some(200), Some(Code::Unavailable), None),
            WorkloadProtocol::Tcp | WorkloadProtocol::TcpServerFirst => (None, None, Some(CallFailure::Closed)),
        };
        assert_eq!((outcome.status, outcome.grpc_status, outcome.failure), expected);
        assert_eq!(database.requests().len(), 2);
    })
    .await;
}

#[tokio::test]
async fn steady_calls_go_on_beside_a_hung_one_and_each_is_recorded() {
    in_each_protocol(async |protocol, mut server, caller| {
        server.fail(ServerFault::Hang);
        let steady = caller.call_steadily(CallSpec::default(), 10 * MS);
        requests_arrive(&server, 3).await;
        server.recover();
        wait::until("a good call", async || caller.outcomes().iter().any(ObservedCall::is_ok)).await;
        // `steady.stop()` waits for the hanging calls, which end only when the server stops. So stop both concurrently.
        let (outcomes, ()) = tokio::join!(steady.stop(), server.stop());
        assert!(
            outcomes.iter().filter(|outcome| !outcome.is_ok()).count() >= 3,
            "{protocol:?}: {outcomes:?}"
        );
        assert!(outcomes.is_sorted_by_key(|outcome| outcome.started));
        assert_eq!(outcomes.len(), caller.outcomes().len());
        assert!(outcomes.len() >= server.requests().len());
    })
    .await;
}

#[tokio::test]
async fn server_that_speaks_first_greets_a_silent_client() {
    let (server, _) = workload(WorkloadProtocol::TcpServerFirst).await;
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    let mut greeting = [0; 6];
    wait::within("the greeting", stream.read_exact(&mut greeting)).await.unwrap();
    assert_eq!(&greeting, b"hello\n");
}

#[tokio::test]
async fn server_answers_any_http_client() {
    let (server, _) = workload(WorkloadProtocol::Http1).await;
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    stream.write_all(b"PUT /x HTTP/1.0\r\ncontent-length: 2\r\n\r\nhi").await.unwrap();
    let mut answer = String::new();
    wait::within("the answer", stream.read_to_string(&mut answer)).await.unwrap();
    assert!(
        answer.starts_with("HTTP/1.0 200 OK\r\n") && answer.contains("x-instance: a\r\n"),
        "{answer}"
    );
}

/// Uses tonic as the client. Our servers and callers share their framing code, so only another implementation can show that it is
/// valid gRPC.
#[tokio::test]
async fn tonic_reads_the_messages_and_statuses_of_a_server() {
    let (server, _) = workload(WorkloadProtocol::Grpc).await;
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", server.address())).unwrap();
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
    let mut call = async || -> Result<Vec<usize>, Code> {
        let mut request = tonic::Request::new(tokio_stream::iter([Bytes::from("one"), Bytes::from("three")]));
        request.metadata_mut().insert("x-download", "3 200 0".parse().unwrap());
        client.ready().await.unwrap();
        let response = client.streaming(request, "/shop.Cart/Watch".parse().unwrap(), ProstCodec::<Bytes, Bytes>::default());
        let mut messages = response.await.map_err(|status| status.code())?.into_inner();
        let mut sizes = Vec::new();
        while let Some(message) = messages.message().await.map_err(|status| status.code())? {
            sizes.push(message.len());
        }
        Ok(sizes)
    };
    assert_eq!(call().await, Ok(vec![200; 3]));
    assert_eq!(server.requests()[0].bytes, 8);
    for fault in [
        ServerFault::GrpcStatus(Code::NotFound),
        ServerFault::GrpcStatusInTrailers(Code::NotFound),
    ] {
        server.fail(fault);
        assert_eq!(call().await, Err(Code::NotFound));
    }
}

/// A draining Envoy sends GOAWAY while a call is open. hyper reports that only when the next call is made.
#[tokio::test]
async fn call_after_a_goaway_takes_a_new_connection() {
    let address = network::next_address();
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    let (held, is_held) = tokio::sync::oneshot::channel();
    let serve = async {
        let accept = async || h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let mut old = accept().await;
        let _open = old.accept().await;
        held.send(()).unwrap();
        let (_, mut last) = old.accept().await.unwrap().unwrap();
        old.graceful_shutdown();
        last.send_response(http::Response::new(()), true).unwrap();
        tokio::join!(old.accept(), async {
            let mut new = accept().await;
            while let Some(Ok((_, mut call))) = new.accept().await {
                call.send_response(http::Response::new(()), true).unwrap();
            }
        })
    };
    let caller = WorkloadClient::start(WorkloadProtocol::Http2, address).await.reuse_connections();
    let call = || caller.call(CallSpec::default().download(HttpBodyProfile::bytes(0)));
    let later = async {
        is_held.await.unwrap();
        [call().await.failure, call().await.failure]
    };
    tokio::select! {
        _ = serve => panic!("the server has ended"),
        open = call() => panic!("the open call has ended: {open:?}"),
        failures = later => assert_eq!((failures, caller.connections()), ([None, None], 2)),
    }
}
