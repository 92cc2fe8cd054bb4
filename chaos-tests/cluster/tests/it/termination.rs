//! A Pod terminates while callers without a sidecar keep their connections. The test itself is that caller.
use std::io;

use kube::ResourceExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use ursa_test_kit::cluster::{KubeTestCluster, TestNamespace, wait};

use crate::leaving::set_tls_mode;
use crate::shop::{address, has_sidecar, secure_mesh, socket};

/// The application serves after SIGTERM until `$STOP` ends. It also listens at 9001, without declaring that port.
const WEB: &str = r#"
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ name: http, port: 80, targetPort: 8080, appProtocol: http }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 2
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web }, annotations: { kuma.io/sidecar-drain-time: $GRACEs } }
    spec:
      terminationGracePeriodSeconds: $GRACE
      containers:
        - name: app
          image: $SHELL_IMAGE
          command:
            - sh
            - -ec
            - trap '$STOP; exit' TERM; echo hello > /tmp/index.html; busybox httpd -p 9001 -h /tmp; busybox httpd -p 8080 -h /tmp; sleep 86400 & wait
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10 }
"#;

async fn start(shop: &TestNamespace<'_>, stop: &str, grace: u32) -> Vec<k8s_openapi::api::core::v1::Pod> {
    set_tls_mode(shop, "Permissive").await;
    shop.apply(&WEB.replace("$STOP", stop).replace("$GRACE", &grace.to_string()))
        .run()
        .await;
    let pods = shop.rolled_out("web").await;
    assert!(pods.iter().all(has_sidecar));
    pods
}

/// A connection that its caller keeps until the server asks for another one.
struct Kept {
    stream: TcpStream,
    /// The id of the next stream, if the connection speaks HTTP/2 as gRPC does.
    next_stream: Option<u32>,
}

impl Kept {
    async fn open(address: &str, is_http2: bool) -> io::Result<Self> {
        let mut stream = TcpStream::connect(address).await?;
        if is_http2 {
            // The preface, and empty SETTINGS. Source of all frames: RFC 9113.
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
        }
        let next_stream = is_http2.then_some(1);
        Ok(Self { stream, next_stream })
    }

    /// Makes one call. Returns whether the server asks for another connection, or an error unless the status is 200.
    async fn call(&mut self) -> io::Result<bool> {
        let Some(id) = self.next_stream else {
            return self.call_http1().await;
        };
        self.next_stream = Some(id + 2);
        // HEADERS that end the stream: GET http://web/, from HPACK's static table.
        let request = [b"\0\0\x08\x01\x05", &id.to_be_bytes()[..], b"\x82\x86\x84\x01\x03web"].concat();
        self.stream.write_all(&request).await?;
        let mut has_goaway = false;
        loop {
            let [_, high, low, kind] = self.stream.read_u32().await?.to_be_bytes();
            let (flags, _stream) = (self.stream.read_u8().await?, self.stream.read_u32().await?);
            let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
            self.stream.read_exact(&mut payload).await?;
            match kind {
                // HEADERS without the status 200, or RST_STREAM.
                1 | 3 if !payload.starts_with(b"\x88") => return Err(io::Error::other(format!("frame {kind}: {payload:x?}"))),
                0 | 1 if flags & 1 == 1 => return Ok(has_goaway),
                7 => has_goaway = true,
                _ => {}
            }
        }
    }

    async fn call_http1(&mut self) -> io::Result<bool> {
        self.stream.write_all(b"HEAD / HTTP/1.1\r\nhost: web\r\n\r\n").await?;
        let mut response = String::new();
        while !response.ends_with("\r\n\r\n") {
            response.push(self.stream.read_u8().await?.into());
        }
        match response.starts_with("HTTP/1.1 200") {
            true => Ok(response.contains("connection: close")),
            false => Err(io::Error::other(response)),
        }
    }
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn terminating_pod_drains_callers_and_serves_until_its_application_exits() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = secure_mesh(&cluster, "ending").await;
    let shop = mesh.namespace("ending").await;
    // The grace period and the drain time outlast every wait of the test.
    let pods = start(&shop, "while [ -e /tmp/hold ]; do sleep 0.1; done", 600).await;
    let (name, pod) = (pods[0].name_any(), socket(address(&pods[0]), 8080));
    let open = async |is_http2| {
        let call = async || {
            let mut kept = Kept::open(&pod, is_http2).await?;
            kept.call().await.map(|must_leave| (kept, must_leave))
        };
        wait("the Pod answers").until(call).await
    };
    let (busy, idle) = ([open(false).await, open(true).await], [open(false).await, open(true).await]);
    assert!(busy.iter().chain(&idle).all(|(_, must_leave)| !must_leave));
    shop.exec(&name, ": >/tmp/hold").run().await;

    shop.kubectl(&format!("delete pod {name} --wait=false")).run().await;
    for (mut kept, _) in busy {
        let asked = async || kept.call().await.unwrap().then_some(()).ok_or("the connection is kept");
        wait("the caller is asked to leave").until(asked).await;
    }
    for is_http2 in [false, true] {
        assert!(Kept::open(&pod, is_http2).await.unwrap().call().await.unwrap());
    }
    let outbound = "(busybox printf 'GET / HTTP/1.1\\r\\nhost: web\\r\\n\\r\\n'; sleep 1) | nc web 80";
    let response = shop.exec(&name, outbound).prints("hello").await;
    assert!(!response.contains("connection: close"), "{response}");

    // The container may exit before the command has reported its success.
    let _ = shop.exec(&name, "busybox rm /tmp/hold").output().await;
    for (mut kept, _) in idle {
        let mut rest = Vec::new();
        wait("the idle connection is closed")
            .within(kept.stream.read_to_end(&mut rest))
            .await
            .unwrap();
    }
    assert_eq!(shop.events("reason=FailedPreStopHook").await, Vec::<String>::new());
    // A shell that has just started ignores SIGTERM as process 1. The new Pod would then outlast the test by its whole grace period.
    shop.rolled_out("web").await;
}

mod nightly {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    #[ignore = "needs a cluster: make test-kubernetes"]
    async fn rolling_updates_fail_no_call_on_kept_connections() {
        let cluster = KubeTestCluster::shared().await;
        let mesh = secure_mesh(&cluster, "rolling").await;
        let shop = mesh.namespace("rolling").await;
        start(&shop, "sleep 6", 60).await;
        let service = socket(&shop.kubectl("get service web -o jsonpath={.spec.clusterIP}").run().await, 80);
        let call_once = async || Kept::open(&service, false).await?.call().await;
        wait("the Service answers").until(call_once).await;

        let is_over = Cell::new(false);
        let keep_calling = async |is_http2| {
            let (mut connections, mut failures) = (0, Vec::new());
            while !is_over.get() {
                let mut kept = Kept::open(&service, is_http2).await.unwrap();
                connections += 1;
                while !is_over.get() {
                    let result = kept.call().await.map_err(|error| failures.push(error));
                    // This sets the rate of calls.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    if result != Ok(false) {
                        break;
                    }
                }
            }
            (connections, failures)
        };
        let updates = async {
            for _ in 0..2 {
                shop.kubectl("rollout restart deployment/web").run().await;
                shop.rolled_out("web").await;
            }
            is_over.set(true);
        };
        let (http1, http2, ()) = tokio::join!(keep_calling(false), keep_calling(true), updates);
        for (connections, failures) in [http1, http2] {
            assert!(connections > 2 && failures.is_empty(), "{connections} connections: {failures:#?}");
        }
    }
}
