//! Between steps 3 and 4: fault injection. While the policy exists, the sidecar of the backend in west answers the frontend's calls with an
//! error. The application behind that sidecar and the backend in east are not affected.
use http::StatusCode;
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::{DemoMesh, WAIT_TIMEOUT, describe};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

/// Applies the fault injection, checks that calls fail, and deletes it.
///
/// # Errors
/// If applying or deleting the policy has no effect.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("Fault injection: calls to the backend in west fail");
    let api = TestHttpClient::new(demo.call().target);
    demo.apply("mesh-fault-injection.yaml").await?;
    let (_, took) = wait_for(&api, StatusCode::IM_A_TEAPOT).await?;
    demo.report.did("the first call has failed", took);
    let mut failed = 0;
    for _ in 0..20 {
        failed += u32::from(api.get("/").await?.status == StatusCode::IM_A_TEAPOT);
    }
    demo.report.check("then all calls fail", failed == 20, format!("{failed} of 20"));
    demo.global()?
        .delete("/meshes/default/meshfaultinjections/broken-backend")
        .await?
        .success()?;
    let (_, took) = wait_for(&api, StatusCode::OK).await?;
    demo.report.did("calls are answered again", took);
    Ok(())
}

async fn wait_for(api: &TestHttpClient, status: StatusCode) -> anyhow::Result<((), std::time::Duration)> {
    wait_through(&format!("{status} from the backend"), WAIT_TIMEOUT, POLL, async || {
        let answer = api.get("/").await?;
        Ok(PollOutcome::when(answer.status == status, (), || describe(&answer)))
    })
    .await
}
