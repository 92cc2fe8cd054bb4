//! Outages that applications cause.
use serde_json::json;
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{Code, ServerFault, WorkloadProtocol};

use super::mesh::{OutageMesh, instance, service_ref};
use super::verdicts::{ExpectedDiagnosis, expect_alarms, expect_figures, expect_reports};

const CLOSED: &str = "closed without an answer";
const REFUSED: &str = "could not connect";
const JUDGE: &str = "cannot answer, so every request gets 503: Port 80 is not ready at judge";

/// Lets the service `authorizer` decide about the HTTP and gRPC requests to `service`.
async fn protect(mesh: &OutageMesh, service: &str, authorizer: &str) {
    let mut backend = service_ref(authorizer);
    backend["port"] = json!(80);
    for section in ["http", "grpc"] {
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": service}, "sectionName": section});
        let spec = json!({"targetRef": target, "rules": [{"default": {"externalAuth": {"protocol": "HTTP", "backendRef": backend}}}]});
        let policy = resource("MeshTrafficPermission", &format!("ask-{section}"), spec);
        mesh.global().put(policy).await.unwrap();
    }
}

pub fn error(protocol: WorkloadProtocol) -> ServerFault {
    match protocol {
        WorkloadProtocol::Grpc => ServerFault::GrpcStatusInTrailers(Code::Internal),
        WorkloadProtocol::Tcp | WorkloadProtocol::TcpServerFirst => ServerFault::Close,
        _ => ServerFault::Status(500),
    }
}

#[tokio::test]
async fn alarms_name_a_failing_hanging_or_dead_application() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    mesh.use_round_robin().await;
    // Store the permissions before their proxy starts, so that no alarm can take them for a recent change.
    protect(&mesh, "guarded", "judge").await;
    let services = [("errors", 3), ("one-errs", 3), ("one-dies", 3)];
    for (service, instances) in services
        .into_iter()
        .chain(["hangs", "dies", "port-dies", "breaks", "last", "healthy", "judge", "guarded"].map(|name| (name, 1)))
    {
        mesh.add_service(service, instances).await;
    }
    mesh.add_instance("middle", Some("last")).await;
    let called = [
        "errors",
        "one-errs",
        "one-dies",
        "hangs",
        "dies",
        "port-dies",
        "breaks",
        "middle",
        "healthy",
        "guarded",
    ];
    mesh.call(&called, 1, 5).await;

    mesh.fail("errors", 3, error);
    mesh.fail("one-errs", 1, error);
    mesh.fail("hangs", 1, |_| ServerFault::Hang);
    mesh.fail("breaks", 1, |_| ServerFault::CutBody);
    mesh.fail("last", 1, error);
    for service in ["dies", "one-dies", "judge"] {
        for server in &mut mesh.servers.get_mut(service).unwrap()[0] {
            server.stop().await;
        }
    }
    mesh.servers.get_mut("port-dies").unwrap()[0][2].stop().await;
    let errs = instance("one-errs", 0);
    let expected = [
        ExpectedDiagnosis::new("errors", "application", ["status 500", "gRPC status INTERNAL", CLOSED, CLOSED]),
        ExpectedDiagnosis::new("hangs", "application", ["gave up"; 4]),
        ExpectedDiagnosis::new("dies", "application", ["status 503", "gRPC status UNAVAILABLE", REFUSED, REFUSED]),
        ExpectedDiagnosis::new("port-dies", "application", ["", "", "does not listen", ""]),
        // No alarm is expected for the two TCP protocols, because a truncated TCP response looks like a complete one.
        ExpectedDiagnosis::new("breaks", "application", ["broke off", "broke off", "", ""]),
        ExpectedDiagnosis::new("one-errs", "instance", [&errs; 4].map(String::as_str)),
        // No alarm is expected for `one-dies`, because its dead instance gets no more calls.
        ExpectedDiagnosis::new("last", "application", ["status 500", "gRPC status INTERNAL", CLOSED, CLOSED]),
        // No alarm is expected for the TCP protocol in which the server speaks first. The server's greeting arrives before the connection
        // is closed, and counts as a successful response.
        ExpectedDiagnosis::new("middle", "dependency", ["last in west", "last in west", "last in west", ""]),
        // An authorization service checks only requests, so the TCP protocols keep working.
        ExpectedDiagnosis::new("guarded", "dependency", [JUDGE, JUDGE, "", ""]),
    ];
    expect_alarms(&mesh, &expected).await;
    expect_reports(&mesh, &expected).await;
    for cell in mesh.cells_of("one-dies") {
        let is_well = async || cell.outcomes().iter().rev().take(12).all(|outcome| outcome.is_ok());
        wait::until(&format!("{cell} avoids the dead instance"), is_well).await;
    }
    expect_figures(&mut mesh, |cell| match cell.service {
        "breaks" => cell.column.protocol.is_tcp(),
        "middle" => cell.column.protocol == WorkloadProtocol::TcpServerFirst,
        _ => false,
    })
    .await;
}
