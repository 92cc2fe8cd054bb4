//! Applications stop and start behind running sidecars, while callers in another zone keep their connections.
use futures::future::join_all;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::PORTS;
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{WorkloadClient, WorkloadServer};

use super::calls::{DESTINATIONS, calls, mesh, shares};

/// Starts the ingress and the first instance. Returns the instance's servers, and a caller for each destination and protocol.
async fn first_instance(clouds: &mut TestMesh) -> (Vec<WorkloadServer>, Vec<WorkloadClient>) {
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let servers = clouds.start_backend(1).await.unwrap();
    let all = PORTS
        .iter()
        .flat_map(|(_, protocol, _)| DESTINATIONS.map(|to| clouds.caller(to, *protocol)));
    (servers, join_all(all).await.into_iter().map(Result::unwrap).collect())
}

/// Waits until no call fails, and these instances get equal shares.
async fn reach(callers: &[WorkloadClient], instances: &[&str]) {
    for (number, caller) in callers.iter().enumerate() {
        wait::for_state(
            &format!("caller {number} reaches {instances:?} evenly"),
            async || shares(caller, calls(6 * instances.len())).await,
            |shares| shares.keys().eq(instances) && shares.values().all(|calls| (5..=7).contains(calls)),
        )
        .await;
    }
}

/// Stops the only applications that are to be down, and waits until their zone knows it. Calls reveal an application that its sidecar
/// has not seen yet.
async fn stop(clouds: &TestMesh, servers: &mut [WorkloadServer], callers: &[WorkloadClient]) {
    join_all(servers.iter_mut().map(WorkloadServer::stop)).await;
    let west = clouds.zone("west").unwrap();
    let faults = async || {
        join_all(callers.iter().map(|caller| shares(caller, calls(2)))).await;
        let dataplanes = west.get("/meshes/default/dataplanes").await.unwrap();
        dataplanes.to_string().matches("not-listening").count()
    };
    wait::for_state("the zone knows of each stopped port", faults, |faults| *faults == servers.len()).await;
}

#[tokio::test]
async fn instance_that_opens_its_ports_one_by_one_gets_its_share_at_each() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    let (mut first, callers) = first_instance(&mut clouds).await;
    let _second = clouds.start_backend(2).await.unwrap();
    stop(&clouds, &mut first, &callers).await;
    reach(&callers, &["backend-2"]).await;

    for (opened, server) in (1..).zip(&mut first) {
        server.start_again().await;
        let (at_open_ports, at_closed_ports) = callers.split_at(opened * DESTINATIONS.len());
        reach(at_open_ports, &["backend-1", "backend-2"]).await;
        reach(at_closed_ports, &["backend-2"]).await;
    }
}

#[tokio::test]
async fn calls_move_from_a_dead_application_to_the_working_instance() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    let (mut first, callers) = first_instance(&mut clouds).await;
    stop(&clouds, &mut first, &callers).await;
    let _second = clouds.start_backend(2).await.unwrap();
    reach(&callers, &["backend-2"]).await;
}
