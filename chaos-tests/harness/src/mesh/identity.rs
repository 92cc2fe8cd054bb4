//! Step 2: every proxy gets an identity. Without a permission a call is denied; with one, the called workload sees the caller's identity.
//!
//! Each property is checked at the proxy that enforces it. The destination's Envoy shows the denial, and both sidecars show the TLS
//! version. The ingress's config dump shows that it does not terminate TLS.
use anyhow::Context as _;
use tokio::time::Instant;

use crate::client::{ConnectionMode, TestHttpClient, TimedResponse};
use crate::mesh::topology::port;
use crate::mesh::{DemoMesh, WAIT_TIMEOUT, answered, describe, echo_reply};
use crate::processes::{POLL, PollOutcome, wait_through};
use crate::traffic::load::{LoadGenerator, LoadPlan, ResponseValidator};

/// Number of calls in each check of the traffic permission. Either all calls must be denied, or all must succeed.
const CALLS: u32 = 40;
/// Calls per second.
const RATE: u32 = 200;

/// Checks that the proxies have certificates, that a call is denied without a permission and allowed with one, and that the call takes the
/// expected path.
///
/// # Errors
/// If a wait times out.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report
        .step("2. Identities, and a permission: frontend (east) calls backend (west)");
    certificates(demo).await?;
    denied(demo).await?;
    allowed(demo).await?;
    path_of_the_call(demo).await
}

async fn certificates(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    demo.apply("mesh-identity.yaml").await?;
    for sidecar in demo.topology.sidecars().cloned().collect::<Vec<_>>() {
        let (envoy, id) = (demo.envoy(&sidecar), sidecar.spiffe_id());
        wait_through(
            &format!("{} has the certificate {id}", sidecar.name),
            WAIT_TIMEOUT,
            POLL,
            async || {
                let uris = envoy.certificate_uris().await?;
                Ok(PollOutcome::when(uris.contains(&id), (), || format!("{uris:?}")))
            },
        )
        .await?;
        demo.report.check(&format!("{} has its certificate", sidecar.name), true, id);
    }
    demo.report.did("every sidecar has its certificate", start.elapsed());

    let zones = demo.topology.zones.clone();
    for zone in &zones {
        let api = demo.zone(zone)?;
        wait_through(
            &format!("zone {} knows the CAs of all zones", zone.name),
            WAIT_TIMEOUT,
            POLL,
            async || {
                let trusts = api.get_json("/meshes/default/meshtrusts").await?;
                Ok(PollOutcome::when(trusts["total"].as_u64() == Some(zones.len() as u64), (), || {
                    trusts.to_string()
                }))
            },
        )
        .await?;
    }
    demo.report.did("every zone trusts the CAs of both zones", start.elapsed());
    Ok(())
}

/// Whether the response is Envoy's RBAC denial.
fn is_denied(answer: &TimedResponse) -> bool {
    answer.status == http::StatusCode::FORBIDDEN && answer.text().contains("RBAC: access denied")
}

async fn denied(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    let api = TestHttpClient::new(demo.call().target);
    wait_through(
        "the call reaches the backend in west and is denied there",
        WAIT_TIMEOUT,
        POLL,
        async || {
            Ok(match api.get("/").await {
                Ok(answer) => PollOutcome::when(is_denied(&answer), (), || describe(&answer)),
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        },
    )
    .await?;
    demo.report.did("the call is denied", start.elapsed());
    let judge: ResponseValidator = std::sync::Arc::new(|answer| {
        if is_denied(answer) {
            Ok("403".into())
        } else {
            Err(describe(answer))
        }
    });
    let outcome = LoadGenerator::exactly(
        LoadPlan {
            name: "denied".into(),
            template: demo.call(),
            rate: RATE,
            mode: ConnectionMode::NewConnection,
            judge,
        },
        CALLS,
    )
    .await;
    demo.report.check(
        "without a permission every call is 403, RBAC",
        outcome.failed == 0,
        outcome.summary(),
    );
    let stats = demo.envoy(demo.topology.proxy("backend-west")).stats().await?;
    let denied = stats.sum(|name| name.ends_with("rbac.denied"));
    demo.report.check(
        "the destination's Envoy denies the calls",
        denied >= u64::from(CALLS),
        format!("rbac.denied of backend-west: {denied}"),
    );
    Ok(())
}

async fn allowed(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    demo.apply("allow-frontend.yaml").await?;
    let api = TestHttpClient::new(demo.call().target);
    let (said, _) = wait_through("the call is answered", WAIT_TIMEOUT, POLL, async || {
        let answer = api.get("/hello").await?;
        Ok(echo_reply(&answer).map_or_else(PollOutcome::NotYet, PollOutcome::Ready))
    })
    .await?;
    demo.report.did("the call is answered", start.elapsed());
    let caller = demo.topology.proxy("frontend-east").spiffe_id();
    demo.report.check(
        "the backend in west answers",
        said.instance == "backend-west" && said.zone == "west",
        said.instance.clone(),
    );
    demo.report.check(
        "it sees the caller's SPIFFE ID",
        said.caller.as_deref() == Some(&caller),
        said.caller.unwrap_or_default(),
    );
    let plan = LoadPlan {
        name: "allowed".into(),
        template: demo.call(),
        rate: RATE,
        mode: ConnectionMode::NewConnection,
        judge: answered(),
    };
    let outcome = LoadGenerator::exactly(plan, CALLS).await;
    demo.report
        .check("with the permission every call is 200", outcome.failed == 0, outcome.summary());
    Ok(())
}

async fn path_of_the_call(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let topology = demo.topology.clone();
    let ingress = demo.envoy(topology.proxy("zone-ingress-west"));
    let listeners = ingress.listeners().await?;
    let listener = listeners
        .iter()
        .find(|l| l.port == u64::from(port::INGRESS))
        .context("the ingress has no listener on its port")?;
    let passed = ingress.stats().await?;
    let through = passed.of_listeners("downstream_cx_total");
    demo.report.check(
        "the call passes west's zone ingress",
        through > 0,
        format!("{through} connections, SNI {}", listener.server_names.join(" ")),
    );
    let detail = format!(
        "{} filter chains, {} with a transport socket",
        listener.chains, listener.chains_with_tls
    );
    demo.report.check(
        "the ingress has no TLS context: it cannot read the call",
        listener.chains > 0 && listener.chains_with_tls == 0,
        detail,
    );

    let caller = demo.envoy(topology.proxy("frontend-east")).stats().await?;
    let callee = demo.envoy(topology.proxy("backend-west")).stats().await?;
    let (up, down) = (
        caller.of_clusters("ssl.versions.TLSv1.3"),
        callee.of_listeners("ssl.versions.TLSv1.3"),
    );
    let older = caller.of_clusters("ssl.versions.TLSv1.2") + callee.of_listeners("ssl.versions.TLSv1.2");
    let detail = format!("TLS 1.3 handshakes: {up} at the caller, {down} at the callee; TLS 1.2: {older}");
    demo.report
        .check("mutual TLS 1.3 from sidecar to sidecar", up > 0 && down > 0 && older == 0, detail);
    Ok(())
}
